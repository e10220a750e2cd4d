//! The example of the introduction, with PostgreSQL on default mounts.

use holdfast_tests::command::{quote, shell};
use holdfast_tests::postgres::{PROGRAMS, Postgres};
use holdfast_tests::{Cluster, Options, Told, can_mount};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use std::os::fd::OwnedFd;
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);

fn insert(host: &str) -> String {
    format!("INSERT INTO rows SELECT '{host}' FROM generate_series(1, 100);")
}

/// Stops a server when dropped. `pg_ctl` cannot, once the pid file is another server's or out of reach.
struct Postmaster(OwnedFd);

impl Postmaster {
    fn of(server: &Postgres) -> Self {
        let text = std::fs::read_to_string(server.pid_file()).expect("the server runs");
        let pid = text.lines().next().and_then(|line| Pid::from_raw(line.parse().ok()?)).expect("a process id");
        Self(pidfd_open(pid, PidfdFlags::empty()).expect("the server runs"))
    }
}

impl Drop for Postmaster {
    fn drop(&mut self) {
        // It exits by itself if it cannot recover from the failed commit.
        let _ = pidfd_send_signal(&self.0, Signal::QUIT);
    }
}

/// `du` recalls the idle server's leases, so only its open files tell the leader that it is there.
#[test]
fn an_idle_postgres_commits_nothing_after_its_replacement() {
    if !can_mount("an_idle_postgres_commits_nothing_after_its_replacement", &PROGRAMS) {
        return;
    }
    let options = Options { metadata: 1, storage: 1, replicas: 1, ..Options::default() };
    let mut cluster = Cluster::start(&options).expect("healthy");
    let quarantine = format!("quarantine={}", cluster.folder().join("quarantine").display());
    let old_mount = cluster.mount_on("client", &quarantine).expect("mounted");
    let on_old = cluster.mounted(old_mount).path().join("db");
    let locals = [(); 2].map(|()| tempfile::tempdir().expect("a folder"));
    std::fs::create_dir(&on_old).expect("made");
    let old = Postgres::create(&on_old, locals[0].path());
    let new_mount = cluster.mount().expect("mounted");
    let on_new = cluster.mounted(new_mount).path().join("db");
    old.start();
    let postmaster = Postmaster::of(&old);
    let mut client = Told::start(&mut old.command(&["psql", "-qAt"]));
    let first = format!("CREATE TABLE rows (host text); {} CHECKPOINT; SELECT count(*) FROM rows;", insert("old"));
    assert_eq!(client.ask(&first), "100");
    shell(&format!("du -s {}", quote(&on_new)), LIMIT).expect("measured");
    cluster.mounted(old_mount).process().suspend().expect("stopped");

    let new = Postgres::of(&on_new, locals[1].path());
    let replaced = std::fs::remove_file(new.pid_file()).map_err(Into::into).and_then(|()| new.try_start());
    let replaced = replaced.and_then(|()| new.run(&["psql", "-c", &insert("new")]));
    // This comes before any panic, because dropping a server looks into its mount.
    cluster.mounted(old_mount).process().signal(Signal::CONT).expect("goes on");
    replaced.expect("the new server commits");

    client.begin(&format!("{}\n\\echo :ERROR", insert("zombie")));
    let has_failed = client.answers.recv_timeout(LIMIT);
    drop(postmaster);
    // The client exits if the server's process does.
    assert!(matches!(has_failed.as_deref(), Ok("true") | Err(RecvTimeoutError::Disconnected)), "{has_failed:?}");
    new.stop("immediate").expect("stopped");
    new.start();
    let rows = new.run(&["psql", "-At", "-c", "SELECT host, count(*) FROM rows GROUP BY host ORDER BY host"]);
    assert_eq!(rows.expect("counted").trim(), "new|100\nold|100");
}
