//! `flock` on a directory excludes other hosts, although the kernel decides it alone.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::ensure;
use holdfast_tests::command::{quote, shell};
use holdfast_tests::mount::Wanted;
use holdfast_tests::{Cluster, Options, Told, can_mount, until};
use rustix::fs::{FlockOperation, Mode, OFlags, flock};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};

const LIMIT: Duration = Duration::from_secs(50);
const EXCLUSIVE: FlockOperation = FlockOperation::NonBlockingLockExclusive;
const SHARED: FlockOperation = FlockOperation::NonBlockingLockShared;

/// Opens a directory, and then waits for its lock on request.
const WAITER: &str = "
import fcntl, os, sys
directory = os.open(sys.argv[1], os.O_RDONLY)
for line in sys.stdin:
    if line == 'lock\\n': fcntl.flock(directory, fcntl.LOCK_EX)
    print('ok', flush=True)
";

fn cluster() -> Cluster {
    Cluster::start(&Options { metadata: 1, storage: 1, replicas: 1, ..Options::default() }).expect("healthy")
}

/// A new mount, and the directory `d` in it.
fn mount(cluster: &mut Cluster) -> (usize, PathBuf) {
    let number = cluster.mount().expect("mounted");
    let directory = cluster.mounted(number).path().join("d");
    std::fs::create_dir_all(&directory).expect("made");
    (number, directory)
}

fn lock(directory: &Path, operation: FlockOperation) -> Result<File, Errno> {
    let file = File::open(directory).expect("opened");
    flock(&file, operation).map(|()| file)
}

/// A `flock` ends a moment after its last `close`.
fn lock_soon(directory: &Path, operation: FlockOperation) -> File {
    until("the lock", LIMIT, || Ok(lock(directory, operation)?)).expect("granted")
}

fn replace_worker(cluster: &mut Cluster, mount: usize) {
    let worker = cluster.mounted(mount).process().worker().expect("runs");
    kill_process(Pid::from_raw(worker).expect("a process"), Signal::KILL).expect("killed");
    until("the next worker", LIMIT, || {
        ensure!(cluster.mounted(mount).process().log().contains("resumed the mount"));
        Ok(())
    })
    .expect("it starts");
}

#[test]
fn a_lock_on_a_directory_excludes_other_hosts() {
    if !can_mount("directory_locks::a_lock_on_a_directory_excludes_other_hosts", &["flock"]) {
        return;
    }
    let mut cluster = cluster();
    let (first, a) = mount(&mut cluster);
    let held = lock(&a, EXCLUSIVE).expect("the sole mount grants it");
    let (second, b) = mount(&mut cluster);
    assert_eq!([EXCLUSIVE, SHARED].map(|operation| lock(&b, operation).err()), [Some(Errno::AGAIN); 2]);
    assert_eq!(std::fs::read_dir(&b).expect("listed").count(), 0);
    let listing = rustix::fs::open(&b, OFlags::NONBLOCK | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty());
    assert_eq!(flock(listing.expect("opened as by opendir"), EXCLUSIVE), Err(Errno::AGAIN));

    flock(&held, SHARED).expect("downgraded");
    let reader = lock_soon(&b, SHARED);
    assert_eq!(lock(&b, EXCLUSIVE).err(), Some(Errno::AGAIN));
    drop(held);
    assert_eq!(lock(&a, EXCLUSIVE).err(), Some(Errno::AGAIN));
    // The descriptor stays open.
    flock(&reader, FlockOperation::Unlock).expect("unlocked");
    drop(lock_soon(&a, EXCLUSIVE));
    drop(reader);

    std::fs::write(a.join("counter"), "0").expect("written");
    let jobs = |at: &Path| {
        let job = "n=$(cat counter); sleep 0.01; echo $((n + 1)) >counter";
        format!("(cd {} && for _ in $(seq 20); do flock . -c '{job}'; done)", quote(at))
    };
    shell(&format!("{} & {}; wait", jobs(&a), jobs(&b)), LIMIT).expect("they run");
    assert_eq!(std::fs::read_to_string(b.join("counter")).expect("read"), "40\n");
    for (mount, at) in [(second, b), (first, a)] {
        (0..20).for_each(|_| assert_eq!(std::fs::read_dir(&at).expect("listed").count(), 1));
        cluster.mounted(mount).unmount().expect("no stand-in keeps it busy");
    }
}

