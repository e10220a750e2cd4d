//! Runs `tests/encryption`, which searches the raw images of a cluster's disks, and kills its servers at each step.

use holdfast_tests::command::{holdfast, repository, run};
use holdfast_tests::{can_mount, releases};
use std::process::Command;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(600);
const PROGRAMS: [&str; 7] = ["python3", "mkfs.ext4", "losetup", "filefrag", "strace", "curl", "jq"];

fn scenes() -> Command {
    let mut command = Command::new("python3");
    command.arg("-IB").arg(repository().join("tests/encryption")).arg(holdfast().expect("built"));
    command
}

fn passes(command: &mut Command) {
    let said = run(command, LIMIT).expect("ends");
    assert!(said.success, "{command:?}\n{}{}", said.stdout, said.stderr);
}

#[test]
fn a_disk_is_unreadable_without_its_key_and_never_locked_by_a_crash() {
    if can_mount("encryption::a_disk_is_unreadable_without_its_key_and_never_locked_by_a_crash", &PROGRAMS) {
        passes(&mut scenes());
    }
}

#[test]
fn the_previous_release_never_takes_an_encrypted_directory_for_blank() {
    if can_mount("encryption::the_previous_release_never_takes_an_encrypted_directory_for_blank", &PROGRAMS) {
        let previous = releases::previous().program().expect("built");
        let scene = "a_conversion_before_the_finalization_locks_no_one_out";
        passes(scenes().arg(scene).env("HOLDFAST_TEST_PREVIOUS", previous));
    }
}
