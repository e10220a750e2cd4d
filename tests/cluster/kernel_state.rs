//! What the kernel keeps or splits stays right when a second host acts: ACLs, working directories, names that are
//! replaced, sizes, and calls of several requests. The checks are in `kernel_state.py` and `unasked.py`.

use std::process::Command;
use std::time::Duration;

use holdfast_tests::command::repository;
use holdfast_tests::{Cluster, Options, Told, can_mount, until};
use rustix::process::{Pid, Signal, kill_process};

const LIMIT: Duration = Duration::from_secs(120);

fn kill_worker(cluster: &mut Cluster, mount: usize) {
    let worker = until("a worker", LIMIT, || cluster.mounted(mount).process().worker()).expect("there");
    kill_process(Pid::from_raw(worker).expect("a process"), Signal::KILL).expect("signalled");
}

#[test]
fn the_kernel_acts_on_nothing_that_another_host_has_outdated() {
    if can_mount("kernel_state::the_kernel_acts_on_nothing_that_another_host_has_outdated", &["python3"]) {
        run_checks("kernel_state.py");
    }
}

#[test]
fn copies_and_file_handles_follow_another_host_at_once() {
    if can_mount("kernel_state::copies_and_file_handles_follow_another_host_at_once", &["python3"]) {
        run_checks("unasked.py");
    }
}

/// Each mount has a PID namespace of its own, as in a sidecar container.
#[test]
fn equal_renames_have_one_winner_on_mounts_that_see_no_caller() {
    if !can_mount("kernel_state::equal_renames_have_one_winner_on_mounts_that_see_no_caller", &["python3", "unshare"]) {
        return;
    }
    let options = Options { metadata: 1, storage: 1, replicas: 1, ..Options::default() };
    let mut cluster = Cluster::start(&options).expect("cluster");
    let paths = [(); 2].map(|()| {
        let number = cluster.prepare_mount().expect("prepared");
        let mount = cluster.mounted(number);
        // Its namespace must not keep the mounts of other tests alive.
        let script = "findmnt -rn -t fuse.holdfast,fuseblk.holdfast -o TARGET | tac | xargs -r umount -lc; exec \"$@\"";
        mount.process().run_through(&["unshare", "--pid", "--kill-child", "--mount-proc", "sh", "-c", script, "sh"]);
        mount.restart().expect("mounted");
        format!("/proc/{}/root{}", mount.process().pid().expect("runs"), mount.path().display())
    });
    let program = repository().join("tests/cluster/kernel_state.py");
    let names = ["one_of_two_equal_renames_succeeds", "a_renamed_inode_is_usable_under_its_new_name"];
    let mut checks = Told::start(Command::new("python3").arg("-IB").arg(program).args(paths).args(names));
    loop {
        match checks.answers.recv_timeout(LIMIT).expect("it answers").as_str() {
            "next check" | "alone" => checks.begin("done"),
            last => return assert_eq!(last, "failed: []"),
        }
    }
}

fn run_checks(script: &str) {
    let options = Options { metadata: 1, storage: 1, replicas: 1, ..Options::default() };
    let mut cluster = Cluster::start(&options).expect("cluster");
    let mounts = [cluster.mount().expect("mount"), cluster.prepare_mount().expect("prepared")];
    let paths = mounts.map(|mount| cluster.mounted(mount).path().to_path_buf());
    let program = repository().join("tests/cluster").join(script);
    let mut checks = Told::start(Command::new("python3").arg("-IB").arg(program).args(paths));
    loop {
        match checks.answers.recv_timeout(LIMIT).expect("it answers").as_str() {
            "next check" => {}
            "alone" => cluster.mounted(mounts[1]).restart().expect("mount"),
            "freeze storage" => cluster.server("storage-1").expect("a node").suspend().expect("frozen"),
            "thaw storage" => cluster.server("storage-1").expect("a node").signal(Signal::CONT).expect("thawed"),
            "kill the worker" => kill_worker(&mut cluster, mounts[0]),
            last => return assert_eq!(last, "failed: []"),
        }
        checks.begin("done");
    }
}
