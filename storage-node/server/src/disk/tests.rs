//! A real disk's threads.

use super::*;
use crate::chunk_store::tests::hooked::Hooked;
use crate::chunk_store::tests::real::{forget, memory_can_be_told};
use crate::chunk_store::{DiskIdentity, StoreOptions};
use crate::medium;
use bytes::Bytes;
use holdfast_journal::{DirectoryDisk, Disk as _, IoBackend, Syncing};
use holdfast_storage_core::local::{Change, Origin};
use holdfast_store::{MemoryTable, Table};
use holdfast_telemetry::metrics::Registry;
use holdfast_types::checksum::piece_sums;
use holdfast_types::{
    ChunkIndex, ChunkKey, ClusterId, Epoch, Generation, GroupId, InodeId, NodeId, OpCount, OpNumber, Sequence,
    SessionId, SnapshotNumber, VolumeId,
};
use holdfast_wire::chunk::Tracking;
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::path::Path;

/// Only a failing test waits this long.
pub(super) const LIMIT: Duration = Duration::from_secs(60);

fn chunk(inode: u64) -> ChunkKey {
    ChunkKey {
        volume: VolumeId(1),
        inode: InodeId(inode),
        generation: Generation(1),
        index: ChunkIndex(0),
        born: SnapshotNumber(0),
    }
}

pub(super) fn write(count: u64, bytes: Vec<u8>) -> LocalCommand {
    let number = OpNumber { epoch: Epoch(1), count: OpCount(count) };
    let origin =
        Origin { session: SessionId(1), sequence: Sequence(count), tracking: Tracking::Untracked, ends: false };
    let sums = piece_sums(0, &bytes);
    let bytes = Bytes::from(bytes);
    let change = Change::Write { chunk: chunk(count), offset: 0, sums, bytes };
    LocalCommand::Apply(LocalOp { group: GroupId(0), number, settled: OpNumber::default(), origin, change })
}

pub(super) fn read(inode: u64, length: u32) -> LocalCommand {
    LocalCommand::Read { group: GroupId(0), chunk: chunk(inode), offset: 0, length }
}

pub(super) fn store(path: &Path, backend: IoBackend, index: impl Table + 'static) -> Store {
    let directory = DirectoryDisk::open_with(path, Syncing::Real, backend).expect("opened");
    let owner = DiskIdentity { cluster: ClusterId(7), node: NodeId(1), disk: DiskId(0) };
    let space = holdfast_journal::Space { total: 512 << 20, ..directory.space().expect("known") };
    Store::open(medium::of(directory, DiskId(0)), Arc::new(index), owner, StoreOptions::for_disk(space)).expect("opens")
}

/// Disks with their workers, and what they report.
pub(super) struct Running {
    pub disks: Vec<Disk>,
    threads: Threads,
    pub metrics: Arc<Metrics>,
    pub reports: Receiver<Input>,
    /// Reports wait while this is locked for writing.
    reporting: Arc<RwLock<()>>,
    pub runtime: tokio::runtime::Runtime,
}

impl Running {
    pub fn start(stores: Vec<Store>, workers: usize) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(workers).enable_all().build();
        let runtime = runtime.expect("a runtime");
        let metrics = Arc::new(Metrics::register(&mut Registry::default(), Duration::from_secs(1)));
        let (sender, reports) = channel();
        let reporting = Arc::new(RwLock::new(()));
        let held_up = Arc::clone(&reporting);
        let report: Report = Arc::new(move |inputs| {
            drop(held_up.read());
            for input in inputs {
                drop(sender.send(input));
            }
        });
        // No disk counts as slow, so a busy machine cannot change which thread serves a read.
        let stores = (0..).map(DiskId).zip(stores).collect();
        let started = runtime.block_on(async { start(stores, &report, &metrics, LIMIT) });
        let (disks, threads) = started.expect("threads");
        Self { disks, threads, metrics, reports, reporting, runtime }
    }

    /// Starts all commands at once on the first disk, and returns their results in order.
    pub fn all(&self, commands: Vec<LocalCommand>) -> Vec<Result<LocalOutcome, LocalError>> {
        let count = commands.len();
        for (ticket, command) in commands.into_iter().enumerate() {
            self.disks[0].start(CommandTicket(ticket as u64), command, Priority::Prompt, Default::default());
        }
        let mut ended = BTreeMap::new();
        while ended.len() < count {
            match self.reports.recv_timeout(LIMIT).expect("every command ends") {
                Input::LocalDone { ticket, result } => {
                    assert!(ended.insert(ticket, result).is_none(), "{ticket:?} ended twice");
                }
                other => panic!("{other:?}"),
            }
        }
        ended.into_values().collect()
    }

    pub fn end(self) {
        drop(self.disks);
        self.threads.join();
    }
}

