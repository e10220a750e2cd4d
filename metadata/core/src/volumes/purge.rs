//! Removes the chunks of deleted inodes, truncated tails and deleted volumes. Also asks for the length of an ended
//! session's files (`lengths.rs`) before their tails are trimmed.
//!
//! The queues are replicated. The leader works through them, and a later leader repeats whatever was not committed as
//! done.
//! * Deleting an unused generation is safe to repeat at any time.
//! * Trimming a live file is not: a late copy of the request would remove new data. So each group has at most one
//!   request in flight, each request's floor refuses all earlier ones, and sequences rise from leader to leader. A trim
//!   ends with a no-op request. Once the group has answered that, it accepts no earlier copy.
//! * A leader that is unaware that it was deposed must not trim a range that its successor has trimmed and clients have
//!   rewritten. So the map records the leader's term (`service_term`), and a leader sends nothing until it does. Every
//!   request names that map or a newer one, so the group's members refuse earlier leaders from then on.
//! * No client waits for a purge. Purges are sent and reported in one burst per tick, so that one disk sync covers many
//!   and foreground requests are not delayed. Clients wait for trims, so those are sent at once.

use super::context::VolumesContext;
use super::lead::{Held, Work};
use super::lengths;
use super::takeovers::Claim;
use crate::api::{ChunkFailure, Effect, ticks};
use crate::command::{Measured, Trimmed, VolumesCommand};
use crate::ops::{in_the_way, reserve_waits};
use crate::tables::Key;
use crate::tables::inode::{self, InodeRow};
use crate::tables::purge::{self, PurgeRow, TrimRow};
use crate::tables::volume::DroppedRow;
use crate::txn::{Txn, decode};
use holdfast_store::Batch;
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::{
    ChunkIndex, ChunkKey, Generation, GroupId, InjectedBug, InodeId, Sequence, SessionId, SnapshotNumber, VolumeId,
};
use holdfast_wire::chunk::{ChunkAnswer, ChunkOp, ChunkRequest};
use holdfast_wire::metadata::MetadataError;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// The delay before retrying a group after a failed request.
const RETRY_TICKS: u64 = ticks(Duration::from_millis(250));
/// Ticks after which a request without any answer from the shell counts as failed.
const LOST_TICKS: u64 = ticks(Duration::from_secs(30));
/// Jobs worked on at a time.
const JOBS_MAX: usize = 64;
/// A generation that no file ever has: deleting it changes nothing.
const NO_GENERATION: Generation = Generation(u64::MAX);

/// The subject of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Target {
    Length(VolumeId, InodeId),
    Trim(VolumeId, InodeId),
    Purge(VolumeId, InodeId, Generation),
    Volume(VolumeId),
}

impl Target {
    /// Whether a client may be waiting for the job.
    fn is_waited_for(self) -> bool {
        matches!(self, Self::Length(..) | Self::Trim(..))
    }
}

/// Work on one target: requests by group, in order.
#[derive(Debug)]
struct Job {
    left: BTreeMap<GroupId, VecDeque<ChunkOp>>,
    result: Finding,
}

/// The result to commit when a job is done.
#[derive(Clone, Copy, Debug)]
enum Finding {
    Nothing,
    Trimmed(TrimRow),
    Measured(Measured),
}

#[derive(Debug)]
struct InFlight {
    target: Target,
    group: GroupId,
    sent: u64,
}

/// The leader's state of chunk removal.
#[derive(Debug, Default)]
pub(crate) struct Cleaner {
    jobs: BTreeMap<Target, Job>,
    in_flight: BTreeMap<u64, InFlight>,
    busy: BTreeSet<GroupId>,
    rest_until: BTreeMap<GroupId, u64>,
    done: BTreeMap<Target, Finding>,
    /// The targets of the `Cleaned` command in flight.
    reported: BTreeSet<Target>,
    sequence: u32,
    /// Whether a tick has passed, so that the next burst of purges may go.
    pub(super) ticked: bool,
    /// There may be something to do.
    pub(super) look: bool,
    /// Whether the queues may have rows that have no job yet.
    pub(super) found_new: bool,
}

impl Cleaner {
    /// Whether a job waits only for unresponsive groups.
    fn is_stuck(&self, job: &Job) -> bool {
        job.left.keys().all(|group| self.rest_until.contains_key(group))
    }

    /// Resumes the queues when this server becomes leader.
    pub(super) fn begin(&mut self) {
        (self.look, self.found_new) = (true, true);
    }
}

