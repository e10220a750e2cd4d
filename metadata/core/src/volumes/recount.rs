//! Recounts files from storage: those with holes that date from feature level 1, and those that were written without
//! having their blocks counted.
//!
//! ```text
//! level 2 is reached ──▶ each volume is searched ──▶ queue ──the groups list a file's blocks──▶ its map is updated
//!                 an uncounted write is committed ──┘
//! ```
//! The searches and the queue are replicated. No client waits for them, and a recount that fails starts over later.

use super::context::VolumesContext;
use super::lengths::groups_of;
use super::pending::Work;
use crate::api::{ChunkFailure, Effect, ticks};
use crate::command::{Recounted, VolumesCommand};
use crate::error::Applied;
use crate::tables::blocks::{self as table, RecountRow};
use crate::tables::inode::{self, InodeRow};
use crate::tables::{Key, number_at};
use crate::txn::Txn;
use holdfast_types::limits::{BLOCK_BYTES, CHUNK_BYTES};
use holdfast_types::{ChunkIndex, Generation, GroupId, InodeId, Sequence, SnapshotNumber, VolumeId};
use holdfast_wire::blocks::RangeSet;
use holdfast_wire::chunk::{ByteRange, ChunkAnswer, ChunkOp, ChunkRequest, Tracking};
use holdfast_wire::family::branch;
use std::collections::BTreeMap;
use std::time::Duration;

/// The pause between passes over the queue. An old mount that keeps writing a file queues it again and again.
const PAUSE_TICKS: u64 = ticks(Duration::from_secs(2));
/// Ticks after which a request without any answer from the shell counts as failed.
const LOST_TICKS: u64 = ticks(Duration::from_secs(30));
/// Files in one batch.
const BATCH_MAX: usize = 64;
/// Requests in flight. Few, so that clients do not notice them.
const IN_FLIGHT_MAX: usize = 4;
/// A file with more ranges has its smallest holes counted as used. This keeps a command near 1 MiB.
const RANGES_MAX: usize = 1 << 16;
/// Sets the numbers of these requests apart from those of the leader's other requests to storage.
const JOB_MARK: u64 = 1 << 63;

/// The recount of one file.
#[derive(Debug)]
struct Job {
    file: Recounted,
    /// The family and the layer whose chunks the volume reads.
    source: (VolumeId, SnapshotNumber),
    /// The groups that are still to be asked, each with the first chunk that it has not covered.
    unasked: Vec<(GroupId, ChunkIndex)>,
    found: RangeSet,
}

#[derive(Debug)]
struct Question {
    group: GroupId,
    sent: u64,
}

/// The leader's state of recounts. It works on one file at a time.
#[derive(Debug, Default)]
pub(super) struct Recounter {
    /// The rest of the batch, last first.
    waiting: Vec<(VolumeId, InodeId)>,
    /// The last file of the batch, unless the pass ends with it.
    cursor: Option<(VolumeId, InodeId)>,
    scan_at: u64,
    job: Option<Job>,
    in_flight: BTreeMap<u64, Question>,
    sent: u32,
    done: Vec<Recounted>,
}

impl Recounter {
    /// Starts what can be started, and commits what is done.
    pub(super) fn drive(&mut self, cx: &mut VolumesContext<'_>) {
        if cx.pending.is_busy(Work::Recounted) {
            return;
        }
        if self.in_flight.values().any(|question| cx.ticks >= question.sent + LOST_TICKS) {
            self.give_up();
        }
        if self.job.is_none() && self.waiting.is_empty() && cx.ticks >= self.scan_at {
            self.scan(cx);
        }
        loop {
            if let Some(job) = self.job.take_if(|job| job.unasked.is_empty() && self.in_flight.is_empty()) {
                // After a rollback, the file is another one.
                let now = cx.look(|txn| txn.place_of(job.file.volume));
                if now.is_ok_and(|(_, layer)| branch(layer) == branch(job.source.1)) {
                    self.done.push(Recounted { used: job.found.iter().collect(), ..job.file });
                }
            }
            if self.job.is_some() {
                return self.ask(cx);
            }
            let is_large = self.done.iter().map(|file| file.used.len()).sum::<usize>() >= RANGES_MAX / 4;
            let Some((volume, inode)) = self.waiting.pop_if(|_| !is_large) else { break };
            self.job = cx.look(|txn| job(cx, txn, volume, inode)).ok().flatten();
        }
        if !self.done.is_empty() {
            cx.propose_own(Work::Recounted, VolumesCommand::Recounted { files: std::mem::take(&mut self.done) });
        }
    }

    /// Advances one search, and takes the next batch from the queue.
    fn scan(&mut self, cx: &mut VolumesContext<'_>) {
        let (volume, inode) = self.cursor.unwrap_or((VolumeId(0), InodeId(0)));
        let found = cx.look(|txn| {
            let queued = txn.prefix_after(Key::of(table::RECOUNT).done(), table::recount(volume, inode), BATCH_MAX)?;
            Ok((txn.prefix(Key::of(table::SEARCH).done(), usize::MAX)?, queued))
        });
        let (searches, queued) = found.unwrap_or_default();
        let place = |key: &[u8]| (VolumeId(number_at(key, 0)), InodeId(number_at(key, 1)));
        self.waiting = queued.iter().rev().map(|(key, _)| place(key)).collect();
        self.cursor = self.waiting.first().copied().filter(|_| queued.len() == BATCH_MAX);
        let search =
            searches.iter().map(|(key, _)| VolumeId(number_at(key, 0))).find(|volume| is_changeable(cx, *volume));
        if let Some(volume) = search {
            let rows = cx.config.limits.rows_per_command as u32;
            cx.propose_own(Work::Search, VolumesCommand::SearchHoles { volume, rows });
        }
        self.scan_at = cx.ticks + if search.is_some() || self.cursor.is_some() { 1 } else { PAUSE_TICKS };
    }

