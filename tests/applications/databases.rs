//! SQLite and PostgreSQL: locks, syncs, mapped memory, truncation, and their own integrity checks.

use holdfast_tests::command::{quote, shell};
use holdfast_tests::lab::Lab;
use holdfast_tests::postgres::{PROGRAMS, Postgres};
use holdfast_tests::report::long;
use holdfast_tests::{Cluster, Ended, Options, can_mount, note, until};
use rustix::fs::XattrFlags;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::{LIMIT, folder, local_folder};

/// Writes with two processes at once, then checks.
fn sqlite(name: &str, mode: &str) {
    let Some(at) = folder(name, &["sqlite3"]) else { return };
    let file = quote(at.join("test.db"));
    let sql = |text: &str| shell(&format!("sqlite3 -batch -cmd '.timeout 60000' {file} {}", quote(text)), LIMIT);
    let said = sql(&format!("PRAGMA journal_mode={mode}; PRAGMA synchronous=FULL; CREATE TABLE t(writer, n, body);"))
        .expect("created");
    assert!(said.trim().eq_ignore_ascii_case(mode), "journal mode is {said}");
    let insert = |writer: u32| -> String {
        (0..150).map(|n| format!("INSERT INTO t VALUES({writer}, {n}, hex(randomblob(400)));\n")).collect()
    };
    // Two processes insert row by row, so that the locks change hands several hundred times.
    let local = local_folder();
    for writer in 0..2 {
        std::fs::write(local.path().join(format!("{writer}.sql")), insert(writer)).expect("written");
    }
    let from = quote(local.path());
    let one = |writer: u32| {
        format!(
            "sqlite3 -batch -cmd '.timeout 60000' -cmd 'PRAGMA synchronous=FULL' -bail {file} < {from}/{writer}.sql"
        )
    };
    shell(&format!("({}) & first=$!; {}; wait $first", one(0), one(1)), LIMIT).expect("both writers finish");
    sql("DELETE FROM t WHERE n % 3 = 0; UPDATE t SET body = body || 'x' WHERE n % 5 = 1; VACUUM;").expect("changed");
    let said = sql("PRAGMA integrity_check; SELECT writer, count(*), sum(n) FROM t GROUP BY writer ORDER BY writer;")
        .expect("checked");
    assert_eq!(said, "ok\n0|100|7500\n1|100|7500\n");
}

#[test]
fn sqlite_with_a_rollback_journal_keeps_its_integrity() {
    sqlite("sqlite_with_a_rollback_journal_keeps_its_integrity", "delete");
}

#[test]
fn sqlite_with_a_write_ahead_log_keeps_its_integrity() {
    sqlite("sqlite_with_a_write_ahead_log_keeps_its_integrity", "wal");
}

#[test]
fn postgresql_passes_pgbench_and_its_checks() {
    let Some(at) = folder("postgresql_passes_pgbench_and_its_checks", &PROGRAMS) else { return };
    let local = local_folder();
    let server = Postgres::create(&at, local.path());
    server.start();
    let (scale, seconds) = if long() { ("3", "60") } else { ("1", "8") };
    server.run(&["pgbench", "-i", "-q", "-s", scale]).expect("pgbench -i");
    let said = server.run(&["pgbench", "-c", "4", "-j", "2", "-T", seconds]).expect("pgbench");
    assert!(said.contains("number of failed transactions: 0"), "{said}");
    let tps = said.lines().find(|line| line.starts_with("tps")).unwrap_or_default();
    note(&format!("pgbench for {seconds} s: {tps}"));
    let check = || {
        server.check();
        let dump = server.run(&["pg_dump", "--no-comments"]).expect("dumped");
        // Recent versions put a random word around each dump.
        dump.lines().filter(|line| !line.starts_with('\\')).collect::<Vec<_>>().join("\n")
    };
    let before = check();
    // A crash of the server itself: its recovery reads the log from the mount.
    server.stop("immediate").expect("an immediate stop");
    server.start();
    let after = check();
    assert!(before == after, "the dump after a restart differs");
    server.stop("fast").expect("stopped");
    server.check_pages();
}