impl VolumesContext<'_> {
    /// Starts what can be started, and commits what is done.
    pub(super) fn drive_cleaning(&mut self) {
        if !std::mem::take(&mut self.volumes_lead.cleaner.look) {
            return;
        }
        let ticked = std::mem::take(&mut self.volumes_lead.cleaner.ticked);
        self.drive_dropping();
        self.forget_lost();
        if !self.volumes_lead.is_busy(Work::Cleaned) {
            // Clear before scanning the queues: a target that was queued again during its report is new work.
            self.volumes_lead.cleaner.reported.clear();
        }
        if self.cluster.machine.settings.groups > 0 {
            self.find_jobs();
            let term = self.volumes.term();
            let said = self.cluster.machine.settings.service_term;
            if said == term {
                self.send_chunk_requests(ticked);
            } else if said < term && !self.volumes_lead.cleaner.jobs.is_empty() {
                self.forward_lead(term);
            }
        }
        self.report_done(ticked);
    }

    /// Starts jobs for the queue rows that have none.
    fn find_jobs(&mut self) {
        // Jobs stuck on unresponsive groups do not count towards the limit.
        let cleaner = &self.volumes_lead.cleaner;
        let stuck = cleaner.jobs.values().filter(|job| cleaner.is_stuck(job)).count();
        let room = (JOBS_MAX + stuck).saturating_sub(cleaner.jobs.len());
        // Refill only when half of the slots are free, because each refill costs a scan.
        if room < JOBS_MAX / 2 || !std::mem::take(&mut self.volumes_lead.cleaner.found_new) {
            return;
        }
        let nothing = Batch::new();
        let txn = Txn::new(&**self.volumes.table(), self.volumes.hot(), &nothing);
        let cleaner = &self.volumes_lead.cleaner;
        let limit = JOBS_MAX + cleaner.jobs.len() + cleaner.done.len() + cleaner.reported.len();
        let lengths = self.volumes.machine.unmeasured().iter().filter_map(|((volume, inode), session)| {
            let row: InodeRow = txn.get(&inode::key(*volume, *inode)).ok()??;
            let job = length_job((*volume, *inode), &row, *session, self.groups());
            Some((Target::Length(*volume, *inode), job))
        });
        // A table that cannot be read halts the replica at its next command.
        let trims = txn.prefix(Key::of(purge::TRIM).done(), limit).unwrap_or_default();
        let purges = txn.prefix(Key::of(purge::PURGE).done(), limit).unwrap_or_default();
        let trims = trims.iter().filter_map(|(key, value)| {
            let (volume, inode) = purge::trim_of(key);
            Some((Target::Trim(volume, inode), trim_job((volume, inode), decode(key, value).ok()?, self.groups())))
        });
        let purges = purges.iter().filter_map(|(key, value)| {
            let (volume, inode, generation) = purge::purge_of(key);
            let row: PurgeRow = decode(key, value).ok()?;
            Some((Target::Purge(volume, inode, generation), purge_job((volume, inode, generation), row, self.groups())))
        });
        let volumes = self.volumes.machine.dropped().iter().filter(|(_, row)| **row == DroppedRow::Chunks);
        let volumes = volumes.map(|(volume, _)| (Target::Volume(*volume), volume_job(*volume, self.groups())));
        let is_new = |target: &Target| {
            !cleaner.jobs.contains_key(target)
                && !cleaner.done.contains_key(target)
                && !cleaner.reported.contains(target)
        };
        // One stuck job is enough to keep retrying an unresponsive group.
        let is_due = |(target, job): &(Target, Job)| is_new(target) && !cleaner.is_stuck(job);
        let found: Vec<_> = lengths.chain(trims).chain(purges).chain(volumes).filter(is_due).take(room).collect();
        // The scan may have stopped before the end of the queues.
        self.volumes_lead.cleaner.found_new = found.len() == room;
        self.volumes_lead.cleaner.jobs.extend(found);
    }

    fn groups(&self) -> u32 {
        self.cluster.machine.settings.groups
    }

    fn send_chunk_requests(&mut self, ticked: bool) {
        let limit = self.config.limits.chunk_requests_in_flight;
        let cleaner = &self.volumes_lead.cleaner;
        let resting = |group: &GroupId| cleaner.rest_until.get(group).is_some_and(|until| self.ticks < *until);
        let mut chosen: BTreeMap<GroupId, (Target, ChunkOp)> = BTreeMap::new();
        for (target, job) in cleaner.jobs.iter().filter(|(target, _)| ticked || target.is_waited_for()) {
            if cleaner.in_flight.len() + chosen.len() >= limit {
                break;
            }
            for (group, ops) in &job.left {
                if !cleaner.busy.contains(group)
                    && !resting(group)
                    && !chosen.contains_key(group)
                    && let Some(op) = ops.front()
                    && cleaner.in_flight.len() + chosen.len() < limit
                {
                    chosen.insert(*group, (*target, op.clone()));
                }
            }
        }
        for (group, (target, op)) in chosen {
            self.send_chunk(group, target, op);
        }
    }

    fn send_chunk(&mut self, group: GroupId, target: Target, op: ChunkOp) {
        let op = match target {
            Target::Trim(volume, inode) if self.config.bugs.has(InjectedBug::TrimSkipped) => nothing_of(volume, inode),
            _ => op,
        };
        let Some(row) = self.cluster.machine.groups.get(group.0 as usize) else { return };
        let member = row.view.primary;
        // Require the current map version, which includes both the view and this leader's term.
        let (epoch, map_min) = (row.view.epoch, self.cluster.machine.version());
        let Some(node) = self.cluster.machine.nodes.get(&member.node) else { return };
        let address = node.record.address.clone();
        let cleaner = &mut self.volumes_lead.cleaner;
        cleaner.sequence += 1;
        // Above every sequence of every earlier leader.
        let sequence = Sequence(self.volumes.term().0 << 32 | u64::from(cleaner.sequence));
        let request = ChunkRequest {
            session: SessionId::SERVICE,
            sequence,
            floor: sequence,
            map_min,
            term: self.volumes.term(),
            snapshot: SnapshotNumber(0),
            group,
            epoch,
            contended: false,
            ends: false,
            repeated: false,
            op,
        };
        let job = sequence.0;
        cleaner.busy.insert(group);
        cleaner.in_flight.insert(job, InFlight { target, group, sent: self.ticks });
        self.counters.chunk_requests += 1;
        self.out.push(Effect::Chunk { job, group, member, address, request });
    }

    /// Handles a storage node's answer, or the request's failure.
    pub(crate) fn chunk_done(&mut self, job: u64, result: Result<ChunkAnswer, ChunkFailure>) {
        let rest = self.ticks + RETRY_TICKS;
        let cleaner = &mut self.volumes_lead.cleaner;
        let Some(InFlight { target, group, .. }) = cleaner.in_flight.remove(&job) else { return };
        cleaner.busy.remove(&group);
        cleaner.look = true;
        let end = match result {
            Ok(ChunkAnswer::Done { .. }) => 0,
            Ok(ChunkAnswer::End { end }) => end,
            _ => {
                cleaner.rest_until.insert(group, rest);
                return;
            }
        };
        cleaner.found_new |= cleaner.rest_until.remove(&group).is_some();
        let Some(work) = cleaner.jobs.get_mut(&target) else { return };
        if let Some(ops) = work.left.get_mut(&group) {
            ops.pop_front();
            if ops.is_empty() {
                work.left.remove(&group);
            }
            if let Finding::Measured(file) = &mut work.result
                && end > file.length
                && !self.config.bugs.has(InjectedBug::LengthNotAsked)
            {
                self.counters.lengths_found += 1;
                file.length = end;
            }
        }
        if work.left.is_empty()
            && let Some(work) = cleaner.jobs.remove(&target)
        {
            cleaner.done.insert(target, work.result);
        }
    }

    /// Expires requests in case the shell fails to answer them, which it should never do.
    fn forget_lost(&mut self) {
        let now = self.ticks;
        let cleaner = &mut self.volumes_lead.cleaner;
        let Cleaner { in_flight, busy, .. } = cleaner;
        in_flight.retain(|_, request| {
            let keep = now < request.sent + LOST_TICKS;
            if !keep {
                busy.remove(&request.group);
            }
            keep
        });
    }

    fn report_done(&mut self, ticked: bool) {
        if self.volumes_lead.is_busy(Work::Cleaned) {
            return;
        }
        let cleaner = &mut self.volumes_lead.cleaner;
        if !cleaner.done.keys().any(|target| ticked || target.is_waited_for()) {
            return self.wake_held();
        }
        let done = std::mem::take(&mut cleaner.done);
        cleaner.reported = done.keys().copied().collect();
        let (mut purged, mut trimmed, mut measured, mut dropped) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        for (target, finding) in done {
            match (target, finding) {
                (Target::Trim(volume, inode), Finding::Trimmed(TrimRow { generation, from, to })) => {
                    trimmed.push(Trimmed { volume, inode, generation, from, to });
                }
                (_, Finding::Measured(file)) => measured.push(file),
                (Target::Trim(..) | Target::Length(..), _) => {}
                (Target::Purge(volume, inode, generation), _) => purged.push((volume, inode, generation)),
                (Target::Volume(volume), _) => dropped.push(volume),
            }
        }
        for volume in dropped {
            self.propose_own(Work::Drop(volume), VolumesCommand::Dropped { volume });
        }
        self.propose_own(Work::Cleaned, VolumesCommand::Cleaned { purged, trimmed, measured });
    }

    /// Retries the requests whose trim has finished or whose conflicting reservation has ended.
    fn wake_held(&mut self) {
        if self.volumes_lead.held.is_empty() && self.volumes_lead.held_reads.is_empty() {
            return;
        }
        let nothing = Batch::new();
        let txn = Txn::new(&**self.volumes.table(), self.volumes.hot(), &nothing);
        let sessions = self.volumes.machine.sessions();
        let trimming = |session: SessionId, inode: InodeId| {
            let volume = sessions.get(&session).map(|row| row.volume);
            volume.is_some_and(|volume| txn.get_raw(&purge::trim(volume, inode)).is_ok_and(|row| row.is_some()))
        };
        let waits = |session: SessionId, inode: InodeId| {
            let Some(row) = sessions.get(&session) else { return false };
            let file: Option<InodeRow> = txn.get(&inode::key(row.volume, inode)).unwrap_or_default();
            file.is_some_and(|file| reserve_waits(&file, session, row.caching))
        };
        let (kept, ready): (Vec<_>, Vec<_>) = std::mem::take(&mut self.volumes_lead.held)
            .into_iter()
            .partition(|held| inode_of(&held.command).is_some_and(|inode| waits(held.session, inode)));
        let (kept_reads, reads): (Vec<_>, Vec<_>) = std::mem::take(&mut self.volumes_lead.held_reads)
            .into_iter()
            .partition(|(_, session, inode)| trimming(*session, *inode));
        self.volumes_lead.held = kept;
        self.volumes_lead.held_reads = kept_reads;
        ready.into_iter().for_each(|held| self.propose_held(held));
        reads.into_iter().for_each(|(waiter, session, inode)| self.read_held(waiter, session, inode));
    }

    /// Refuses held reads and aborts held mutations that have reached their deadline.
    pub(super) fn tick_held(&mut self) {
        let now = self.now;
        let (due, kept): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.volumes_lead.held_reads).into_iter().partition(|(waiter, ..)| waiter.is_due(now));
        self.volumes_lead.held_reads = kept;
        for (waiter, ..) in due {
            let reason = "truncated data is still being removed".into();
            self.refuse(waiter.asker, MetadataError::Unavailable { reason });
        }
        let (late, kept): (Vec<_>, Vec<_>) = std::mem::take(&mut self.volumes_lead.held)
            .into_iter()
            .partition(|held| self.is_due((held.session, held.sequence)));
        self.volumes_lead.held = kept;
        late.into_iter().for_each(|held| self.abort(held.command));
    }

    /// The sessions whose reservations block another session's.
    pub(super) fn at_ends_of_files(&self) -> BTreeMap<SessionId, Claim> {
        let nothing = Batch::new();
        let txn = Txn::new(&**self.volumes.table(), self.volumes.hot(), &nothing);
        let sessions = self.volumes.machine.sessions();
        let waited_for = |held: &Held| {
            let (inode, volume) = (inode_of(&held.command)?, sessions.get(&held.session)?.volume);
            let file: Option<InodeRow> = txn.get(&inode::key(volume, inode)).unwrap_or_default();
            let claim = (held.session, held.since);
            Some(in_the_way(&file?, held.session).map(|holder| (holder, claim)).collect::<Vec<_>>())
        };
        self.volumes_lead.held.iter().filter_map(waited_for).flatten().collect()
    }

    /// Removes the rows of volumes that shard 0 has deleted.
    fn drive_dropping(&mut self) {
        let rows = self.config.limits.rows_per_command as u32;
        let deleting = self.cluster.machine.volumes.iter().filter(|(_, row)| row.deleting).map(|(volume, _)| *volume);
        for volume in deleting.collect::<Vec<_>>() {
            match self.volumes.machine.dropped().get(&volume) {
                None => {
                    let in_use = self.volumes.machine.sessions().values().any(|row| row.volume == volume);
                    if !in_use {
                        self.propose_own(Work::Drop(volume), VolumesCommand::DropVolume { volume });
                    }
                }
                Some(DroppedRow::Rows) => {
                    self.propose_own(Work::Drop(volume), VolumesCommand::DropStep { volume, rows })
                }
                Some(DroppedRow::Chunks | DroppedRow::Done) => {}
            }
        }
    }
}

