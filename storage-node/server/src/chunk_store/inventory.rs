//! Finds out at a start which blocks the chunks use, by a scan of all chunk rows.
//!
//! On a large disk that scan is most of the start, so threads share the groups. Versions of a chunk are in one group,
//! and only they share blocks, so no thread needs another's rows.

use super::damage::Damage;
use super::error::OpenError;
use super::keys::{self, Keys};
use super::rows::ChunkRow;
use super::shares::Counts;
use super::space::{self, FreeSpace, Run};
use bytes::Bytes;
use holdfast_storage_core::local::{BlockSet, KeyRange};
use holdfast_store::{Pair, Table};
use holdfast_types::limits::BLOCK_BYTES;
use holdfast_types::size::GIB;
use holdfast_types::{ChunkKey, GroupId};
use std::collections::BTreeMap;
use std::ops::Bound;

/// A scan gets one thread for this much of extent files, which is at most a million rows.
const THREAD_BYTES: u64 = 4 * GIB;
/// All disks of a node start at once, so one of them must not take every core of a large host.
const THREADS_MAX: usize = 8;

/// What the rows of some chunks say.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Inventory {
    used: Vec<Run>,
    /// Runs that several versions use, each with the number of versions beyond the first.
    shared: Vec<(Run, u32)>,
    given_up: Vec<(GroupId, ChunkKey, BlockSet)>,
}

impl Inventory {
    /// Scans all chunks of a disk. `sizes` has the blocks of each extent file.
    pub fn take(table: &dyn Table, sizes: &BTreeMap<u32, u32>) -> Result<Self, OpenError> {
        let bytes = sizes.values().map(|blocks| u64::from(*blocks) * BLOCK_BYTES).sum::<u64>();
        let wanted = ((bytes / THREAD_BYTES) as usize).min(THREADS_MAX);
        if wanted < 2 {
            return Self::of_range(table, keys::all(b'c'));
        }
        Self::in_parallel(table, wanted.min(std::thread::available_parallelism().map_or(1, usize::from)))
    }

    fn in_parallel(table: &dyn Table, threads: usize) -> Result<Self, OpenError> {
        std::thread::scope(|scope| {
            let spawn = |range| std::thread::Builder::new().spawn_scoped(scope, move || Self::of_range(table, range));
            let scans = divide(table, threads)?.into_iter().map(spawn).collect::<Result<Vec<_>, _>>()?;
            let mut all = Self::default();
            for scan in scans {
                let part = scan.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
                all.used.extend(part.used);
                all.shared.extend(part.shared);
                all.given_up.extend(part.given_up);
            }
            Ok(all)
        })
    }

    fn of_range(table: &dyn Table, range: Keys) -> Result<Self, OpenError> {
        let mut found = Self::default();
        // The versions of a chunk are adjacent in the index. Their runs are those of `used` from `first_run` on.
        let (mut current, mut first_run, mut versions) = (None, 0, 0);
        for row in scan(table, range, |key, value| Some((keys::parse_chunk(key)?, ChunkRow::decode(key, value).ok()?)))
        {
            let ((group, chunk), row) = row?;
            let unversioned = Some((group, KeyRange::versions(chunk).first));
            if unversioned != current {
                found.merge_versions(first_run, versions);
                (current, first_run, versions) = (unversioned, found.used.len(), 0);
            }
            versions += 1;
            found.used.extend(row.runs(0..u32::MAX).map(|(_, run)| run));
            if !row.given_up.is_empty() {
                found.given_up.push((group, chunk, row.given_up));
            }
        }
        found.merge_versions(first_run, versions);
        // The later sort of all parts then only merges them. One number compares faster than a run's three fields.
        found.used.sort_unstable_by_key(|run| u64::from(run.file) << 32 | u64::from(run.start));
        Ok(found)
    }

    /// Lists each block of the last chunk once, and counts those that its versions share.
    fn merge_versions(&mut self, first_run: usize, versions: usize) {
        if versions < 2 {
            return;
        }
        let mut counts = Counts::default();
        for run in self.used.drain(first_run..) {
            counts.add(run, 1);
        }
        self.used.extend(counts.all().map(|(run, _)| run));
        self.shared.extend(counts.all().filter(|(_, count)| *count > 1).map(|(run, count)| (run, count - 1)));
    }

    /// How many further versions share each used block.
    pub fn shares(&self) -> Counts {
        let mut shares = Counts::default();
        for (run, further) in &self.shared {
            shares.add(*run, *further);
        }
        shares
    }

    /// The blocks that an operator has given up.
    pub fn damage(&self) -> Damage {
        let mut damage = Damage::default();
        for (group, chunk, blocks) in &self.given_up {
            damage.set_given_up(*group, *chunk, blocks.clone());
        }
        damage
    }

