//! The checks of `permissions.py`, `two_hosts.py` and `old_kernel_turns.py`, and some programs of `tests/oracle`, on
//! Debian 12's Linux 6.1, which cannot map a file that is open for direct I/O, and on Debian 11's Linux 5.10.

use std::process::Command;
use std::time::Duration;

use holdfast_tests::command::{holdfast, repository, run};
use holdfast_tests::report::long;
use holdfast_tests::{can_mount, note, skip};

const LIMIT: Duration = Duration::from_secs(3600);
/// The variables that name the unpacked kernel packages.
pub const LINUX_6_1: &str = "HOLDFAST_TEST_KERNEL";
const LINUX_5_10: &str = "HOLDFAST_TEST_OLDEST_KERNEL";

/// Runs a script of this directory under qemu, as the test `name`. The guest gets these programs, loads these modules
/// in their order, and has these files in its root directory.
pub fn run_guest(name: &str, kernel: &str, script: &str, programs: &[&str], modules: &str, files: &[(&str, String)]) {
    if !long() {
        return skip(name, "takes minutes; HOLDFAST_TEST_LONG=1 runs it");
    }
    if !can_mount(name, &[&["qemu-system-x86_64", "busybox", "mkfs.ext4", "python3"], programs].concat()) {
        return;
    }
    let kernel = std::env::var_os(kernel).unwrap_or_else(|| {
        panic!("{kernel} names an unpacked kernel package; `cargo xtask posix --long` downloads one")
    });
    let folder = tempfile::tempdir().expect("a folder");
    let root = folder.path().join("root");
    std::fs::create_dir(&root).expect("made");
    for (file, text) in files {
        std::fs::write(root.join(file), text).expect("written");
    }
    let mut command = Command::new(repository().join("tests/posix/old_kernel.sh"));
    command.arg(kernel).arg(holdfast().expect("built")).arg(folder.path()).args([script, modules]).args(programs);
    let said = run(&mut command, LIMIT).expect("ends");
    let passed = said.stdout.lines().find(|line| line.trim_end().ends_with(": 0 checks failed"));
    note(passed.unwrap_or_else(|| panic!("{}{}", said.stdout, said.stderr)));
}

#[test]
fn the_basic_cases_pass_on_an_old_kernel() {
    run_guest("old_kernel::the_basic_cases_pass_on_an_old_kernel", LINUX_6_1, "old_kernel_guest.py", &[], "", &[]);
}

#[test]
fn the_basic_cases_pass_on_linux_5_10() {
    run_guest("old_kernel::the_basic_cases_pass_on_linux_5_10", LINUX_5_10, "old_kernel_guest.py", &[], "", &[]);
}
