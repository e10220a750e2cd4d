//! A new mount ends the session of a dead mount on its host at once, and never that of a live one.

use holdfast_tests::{Cluster, Options, can_mount, until};
use rustix::process::{Pid, Signal, kill_process};
use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);
const RECORDS: &str = "/var/lib/holdfast/sessions";
/// In the leader's log. Any other end of a session has another reason.
const REPLACED: &str = "mounted the volume again";

fn start() -> Cluster {
    Cluster::start(&Options { metadata: 1, storage: 1, replicas: 1, groups: Some(4), ..Options::default() })
        .expect("healthy")
}

/// The record that names a mount's process.
fn record_of(cluster: &mut Cluster, mount: usize) -> PathBuf {
    let pid = cluster.mounted(mount).process().pid().expect("it runs").to_string();
    let names_it =
        |path: &PathBuf| std::fs::read_to_string(path).is_ok_and(|text| text.split(' ').nth(1) == Some(pid.as_str()));
    std::fs::read_dir(RECORDS).expect("listed").flatten().map(|entry| entry.path()).find(names_it).expect("a record")
}

fn replacements(cluster: &mut Cluster) -> usize {
    cluster.server("metadata-1").expect("a server").log().matches(REPLACED).count()
}

#[test]
fn a_killed_mount_is_replaced_without_a_wait_for_its_silence() {
    if !can_mount("predecessors::a_killed_mount_is_replaced_without_a_wait_for_its_silence", &[]) {
        return;
    }
    let mut cluster = start();
    let first = cluster.mount().expect("mounted");
    let mut file = std::fs::File::create(cluster.mounted(first).path().join("f")).expect("made");
    file.write_all(b"synced").and_then(|()| file.sync_all()).expect("durable");
    let left = record_of(&mut cluster, first);
    cluster.mounted(first).process().kill().expect("killed");

    let second = cluster.mount().expect("mounted");
    assert_eq!(std::fs::read(cluster.mounted(second).path().join("f")).expect("read"), b"synced");
    assert_eq!(replacements(&mut cluster), 1);
    let own = record_of(&mut cluster, second);
    cluster.mounted(second).unmount().expect("unmounted");
    assert!(!left.exists() && !own.exists());
}

#[test]
fn neither_a_second_mount_nor_a_clone_ends_a_live_mount() {
    if !can_mount("predecessors::neither_a_second_mount_nor_a_clone_ends_a_live_mount", &[]) {
        return;
    }
    let mut cluster = start();
    let first = cluster.mount().expect("mounted");
    let path = cluster.mounted(first).path().join("f");
    let mut file = std::fs::File::create(&path).expect("made");
    let record = record_of(&mut cluster, first);
    // The lock outlasts the worker that took it.
    let worker = cluster.mounted(first).process().worker().expect("a worker");
    kill_process(Pid::from_raw(worker).expect("a pid"), Signal::KILL).expect("killed");
    let is_replaced = || {
        anyhow::ensure!(cluster.mounted(first).process().worker()? != worker, "the same worker");
        Ok(())
    };
    until("the next worker", LIMIT, is_replaced).expect("replaced");
    let second = cluster.mount().expect("mounted");

    // A clone of the machine has the record without its lock.
    let copy = PathBuf::from(format!("{}-clone", record.display()));
    std::fs::copy(&record, &copy).expect("copied");
    let clone = cluster.mount().expect("mounted");
    assert!(!copy.exists(), "the clone has found it");

    file.write_all(b"alive").and_then(|()| file.sync_all()).expect("durable");
    drop(file);
    for mount in [second, clone, first] {
        assert_eq!(std::fs::read(cluster.mounted(mount).path().join("f")).expect("read"), b"alive");
        cluster.mounted(mount).unmount().expect("unmounted");
    }
    assert_eq!(replacements(&mut cluster), 0);
    assert!(!record.exists(), "the next worker removes it");
}