    fn ask(&mut self, cx: &mut VolumesContext<'_>) {
        while self.in_flight.len() < IN_FLIGHT_MAX
            && let Some(job) = &mut self.job
            && let Some((group, from)) = job.unasked.pop()
        {
            let cluster = &cx.cluster.machine;
            // Until its lost blocks are marked, a group would report them as holes.
            let is_marked = cluster.unmarked.get(cx.volumes.shard, group).is_none();
            let view = cluster.groups.get(group).map(|row| &row.view).filter(|_| is_marked);
            let Some((view, node)) = view.and_then(|view| Some((view, cluster.nodes.get(&view.primary.node)?))) else {
                return self.give_up();
            };
            let (volume, snapshot) = job.source;
            let Recounted { inode, generation, size, .. } = &job.file;
            let upto = ChunkIndex((size - 1) / CHUNK_BYTES);
            let family = cx.volumes.machine.families().get(&volume).map(|row| row.family.version);
            let request = ChunkRequest {
                session: cx.volumes.shard.session(),
                sequence: Sequence(0),
                floor: Sequence(0),
                map_min: cluster.version().max(family.unwrap_or_default()),
                term: cx.volumes.term(),
                snapshot,
                group,
                epoch: view.epoch,
                tracking: Tracking::Untracked,
                ends: false,
                repeated: false,
                op: ChunkOp::Allocated { volume, inode: *inode, generation: *generation, from, upto },
            };
            self.sent = self.sent.wrapping_add(1);
            let job = JOB_MARK | cx.volumes.term().0 << 32 | u64::from(self.sent);
            self.in_flight.insert(job, Question { group, sent: cx.ticks });
            cx.counters.chunk_requests += 1;
            cx.out.push(Effect::Chunk {
                job,
                group,
                member: view.primary,
                address: node.record.address.clone(),
                request,
            });
        }
    }

    /// Handles a storage node's answer, if the request was for a recount.
    pub(super) fn chunk_done(&mut self, job: u64, result: &Result<ChunkAnswer, ChunkFailure>) {
        let Some(Question { group, .. }) = self.in_flight.remove(&job) else { return };
        let Some(job) = &mut self.job else { return };
        let Ok(ChunkAnswer::Allocated { ranges, through }) = result else { return self.give_up() };
        job.found.extend(ranges.iter().map(|range| range.outer()));
        if job.found.len() > RANGES_MAX {
            job.found = coarsened(&job.found, RANGES_MAX * 3 / 4);
        }
        if through.0 < (job.file.size - 1) / CHUNK_BYTES {
            job.unasked.push((group, through.next()));
        }
    }

    fn give_up(&mut self) {
        self.job = None;
        self.in_flight.clear();
    }
}

/// Whether a volume's inodes may be written: it is neither deleted nor a snapshot.
fn is_changeable(cx: &VolumesContext<'_>, volume: VolumeId) -> bool {
    let is_snapshot = cx.volumes.machine.families().values().any(|row| row.family.snapshots().contains_key(&volume));
    !is_snapshot && !cx.volumes.machine.dropped().contains_key(&volume)
}

/// The job for a queued file. It asks nothing if the file needs no recount any more.
fn job(cx: &VolumesContext<'_>, txn: &Txn<'_>, volume: VolumeId, inode: InodeId) -> Applied<Option<Job>> {
    let queued: Option<RecountRow> = txn.get(&table::recount(volume, inode))?;
    let Some(queued) = queued.filter(|_| is_changeable(cx, volume)) else { return Ok(None) };
    let row = txn.get::<InodeRow>(&inode::key(volume, inode))?.filter(InodeRow::may_be_recounted);
    let (generation, cuts, size) = row.map_or((Generation(0), 0, 0), |row| (row.generation, row.cuts, row.size));
    let source = txn.place_of(volume)?;
    let groups = groups_of(source.0, inode, 0, size.div_ceil(CHUNK_BYTES), cx.cluster.machine.settings.groups);
    Ok(Some(Job {
        file: Recounted { volume, inode, generation, cuts, size, queued, used: Vec::new() },
        source,
        unasked: groups.into_iter().map(|group| (group, ChunkIndex(0))).collect(),
        found: RangeSet::default(),
    }))
}

/// Closes the smallest gaps until at most `most` ranges are left.
fn coarsened(set: &RangeSet, most: usize) -> RangeSet {
    let mut gaps: Vec<ByteRange> = set.gaps(ByteRange::new(0, set.iter().last().map_or(0, |last| last.end))).collect();
    gaps.sort_by_key(|gap| gap.bytes() / BLOCK_BYTES);
    gaps.truncate(gaps.len().saturating_sub(most - 1));
    set.iter().chain(gaps).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn coarsening_keeps_every_block_and_the_largest_holes() {
        let blocks = |start: u64, end: u64| ByteRange::new(start * BLOCK_BYTES, end * BLOCK_BYTES);
        let set: RangeSet = [0, 2, 100, 103, 500].into_iter().map(|at| blocks(at, at + 1)).collect();
        assert_eq!(coarsened(&set, 3).iter().collect::<Vec<_>>(), [blocks(0, 3), blocks(100, 104), blocks(500, 501)]);
    }
}
