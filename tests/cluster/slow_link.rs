//! A call that must follow a mount's earlier writes does not wait for a whole unrelated copy behind a slow link.
//!
//! The tests count the bytes that the link carries meanwhile, so the machine's speed does not decide them.

use anyhow::ensure;
use holdfast_tests::command::{quote, shell};
use holdfast_tests::{Cluster, Options, Told, can_mount, note, until};
use holdfast_types::size::MIB;
use std::fs;
use std::process::Command;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(120);
/// The copy fits the mount's write buffer, and takes the link 20 s.
const COPY_MIB: u64 = 120;
const LINK: &str = "tbf rate 50mbit burst 128kb latency 50ms";
/// The job begins once the link has carried this much of the copy.
const HEAD_START_MIB: u64 = 12;

/// Runs a job during the copy. `$A` is the slow host's mount, and `$B` another host's.
fn goes_on_during_a_copy(name: &str, before: &str, job: &str) {
    if !can_mount(name, &["ip", "tc", "nsenter", "flock", "python3"]) {
        return;
    }
    let options = Options { metadata: 1, storage: 1, replicas: 1, namespaces: true, ..Options::default() };
    let mut cluster = Cluster::start(&options).expect("healthy");
    let quarantine = format!("quarantine={}", cluster.folder().join("quarantine").display());
    let [slow, other] = ["client", "client-2"].map(|host| cluster.mount_on(host, &quarantine).expect("mounted"));
    let [a, b] = [slow, other].map(|mount| cluster.mounted(mount).path().to_path_buf());
    let run = |script: &str| shell(&format!("A={}; B={}; {script}", quote(&a), quote(&b)), LIMIT);
    run(&format!("mkdir $B/shared; touch $B/shared/lock; {before}")).expect("prepared");
    fs::create_dir(a.join("copy")).expect("made");

    let tc = cluster.network().expect("it has one").on("client").expect("known").join(" ") + " tc";
    run(&format!("{tc} qdisc add dev eth0 root {LINK}")).expect("the link is slow");
    let sent_mib = || {
        let shown: serde_json::Value = serde_json::from_str(&run(&format!("{tc} -s -j qdisc show dev eth0"))?)?;
        shown[0]["bytes"].as_u64().map(|bytes| bytes / MIB).ok_or_else(|| anyhow::anyhow!("no count in {shown}"))
    };
    let image = format!("of={}", a.join("copy/image").display());
    let _copy = Told::start(Command::new("dd").args([
        "if=/dev/zero",
        &image,
        "bs=1M",
        "status=none",
        &format!("count={COPY_MIB}"),
    ]));
    let start = until("the copy to begin", LIMIT, || {
        let sent = sent_mib()?;
        ensure!(sent >= HEAD_START_MIB, "{sent} MiB are sent");
        Ok(sent)
    });
    let start = start.expect("it has");
    run(job).expect("the job succeeds");
    let waited = sent_mib().expect("counted") - start;
    cluster.mounted(slow).kill().expect("killed");
    note(&format!("{name}: the link carried {waited} MiB during the job"));
    assert!(waited < COPY_MIB / 2, "the job has waited for {waited} of the copy's {COPY_MIB} MiB");
}

#[test]
fn a_lock_passes_to_another_host_during_a_copy() {
    let job = "flock $A/shared/lock sh -c \"echo a >>$A/shared/list\"; flock $B/shared/lock grep -q a $B/shared/list";
    goes_on_during_a_copy("slow_link::a_lock_passes_to_another_host_during_a_copy", "", job);
}

#[test]
fn an_unused_lock_passes_to_another_host_during_a_copy() {
    let job = "flock $A/shared/lock true; flock $B/shared/lock true";
    goes_on_during_a_copy("slow_link::an_unused_lock_passes_to_another_host_during_a_copy", "", job);
}

#[test]
fn another_host_sees_removals_during_a_copy() {
    let job = "touch $A/shared/{1,2,3,4}; rm $A/shared/[1-4]; test \"$(ls $B/shared)\" = lock";
    goes_on_during_a_copy("slow_link::another_host_sees_removals_during_a_copy", "", job);
}

#[test]
fn sqlite_commits_during_a_copy() {
    let sql = |statements: &str| {
        format!(
            "python3 -Ic 'import sqlite3, sys; sqlite3.connect(sys.argv[1]).executescript(sys.argv[2])' $A/app/db '{statements}'"
        )
    };
    let before = format!("mkdir $A/app; {}", sql("create table t (n)"));
    let job = sql("insert into t values (1); insert into t values (2)");
    goes_on_during_a_copy("slow_link::sqlite_commits_during_a_copy", &before, &job);
}
