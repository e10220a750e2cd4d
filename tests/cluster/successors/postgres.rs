//! The example of the introduction, with PostgreSQL on default mounts.

use holdfast_tests::command::{quote, shell};
use holdfast_tests::postgres::{PROGRAMS, Postgres};
use holdfast_tests::{Cluster, Options, Told, can_mount};
use rustix::process::Signal;
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);

fn insert(host: &str) -> String {
    format!("INSERT INTO rows SELECT '{host}' FROM generate_series(1, 100);")
}

/// `du` recalls the idle server's leases, so only its open files tell the leader that it is there.
#[test]
fn an_idle_postgres_commits_nothing_after_its_replacement() {
    if !can_mount("an_idle_postgres_commits_nothing_after_its_replacement", &PROGRAMS) {
        return;
    }
    let options = Options { metadata: 1, storage: 1, replicas: 1, ..Options::default() };
    let mut cluster = Cluster::start(&options).expect("healthy");
    let mounts = [(); 2].map(|()| cluster.mount().expect("mounted"));
    let [on_old, on_new] = mounts.map(|mount| cluster.mounted(mount).path().join("db"));
    let locals = [(); 2].map(|()| tempfile::tempdir().expect("a folder"));
    std::fs::create_dir(&on_old).expect("made");
    let old = Postgres::create(&on_old, locals[0].path());
    old.start();
    let mut client = Told::start(&mut old.command(&["psql", "-qAt"]));
    let first = format!("CREATE TABLE rows (host text); {} CHECKPOINT; SELECT count(*) FROM rows;", insert("old"));
    assert_eq!(client.ask(&first), "100");
    // It would notice the new server's pid file within a minute, and stop. The test must not depend on that.
    let postmaster = old.suspend_postmaster();
    shell(&format!("du -s {}", quote(&on_new)), LIMIT).expect("measured");
    cluster.mounted(mounts[0]).process().suspend().expect("stopped");

    let new = Postgres::of(&on_new, locals[1].path());
    let replaced = std::fs::remove_file(new.pid_file()).map_err(Into::into).and_then(|()| new.try_start());
    let replaced = replaced.and_then(|()| new.run(&["psql", "-c", &insert("new")]));
    // This comes before any panic, because dropping a server looks into its mount.
    cluster.mounted(mounts[0]).process().signal(Signal::CONT).expect("goes on");
    replaced.expect("the new server commits");

    client.begin(&format!("{}\n\\echo :ERROR", insert("zombie")));
    let has_failed = client.answers.recv_timeout(LIMIT);
    postmaster.kill().expect("ended");
    // The client exits if the server's process does.
    assert!(matches!(has_failed.as_deref(), Ok("true") | Err(RecvTimeoutError::Disconnected)), "{has_failed:?}");
    new.stop("immediate").expect("stopped");
    new.start();
    let rows = new.run(&["psql", "-At", "-c", "SELECT host, count(*) FROM rows GROUP BY host ORDER BY host"]);
    assert_eq!(rows.expect("counted").trim(), "new|100\nold|100");
}
