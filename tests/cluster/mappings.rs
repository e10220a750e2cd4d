//! Shared mappings and running programs on two hosts. The checks are in `mappings.py`.

use std::process::Command;

use holdfast_tests::command::repository;
use holdfast_tests::{Cluster, Options, Told, can_mount};
use rustix::process::{Pid, Signal, kill_process};

#[test]
fn a_second_host_is_refused_only_running_programs_and_unfinished_stores() {
    if !can_mount("mappings::a_second_host_is_refused_only_running_programs_and_unfinished_stores", &["python3"]) {
        return;
    }
    let options = Options { metadata: 1, storage: 1, replicas: 1, ..Options::default() };
    let mut cluster = Cluster::start(&options).expect("cluster");
    let mounts = [cluster.mount().expect("mount"), cluster.prepare_mount().expect("prepared")];
    let paths = mounts.map(|mount| cluster.mounted(mount).path().to_path_buf());
    let script = repository().join("tests/cluster/mappings.py");
    let mut checks = Told::start(Command::new("python3").arg("-I").arg(script).args(paths));
    assert_eq!(checks.ask("alone"), "failed: 0");

    cluster.mounted(mounts[1]).restart().expect("mount");
    assert_eq!(checks.ask("shared"), "failed: 0");

    assert_eq!(checks.ask("before the restart"), "failed: 0");
    let worker = cluster.mounted(mounts[0]).process().worker().expect("a worker");
    kill_process(Pid::from_raw(worker).expect("a pid"), Signal::KILL).expect("killed");
    assert_eq!(checks.ask("restarted"), "failed: 0");
}