#[test]
fn a_waiter_in_a_bind_mount_outlasts_both_workers_and_a_rename() {
    if !can_mount("directory_locks::a_waiter_in_a_bind_mount_outlasts_both_workers_and_a_rename", &["python3"]) {
        return;
    }
    let mut cluster = cluster();
    let ((first, a), (second, b)) = (mount(&mut cluster), mount(&mut cluster));
    let held = lock(&a, EXCLUSIVE).expect("free");
    let bound = cluster.folder().join("bound");
    cluster.janitor().promise(&format!("umount -l {}", quote(&bound))).expect("promised");
    let point = quote(cluster.mounted(second).path());
    shell(&format!("mkdir {1} && mount --bind {0} {1} && umount {point}", quote(&b), quote(&bound)), LIMIT)
        .expect("only the bind mount is left");
    std::fs::rename(&a, a.with_file_name("moved")).expect("renamed");
    let mut waiter = Told::new(WAITER, &bound);
    assert_eq!(waiter.ask("open"), "ok");
    waiter.begin("lock");
    for mount in [second, first] {
        replace_worker(&mut cluster, mount);
        assert!(waiter.answers.recv_timeout(Duration::from_millis(1500)).is_err(), "two hosts have the lock");
    }
    flock(&held, FlockOperation::Unlock).expect("unlocked");
    assert_eq!(waiter.answer(), "ok");
    assert_eq!(flock(&held, EXCLUSIVE), Err(Errno::AGAIN));
    drop(waiter);
    until("the lock on the old descriptor", LIMIT, || Ok(flock(&held, EXCLUSIVE)?)).expect("granted");
    shell(&format!("umount {}", quote(&bound)), LIMIT).expect("unmounted");
    assert!(cluster.mounted(second).process().wait_ended(LIMIT).expect("exits").success());
}

#[test]
fn a_listing_of_a_directory_that_another_host_has_renamed_keeps_the_mounts_below_it() {
    let name = "directory_locks::a_listing_of_a_directory_that_another_host_has_renamed_keeps_the_mounts_below_it";
    if !can_mount(name, &[]) {
        return;
    }
    let mut cluster = cluster();
    let (_, a) = mount(&mut cluster);
    // An event would bring the new name first.
    let second = cluster.prepare_mount_of(&Wanted { options: "nonotify", ..Wanted::default() }).expect("prepared");
    cluster.mounted(second).restart().expect("mounted");
    let b = cluster.mounted(second).path().join("d");
    let bound = quote(cluster.folder().join("bound"));
    cluster.janitor().promise(&format!("umount -l {bound}")).expect("promised");
    let binds =
        format!("mkdir {bound} {0}/cache && mount --bind {0} {bound} && mount -t tmpfs none {bound}/cache", quote(&b));
    shell(&format!("{binds} && touch {bound}/cache/kept"), LIMIT).expect("mounted");
    std::fs::rename(&a, a.with_file_name("moved")).expect("renamed");
    let listed = shell(&format!("ls {bound} && ls {bound}/cache && umount -l {bound}"), LIMIT).expect("listed");
    assert_eq!(listed.lines().collect::<Vec<_>>(), ["cache", "kept"]);
}

#[test]
fn a_silent_holder_is_fenced_and_stays_out_and_a_silent_lister_resumes() {
    let name = "directory_locks::a_silent_holder_is_fenced_and_stays_out_and_a_silent_lister_resumes";
    if !can_mount(name, &["flock", "python3"]) {
        return;
    }
    let mut cluster = cluster();
    let ((holder, a), (lister, b), (_, c)) = (mount(&mut cluster), mount(&mut cluster), mount(&mut cluster));
    let mut program = Told::new(WAITER, &a);
    assert_eq!(program.ask("lock"), "ok");
    let listing = "import os, sys; entries = os.scandir(sys.argv[1]); next(entries, None); print('ok'); input()";
    let mut listing = Told::start(Command::new("python3").args(["-uIc", listing]).arg(&b));
    assert_eq!(listing.answer(), "ok");
    let begun = Instant::now();
    for mount in [holder, lister] {
        cluster.mounted(mount).process().suspend().expect("paused");
    }
    shell(&format!("flock {} true", quote(&c)), LIMIT).expect("granted");
    assert!(begun.elapsed() > Duration::from_secs(8), "the lock has passed before the fence");
    for mount in [holder, lister] {
        cluster.mounted(mount).process().signal(Signal::CONT).expect("woken");
    }
    std::fs::create_dir(b.join("lister")).expect("it goes on");
    assert!(!cluster.mounted(lister).process().log().contains("new session"), "it was fenced");
    assert!(std::fs::create_dir(a.join("zombie")).is_err());
    until("the reason", LIMIT, || {
        ensure!(cluster.mounted(holder).process().log().contains("another host has locked"));
        Ok(())
    })
    .expect("it is logged");
}