    /// The blocks of the extent files that no chunk uses.
    pub fn into_free_space(self, sizes: &BTreeMap<u32, u32>) -> Result<FreeSpace, OpenError> {
        space::rebuild(sizes, self.used).map_err(|run| {
            OpenError::Damaged(format!(
                "blocks {}..{} of extent file {} are used twice or do not exist",
                run.start,
                run.end(),
                run.file
            ))
        })
    }
}

/// Divides the keys of all chunk rows into at most so many `parts`, without gaps, with about as many groups in each.
fn divide(table: &dyn Table, parts: usize) -> Result<Vec<Keys>, OpenError> {
    let all = keys::all(b'c');
    let mut group_starts = Vec::new();
    let mut rest = all.clone();
    while let Some((group, _)) = scan(table, rest.clone(), |key, _| keys::parse_chunk(key)).next().transpose()? {
        group_starts.push(std::mem::replace(&mut rest.start, keys::of_group(b'c', group).end));
    }
    let groups_per_part = group_starts.len().div_ceil(parts).max(1);
    let bounds: Vec<Bytes> = group_starts.into_iter().step_by(groups_per_part).chain([all.end]).collect();
    Ok(bounds.array_windows().map(|[start, end]| Keys { start: start.clone(), end: end.clone() }).collect())
}

/// The rows of a range, each decoded when it is needed: a large disk has too many to hold in memory.
pub(super) fn scan<T>(
    table: &dyn Table,
    range: Keys,
    decode: impl Fn(&[u8], &[u8]) -> Option<T>,
) -> impl Iterator<Item = Result<T, OpenError>> {
    let end = range.end.clone();
    // A range without an end bypasses the table's scan cache, which would copy each key.
    let onwards = holdfast_store::KeyRange { end: Bound::Unbounded, ..range.into() };
    let is_within = move |pair: &Result<Pair, _>| !pair.as_ref().is_ok_and(|(key, _)| *key >= end);
    table.range(onwards).take_while(is_within).map(move |pair| {
        let (key, value) = pair?;
        decode(&key, &value).ok_or_else(|| OpenError::Damaged(format!("index row {key:02x?} is malformed")))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunk_store::rows::Extent;
    use holdfast_store::{Batch, MemoryTable};
    use holdfast_types::prng::Prng;
    use holdfast_types::{ChunkIndex, Generation, InodeId, SnapshotNumber, VolumeId};

    /// An index with chunks of one block, and what a scan must find in it.
    fn generate(prng: &mut Prng) -> (MemoryTable, Inventory) {
        let mut expected = Inventory::default();
        let mut batch = Batch::new();
        batch.put(keys::group(GroupId(0)), Bytes::new());
        for group in [0, 1, 2, 255, 256, 1 << 24, u32::MAX].map(GroupId) {
            for inode in (0..prng.below(3)).map(InodeId) {
                let run = Run { file: 0, start: expected.used.len() as u32, blocks: 1 };
                expected.used.push(run);
                let further = prng.below(3);
                expected.shared.extend((further > 0).then_some((run, further as u32)));
                for born in (0..=further).map(SnapshotNumber) {
                    let chunk =
                        ChunkKey { volume: VolumeId(1), inode, generation: Generation(1), index: ChunkIndex(0), born };
                    let extents = vec![Extent { at: 0, blocks: 1, file: 0, start: run.start }];
                    let mut row = ChunkRow { length: 8192, extents, ..ChunkRow::default() };
                    if prng.chance(1, 4) {
                        row.given_up.insert(1..2);
                        expected.given_up.push((group, chunk, row.given_up.clone()));
                    }
                    batch.put(keys::chunk(group, &chunk), row.encode());
                }
            }
        }
        let table = MemoryTable::new();
        table.commit(batch).unwrap();
        (table, expected)
    }

    #[test]
    fn any_number_of_threads_finds_every_row_once() {
        assert_eq!(Inventory::in_parallel(&MemoryTable::new(), 2).unwrap(), Inventory::default());
        for seed in 0..40 {
            let (table, expected) = generate(&mut Prng::new(seed));
            for threads in 1..=THREADS_MAX {
                assert_eq!(
                    Inventory::in_parallel(&table, threads).unwrap(),
                    expected,
                    "seed {seed}, {threads} threads"
                );
            }
        }
    }

    #[test]
    fn a_malformed_row_fails_the_scan_wherever_it_is() {
        for key in [&b"c"[..], b"c\0\0\0\x02\xff", b"c\0\0\x02", b"c\xff\xff\xff\xff\xff"] {
            let (table, _) = generate(&mut Prng::new(1));
            let mut batch = Batch::new();
            batch.put(key, Bytes::new());
            table.commit(batch).unwrap();
            assert!(matches!(Inventory::in_parallel(&table, 3), Err(OpenError::Damaged(_))), "{key:?}");
        }
    }
}
