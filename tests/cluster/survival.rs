//! A mount's worker is killed or upgraded while programs use the mount. The programs notice only a pause.

use holdfast_tests::command::{quote, shell};
use holdfast_tests::postgres::{PROGRAMS, Postgres};
use holdfast_tests::report::long;
use holdfast_tests::{Cluster, Ended, Options, Told, can_mount, note, until};
use rustix::process::{Pid, Signal, kill_process};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

const LIMIT: Duration = Duration::from_secs(60);
/// How often a mount's worker is killed in one test.
const KILLS: usize = 10;

/// Holds everything that a process can hold on a file, and reports whether it still does.
const HOLDER: &str = "
import fcntl, mmap, os, sys
path = sys.argv[1]
held = open(path, 'r+b', buffering=0)
mapped = mmap.mmap(held.fileno(), 8192)
nameless = open(path + '.gone', 'w+b', buffering=0)
os.unlink(path + '.gone')
nameless.write(b'kept')
log = os.open(path + '.log', os.O_CREAT | os.O_WRONLY | os.O_APPEND)
fcntl.lockf(held, fcntl.LOCK_EX, 10, 0)
whole = open(path, 'rb')
fcntl.flock(whole, fcntl.LOCK_EX)
lines = 0
for line in sys.stdin:
    lines += 1
    mapped[4096:4104] = b'%08d' % lines
    assert mapped[0:4] == b'page', mapped[0:4]
    assert os.write(log, b'%07d\\n' % lines) == 8
    assert os.pread(nameless.fileno(), 10, 0) == b'kept'
    assert os.fstat(nameless.fileno()).st_nlink == 0
    assert os.pread(held.fileno(), 4, 0) == b'page'
    mapped.flush()
    print('ok', lines, flush=True)
";

/// Waits for a lock that the holder has.
const WAITER: &str = "
import fcntl, sys
f = open(sys.argv[1], 'r+b')
for line in sys.stdin:
    fcntl.lockf(f, fcntl.LOCK_EX, 1, 5)
    print('locked', flush=True)
";

fn signal_worker(cluster: &mut Cluster, mount: usize, signal: Signal) -> i32 {
    let worker = until("a worker", LIMIT, || cluster.mounted(mount).process().worker()).expect("there");
    kill_process(Pid::from_raw(worker).expect("a process"), signal).expect("signalled");
    worker
}

/// Replaces the worker, as an upgrade does.
pub(crate) fn upgrade(cluster: &mut Cluster, mount: usize) {
    let supervisor = cluster.mounted(mount).process().pid().and_then(Pid::from_raw).expect("runs");
    let before = cluster.mounted(mount).process().worker().expect("runs");
    kill_process(supervisor, Signal::USR2).expect("the upgrade signal is sent");
    until("another worker", LIMIT, || {
        let now = cluster.mounted(mount).process().worker()?;
        anyhow::ensure!(now != before, "still {before}");
        Ok(())
    })
    .expect("replaced");
}

/// Writes blocks and reads them back until stopped. Returns the duration of the longest call.
fn work(at: &Path, stop: &AtomicBool, longest: &AtomicU64) {
    const BLOCKS: u64 = 64;
    let file = File::options().read(true).write(true).create_new(true).open(at).expect("made");
    let mut written = [0u64; BLOCKS as usize];
    let mut round = 0u64;
    while !stop.load(Ordering::Relaxed) {
        round += 1;
        let block = round.wrapping_mul(0x9E37_79B9) % BLOCKS;
        let begun = Instant::now();
        let bytes = round.to_le_bytes().repeat(512);
        file.write_all_at(&bytes, block * 4096).expect("written");
        written[block as usize] = round;
        let look = (round * 7) % BLOCKS;
        let mut found = vec![0; 4096];
        if written[look as usize] > 0 {
            file.read_exact_at(&mut found, look * 4096).expect("read");
            assert!(found == written[look as usize].to_le_bytes().repeat(512), "block {look} in round {round}");
        }
        if round.is_multiple_of(50) {
            file.sync_data().expect("synced");
        }
        if round.is_multiple_of(20) {
            // Each of these calls fails if it is executed twice.
            let name = at.with_extension(round.to_string());
            std::fs::create_dir(&name).expect("made once");
            let moved = at.with_extension("moved");
            std::fs::rename(&name, &moved).expect("moved once");
            std::fs::remove_dir(&moved).expect("removed once");
        }
        longest.fetch_max(begun.elapsed().as_millis() as u64, Ordering::Relaxed);
    }
    file.sync_all().expect("synced");
    for (block, round) in written.iter().enumerate().filter(|(_, round)| **round > 0) {
        let mut found = vec![0; 4096];
        file.read_exact_at(&mut found, block as u64 * 4096).expect("read");
        assert!(found == round.to_le_bytes().repeat(512), "block {block}");
    }
}

