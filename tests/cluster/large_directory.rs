//! A very large directory: listed completely from another host while names come and go, looked up, and removed.
//!
//! It has ten million entries with `HOLDFAST_TEST_LONG=1`, or `HOLDFAST_TEST_ENTRIES`. By default it has five thousand,
//! which is more than a mount fetches at once.
//!
//! A kernel makes one change to a directory at a time, and in a large directory each waits for the leader. Mounts would
//! need over eight hours to make and remove ten million entries. So a client without a kernel makes and removes most of
//! them, with many calls in flight.

use crate::many_sessions::{connect_to, name, runtime};
use crate::memory::{MIB, metadata_pids, status};
use holdfast_client::{Call, ClusterFile};
use holdfast_tests::report::long;
use holdfast_tests::{Cluster, Ended, Options, can_mount, note, skip};
use holdfast_types::prng::Prng;
use holdfast_types::{FileName, InodeId};
use holdfast_wire::namespace::NewNode;
use rustix::fs::{CWD, FileType, Mode, mknodat};
use std::collections::BTreeSet;
use std::fs::read_dir;
use std::ops::Range;
use std::os::unix::fs::{DirEntryExt, MetadataExt};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;
use tokio::task::JoinSet;

/// Concurrent workers that create and remove names. They use two hosts, because a kernel serializes the changes to one
/// directory.
const WORKERS: u64 = 8;
/// The most entries that the mounts make and remove. It is above the size up to which hosts take turns in a directory.
const BY_MOUNTS_MAX: u64 = 120_000;
/// The calls that the client without a kernel has in flight.
const IN_FLIGHT: usize = 128;
/// Upper bound on disk bytes per entry, in the logs and tables of three servers before compaction. Estimated.
const ENTRY_BYTES: u64 = 4 << 10;

fn entries() -> u64 {
    let said = std::env::var("HOLDFAST_TEST_ENTRIES").ok().and_then(|text| text.parse().ok());
    said.unwrap_or(if long() { 10_000_000 } else { 5_000 })
}

fn make_node(path: &Path) {
    mknodat(CWD, path, FileType::RegularFile, Mode::from_raw_mode(0o644), 0).expect("made");
}

/// Works through some numbers, a tenth at a time. Reports the duration of the first and the last tenth, which reveals any
/// slowdown as the directory grows.
fn in_tenths(what: &str, numbers: Range<u64>, mut work: impl FnMut(Range<u64>)) {
    let count = numbers.end - numbers.start;
    let mut took = Vec::new();
    for part in 0..10 {
        let begun = Instant::now();
        work(numbers.start + count * part / 10..numbers.start + count * (part + 1) / 10);
        took.push(begun.elapsed().as_secs_f64());
    }
    let whole: f64 = took.iter().sum();
    note(&format!("{count} {what} in {whole:.0} s; the first tenth {:.1} s, the last {:.1} s", took[0], took[9]));
}

/// Runs an action for each number, with several workers on two hosts.
fn by_mounts(what: &str, numbers: Range<u64>, work: impl Fn(u64, u64) + Sync) {
    in_tenths(&format!("{what} by two mounts"), numbers, |numbers| {
        std::thread::scope(|scope| {
            for worker in 0..WORKERS {
                let (numbers, work) = (numbers.clone(), &work);
                scope.spawn(move || numbers.filter(|n| n % WORKERS == worker).for_each(|n| work(worker, n)));
            }
        });
    });
}

/// Makes a call in the directory for each number, in a session that has no kernel.
fn by_client(cluster: &Cluster, what: &str, numbers: Range<u64>, call: fn(InodeId, FileName) -> Call) {
    let runtime = runtime(1);
    let file = ClusterFile::load(&cluster.file()).expect("a cluster file");
    let client = runtime.block_on(connect_to(&file, "main", 0));
    let parent = runtime.block_on(client.lookup(InodeId::ROOT, name("d"))).expect("found").inode;
    in_tenths(&format!("{what} by a client"), numbers, |numbers| {
        let mut workers = JoinSet::new();
        for first in numbers.clone().take(IN_FLIGHT) {
            let client = client.clone();
            let own = (first..numbers.end).step_by(IN_FLIGHT);
            let work = async move {
                for n in own {
                    client.ask(call(parent, name(&format!("f{n}")))).await.expect("the call succeeds");
                }
            };
            workers.spawn_on(work, runtime.handle());
        }
        runtime.block_on(workers.join_all());
    });
    runtime.block_on(client.unmount()).expect("all is committed");
}

fn create(parent: InodeId, name: FileName) -> Call {
    let node = NewNode::File;
    Call::Create { parent, name, node, mode: 0o644, umask: 0, uid: 0, gid: 0, exclusive: true, open: None }
}