/// The inode that a held mutation is about.
fn inode_of(command: &VolumesCommand) -> Option<InodeId> {
    match command {
        VolumesCommand::Mutate { mutation: holdfast_wire::namespace::Mutation::Reserve { inode, .. }, .. } => {
            Some(*inode)
        }
        _ => None,
    }
}

/// Groups of the chunks `[first, end)` of a file.
pub(super) fn groups_of(volume: VolumeId, inode: InodeId, first: u64, end: u64, groups: u32) -> BTreeSet<GroupId> {
    let end = end.min(first.saturating_add(u64::from(groups)));
    (first..end).map(|index| GroupId::of(volume, inode, ChunkIndex(index), groups)).collect()
}

fn purge_job((volume, inode, generation): (VolumeId, InodeId, Generation), row: PurgeRow, groups: u32) -> Job {
    let op = ChunkOp::Delete { volume, inode, generation, from: ChunkIndex(0) };
    let touched = groups_of(volume, inode, 0, row.end.div_ceil(CHUNK_BYTES), groups);
    ask_each(touched, &op, Finding::Nothing)
}

/// A job that sends the same request to each group.
fn ask_each(groups: impl IntoIterator<Item = GroupId>, op: &ChunkOp, result: Finding) -> Job {
    Job { left: groups.into_iter().map(|group| (group, VecDeque::from([op.clone()]))).collect(), result }
}