#[test]
fn every_read_completes_once_with_its_own_bytes_cached_or_not() {
    let told = memory_can_be_told("disk::tests::every_read_completes_once_with_its_own_bytes_cached_or_not");
    for (backend, workers) in [(IoBackend::IoUring, 2), (IoBackend::Threads, 2), (IoBackend::IoUring, 1)] {
        let directory = tempfile::tempdir().expect("a directory for the test");
        let running = Running::start(vec![store(directory.path(), backend, MemoryTable::new())], workers);
        let has_ring = workers > 1 && running.runtime.block_on(async { running.disks[0].reader.read_ring().is_some() });
        let bytes = |n: u64| vec![n as u8; if n.is_multiple_of(10) { 300_000 } else { 9_000 + n as usize }];
        let written = running.all((1..=200).map(|n| write(n, bytes(n))).collect());
        assert!(written.iter().all(Result::is_ok));
        assert!(running.all(vec![read(10, 1 << 20), read(1, 5000)]).iter().all(Result::is_ok), "on an idle disk");
        for round in 0..3 {
            if round > 0 {
                forget(directory.path());
            }
            let found =
                running.all((1..=200).map(|n| read(n, 5000)).chain((1..=200).map(|n| read(n, 1 << 20))).collect());
            for (place, found) in found.into_iter().enumerate() {
                let n = place as u64 % 200 + 1;
                let expected = if place < 200 { bytes(n)[..5000].to_vec() } else { bytes(n) };
                match found {
                    Ok(LocalOutcome::Data { bytes, .. }) => assert!(bytes == expected, "{n} in round {round}"),
                    other => panic!("{other:?}"),
                }
            }
        }
        let counters = &running.metrics.counters;
        assert_eq!(counters.local_reads.get(), 2 + 3 * 400, "each is counted once");
        assert!(!told || (counters.reads_in_place.get() > 0) == (workers > 1), "those in memory are not handed over");
        assert_eq!(counters.ring_reads.get() > 0, has_ring, "nor are the others, given a ring");
        running.end();
    }
}

/// If the reserve came later, the pool's space would drop by it, and mounts would take that for a pool that fills fast.
#[test]
fn the_first_heartbeat_knows_the_reserve() {
    let directory = tempfile::tempdir().expect("a directory for the test");
    let store = store(directory.path(), IoBackend::Threads, MemoryTable::new());
    let reserve = store.space().expect("known").low_bytes;
    assert!(reserve > 0);
    let running = Running::start(vec![store], 1);
    assert_eq!(running.disks[0].vitals.reserve.load(Ordering::Relaxed), reserve);
    running.end();
}

#[test]
fn a_hung_read_counts_as_read_latency_and_not_as_a_hung_change() {
    let vitals = Vitals::default();
    let first = Instant(now().0 - 3_000_000_000);
    let second = Instant(now().0 - 700_000_000);
    for at in [first, second, second] {
        vitals.reads.lock().begin(at);
    }
    assert!(vitals.speed().0.expect("known") >= 3_000_000);
    vitals.reads.lock().end(first);
    vitals.reads.lock().end(second);
    let left = vitals.speed().0.expect("one of two is left");
    assert!((700_000..3_000_000).contains(&left), "{left}");
    assert_eq!((vitals.speed().1, vitals.oldest()), (None, Duration::ZERO));
    vitals.reads.lock().end(second);
    assert_eq!(vitals.speed().0, None);
}