/// Kills a mount's worker repeatedly and upgrades it once, while processes hold and use files in many ways.
fn survives(cluster: &mut Cluster, mount: usize, what: &str) {
    let at = cluster.mounted(mount).path().to_path_buf();
    let name = what.replace(' ', "-");
    let file = at.join(format!("held-{name}"));
    std::fs::write(&file, [&b"page"[..], &vec![0; 8188]].concat()).expect("written");
    let (mut holder, mut waiter) = (Told::new(HOLDER, &file), Told::new(WAITER, &file));
    assert_eq!(holder.ask("go"), "ok 1");
    waiter.begin("go");
    let (stop, longest) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let workers: Vec<_> = (0..3)
        .map(|number| {
            let (at, stop, longest) = (at.join(format!("work-{name}-{number}")), stop.clone(), longest.clone());
            std::thread::spawn(move || work(&at, &stop, &longest))
        })
        .collect();
    let mut pauses = Vec::new();
    for round in 0..=KILLS {
        std::thread::sleep(Duration::from_millis(300));
        longest.store(0, Ordering::Relaxed);
        if round == KILLS {
            upgrade(cluster, mount);
        } else {
            signal_worker(cluster, mount, Signal::KILL);
        }
        assert_eq!(holder.ask("go"), format!("ok {}", round + 2));
        std::thread::sleep(Duration::from_millis(300));
        pauses.push(longest.load(Ordering::Relaxed));
    }
    assert!(waiter.answers.try_recv().is_err(), "the lock was lost");
    stop.store(true, Ordering::Relaxed);
    for worker in workers {
        worker.join().expect("nothing was lost or executed twice");
    }
    drop(holder);
    assert_eq!(waiter.answer(), "locked", "the waiter now holds the lock");
    drop(waiter);
    let log = std::fs::read_to_string(file.with_extension("log")).expect("read");
    let wanted: String = (1..=KILLS + 2).map(|line| format!("{line:07}\n")).collect();
    assert_eq!(log, wanted, "each line once");
    note(&format!("{what}: longest call around each of {KILLS} kills and an upgrade, in ms: {pauses:?}"));
}

#[test]
fn killing_the_worker_only_pauses_programs() {
    if !can_mount("killing_the_worker_only_pauses_programs", &["python3"]) {
        return;
    }
    let mut cluster = Cluster::start(&Options::default()).expect("a healthy cluster");
    let alone = cluster.mount().expect("mounted");
    survives(&mut cluster, alone, "alone");
    // A second host sees all the data, and its presence disables caching.
    let other = cluster.mount().expect("mounted");
    survives(&mut cluster, alone, "with another host");
    cluster.mounted(other).unmount().expect("unmounts");
    cluster.mounted(alone).unmount().expect("unmounts");
}

/// Repeats an action until stopped, and counts the rounds.
fn again_and_again(stop: &AtomicBool, rounds: &AtomicU64, act: impl Fn()) {
    while !stop.load(Ordering::Relaxed) {
        act();
        rounds.fetch_add(1, Ordering::Relaxed);
    }
}

