//! Differences from a local file system, by design or forced by the kernel: the rows of `docs/reference/posix.md`. If a
//! test fails because its difference is gone, remove the test and the row.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use holdfast_tests::command::run;
use holdfast_tests::{Up, can_mount};

const LIMIT: Duration = Duration::from_secs(60);

/// Runs a program in a folder, and returns what it prints.
fn python(at: &Path, script: &str) -> String {
    let mut command = Command::new("python3");
    command.args(["-I", "-c", script]).current_dir(at);
    let said = run(&mut command, LIMIT).expect("ends");
    assert!(said.success, "{script}\n{}{}", said.stdout, said.stderr);
    said.stdout.trim().to_owned()
}

#[test]
fn file_system_specific_calls_are_refused() {
    if !can_mount("differences::file_system_specific_calls_are_refused", &["python3", "mkswap", "lsattr", "chattr"]) {
        return;
    }
    let up = Up::start(&[]).expect("up is ready");
    fs::write(up.mount().join("f"), vec![0; 1 << 20]).expect("writes");
    fs::write(up.mount().join("g"), vec![1; 1 << 20]).expect("writes");
    let said = python(
        up.mount(),
        "
import ctypes, errno, fcntl, os, subprocess
f = os.open('f', os.O_RDWR)
def refused(number, argument):
    try: fcntl.ioctl(f, number, argument)
    except OSError as error: return errno.errorcode[error.errno]
    return 'done'
print('FS_IOC_GETFLAGS', refused(0x80086601, bytes(8)))
print('FS_IOC_FIEMAP', refused(0xC020660B, bytes(8) + b'\\xff' * 8 + bytes(16)))
# The kernel answers it by itself: no block is where this byte lies.
assert fcntl.ioctl(f, 1, bytes(4)) == bytes(4)
print('FICLONE', refused(0x40049409, os.open('g', os.O_RDONLY)))
os.chmod('f', 0o600)
subprocess.run(['mkswap', 'f'], check=True, capture_output=True)
libc = ctypes.CDLL(None, use_errno=True)
print('swapon', 'done' if libc.swapon(b'f', 0) == 0 and libc.swapoff(b'f') == 0 else errno.errorcode[ctypes.get_errno()])",
    );
    for line in said.lines() {
        let (call, answer) = line.split_once(' ').expect("two words");
        assert!(["ENOTTY", "ENOTSUP", "EOPNOTSUPP", "EINVAL"].contains(&answer), "{call}: {answer}\n{said}");
    }
    assert_eq!(said.lines().count(), 4, "{said}");
    for program in ["lsattr", "chattr +i"] {
        let mut command = Command::new("bash");
        let said =
            run(command.args(["-c", &format!("{program} f 2>&1")]).current_dir(up.mount()), LIMIT).expect("ends");
        assert!(!said.success || said.stdout.contains("while reading flags"), "{program}: {}", said.stdout);
    }
    fs::write(up.mount().join("f"), "it can still be changed").expect("writes");
}