#[test]
fn a_hung_index_holds_up_neither_another_disk_nor_cached_reads() {
    let directory = tempfile::tempdir().expect("a directory for the test");
    let hang = Arc::new(RwLock::new(()));
    let hangs = Arc::clone(&hang);
    let index = Hooked(MemoryTable::new(), move || drop(hangs.read()));
    let healthy = store(&directory.path().join("0"), IoBackend::IoUring, MemoryTable::new());
    let running = Running::start(vec![healthy, store(&directory.path().join("1"), IoBackend::IoUring, index)], 2);
    let next = || running.reports.recv_timeout(LIMIT).expect("it ends");
    running.disks[1].start(CommandTicket(0), read(1, 4096), Priority::Prompt, Default::default());
    next();

    let hung = hang.write();
    for n in 2..20 {
        running.disks[1].start(CommandTicket(100 + n), read(n, 4096), Priority::Prompt, Default::default());
    }
    running.disks[1].start(CommandTicket(99), read(1, 4096), Priority::Prompt, Default::default());
    assert!(matches!(next(), Input::LocalDone { ticket: CommandTicket(99), result: Ok(_) }), "its row is cached");
    assert!(running.all(vec![write(1, vec![1; 10]), read(2, 4096)]).iter().all(Result::is_ok));
    drop(hung);
    running.end();
}

#[test]
fn timers_fire_while_a_read_task_blocks_its_worker() {
    let directory = tempfile::tempdir().expect("a directory for the test");
    let mut running = Running::start(vec![store(directory.path(), IoBackend::Threads, MemoryTable::new())], 2);
    // This caches the row, so the read task answers the next read itself.
    running.all(vec![read(1, 4096)]);
    let disk = running.disks.remove(0);
    let (fired, timer) = channel();
    let blocked = running.reporting.write();
    running.runtime.spawn(async move {
        // The worker that polls the timers continues here, and then runs the read task.
        tokio::time::sleep(Duration::from_millis(20)).await;
        disk.start(CommandTicket(1), read(1, 4096), Priority::Prompt, Default::default());
        tokio::time::sleep(Duration::from_millis(20)).await;
        fired.send(()).expect("awaited");
    });
    let fired = timer.recv_timeout(LIMIT);
    drop(blocked);
    fired.expect("another worker has taken over");
    running.end();
}

#[test]
fn a_small_write_overtakes_bulk_writes_and_a_stop_waits_for_all() {
    let directory = tempfile::tempdir().expect("a directory for the test");
    let running = Running::start(vec![store(directory.path(), IoBackend::Threads, MemoryTable::new())], 1);
    let Running { disks, threads, reports, reporting, runtime: _runtime, .. } = running;
    // The writer gets no further than its first quantum, which has room for one of these.
    let held = reporting.write();
    for n in 1..=6 {
        disks[0].start(CommandTicket(n), write(n, vec![7; 400_000]), Priority::Bulk, Default::default());
    }
    let LocalCommand::Apply(small) = write(7, vec![7; 100]) else { unreachable!("a write") };
    let small = LocalCommand::Apply(LocalOp { group: GroupId(1), ..small });
    disks[0].start(CommandTicket(7), small, Priority::Prompt, Default::default());
    drop((held, disks));
    threads.join();
    let stored = reports.try_iter().filter_map(|input| match input {
        Input::LocalDone { ticket, result: Ok(_) } => Some(ticket.0),
        _ => None,
    });
    let order: Vec<u64> = stored.collect();
    assert!(matches!(order[..], [1, 7, 2, 3, 4, 5, 6] | [7, 1, 2, 3, 4, 5, 6]), "{order:?}");
}