/// Two servers on one data directory destroy it. PostgreSQL's lock file means nothing on another host, and operators
/// remove it when it is in their way. Here the open policy keeps the servers apart.
///
/// The policy covers only open files, and PostgreSQL keeps none open that a second server needs before it writes. The
/// first host therefore holds the control file open, as docs/guide/sharing.md advises.
#[test]
fn a_second_postgresql_is_refused_without_its_lock_file() {
    if !can_mount("a_second_postgresql_is_refused_without_its_lock_file", &PROGRAMS) {
        return;
    }
    let small = Options { metadata: 1, storage: 1, replicas: 1, ..Options::default() };
    let mut cluster = Cluster::start(&if long() { Options::default() } else { small }).expect("a cluster");
    let first = cluster.mount().expect("mounted");
    let folder = cluster.mounted(first).path().join("db");
    std::fs::create_dir(&folder).expect("made");
    rustix::fs::setxattr(&folder, "holdfast.open", b"exclusive", XattrFlags::empty()).expect("set");
    let (here, there) = (local_folder(), local_folder());
    let server = Postgres::create(&folder, here.path());
    let control = std::fs::File::open(folder.join("data/global/pg_control")).expect("opened");
    server.start();
    server.run(&["pgbench", "-i", "-q", "-s", "1"]).expect("pgbench -i");

    let second = cluster.mount().expect("mounted");
    let lock = std::fs::read(server.pid_file()).expect("the lock file exists while the server runs");
    let other = Postgres::of(&cluster.mounted(second).path().join("db"), there.path());
    let refused = std::thread::scope(|scope| {
        let load = scope.spawn(|| server.run(&["pgbench", "-c", "2", "-T", "10"]));
        until("pgbench to commit", LIMIT, || {
            let rows = server.run(&["psql", "-At", "-c", "SELECT count(*) FROM pgbench_history"])?;
            anyhow::ensure!(rows.trim() != "0", "the history is empty");
            Ok(())
        })
        .expect("in time");
        // The postmaster would shut down if it saw that its lock file is gone. pgbench's connections keep working.
        let suspended = server.suspend_postmaster();
        std::fs::remove_file(other.pid_file()).expect("the lock file is removed");
        let refused = other.try_start();
        std::fs::write(server.pid_file(), &lock).expect("the lock file is restored");
        drop(suspended);
        let refused = refused.expect_err("the data is in use");
        let said = load.join().expect("no panic").expect("pgbench");
        assert!(said.contains("number of failed transactions: 0"), "{said}");
        format!("{refused:#}")
    });
    // A server opens the control file before it changes anything.
    assert!(refused.contains("pg_control\": Device or resource busy"), "{refused}");
    drop(control);
    server.check();
    server.stop("fast").expect("stopped");
    // The directory is no longer in use.
    other.start();
    other.check();
    other.stop("fast").expect("stopped");
    other.check_pages();
}

#[test]
fn each_snapshot_of_a_busy_postgresql_starts_as_a_clone_and_passes_its_checks() {
    if !can_mount("each_snapshot_of_a_busy_postgresql_starts_as_a_clone_and_passes_its_checks", &PROGRAMS) {
        return;
    }
    let mut lab = Lab::start(1, if long() { 3 } else { 1 });
    let (local, (_, at)) = (local_folder(), lab.attach("main", ""));
    let server = Postgres::create(&at, local.path());
    server.start();
    server.run(&["pgbench", "-i", "-q", "-s", "1"]).expect("pgbench -i");
    let committed = |server: &Postgres| -> anyhow::Result<u64> {
        Ok(server.run(&["psql", "-At", "-c", "SELECT count(*) FROM pgbench_history"])?.trim().parse()?)
    };
    let (ended, mut least) = (AtomicBool::new(false), Vec::new());
    std::thread::scope(|scope| {
        let _ended = Ended(&ended);
        scope.spawn(|| {
            while !ended.load(Ordering::Relaxed) {
                let said = server.run(&["pgbench", "-n", "-c", "4", "-T", "3"]).expect("pgbench");
                assert!(said.contains("number of failed transactions: 0"), "{said}");
            }
        });
        for round in 0..if long() { 20 } else { 2 } {
            // Every other snapshot follows a checkpoint, so that tables change between snapshots, and not only the log.
            if round % 2 == 1 {
                server.run(&["psql", "-c", "CHECKPOINT"]).expect("a checkpoint");
            }
            let before = least.last().copied().unwrap_or(0);
            let more = || {
                committed(&server)
                    .and_then(|now| (now > before + 50).then_some(now).ok_or(anyhow::anyhow!("only {now}")))
            };
            least.push(until("more transactions", LIMIT, more).expect("in time"));
            lab.run(&format!("snapshot create main {round}"));
        }
    });
    server.stop("fast").expect("stopped");
    for (round, least) in least.into_iter().enumerate() {
        lab.run(&format!("volume create clone-{round} --from main@{round}"));
        let (mount, at) = lab.attach(&format!("clone-{round}"), "");
        let clone = Postgres::of(&at, local.path());
        std::fs::remove_file(clone.pid_file()).expect("the server was running");
        clone.start();
        assert!(committed(&clone).expect("counted") >= least, "snapshot {round} lacks a committed transaction");
        clone.check();
        clone.stop("fast").expect("stopped");
        clone.check_pages();
        lab.detach(mount);
    }
    assert_eq!(lab.json("fsck")["clean"], true);
}