fn length_job((volume, inode): (VolumeId, InodeId), row: &InodeRow, session: SessionId, groups: u32) -> Job {
    let (asked, op) = lengths::question((volume, inode), row, session, groups);
    let file = Measured { volume, inode, generation: row.generation, length: row.size };
    ask_each(asked, &op, Finding::Measured(file))
}

fn trim_job((volume, inode): (VolumeId, InodeId), row: TrimRow, groups: u32) -> Job {
    let generation = row.generation;
    let mut left: BTreeMap<GroupId, VecDeque<ChunkOp>> = BTreeMap::new();
    let within = row.from % CHUNK_BYTES;
    if within != 0 {
        let index = ChunkIndex(row.from / CHUNK_BYTES);
        let chunk = ChunkKey { volume, inode, generation, index, born: SnapshotNumber(0) };
        left.entry(GroupId::of(volume, inode, index, groups))
            .or_default()
            .push_back(ChunkOp::Cut { chunk, length: within as u32 });
    }
    let first = row.from.div_ceil(CHUNK_BYTES);
    for group in groups_of(volume, inode, first, row.to.div_ceil(CHUNK_BYTES), groups) {
        let op = ChunkOp::Delete { volume, inode, generation, from: ChunkIndex(first) };
        left.entry(group).or_default().push_back(op);
    }
    left.values_mut().for_each(|ops| ops.push_back(nothing_of(volume, inode)));
    Job { left, result: Finding::Trimmed(row) }
}

