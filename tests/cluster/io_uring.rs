//! What is particular to FUSE over io_uring.

use anyhow::ensure;
use holdfast_tests::metrics::{get, value};
use holdfast_tests::process::field;
use holdfast_tests::{Cluster, Options, Told, can_mount, skip, until};
use rustix::process::{Pid, Signal, kill_process};
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);

/// `start` makes a thread call `flock`, and returns once it sleeps there. All calls go to the first CPU's queue.
const LOCKS: &str = "
import fcntl, os, sys, threading, time
os.sched_setaffinity(0, {0})
def start(file, how, then=lambda: None):
    thread = threading.Thread(target=lambda: (fcntl.flock(file, how), then()))
    thread.start()
    while open(f'/proc/self/task/{thread.native_id}/syscall').read().split()[1:3] != [hex(file), hex(how)]:
        time.sleep(0.001)
    return thread
holder, *others = [os.open(sys.argv[1], os.O_CREAT | os.O_RDWR) for _ in range(101)]
fcntl.flock(holder, fcntl.LOCK_EX)
for line in sys.stdin:
    if line == 'one\\n':
        start(others[0], fcntl.LOCK_EX)
    if line == 'burst\\n':
        threads = [start(file, fcntl.LOCK_SH) for file in others] + [start(holder, fcntl.LOCK_UN)]
    if line == 'join\\n':
        [thread.join() for thread in threads]
    print('ok', flush=True)
";

/// Keeps requests in flight from each CPU, some of them the write-back of a mapping. Reports the last round.
const BUSY: &str = "
import mmap, os, sys, threading
cpus, rounds, going = sorted(os.sched_getaffinity(0))[:2], {}, True
threading.excepthook = lambda failure: (print(failure.exc_value, flush=True), os._exit(1))
def work(cpu):
    os.sched_setaffinity(0, {cpu})
    file = os.open(f'{sys.argv[1]}/{cpu}', os.O_CREAT | os.O_RDWR)
    os.ftruncate(file, 8 << 16)
    mapped = mmap.mmap(file, 0)
    while going:
        round = rounds.get(cpu, 0) + 1
        mapped[:] = b'%08d' % round * (1 << 16)
        mapped.flush()
        for _ in range(20):
            os.mkdir(f'{sys.argv[1]}/once-{cpu}')
            os.rmdir(f'{sys.argv[1]}/once-{cpu}')
        rounds[cpu] = round
threads = [threading.Thread(target=work, args=[cpu]) for cpu in cpus]
[thread.start() for thread in threads]
for line in sys.stdin:
    if line == 'stop\\n':
        going = False
        [thread.join() for thread in threads]
        print(*[f'{cpu}={rounds[cpu]:08d}' for cpu in cpus], flush=True)
    else:
        before = dict(rounds)
        while any(rounds.get(cpu) == before.get(cpu) for cpu in cpus):
            threads[0].join(0.005)
        print('ok', flush=True)
";

fn queues(cluster: &mut Cluster, mount: usize) -> f64 {
    let address = field(cluster.mounted(mount).ready_line(), "telemetry").expect("an address");
    value(&get(address, "/metrics").expect("metrics"), "holdfast_client_io_uring_queues").expect("a value")
}

/// A cluster, and a mount that has asked for io_uring.
fn start() -> (Cluster, usize) {
    let mut cluster =
        Cluster::start(&Options { metadata: 1, storage: 1, replicas: 1, ..Options::default() }).expect("a cluster");
    let mount = cluster.mount_on("client", "io_uring").expect("mounted");
    (cluster, mount)
}

/// A cluster and a mount that uses io_uring, or else the test is skipped.
fn mounted(name: &str) -> Option<(Cluster, usize)> {
    if !can_mount(name, &["python3"]) {
        return None;
    }
    if !std::fs::read("/sys/module/fuse/parameters/enable_uring").is_ok_and(|value| value == b"Y\n") {
        skip(name, "the kernel does not offer FUSE over io_uring");
        return None;
    }
    let (mut cluster, mount) = start();
    if queues(&mut cluster, mount) == 0.0 {
        let log = cluster.mounted(mount).process().log();
        skip(name, log.lines().find(|line| line.contains("uses /dev/fuse")).expect("the mount says why"));
        return None;
    }
    Some((cluster, mount))
}

fn signal(process: i32, signal: Signal) {
    kill_process(Pid::from_raw(process).expect("a process"), signal).expect("signalled");
}

/// Runs `act` while the supervisor fetches no request.
fn with_relay_stopped(cluster: &mut Cluster, mount: usize, act: impl FnOnce()) {
    let supervisor = cluster.mounted(mount).process().pid().expect("runs");
    signal(supervisor, Signal::STOP);
    until("its threads to stop", LIMIT, || {
        for thread in std::fs::read_dir(format!("/proc/{supervisor}/task"))? {
            ensure!(std::fs::read_to_string(thread?.path().join("stat"))?.contains(") T "));
        }
        Ok(())
    })
    .expect("they stop");
    let acted = std::panic::catch_unwind(std::panic::AssertUnwindSafe(act));
    signal(supervisor, Signal::CONT);
    acted.expect("it works without the mount");
}

