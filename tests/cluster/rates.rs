//! Rate limits through kernel mounts. A busy machine only makes programs slower, so these tests bound them from above.
//!
//! The simulator shows that hosts also get what a limit allows (`tests/simulation/world/run/rates.rs`).

use crate::two_mounts::mounts;
use holdfast_tests::{Cluster, Options, can_mount, note, until};
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

const LIMIT: Duration = Duration::from_secs(60);
const WINDOW: Duration = Duration::from_secs(4);
const MIB: usize = 1 << 20;

fn small_cluster() -> Cluster {
    Cluster::start(&Options { metadata: 1, storage: 1, replicas: 1, ..Options::default() }).expect("a healthy cluster")
}

fn limit(cluster: &Cluster, flags: &[&str]) -> String {
    cluster.admin(&[&["volume", "limit", "main"], flags].concat()).expect("limited")
}

/// Waits until a file has 1 MiB, and returns its length.
fn await_first_mib(path: &Path) -> u64 {
    let length = || {
        let length = std::fs::metadata(path)?.len();
        anyhow::ensure!(length >= MIB as u64, "only {length} bytes are written");
        Ok(length)
    };
    until("the first writes", LIMIT, length).expect("in time")
}

/// The calls per second that two hosts make together.
fn rate(call: impl Fn(usize, u64) + Sync) -> f64 {
    let begun = Instant::now();
    let work = |host| (0..).take_while(|_| begun.elapsed() < WINDOW).map(|number| call(host, number)).count();
    let calls: usize = std::thread::scope(|scope| {
        [0, 1].map(|host| scope.spawn(move || work(host))).into_iter().map(|host| host.join().expect("done")).sum()
    });
    calls as f64 / begun.elapsed().as_secs_f64()
}

#[test]
fn two_hosts_together_keep_to_each_limit() {
    if !can_mount("rates::two_hosts_together_keep_to_each_limit", &[]) {
        return;
    }
    let mut cluster = small_cluster();
    let said = limit(&cluster, &["--write-rate", "2MiB/s", "--read-rate", "2M", "--change-rate", "25", "--burst", "0"]);
    assert!(said.contains(" write_rate=2097152 read_rate=2097152 change_rate=25 burst_ms=0"), "{said}");
    let hosts = mounts(&mut cluster);
    let block = vec![7; 64 << 10];
    let open = |path: &Path| File::options().read(true).append(true).create(true).open(path).expect("opened");
    let logs = hosts.each_ref().map(|host| open(&host.join("log")));
    // The hosts take the file's lease from each other, which must not let them past the limit.
    let appends = rate(|host, _| (&logs[host]).write_all(&block).expect("appended"));
    // A read from the page cache costs the cluster nothing, and does not count.
    let direct = |host: &PathBuf| File::options().read(true).custom_flags(libc::O_DIRECT).open(host.join("log"));
    let logs = hosts.each_ref().map(|host| direct(host).expect("opened"));
    let reads = rate(|host, _| logs[host].read_exact_at(&mut block.clone(), 0).expect("read"));
    let changes = rate(|host, number| std::fs::create_dir(hosts[host].join(format!("{host}-{number}"))).expect("made"));
    let ratios = [appends / 32.0, reads / 32.0, changes / 25.0];
    note(&format!("two hosts' appends, reads and changes as a ratio to their limits: {ratios:.2?}"));
    assert!(ratios.iter().all(|ratio| *ratio < 1.2), "{ratios:?}");

    let (info, _) = cluster.admin_json(&["volume", "info", "main", "--json"], LIMIT).expect("described");
    assert_eq!((info["rates"]["change_rate"].as_u64(), info["rates"]["request_rate"].as_u64()), (Some(25), None));
    let refusal = cluster.admin(&["volume", "limit", "main", "--write-rate", "10"]).expect_err("no unit");
    assert!(format!("{refusal:#}").contains("such as 10MiB/s"), "{refusal:#}");
}