#[test]
fn a_database_and_checked_files_survive_worker_kills() {
    let programs: Vec<&str> = PROGRAMS.into_iter().chain(["fio"]).collect();
    if !can_mount("a_database_and_checked_files_survive_worker_kills", &programs) {
        return;
    }
    let kills = if long() { KILLS } else { 2 };
    let small = Options { metadata: 1, storage: 2, replicas: 2, ..Options::default() };
    let mut cluster = Cluster::start(&small).expect("a healthy cluster");
    let mount = cluster.mount().expect("mounted");
    let (db, files) = (cluster.mounted(mount).path().join("db"), cluster.mounted(mount).path().join("files"));
    for folder in [&db, &files] {
        std::fs::create_dir(folder).expect("made");
    }
    let local = tempfile::tempdir().expect("a folder");
    let server = Postgres::create(&db, local.path());
    server.start();
    server.run(&["pgbench", "-i", "-q", "-s", "1"]).expect("pgbench -i");
    let verify = format!(
        "fio --name=verify --directory={} --size=8m --rw=randwrite --bsrange=4k-64k --fsync=64 --ioengine=psync --verify=crc32c \
         --verify_fatal=1 --do_verify=1 --verify_state_save=0 --minimal",
        quote(&files)
    );
    let (stop, rounds) = (AtomicBool::new(false), [AtomicU64::new(0), AtomicU64::new(0)]);
    let (begun, mut pauses) = (Instant::now(), Vec::new());
    std::thread::scope(|scope| {
        // Set this up before anything can fail: the scope waits for all its threads.
        let _ended = Ended(&stop);
        scope.spawn(|| {
            again_and_again(&stop, &rounds[0], || {
                // Keep pgbench's history, because the totals are checked at the end.
                let said = server.run(&["pgbench", "-n", "-c", "4", "-j", "2", "-T", "1"]).expect("pgbench");
                assert!(said.contains("number of failed transactions: 0"), "{said}");
            });
        });
        scope.spawn(|| {
            again_and_again(&stop, &rounds[1], || drop(shell(&verify, LIMIT).expect("every block verified")));
        });
        for kill in 0..=kills + 1 {
            let before = [&rounds[0], &rounds[1]].map(|rounds| rounds.load(Ordering::Relaxed));
            let ended = Instant::now();
            if kill > kills {
                upgrade(&mut cluster, mount);
            } else if kill > 0 {
                signal_worker(&mut cluster, mount, Signal::KILL);
            }
            // The kernel cannot answer this from its cache.
            std::fs::create_dir(files.join(kill.to_string())).expect("made");
            pauses.extend((kill > 0).then(|| ended.elapsed().as_millis()));
            // By then the calls that were in flight have completed, and later ones too.
            let both = until("both to make progress", LIMIT, || {
                let is = |n: usize| rounds[n].load(Ordering::Relaxed) > before[n];
                anyhow::ensure!(is(0) && is(1), "{rounds:?} after {before:?}");
                Ok(())
            });
            if let Err(error) = both {
                panic!("after {kill} kills: {error:#}\n{}", cluster.mounted(mount).process().log_tail());
            }
        }
    });
    note(&format!(
        "PostgreSQL under pgbench and fio with verification: {kills} kills and an upgrade of their mount's process, pauses in ms {pauses:?}, {rounds:?} runs in {:.0?}",
        begun.elapsed()
    ));
    server.check();
    server.stop("fast").expect("stopped");
    server.check_pages();
    cluster.mounted(mount).unmount().expect("unmounts");
}

#[test]
fn a_mount_ends_with_its_supervisor_and_can_be_remounted() {
    if !can_mount("a_mount_ends_with_its_supervisor_and_can_be_remounted", &[]) {
        return;
    }
    let mut cluster = Cluster::start(&Options::default()).expect("a healthy cluster");
    let mount = cluster.mount().expect("mounted");
    let at = cluster.mounted(mount).path().to_path_buf();
    std::fs::write(at.join("f"), "synced").expect("written");
    File::open(at.join("f")).and_then(|file| file.sync_all()).expect("synced");
    let (supervisor, worker) = {
        let process = cluster.mounted(mount).process();
        (process.pid().expect("runs"), process.worker().expect("runs"))
    };
    kill_process(Pid::from_raw(supervisor).expect("a process"), Signal::KILL).expect("killed");
    until("its worker to end with it", LIMIT, || {
        let stat = std::fs::read_to_string(format!("/proc/{worker}/stat")).unwrap_or_default();
        anyhow::ensure!(stat.is_empty() || stat.contains(") Z "), "{stat}");
        Ok(())
    })
    .expect("killed");
    assert!(std::fs::metadata(at.join("f")).is_err(), "no process serves the mount");
    cluster.mounted(mount).process().kill().expect("reaped");
    cluster.mounted(mount).restart().expect("repaired");
    assert_eq!(std::fs::read_to_string(at.join("f")).expect("read"), "synced");
    cluster.mounted(mount).unmount().expect("unmounts");
}

