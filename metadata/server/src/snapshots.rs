//! Holds table snapshots while `holdfast admin metadata backup` copies them. This runs outside the event loop, and does
//! not block changes to the tables.
//!
//! ```text
//! (none) ──begin: volumes──▶ held ──join: shard 0──▶ both held ──rows…──▶ end
//!                              └────────────idle for too long───────────▶ (none)
//! ```
//! * Each snapshot is one applied state of its shard. The admin command gets the required log index from the leaders,
//!   so a partitioned or halted server is not taken for an up-to-date one.
//! * The shard of volumes is held first, and shard 0 at an index confirmed afterwards. So the cluster table contains every session
//!   and volume that the volume table refers to.
//! * Only one backup runs at a time, because a snapshot pins old versions on disk.

use bytes::Bytes;
use holdfast_metadata_core::inspect;
use holdfast_store::{KeyRange, Table, View};
use holdfast_types::{LogIndex, ShardId};
use holdfast_wire::admin::{AdminAnswer, HeldTable};
use holdfast_wire::peer::SNAPSHOT_PART_BYTES_MAX;
use parking_lot::Mutex;
use std::ops::Bound;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Snapshots are released after this long without a request.
const ASKED_WITHIN: Duration = Duration::from_secs(30);

/// The snapshots of one backup.
struct BackupSnapshots {
    number: u64,
    asked: Instant,
    views: [Option<Arc<dyn View>>; 2],
}

/// The backups of one server.
#[derive(Default)]
struct Backups {
    /// The number of the newest one.
    begun: u64,
    running: Option<BackupSnapshots>,
}

/// The table snapshots that a server holds for backups.
#[derive(Clone)]
pub struct Snapshots {
    /// The shard of the second table.
    shard: ShardId,
    tables: [Arc<dyn Table>; 2],
    backups: Arc<Mutex<Backups>>,
    asked_within: Duration,
}

impl Snapshots {
    /// Creates the holder for the tables of shard 0 and of `shard`.
    pub fn new(shard: ShardId, tables: [Arc<dyn Table>; 2]) -> Self {
        Self { shard, tables, backups: Arc::default(), asked_within: ASKED_WITHIN }
    }

    /// Takes a snapshot of the shard of volumes. Must be called within a tokio runtime, which releases it if it stays idle.
    pub fn begin(&self, at_least: LogIndex) -> AdminAnswer {
        let (answer, view) = self.look(self.shard, at_least);
        let Some(view) = view else { return answer };
        let mut backups = self.backups.lock();
        if backups.running.as_ref().is_some_and(|held| held.asked.elapsed() < self.asked_within) {
            return AdminAnswer::Refused("another backup is running on this server; wait until it finishes".into());
        }
        backups.begun += 1;
        let number = backups.begun;
        backups.running = Some(BackupSnapshots { number, asked: Instant::now(), views: [None, Some(view)] });
        drop(backups);
        tokio::spawn(self.clone().let_go_in_time(number));
        numbered(answer, number)
    }

    /// Adds a snapshot of shard 0.
    pub fn join(&self, number: u64, at_least: LogIndex) -> AdminAnswer {
        let (answer, view) = self.look(ShardId::CLUSTER, at_least);
        let mut backups = self.backups.lock();
        let Some(held) = backups.running.as_mut().filter(|held| held.number == number) else { return unknown() };
        held.asked = Instant::now();
        // A retry replaces the snapshot with a newer one. No rows are sent before both are held.
        held.views[0] = view.or(held.views[0].take());
        numbered(answer, number)
    }

    /// Rows after a key. Reads the disk.
    pub fn rows(&self, number: u64, shard: ShardId, after: Bytes) -> AdminAnswer {
        let view = {
            let mut backups = self.backups.lock();
            let Some(held) = backups.running.as_mut().filter(|held| held.number == number) else { return unknown() };
            held.asked = Instant::now();
            if held.views.iter().any(Option::is_none) {
                return AdminAnswer::Refused("the backup has not captured both tables yet".into());
            }
            held.views[shard.slot()].clone().filter(|_| shard == ShardId::CLUSTER || shard == self.shard)
        };
        let Some(view) = view else { return AdminAnswer::Refused(format!("there is no shard {}", shard.0)) };
        let start = if after.is_empty() { Bound::Unbounded } else { Bound::Excluded(after) };
        let mut rows = Vec::new();
        let mut bytes = 0;
        for pair in view.range(KeyRange { start, end: Bound::Unbounded }) {
            let (key, value) = match pair {
                Ok(pair) => pair,
                Err(error) => return AdminAnswer::Refused(format!("table of shard {}: {error}", shard.0)),
            };
            bytes += key.len() + value.len();
            if bytes > SNAPSHOT_PART_BYTES_MAX && !rows.is_empty() {
                return AdminAnswer::Rows { rows, last: false };
            }
            rows.push((key, value));
        }
        AdminAnswer::Rows { rows, last: true }
    }

    /// Releases the snapshots.
    pub fn end(&self, number: u64) -> AdminAnswer {
        let mut backups = self.backups.lock();
        if backups.running.as_ref().is_some_and(|held| held.number == number) {
            backups.running = None;
        }
        AdminAnswer::Held(HeldTable { backup: number, ..HeldTable::default() })
    }