#[test]
fn a_mount_that_asks_for_io_uring_uses_it_or_says_why_not() {
    if !can_mount("io_uring::a_mount_that_asks_for_io_uring_uses_it_or_says_why_not", &[]) {
        return;
    }
    let (mut cluster, mount) = start();
    let file = cluster.mounted(mount).path().join("file");
    std::fs::write(&file, "data").expect("written");
    assert_eq!(std::fs::read(&file).expect("read"), b"data");
    let has_queues = queues(&mut cluster, mount) > 0.0;
    cluster.mounted(mount).unmount().expect("unmounts");
    let log = cluster.mounted(mount).process().log();
    assert_ne!(has_queues, log.contains("uses /dev/fuse"), "{log}");
}

#[test]
fn killed_workers_fail_no_call_and_lose_no_mapped_write() {
    let Some((mut cluster, mount)) = mounted("io_uring::killed_workers_fail_no_call_and_lose_no_mapped_write") else {
        return;
    };
    let mut busy = Told::new(BUSY, cluster.mounted(mount).path());
    let mut killed = 0;
    for _ in 0..8 {
        assert_eq!(busy.ask("go"), "ok");
        killed = until("the next worker", LIMIT, || {
            let worker = cluster.mounted(mount).process().worker()?;
            ensure!(worker != killed);
            Ok(worker)
        })
        .expect("there");
        signal(killed, Signal::KILL);
    }
    let last = busy.ask("stop");
    drop(busy);
    let other = cluster.mount().expect("mounted");
    assert_eq!(queues(&mut cluster, other), 0.0);
    for file in last.split(' ') {
        let (name, round) = file.split_once('=').unwrap_or_else(|| panic!("a call failed: {last}"));
        let stored = std::fs::read(cluster.mounted(other).path().join(name)).expect("read");
        assert!(stored == round.repeat(1 << 16).as_bytes(), "{file}");
    }

    let supervisor = cluster.mounted(mount).process().pid().expect("runs");
    let descriptors = std::fs::read_dir(format!("/proc/{supervisor}/fd")).expect("listed").flatten();
    let memory = descriptors
        .map(|descriptor| descriptor.path())
        .find(|path| std::fs::read_link(path).is_ok_and(|to| to.to_string_lossy().contains("holdfast-rings")))
        .expect("the supervisor holds the queues");
    let pages = std::thread::available_parallelism().expect("known").get() as u64;
    until("idle queues to keep only their counters", LIMIT, || {
        let bytes = std::fs::metadata(&memory)?.blocks() * 512;
        ensure!(bytes <= pages * 4096, "{bytes} bytes");
        Ok(())
    })
    .expect("they do");
    cluster.mounted(other).unmount().expect("unmounts");
    cluster.mounted(mount).unmount().expect("unmounts");
}

#[test]
fn lock_waits_neither_block_their_queue_nor_miss_a_signal() {
    let Some((mut cluster, mount)) = mounted("io_uring::lock_waits_neither_block_their_queue_nor_miss_a_signal") else {
        return;
    };
    let file = cluster.mounted(mount).path().join("locked");
    // More waiters arrive than the queue has slots, and the unlock arrives behind them.
    let mut locks = Told::new(LOCKS, &file);
    assert_eq!(locks.ask("ready"), "ok");
    with_relay_stopped(&mut cluster, mount, || assert_eq!(locks.ask("burst"), "ok"));
    assert_eq!(locks.ask("join"), "ok");
    drop(locks);

    // The signal arrives before the request is fetched, so the kernel sends no interrupt.
    let mut locks = Told::new(LOCKS, &file);
    assert_eq!(locks.ask("ready"), "ok");
    let process = locks.child.id();
    with_relay_stopped(&mut cluster, mount, || {
        assert_eq!(locks.ask("one"), "ok");
        locks.child.kill().expect("killed");
        until("the waiter to notice", LIMIT, || {
            let mut threads = std::fs::read_dir(format!("/proc/{process}/task"))?.flatten();
            let state = |thread: std::fs::DirEntry| std::fs::read_to_string(thread.path().join("stat"));
            ensure!(threads.any(|thread| state(thread).is_ok_and(|stat| stat.contains(") D "))));
            Ok(())
        })
        .expect("it does");
    });
    until("the killed waiter to exit", LIMIT, || locks.child.try_wait()?.ok_or_else(|| anyhow::anyhow!("it waits")))
        .expect("it does");
    cluster.mounted(mount).unmount().expect("unmounts");
}
