//! What programs do on one host stays safe when a second host mounts the volume: SQLite, appends, `sendfile`, shared
//! mappings, privileges and nested mounts. Most checks are in `two_hosts.py`.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use holdfast_tests::command::repository;
use holdfast_tests::{Cluster, Options, Told, can_mount};

const LIMIT: Duration = Duration::from_secs(300);

/// Runs each line as a statement, and answers with its rows or its error.
const SQLITE: &str = "
import sqlite3, sys
db = sqlite3.connect(sys.argv[1], isolation_level=None)
for line in sys.stdin:
    try: print(db.execute(line).fetchall(), flush=True)
    except sqlite3.Error as error: print(error, flush=True)
";

fn start_cluster() -> Cluster {
    Cluster::start(&Options { metadata: 1, storage: 1, replicas: 1, ..Options::default() }).expect("cluster")
}

fn start_checks(mounts: &[PathBuf]) -> Told {
    Told::start(Command::new("python3").arg("-I").arg(repository().join("tests/cluster/two_hosts.py")).args(mounts))
}

fn a_database_is_taken_over_from_a_dead_host(cluster: &mut Cluster, mounts: [usize; 2]) {
    let [mut first, mut second] = mounts.map(|mount| Told::new(SQLITE, &cluster.mounted(mount).path().join("db")));
    assert_eq!(first.ask("pragma journal_mode=wal"), "[('wal',)]");
    for statement in ["pragma synchronous=full", "create table t(k)", "insert into t values(1)"] {
        assert_eq!(first.ask(statement), "[]");
    }
    assert_eq!(second.ask("insert into t values(2)"), "[]");
    // The small cache makes the transaction write frames to the log, and entries to its index.
    for statement in ["pragma cache_size=2", "begin", "insert into t values(randomblob(200000))"] {
        assert_eq!(first.ask(statement), "[]");
    }
    cluster.mounted(mounts[0]).kill().expect("the host dies");
    assert_eq!(second.ask("insert into t values(3)"), "[]");
    assert_eq!(second.ask("select k from t"), "[(1,), (2,), (3,)]");
    assert_eq!(second.ask("pragma integrity_check"), "[('ok',)]");
}

#[test]
fn a_second_host_does_not_corrupt_running_programs() {
    if !can_mount("two_hosts::a_second_host_does_not_corrupt_running_programs", &["python3"]) {
        return;
    }
    let mut cluster = start_cluster();
    let mounts = [cluster.mount().expect("mount"), cluster.prepare_mount().expect("prepared")];
    let paths = mounts.map(|mount| cluster.mounted(mount).path().to_path_buf());
    let mut checks = start_checks(&paths);
    assert_eq!(checks.answers.recv_timeout(LIMIT).expect("it answers"), "alone");
    cluster.mounted(mounts[1]).restart().expect("mount");
    checks.begin("mounted");
    assert_eq!(checks.answers.recv_timeout(LIMIT).expect("it answers"), "failed: 0");
    a_database_is_taken_over_from_a_dead_host(&mut cluster, mounts);
}

#[test]
fn the_same_programs_work_on_exclusive_mounts() {
    if !can_mount("two_hosts::the_same_programs_work_on_exclusive_mounts", &["python3"]) {
        return;
    }
    let mut cluster = start_cluster();
    for options in ["exclusive", "writeback_cache"] {
        let mount = cluster.mount_on("client", options).expect("mount");
        let folder = cluster.mounted(mount).path().join(options);
        std::fs::create_dir(&folder).expect("made");
        assert_eq!(start_checks(&[folder]).answers.recv_timeout(LIMIT).expect("it answers"), "failed: 0", "{options}");
        cluster.mounted(mount).unmount().expect("unmounts");
    }
}