    /// Takes a snapshot of a shard's table, if it has applied `at_least`.
    fn look(&self, shard: ShardId, at_least: LogIndex) -> (AdminAnswer, Option<Arc<dyn View>>) {
        let table = &self.tables[shard.slot()];
        let view = table.snapshot();
        let (at, bytes) = match (inspect::applied(&*view), table.bytes_on_disk()) {
            (Ok(at), Ok(bytes)) => (at, bytes),
            (Err(error), _) => return (AdminAnswer::Refused(format!("table of shard {}: {error}", shard.0)), None),
            (_, Err(error)) => return (AdminAnswer::Refused(format!("table of shard {}: {error}", shard.0)), None),
        };
        if at.index < at_least {
            return (AdminAnswer::Behind { applied: at.index }, None);
        }
        let held = HeldTable { backup: 0, index: at.index, term: at.term, bytes };
        (AdminAnswer::Held(held), Some(view))
    }

    async fn let_go_in_time(self, number: u64) {
        loop {
            tokio::time::sleep(self.asked_within).await;
            let mut backups = self.backups.lock();
            match &backups.running {
                Some(one) if one.number == number && one.asked.elapsed() < self.asked_within => {}
                Some(one) if one.number == number => {
                    backups.running = None;
                    return;
                }
                Some(_) | None => return,
            }
        }
    }
}

fn numbered(answer: AdminAnswer, backup: u64) -> AdminAnswer {
    match answer {
        AdminAnswer::Held(held) => AdminAnswer::Held(HeldTable { backup, ..held }),
        other => other,
    }
}

fn unknown() -> AdminAnswer {
    AdminAnswer::Refused(
        "this server no longer knows that backup: it timed out, or the server restarted. Run the backup again".into(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_store::{Batch, MemoryTable};

    /// The row that holds a table's applied position: version, index, term, stamp.
    fn applied(index: u8) -> Bytes {
        vec![1, index, 1, 0, 0].into()
    }

    fn table(index: u8, rows: u32) -> MemoryTable {
        let table = MemoryTable::new();
        let mut batch = Batch::new();
        batch.put(vec![0], applied(index));
        for number in 0..rows {
            batch.put([vec![9], number.to_be_bytes().to_vec()].concat(), vec![7; 1000]);
        }
        table.commit(batch).expect("committed");
        table
    }

    fn all(snapshots: &Snapshots, number: u64, shard: ShardId) -> Vec<(Bytes, Bytes)> {
        let mut found: Vec<(Bytes, Bytes)> = Vec::new();
        loop {
            let after = found.last().map(|(key, _)| key.clone()).unwrap_or_default();
            let AdminAnswer::Rows { rows, last } = snapshots.rows(number, shard, after) else { panic!("no rows") };
            assert!(rows.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>() <= SNAPSHOT_PART_BYTES_MAX);
            found.extend(rows);
            if last {
                return found;
            }
        }
    }

    #[tokio::test]
    async fn held_snapshot_is_stable_and_a_lagging_one_is_refused() {
        let cluster = table(5, 1);
        let volumes = table(7, 3000);
        let snapshots = Snapshots::new(ShardId::VOLUMES, [Arc::new(cluster.clone()), Arc::new(volumes.clone())]);
        assert_eq!(snapshots.begin(LogIndex(8)), AdminAnswer::Behind { applied: LogIndex(7) });
        let AdminAnswer::Held(held) = snapshots.begin(LogIndex(7)) else { panic!("far enough") };
        assert!(matches!(snapshots.begin(LogIndex(7)), AdminAnswer::Refused(_)), "one at a time");
        let rows = |shard| snapshots.rows(held.backup, shard, Bytes::new());
        assert!(matches!(rows(ShardId::VOLUMES), AdminAnswer::Refused(_)), "not both yet");
        assert_eq!(snapshots.join(held.backup, LogIndex(6)), AdminAnswer::Behind { applied: LogIndex(5) });
        assert!(matches!(snapshots.join(held.backup, LogIndex(5)), AdminAnswer::Held(_)));
        let mut later = Batch::new();
        later.put(vec![0], applied(8));
        later.put(vec![200], vec![1]);
        volumes.commit(later).expect("committed");
        let found = all(&snapshots, held.backup, ShardId::VOLUMES);
        assert_eq!((found.len(), found[0].1.clone()), (3001, applied(7)));
        assert_eq!(all(&snapshots, held.backup, ShardId::CLUSTER).len(), 2);
        snapshots.end(held.backup);
        assert!(matches!(rows(ShardId::VOLUMES), AdminAnswer::Refused(_)));
        let AdminAnswer::Held(next) = snapshots.begin(LogIndex(8)) else { panic!("the first is over") };
        assert_ne!(next.backup, held.backup);
    }

    #[tokio::test]
    async fn unused_snapshot_is_released() {
        let mut snapshots = Snapshots::new(ShardId::VOLUMES, [Arc::new(table(5, 1)), Arc::new(table(7, 1))]);
        snapshots.asked_within = Duration::from_millis(1);
        let AdminAnswer::Held(held) = snapshots.begin(LogIndex(7)) else { panic!("far enough") };
        while snapshots.backups.lock().running.is_some() {
            tokio::task::yield_now().await;
        }
        assert!(matches!(snapshots.join(held.backup, LogIndex(0)), AdminAnswer::Refused(_)));
    }
}