fn tell_memory(cluster: &mut Cluster, mounts: [usize; 2], when: &str) {
    let servers: Vec<u64> = metadata_pids(cluster).into_iter().map(|pid| status(pid, "RssAnon") / MIB).collect();
    let clients = mounts.map(|mount| {
        let pid = cluster.mounted(mount).process().worker().expect("runs");
        (status(pid, "RssAnon") / MIB, status(pid, "VmHWM") / MIB)
    });
    note(&format!(
        "{when}: RssAnon of the metadata servers {servers:?} MiB; RssAnon and VmHWM of the mounts {clients:?} MiB"
    ));
}

/// Lists a directory. Returns which of the first `count` numbers were seen with which inode, and all other names.
fn list(at: &Path, count: u64) -> (Vec<u64>, BTreeSet<String>) {
    let (mut inodes, mut others) = (vec![0; count as usize], BTreeSet::new());
    for entry in read_dir(at).expect("opened") {
        let entry = entry.expect("listed");
        let name = entry.file_name().into_string().expect("text");
        match name.strip_prefix('f').map(|number| number.parse::<usize>().expect("a number")) {
            Some(number) => {
                assert_eq!(std::mem::replace(&mut inodes[number], entry.ino()), 0, "{name} is listed twice");
            }
            None => assert!(others.insert(name.clone()), "{name} is listed twice"),
        }
    }
    (inodes, others)
}

#[test]
fn a_large_directory_lists_completely_while_it_changes() {
    let name = "a_large_directory_lists_completely_while_it_changes";
    if !can_mount(name, &[]) {
        return;
    }
    let count = entries();
    let disk = rustix::fs::statvfs(std::env::temp_dir()).expect("a file system");
    if disk.f_bavail * disk.f_frsize < count * ENTRY_BYTES {
        return skip(
            name,
            &format!("{count} entries take {} GiB of {:?}", (count * ENTRY_BYTES) >> 30, std::env::temp_dir()),
        );
    }
    let mut cluster = Cluster::start(&Options { storage: 1, replicas: 1, ..Options::default() }).expect("healthy");
    let mounts = [cluster.mount().expect("mounted"), cluster.mount().expect("mounted again")];
    let [here, there] = mounts.map(|mount| cluster.mounted(mount).path().join("d"));
    std::fs::create_dir(&here).expect("made");
    let at = |worker: u64| if worker.is_multiple_of(2) { &here } else { &there };
    let of_mounts = BY_MOUNTS_MAX.min(count / 10 * 9);
    by_mounts("entries made", 0..of_mounts, |worker, n| make_node(&at(worker).join(format!("f{n}"))));
    by_client(&cluster, "entries made", of_mounts..count, create);
    tell_memory(&mut cluster, mounts, "all made");

    // One host lists while the other creates and removes names, each name once.
    let (listed, begun) = (AtomicBool::new(false), Instant::now());
    let (inodes, passing) = std::thread::scope(|scope| {
        let passing = scope.spawn(|| {
            let mut number = 0;
            while !listed.load(Ordering::Relaxed) {
                make_node(&here.join(format!("x{number}")));
                if number >= 10 {
                    std::fs::remove_file(here.join(format!("x{}", number - 10))).expect("removed");
                }
                number += 1;
            }
            number
        });
        let found = {
            // Also signals on a panic, because the other thread waits for it.
            let _ended = Ended(&listed);
            list(&there, count)
        };
        (found.0, passing.join().expect("makes names"))
    });
    note(&format!("listed in {:.1} s, while {passing} names came and went", begun.elapsed().as_secs_f64()));
    assert_eq!(inodes.iter().position(|inode| *inode == 0), None, "an entry was not listed");
    tell_memory(&mut cluster, mounts, "listed");
    let expected: BTreeSet<String> = (passing.max(10) - 10..passing).map(|n| format!("x{n}")).collect();
    let (_, others) = list(&here, count);
    assert_eq!(others, expected, "the names that were created and removed");

    let mut prng = Prng::new(count);
    let begun = Instant::now();
    for _ in 0..1000 {
        let n = prng.below(count);
        let found = std::fs::metadata(there.join(format!("f{n}"))).expect("it is there").ino();
        assert_eq!(found, inodes[n as usize], "f{n} is another file");
        std::fs::metadata(there.join(format!("g{n}"))).expect_err("it is not there");
    }
    note(&format!("2000 looked up in {:.2} s", begun.elapsed().as_secs_f64()));
    by_mounts("entries removed", 0..of_mounts, |worker, n| {
        std::fs::remove_file(at(worker).join(format!("f{n}"))).expect("removed")
    });
    by_client(&cluster, "entries removed", of_mounts..count, |parent, name| Call::Unlink { parent, name });
    let begun = Instant::now();
    for name in list(&there, count).1 {
        std::fs::remove_file(there.join(name)).expect("removed");
    }
    std::fs::remove_dir(&here).expect("it is empty");
    note(&format!("what was left was listed and removed in {:.1} s", begun.elapsed().as_secs_f64()));
    tell_memory(&mut cluster, mounts, "all removed");
    cluster.admin(&["fsck"]).expect("clean");
    mounts.into_iter().for_each(|mount| cluster.mounted(mount).unmount().expect("unmounts"));
}