/// Leaves written bytes in the mount that no storage node accepts.
fn with_bytes_under_way(options: &str) -> (Cluster, usize, Vec<u8>) {
    let mut cluster = Cluster::start(&Options::default()).expect("a healthy cluster");
    let mount = cluster.mount_on("client", options).expect("mounted");
    // A mount's first create is synchronous, and that file's `close` would wait for storage.
    std::fs::create_dir(cluster.mounted(mount).path().join("first")).expect("made");
    for server in cluster.servers().iter().filter(|server| server.name().starts_with("storage")) {
        server.suspend().expect("frozen");
    }
    let bytes: Vec<u8> = (0..1_000_000u32).map(|at| (at / 251) as u8).collect();
    std::fs::write(cluster.mounted(mount).path().join("f"), &bytes).expect("buffered");
    (cluster, mount, bytes)
}

/// Kills a mount's worker after removing the cluster file, so that no new worker can start. Returns after several have
/// tried.
fn make_unrecoverable(cluster: &mut Cluster, mount: usize) {
    let (file, hidden) = (cluster.file(), cluster.folder().join("hidden"));
    std::fs::rename(&file, &hidden).expect("hidden");
    signal_worker(cluster, mount, Signal::KILL);
    until("replacement workers to fail", LIMIT, || {
        let log = cluster.mounted(mount).process().log();
        anyhow::ensure!(log.contains("workers of the mount exit as soon as they start"), "{log}");
        Ok(())
    })
    .expect("they do");
}

#[test]
fn an_unmount_flushes_despite_repeated_worker_failures() {
    if !can_mount("an_unmount_flushes_despite_repeated_worker_failures", &["umount"]) {
        return;
    }
    let (mut cluster, mount, bytes) = with_bytes_under_way("quarantine=off,nofuseblk,noflush_on_close");
    let at = cluster.mounted(mount).path().to_path_buf();
    rustix::mount::unmount(&at, rustix::mount::UnmountFlags::empty()).expect("unmounted, and not flushed");
    make_unrecoverable(&mut cluster, mount);
    std::fs::rename(cluster.folder().join("hidden"), cluster.file()).expect("there again");
    for server in cluster.servers().iter().filter(|server| server.name().starts_with("storage")) {
        server.signal(Signal::CONT).expect("thawed");
    }
    let status = cluster.mounted(mount).process().wait_ended(LIMIT).expect("ends");
    assert!(status.success(), "{status}: {}", cluster.mounted(mount).process().log_tail());
    cluster.mounted(mount).restart().expect("mounted");
    assert!(std::fs::read(at.join("f")).expect("read") == bytes, "written data is missing");
    cluster.mounted(mount).unmount().expect("unmounts");
}

#[test]
fn an_unrecoverable_mount_is_detached_and_keeps_its_data() {
    if !can_mount("an_unrecoverable_mount_is_detached_and_keeps_its_data", &[]) {
        return;
    }
    let kept = tempfile::tempdir().expect("a folder");
    let (mut cluster, mount, bytes) = with_bytes_under_way(&format!("quarantine={}", kept.path().display()));
    make_unrecoverable(&mut cluster, mount);
    cluster.mounted(mount).process().signal(Signal::TERM).expect("the stop signal is sent");
    let status = cluster.mounted(mount).process().wait_ended(LIMIT).expect("ends");
    assert_eq!(status.code(), Some(1), "{}", cluster.mounted(mount).process().log_tail());
    let at = cluster.mounted(mount).path().to_path_buf();
    assert_eq!(std::fs::read_dir(&at).expect("no dead mount is left").count(), 0);
    let folder = std::fs::read_dir(kept.path()).expect("there").next().expect("one").expect("read").path();
    let files = std::fs::read_dir(&folder).expect("listed").map(|entry| entry.expect("read").path());
    let files: Vec<_> = files.filter(|file| !file.ends_with("ABOUT.txt")).collect();
    assert!(files.len() == 1 && std::fs::read(&files[0]).expect("read") == bytes, "{files:?}");
}