#[test]
fn a_second_host_and_a_snapshot_do_not_wait_for_a_limited_writer() {
    if !can_mount("rates::a_second_host_and_a_snapshot_do_not_wait_for_a_limited_writer", &[]) {
        return;
    }
    let mut cluster = small_cluster();
    limit(&cluster, &["--write-rate", "64KiB/s"]);
    let first = cluster.mount().expect("mounted");
    let path = cluster.mounted(first).path().join("f");
    let mut file = File::create(&path).expect("created");
    // The limit allows this in 70 minutes.
    let writer = std::thread::spawn(move || (0..256).try_for_each(|_| file.write_all(&vec![7; MIB])));
    await_first_mib(&path);
    let second = cluster.mount().expect("mounted beside it");
    let seen = cluster.mounted(second).path().join("f");
    assert!(std::fs::metadata(&seen).expect("seen").len() >= MIB as u64);
    cluster.admin(&["snapshot", "create", "main", "s"]).expect("taken");
    assert!(!writer.is_finished());

    limit(&cluster, &["--write-rate", "none"]);
    writer.join().expect("it ends").expect("written");
    assert_eq!(std::fs::metadata(&seen).expect("seen").len(), 256 * MIB as u64);
}

#[test]
fn a_snapshot_and_a_stop_do_not_wait_for_the_kernels_dirty_pages() {
    if !can_mount("rates::a_snapshot_and_a_stop_do_not_wait_for_the_kernels_dirty_pages", &["dd"]) {
        return;
    }
    let mut cluster = small_cluster();
    limit(&cluster, &["--write-rate", "64KiB/s"]);
    let mount = cluster.mount_on("client", "exclusive,writeback_cache").expect("mounted");
    let at = cluster.mounted(mount).path().to_path_buf();
    // Another process writes, because each child of this one would close the file, which waits for the limit.
    let dirty = |name: &str| {
        let mut command = Command::new("dd");
        command.args(["if=/dev/zero", "bs=64K", "count=128", "status=none"]).arg(format!("of={name}"));
        let writer = command.current_dir(&at).spawn().expect("started");
        // The kernel decides how much it keeps dirty. The limit allows all of it in two minutes.
        (writer, await_first_mib(&at.join(name)))
    };
    let (mut first, in_snapshot) = dirty("first");
    cluster.admin(&["snapshot", "create", "main", "s"]).expect("taken");
    let (mut second, at_stop) = dirty("second");
    cluster.mounted(mount).process().terminate(LIMIT / 2).expect("it stops in time");
    for writer in [&mut first, &mut second] {
        writer.wait().expect("it ends");
    }

    let mount = cluster.mount().expect("mounted again");
    for (name, written) in [("first", in_snapshot), ("second", at_stop)] {
        let stored = std::fs::metadata(cluster.mounted(mount).path().join(name)).expect("found").len();
        assert!(stored >= written, "{name} has {stored} of {written} bytes");
    }
}

/// Python would repeat a call after `EINTR`, so this goes through the C library.
const SIGNALLED: &str = "
import ctypes, fcntl, os, signal, sys, threading, time
libc, main = ctypes.CDLL(None), threading.get_ident()
file = os.open(sys.argv[1], os.O_RDWR)
signal.signal(signal.SIGTERM, lambda *_: None)
def terminate():
    while True: signal.pthread_kill(main, signal.SIGTERM); time.sleep(0.002)
threading.Thread(target=terminate, daemon=True).start()
locks = [libc.flock(file, kind) for kind in [fcntl.LOCK_EX, fcntl.LOCK_UN] * 5]
writes = [libc.write(file, bytes(1 << 19), 1 << 19) for _ in range(4)]
print(set(locks), set(writes), libc.fsync(file), libc.close(file), flush=True)
os._exit(0)";

#[test]
fn a_handled_signal_fails_no_call_in_a_healthy_cluster() {
    if !can_mount("rates::a_handled_signal_fails_no_call_in_a_healthy_cluster", &["python3"]) {
        return;
    }
    let mut cluster = small_cluster();
    limit(&cluster, &["--write-rate", "512KiB/s", "--burst", "0"]);
    let [here, there] = mounts(&mut cluster).map(|mount| mount.join("f"));
    let _shared = File::create(there).expect("made");
    let output = Command::new("python3").args(["-I", "-c", SIGNALLED]).arg(here).output().expect("runs");
    assert_eq!(String::from_utf8_lossy(&output.stdout), "{0} {524288} 0 0\n", "{output:?}");
}