/// A request that removes nothing.
fn nothing_of(volume: VolumeId, inode: InodeId) -> ChunkOp {
    ChunkOp::Delete { volume, inode, generation: NO_GENERATION, from: ChunkIndex(0) }
}

fn volume_job(volume: VolumeId, groups: u32) -> Job {
    ask_each((0..groups).map(GroupId), &ChunkOp::DeleteVolume { volume }, Finding::Nothing)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trim_cuts_the_boundary_chunk_deletes_the_rest_and_fences() {
        let row = TrimRow { generation: Generation(3), from: CHUNK_BYTES + 10, to: 3 * CHUNK_BYTES };
        let job = trim_job((VolumeId(1), InodeId(9)), row, 64);
        let group = |index| GroupId::of(VolumeId(1), InodeId(9), ChunkIndex(index), 64);
        assert_eq!(job.left.keys().copied().collect::<BTreeSet<_>>(), BTreeSet::from([group(1), group(2)]));
        assert!(matches!(job.left[&group(1)][0], ChunkOp::Cut { length: 10, .. }));
        assert!(matches!(
            job.left[&group(2)][0],
            ChunkOp::Delete { generation: Generation(3), from: ChunkIndex(2), .. }
        ));
        for ops in job.left.values() {
            assert!(matches!(ops.back(), Some(ChunkOp::Delete { generation: NO_GENERATION, .. })));
        }
        let whole = purge_job((VolumeId(1), InodeId(9), Generation(3)), PurgeRow { end: u64::MAX >> 1 }, 64);
        assert_eq!(whole.left.len(), 64, "a sparse giant touches every group once");
    }
}
