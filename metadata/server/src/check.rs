//! Checks this server's tables for `holdfast admin fsck`. The check reads snapshots on its own thread, outside the
//! event loop.
//!
//! Only one check runs at a time. It is abandoned if it is not polled, because it pins old versions of the tables.

use holdfast_metadata_core::{fsck, invariants};
use holdfast_store::Table;
use holdfast_types::{FileName, InodeId, ShardId, VolumeId};
use holdfast_wire::admin::{AdminAnswer, TableCheck};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A check is abandoned if it is not polled for this long.
const ASKED_WITHIN: Duration = Duration::from_secs(30);
/// The most findings whose text is kept.
const FINDINGS_MAX: usize = 1000;

/// The most inodes scanned for one reply.
const FILES_MAX: u32 = 10_000;
/// The most entries searched for one reply.
const ENTRIES_MAX: usize = 100_000;

/// The state shared by a check's thread and its pollers.
struct Shared {
    progress: TableCheck,
    asked: Instant,
}

/// Checks of one server.
#[derive(Clone)]
pub struct Checks {
    /// By shard.
    tables: [Arc<dyn Table>; 2],
    last: Arc<Mutex<Option<Arc<Mutex<Shared>>>>>,
}

impl Checks {
    /// Creates the checker for these tables.
    pub fn new(tables: [Arc<dyn Table>; 2]) -> Self {
        Self { tables, last: Arc::default() }
    }

    /// Starts a check.
    pub fn begin(&self) -> AdminAnswer {
        let mut last = self.last.lock();
        let mut number = 1;
        if let Some(shared) = &*last {
            let shared = shared.lock();
            if !shared.progress.done && shared.asked.elapsed() < ASKED_WITHIN {
                return AdminAnswer::Refused("another check is running on this server; wait until it finishes".into());
            }
            number = shared.progress.check + 1;
        }
        let progress = TableCheck { check: number, ..TableCheck::default() };
        let shared = Arc::new(Mutex::new(Shared { progress: progress.clone(), asked: Instant::now() }));
        let tables = self.tables.clone();
        let of_thread = Arc::clone(&shared);
        let thread = std::thread::Builder::new().name("check".into()).spawn(move || run(&tables, &of_thread));
        match thread {
            Ok(_) => {
                *last = Some(shared);
                AdminAnswer::Check(progress)
            }
            Err(error) => AdminAnswer::Refused(format!("cannot start a thread for the check: {error}")),
        }
    }

    /// Lists files without holes from the current table. Reads the disk.
    pub fn files(&self, after: (VolumeId, InodeId), limit: u32) -> AdminAnswer {
        let view = self.tables[1].snapshot();
        match fsck::files(&*view, after, limit.clamp(1, FILES_MAX)) {
            Ok((files, next)) => AdminAnswer::Files { files, next },
            Err(reason) => AdminAnswer::Refused(reason),
        }
    }

    /// Searches the current table for the paths of inodes. Reads the disk.
    pub fn paths(&self, volume: VolumeId, inodes: &[InodeId], after: Option<(InodeId, FileName)>) -> AdminAnswer {
        let view = self.tables[1].snapshot();
        fsck::paths(&*view, volume, inodes, after, ENTRIES_MAX).map_or_else(AdminAnswer::Refused, AdminAnswer::Paths)
    }

    /// Returns a check's progress.
    pub fn poll(&self, check: u64) -> AdminAnswer {
        match &*self.last.lock() {
            Some(shared) if shared.lock().progress.check == check => {
                let mut shared = shared.lock();
                shared.asked = Instant::now();
                AdminAnswer::Check(shared.progress.clone())
            }
            Some(_) | None => {
                AdminAnswer::Refused("this server has restarted and no longer knows that check; run it again".into())
            }
        }
    }
}

/// Records a check's progress and findings, and stops it once it is no longer polled.
struct Watcher<'a>(&'a Mutex<Shared>);

impl fsck::Watch for Watcher<'_> {
    fn looked_at(&mut self, inodes: u64, entries: u64) -> bool {
        let mut shared = self.0.lock();
        shared.progress.inodes.0 += inodes;
        shared.progress.entries += entries;
        shared.asked.elapsed() < ASKED_WITHIN
    }

    fn found(&mut self, what: String) {
        let progress = &mut self.0.lock().progress;
        progress.findings_total += 1;
        if progress.findings.len() < FINDINGS_MAX {
            progress.findings.push(what);
        }
    }
}

fn run(tables: &[Arc<dyn Table>; 2], shared: &Mutex<Shared>) {
    let [cluster, volumes] = tables.each_ref().map(|table| table.snapshot());
    let mut watcher = Watcher(shared);
    let result = invariants::check(ShardId::CLUSTER, &*cluster).and_then(|found| {
        for what in found {
            fsck::Watch::found(&mut watcher, format!("cluster: {what}"));
        }
        for what in fsck::check_snapshots(&*cluster, &*volumes)? {
            fsck::Watch::found(&mut watcher, what);
        }
        shared.lock().progress.inodes.1 = fsck::inodes_expected(&*volumes)?;
        fsck::check_volumes(&*volumes, &mut watcher)
    });
    let mut shared = shared.lock();
    shared.progress.failed = match result {
        Ok(true) => None,
        Ok(false) => Some("the check was abandoned: its client stopped polling".into()),
        Err(reason) => Some(reason),
    };
    shared.progress.done = true;
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_store::{Batch, MemoryTable};

    fn ended(checks: &Checks) -> TableCheck {
        let AdminAnswer::Check(begun) = checks.begin() else { panic!("not begun") };
        loop {
            match checks.poll(begun.check) {
                AdminAnswer::Check(progress) if progress.done => return progress,
                AdminAnswer::Check(_) => std::thread::yield_now(),
                other => panic!("{other:?}"),
            }
        }
    }

    #[test]
    fn check_reports_findings_and_can_be_repeated() {
        let cluster = MemoryTable::new();
        let volumes = MemoryTable::new();
        let checks = Checks::new([Arc::new(cluster), Arc::new(volumes.clone())]);
        let first = ended(&checks);
        assert_eq!((first.failed, first.findings), (None, Vec::new()));
        let mut batch = Batch::new();
        // A malformed inode row.
        batch.put([vec![1], vec![0; 24]].concat(), vec![250]);
        volumes.commit(batch).expect("committed");
        let second = ended(&checks);
        assert_eq!((second.check, second.findings_total), (first.check + 1, 1), "{second:?}");
        assert!(matches!(checks.poll(first.check), AdminAnswer::Refused(_)));
    }
}
