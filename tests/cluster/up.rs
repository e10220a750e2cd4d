//! `holdfast up`: the one-process cluster survives kill -9, stops cleanly, and guards its folder.

use std::process::Command;
use std::time::Duration;

use holdfast_tests::cluster::temporary_folder;
use holdfast_tests::command::{holdfast, must};
use holdfast_tests::load::Load;
use holdfast_tests::{Janitor, Up, can_mount, note};

const LIMIT: Duration = Duration::from_secs(60);

#[test]
fn up_recovers_synced_data_and_its_mount_after_a_kill() {
    if !can_mount("up_recovers_synced_data_and_its_mount_after_a_kill", &[]) {
        return;
    }
    let mut up = Up::start(&[]).expect("up is ready");
    let mount = up.mount().to_path_buf();
    let load = Load::start(&mount, "load").expect("starts");
    load.wait_for(500).expect("acknowledged");
    up.process().kill().expect("killed");
    let report = load.stop();
    assert!(std::fs::read_dir(&mount).is_err(), "kill -9 leaves a dead mount");
    up.restart().expect("starts on the same folder, dead mount and all");
    assert_eq!(report.missing(), Vec::<String>::new());
    note(&format!("up killed with -9: {} acknowledged writes all there", report.acknowledged()));
}

#[test]
fn up_flushes_unsynced_data_on_sigterm() {
    if !can_mount("up_flushes_unsynced_data_on_sigterm", &[]) {
        return;
    }
    let mut up = Up::start(&[]).expect("up is ready");
    let file = up.mount().join("not-synced");
    std::fs::write(&file, vec![5; 3_000_000]).expect("written");
    let status = up.process().terminate(LIMIT).expect("ends by itself");
    assert!(status.success(), "{status}");
    let mounts = std::fs::read_to_string("/proc/mounts").expect("readable");
    assert!(!mounts.contains(&*up.mount().to_string_lossy()), "it leaves its mount behind");
    up.restart().expect("starts again");
    assert!(std::fs::read(&file).expect("there") == vec![5; 3_000_000], "what was written before a clean stop changed");
}

#[test]
fn up_refuses_a_folder_in_use() {
    if !can_mount("up_refuses_a_folder_in_use", &[]) {
        return;
    }
    let up = Up::start(&[]).expect("up is ready");
    let mut second = Command::new(holdfast().expect("checked before"));
    second.arg("up").arg("--data").arg(up.folder().join("data")).arg("--mount").arg(up.folder().join("other"));
    let said = holdfast_tests::command::run(&mut second, LIMIT).expect("the server exits by itself");
    let text = said.stdout + &said.stderr;
    assert!(!said.success && text.contains("in use"), "{text}");
    std::fs::write(up.mount().join("still-works"), "yes").expect("the first one is not disturbed");
}

#[test]
fn a_minimal_cluster_works_and_reports_no_redundancy() {
    if !can_mount("a_minimal_cluster_works_and_reports_no_redundancy", &[]) {
        return;
    }
    let mut up = Up::start(&["--metadata", "1", "--storage", "1", "--replicas", "1"]).expect("up is ready");
    let file = up.mount().join("alone");
    std::fs::write(&file, "hello").expect("written");
    assert_eq!(std::fs::read_to_string(&file).expect("read"), "hello");
    let log = up.process().log().to_lowercase();
    assert!(log.contains("not redundant"), "{log}");
}

/// Runs a command on a terminal until it has printed the console's line, stops it, and prints all that the terminal got.
const ON_TERMINAL: &str = r#"
import os, subprocess, sys
screen, terminal = os.openpty()
command = subprocess.Popen(sys.argv[1:], stdout=terminal, stderr=terminal)
os.close(terminal)
try:
    for line in open(screen):
        print(line, end="")
        if line.startswith("console at"):
            command.terminate()
except OSError:
    pass  # Linux reports the end of a terminal's output as EIO.
sys.exit(command.wait())
"#;

#[test]
fn a_terminal_gets_two_lines_and_the_warnings_and_a_file_the_whole_log() {
    if !can_mount("a_terminal_gets_two_lines_and_the_warnings_and_a_file_the_whole_log", &["python3"]) {
        return;
    }
    let janitor = Janitor::start().expect("bash starts");
    let data = temporary_folder("up-terminal", None, &janitor).expect("a folder").join("data");
    let mut script = Command::new("python3");
    script.args(["-Ic", ON_TERMINAL]).arg(holdfast().expect("built")).env_remove("HOLDFAST_LOG");
    script.args(["up", "--console", "127.0.0.1:0", "--data"]).arg(&data);
    let shown = must(&mut script, LIMIT).expect("up starts and stops");
    let log = std::fs::read_to_string(data.join("up.log")).expect("a log");
    assert!(log.contains("created a new cluster"), "{log}");

    let is_warning = |line: &&str| line.contains(" WARN ") || line.contains(" ERROR ");
    let (warnings, rest): (Vec<&str>, Vec<&str>) = shown.lines().partition(is_warning);
    let words: Vec<&str> = rest.iter().filter_map(|line| line.split(' ').next()).collect();
    assert_eq!(words, ["ready", "console"], "{shown}");
    assert!(log.lines().filter(is_warning).all(|line| warnings.contains(&line)), "{shown}\n{log}");
}

/// Runs `up` as `nobody`, and prints the owners of its top directory and of a new file. In the script's own mount
/// namespace, /dev/fuse has the mode that distributions give it, and /mnt is a path to the folder that any user can walk.
const AS_NOBODY: &str = r#"
    set -e
    mkdir dev home && chown 65534 home && chmod 755 . && touch holdfast && mount --bind "$0" holdfast
    mount -t tmpfs tmpfs dev && mknod -m 666 dev/fuse c 10 229 && mount --bind dev/fuse /dev/fuse
    mount --rbind . /mnt && cd /mnt/home
    user="setpriv --reuid=65534 --regid=65534 --clear-groups env -u XDG_STATE_HOME HOME=$PWD TMPDIR=$PWD"
    coproc exec $user ../holdfast up --data data --console off --metadata 1 --storage 1 --replicas 1
    up=$!
    trap 'kill $up; wait $up' EXIT
    read -r ready <&"${COPROC[0]}"
    $user touch data/mnt/file
    $user stat -c '%u:%g' data/mnt data/mnt/file
"#;

#[test]
fn up_without_root_gives_its_user_a_writable_mount() {
    if !can_mount("up_without_root_gives_its_user_a_writable_mount", &["unshare", "setpriv", "fusermount3"]) {
        return;
    }
    let janitor = Janitor::start().expect("bash starts");
    let folder = temporary_folder("up-user", None, &janitor).expect("a folder");
    let mut script = Command::new("unshare");
    script.args(["--mount", "bash", "-c", AS_NOBODY]).arg(holdfast().expect("built")).current_dir(folder);
    assert_eq!(must(&mut script, LIMIT).expect("the user writes"), "65534:65534\n".repeat(2));
}
