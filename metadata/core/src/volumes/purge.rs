//! Removes the chunks of deleted inodes, truncated tails and deleted volumes. Also asks for the length of an ended
//! session's files (`lengths.rs`) before their tails are trimmed, and for its last changes of them (`times.rs`). It marks
//! given-up data too (`marker.rs`), and compares the groups that a metadata restore could not list (`comparer.rs`).
//!
//! The queues are replicated. The leader works through them, and a later leader repeats whatever was not committed as
//! done.
//! * Deleting an unused generation is safe to repeat at any time.
//! * Trimming a live file is not: a late copy of the request would remove new data. So each group has at most one
//!   request in flight, each request's floor refuses all earlier ones, and sequences rise from leader to leader. A trim
//!   ends with a no-op request. Once the group has answered that, it accepts no earlier copy.
//!   Each shard has a session of its own, and so its own floor in each group.
//! * A batch of purges counts as a group's one request (`dispatch.rs`). Nothing else is batched.
//! * A leader that has used up its term's sequences steps down.
//! * A leader that is unaware that it was deposed must not trim a range that its successor has trimmed and clients have
//!   rewritten. So the map records the term of each shard's leader, and a leader sends nothing until it does. Every
//!   request names that map or a newer one, so the group's members refuse earlier leaders from then on.
//! * No client waits for a purge. Purges are sent and reported in one burst per tick, so that one disk sync covers many
//!   and foreground requests are not delayed. With a backlog, each burst follows the answers to the last. Clients wait
//!   for trims, so those are sent at once.

mod comparer;
mod comparison;
mod dispatch;
mod jobs;
mod marker;
mod marks;
mod tails;

use self::comparer::Comparer;
use self::dispatch::{Answered, Dispatcher};
use self::jobs::{Job, JobResult, Target, ask_each, purge_job, trim_job, volume_job};
use self::marker::Marker;
use self::marks::Requests;
use super::context::VolumesContext;
use super::pending::Work;
use super::queues::first_rows;
use super::surveys::{Survey, Surveys};
use super::{lengths, times};
use crate::api::ChunkFailure;
use crate::command::{FamilyCommand, Measured, Timed, Trimmed, VolumesCommand};
use crate::tables::inode::{self, InodeRow};
use crate::tables::overwrites::Untimed;
use crate::tables::purge::{self, PurgeRow, TrimRow};
use crate::tables::volume::DroppedRow;
use crate::txn::{Txn, decode};
use holdfast_store::Batch;
use holdfast_types::limits::{CHUNK_BYTES, FILE_BYTES_MAX};
use holdfast_types::{ChunkKey, GroupId, GroupRange, InjectedBug, SetId, SnapshotNumber, VolumeId};
use holdfast_wire::chunk::{ChunkAnswer, ChunkOp, Refusal};
use holdfast_wire::family::Held as HeldSpace;
use holdfast_wire::family::branch;
use holdfast_wire::loss::{ACCEPTED_MAX, Marks};
use holdfast_wire::metadata::MetadataError;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

/// The total weight of the purges in progress, and that of the trims: 4,096 small files, or 256 large ones. It bounds
/// the batches: with the default of 256 groups, it holds 16 purges for each.
const WEIGHT_MAX: usize = 4096;
/// With more jobs than this, purges do not wait for a tick.
const BACKLOG_JOBS: usize = 64;

/// The leader's state of chunk removal.
#[derive(Debug, Default)]
pub(super) struct Cleaner {
    jobs: BTreeMap<Target, Job>,
    dispatcher: Dispatcher,
    done: BTreeMap<Target, Job>,
    surveys: Surveys,
    marker: Marker,
    comparer: Comparer,
    /// The files in time recovery on which no session has a read lease.
    uncached: Vec<Untimed>,
    /// The targets of the `Cleaned` command in flight.
    reported: BTreeSet<Target>,
    /// Whether a tick has passed, so that the next burst of purges may go.
    ticked: bool,
    /// There may be something to do.
    look: bool,
    unscanned: Unscanned,
    reports_only_purges: bool,
}

/// Which queues may have rows that have no job yet.
#[derive(Debug, Default)]
struct Unscanned {
    waited_for: bool,
    purges: bool,
}

impl Cleaner {
    /// Makes the next drive scan the queues.
    pub(super) fn rescan(&mut self) {
        self.look = true;
        self.unscanned = Unscanned { waited_for: true, purges: true };
    }

    /// What each member of a family alone holds, if a survey has begun within `age_max`. Otherwise starts one.
    pub(super) fn measure(
        &mut self,
        cx: &VolumesContext<'_>,
        family: VolumeId,
        age_max: Duration,
    ) -> Option<HeldSpace> {
        if !cx.volumes.machine.families().contains_key(&family) {
            return Some(HeldSpace::new());
        }
        self.rescan();
        self.surveys.ask(family, cx.now, age_max)
    }

    /// Names the files whose times may be recovered now.
    pub(super) fn allow_times(&mut self, uncached: Vec<Untimed>) {
        if self.uncached != uncached {
            self.uncached = uncached;
            self.rescan();
        }
    }

    /// Lets the next burst of purges go.
    pub(super) fn tick(&mut self) {
        self.look = true;
        self.ticked = true;
    }

    /// Whether the last report of finished jobs ends only purges, whose chunks no mount reads.
    pub(super) fn reports_only_purges(&self) -> bool {
        self.reports_only_purges
    }

    /// Handles the completion of one of the leader's own commands.
    pub(super) fn work_done(&mut self, work: Work) {
        self.look = true;
        if work == Work::Cleaned {
            self.rescan();
        }
    }

    /// Handles an applied mutation, which may have released a reservation that another one waits for.
    pub(super) fn mutation_applied(&mut self, is_end_awaited: bool) {
        self.look |= is_end_awaited || self.marker.watches_tails();
    }

    /// Starts what can be started, and commits what is done. Returns whether the requests that wait for the ends of files
    /// should look again.
    pub(super) fn drive_cleaning(&mut self, cx: &mut VolumesContext<'_>) -> bool {
        if !std::mem::take(&mut self.look) {
            return false;
        }
        if self.dispatcher.sequences_left(cx) == 0 {
            // The next term has new sequences, whichever server leads it.
            cx.volumes.step_down();
            return false;
        }
        let ticked = std::mem::take(&mut self.ticked);
        drive_dropping(cx);
        self.dispatcher.forget_lost(cx.ticks);
        if !cx.pending.is_busy(Work::Cleaned) {
            // Clear before scanning the queues: a target that was queued again during its report is new work.
            self.reported.clear();
        }
        if cx.cluster.machine.settings.groups > 0 && !cx.doubts.hold_volumes(&cx.cluster.machine.timeline, cx.ticks) {
            self.find_jobs(cx);
            let term = cx.volumes.term();
            let said = cx.cluster.machine.service_term(cx.volumes.shard).unwrap_or_default();
            if said == term {
                if ticked {
                    self.skip_dormant_groups(cx);
                }
                // Marks leave nothing to commit in this shard.
                self.done.retain(|target, _| !matches!(target, Target::Marks(_) | Target::Compare(_)));
                let requests = self.marker.advance(cx, |set| self.jobs.contains_key(&Target::Marks(set)));
                self.queue_marks(cx, requests);
                self.comparer.advance(cx, &mut self.jobs, &self.dispatcher);
                let is_behind = self.jobs.len() > BACKLOG_JOBS && self.dispatcher.is_idle();
                self.dispatcher.send(cx, &self.jobs, ticked || is_behind);
            } else if said < term && (!self.jobs.is_empty() || self.marker.has_work(cx)) {
                cx.forward_lead(term);
            }
        }
        if cx.pending.is_busy(Work::Cleaned) {
            return false;
        }
        let has_report = self.done.keys().next().is_some_and(|target| ticked || target.is_waited_for());
        if has_report {
            self.report_done(cx);
        }
        !has_report
    }

    /// Starts to turn given-up blocks into holes, once the marks before them are stored.
    pub(super) fn accept_zeros(
        &mut self,
        cx: &VolumesContext<'_>,
        volume: VolumeId,
        cleared: Vec<ChunkKey>,
        forked: Vec<ChunkKey>,
    ) -> Result<(), MetadataError> {
        let machine = &cx.cluster.machine;
        let invalid = |reason: &str| Err(MetadataError::Invalid { reason: reason.into() });
        let Some(family) = machine.volumes.get(&volume).map(|row| row.record.family()) else {
            return invalid("the volume does not exist; see `holdfast volume list`");
        };
        if machine.schedules.standbys().contains_key(&volume) {
            return invalid(
                "the volume is a standby, which fetches lost data again; see `holdfast admin standby list`",
            );
        }
        let is_foreign = |chunk: &ChunkKey| chunk.volume != family || chunk.index.0 > FILE_BYTES_MAX / CHUNK_BYTES;
        if cleared.len() + forked.len() > ACCEPTED_MAX || cleared.iter().chain(&forked).any(is_foreign) {
            return invalid("the request names too many chunks, or those of another volume");
        }
        let set = SetId::of(family);
        let is_unmarked = |chunk: &ChunkKey| {
            let group = GroupId::of(family, chunk.inode, chunk.index, machine.settings.groups);
            machine.unmarked.get(cx.volumes.shard, group).is_some()
        };
        if self.jobs.contains_key(&Target::Marks(set))
            || machine.unmarked.given_up(cx.volumes.shard).any(|(group, _)| group.set() == set)
            || cleared.iter().chain(&forked).any(is_unmarked)
        {
            let reason = "marks of lost data are still being stored; see `holdfast status`".into();
            return Err(MetadataError::Unavailable { reason });
        }
        let forks = forked.into_iter().map(|chunk| (chunk, Marks::NONE));
        self.queue_marks(cx, forks.chain(cleared.into_iter().map(|chunk| (chunk, Marks::zeros()))).collect());
        self.look = true;
        Ok(())
    }

    /// Adds requests to the jobs of their sets. Like a trim, each group's last one changes nothing.
    fn queue_marks(&mut self, cx: &VolumesContext<'_>, requests: Requests) {
        let group_of =
            |chunk: &ChunkKey| GroupId::of(chunk.volume, chunk.inode, chunk.index, cx.cluster.machine.settings.groups);
        let last: BTreeMap<GroupId, ChunkKey> = requests.iter().map(|(chunk, _)| (group_of(chunk), *chunk)).collect();
        for (chunk, marks) in requests.into_iter().chain(last.into_values().map(|chunk| (chunk, Marks::NONE))) {
            let group = group_of(&chunk);
            let job =
                self.jobs.entry(Target::Marks(group.set())).or_insert_with(|| ask_each([], &[], JobResult::Nothing));
            job.left.entry(group).or_default().push_back(ChunkOp::MarkLost { chunk, marks });
        }
    }

    /// Starts jobs for the queue rows that have none. The jobs that clients wait for have their own room, so that a
    /// backlog of purges does not delay them.
    fn find_jobs(&mut self, cx: &VolumesContext<'_>) {
        if !self.unscanned.waited_for && !self.unscanned.purges {
            return;
        }
        let waited_for = self.jobs.keys().take_while(|target| target.is_waited_for()).count();
        let room_for_purges = self.unscanned.purges.then(|| self.room(waited_for..self.jobs.len())).flatten();
        if let Some(room) = self.unscanned.waited_for.then(|| self.room(0..waited_for)).flatten() {
            self.unscanned.waited_for = self.find_waited_for(cx, room);
        }
        if let Some(room) = room_for_purges {
            self.unscanned.purges = self.find_purges(cx, room);
        }
    }

    /// A dormant group is on no disk, so it has no chunks to remove, measure or survey. Only a replica of shard 0 that has
    /// this leader's term may say so: an older one may not know that the group was placed again.
    fn skip_dormant_groups(&mut self, cx: &VolumesContext<'_>) {
        let groups = &cx.cluster.machine.groups;
        let dormant: BTreeSet<SetId> = groups.sets().filter(|set| groups.is_dormant(*set)).collect();
        if dormant.is_empty() {
            return;
        }
        // A job's groups are all in one set.
        let is_dormant = |group: &GroupId| dormant.contains(&group.set());
        let needless = self.jobs.iter().filter(|(_, job)| job.left.keys().next().is_some_and(is_dormant));
        let finished: Vec<Target> = needless.map(|(target, _)| *target).collect();
        self.done.extend(finished.iter().filter_map(|target| self.jobs.remove_entry(target)));
        if self.dispatcher.forget_failures(is_dormant) {
            self.rescan();
        }
    }

    /// The weight that may join the jobs at these positions. `None` below half of the limit, because each refill costs
    /// a scan.
    fn room(&self, positions: Range<usize>) -> Option<usize> {
        // Every answer in a backlog gets here, so it must not cost a pass over the jobs.
        if positions.len() > WEIGHT_MAX / 2 && !self.dispatcher.has_failures() {
            return None;
        }
        // Jobs stuck on unresponsive groups do not count towards the limit.
        let jobs = self.jobs.values().take(positions.end).skip(positions.start);
        let weight: usize = jobs.filter(|job| !self.dispatcher.is_stuck(job)).map(Job::weight).sum();
        WEIGHT_MAX.checked_sub(weight).filter(|room| *room >= WEIGHT_MAX / 2)
    }

    /// How many rows of a queue a scan must read to fill `room`.
    fn rows_for(&self, room: usize) -> usize {
        room + self.jobs.len() + self.done.len() + self.reported.len()
    }

    /// Starts trims, and the queries of lengths and times. Returns whether more may be queued.
    fn find_waited_for(&mut self, cx: &VolumesContext<'_>, room: usize) -> bool {
        let nothing = Batch::new();
        let txn = Txn::new(&**cx.volumes.table(), cx.volumes.hot(), &nothing);
        let groups = cx.cluster.machine.settings.groups;
        let lengths = cx.volumes.machine.unmeasured().iter().filter_map(|((volume, inode), session)| {
            let row: InodeRow = txn.get(&inode::key(*volume, *inode)).ok()??;
            let (family, layer) = txn.place_of(*volume).ok()?;
            let (asked, op) = lengths::question(family, *inode, &row, *session, groups);
            let file = Measured { volume: *volume, inode: *inode, generation: row.generation, length: row.size };
            Some((Target::Length(*volume, *inode), Job { layer, ..ask_each(asked, &[op], JobResult::Measured(file)) }))
        });
        let times = self.uncached.iter().filter_map(|file| {
            let unchanged = JobResult::Unchanged(*cx.volumes.machine.untimed().get(file)?);
            let (family, layer) = txn.place_of(file.volume).ok()?;
            let job = match txn.get::<InodeRow>(&inode::key(file.volume, file.inode)).ok()? {
                Some(row) => {
                    let (asked, op) = times::question(family, *file, &row, groups);
                    ask_each(asked, &[op], unchanged)
                }
                None => ask_each([], &[], unchanged),
            };
            Some((Target::Time(*file), Job { layer, ..job }))
        });
        // A table that cannot be read halts the replica at its next command.
        let trims = first_rows(&txn, purge::TRIM, self.rows_for(room)).unwrap_or_default();
        let trims = trims.iter().filter_map(|(key, value)| {
            let (volume, inode) = purge::trim_of(key);
            let (family, layer) = txn.place_of(volume).ok()?;
            Some((
                Target::Trim(volume, inode),
                Job { layer, ..trim_job(family, inode, decode(key, value).ok()?, groups) },
            ))
        });
        let found = self.choose_jobs(lengths.chain(times).chain(trims), room);
        self.start_jobs(found, room)
    }

    /// Starts purges of files and volumes, and surveys. Returns whether more may be queued.
    fn find_purges(&mut self, cx: &VolumesContext<'_>, room: usize) -> bool {
        let nothing = Batch::new();
        let txn = Txn::new(&**cx.volumes.table(), cx.volumes.hot(), &nothing);
        let groups = cx.cluster.machine.settings.groups;
        let purges = first_rows(&txn, purge::PURGE, self.rows_for(room)).unwrap_or_default();
        let purges = purges.iter().filter_map(|(key, value)| {
            let content = purge::purge_of(key);
            let layer = purge::layer_of(key);
            let row: PurgeRow = decode(key, value).ok()?;
            Some((Target::Purge(content, layer), Job { layer, ..purge_job(content, row, groups) }))
        });
        let volumes = cx.volumes.machine.dropped().iter().filter(|(_, row)| **row == DroppedRow::Chunks);
        let volumes = volumes.map(|(volume, _)| (Target::Volume(*volume), volume_job(*volume, groups)));
        let surveys = cx.volumes.machine.families().values().filter(|row| self.surveys.is_due(row)).map(|row| {
            let (survey, ops) = Survey::begin(row, cx.now, cx.config.bugs);
            let all = GroupRange::of(row.family.id, groups).ids();
            (Target::Family(row.family.id), ask_each(all, &ops, JobResult::Surveyed(survey)))
        });
        let surveys: Vec<_> = surveys.collect();
        let found = self.choose_jobs(purges.chain(volumes).chain(surveys), room);
        self.start_jobs(found, room)
    }

    /// The queued jobs that are new, as far as they fit.
    fn choose_jobs(&self, queued: impl Iterator<Item = (Target, Job)>, mut room: usize) -> Vec<(Target, Job)> {
        let is_new = |target: &Target| {
            !self.jobs.contains_key(target) && !self.done.contains_key(target) && !self.reported.contains(target)
        };
        // One stuck job is enough to keep retrying an unresponsive group.
        let is_due = |(target, job): &(Target, Job)| {
            is_new(target)
                && ((job.left.is_empty() && matches!(target, Target::Time(_))) || !self.dispatcher.is_stuck(job))
        };
        let fits = |(_, job): &(Target, Job)| {
            let fits = room > 0;
            room = room.saturating_sub(job.weight());
            fits
        };
        queued.filter(is_due).take_while(fits).collect()
    }

    /// Starts jobs. Returns whether they have filled the room.
    fn start_jobs(&mut self, found: Vec<(Target, Job)>, room: usize) -> bool {
        let weight: usize = found.iter().map(|(_, job)| job.weight()).sum();
        for (target, job) in found {
            // A file that is empty or gone has no group to ask for its time.
            if job.left.is_empty() { &mut self.done } else { &mut self.jobs }.insert(target, job);
        }
        weight >= room
    }

    /// Handles a storage node's answer, or the request's failure.
    pub(super) fn chunk_done(
        &mut self,
        cx: &mut VolumesContext<'_>,
        job: u64,
        result: Result<ChunkAnswer, ChunkFailure>,
    ) {
        let end = match result {
            Ok(ChunkAnswer::Done { .. } | ChunkAnswer::Surveyed { .. } | ChunkAnswer::Listed(_)) => Some(0),
            Ok(ChunkAnswer::End { end }) => Some(end),
            // Sessions that have displaced the record from a chunk's list have committed times of their own.
            Ok(ChunkAnswer::LastChange(last)) => Some(last.sequence.0),
            _ => None,
        };
        let concerns_job = |refusal: &Refusal| *refusal == Refusal::BadBlock || *refusal == Refusal::unfinished();
        let rests_alone = matches!(&result, Ok(ChunkAnswer::Refused(refusal)) if concerns_job(refusal));
        let Some(answered) = self.dispatcher.on_answer(cx.ticks, job, end.is_none() && !rests_alone) else { return };
        let Answered { target, group, ends_batch, is_back } = answered;
        if rests_alone {
            self.dispatcher.defer(cx.ticks, target, group);
        }
        self.look |= ends_batch;
        if is_back {
            self.rescan();
        }
        let Some(end) = end else { return };
        let Some(work) = self.jobs.get_mut(&target) else { return };
        if let (Target::Compare(_), Ok(ChunkAnswer::Listed(listing))) = (target, &result) {
            self.comparer.on_listed(group, listing);
        }
        if let Some(ops) = work.left.get_mut(&group) {
            if let Some(op) = ops.pop_front()
                && let JobResult::Surveyed(survey) = &mut work.result
                && let Ok(answer) = result
            {
                let next = cx.look(|txn| Ok(survey.on_answer(txn, group, &op, answer))).unwrap_or_default();
                for op in next.into_iter().rev() {
                    ops.push_front(op);
                }
            }
            if ops.is_empty() {
                work.left.remove(&group);
            }
            if let JobResult::Measured(file) = &mut work.result
                && end > file.length
                && !cx.config.bugs.has(InjectedBug::LengthNotAsked)
            {
                cx.counters.lengths_found += 1;
                file.length = end;
            }
            if matches!(work.result, JobResult::Unchanged(covered_below) if end >= covered_below.0.max(1)) {
                work.result = JobResult::Changed;
                work.left.clear();
            }
        }
        if work.left.is_empty()
            && let Some(work) = self.jobs.remove(&target)
        {
            self.done.insert(target, work);
        }
    }

    fn report_done(&mut self, cx: &mut VolumesContext<'_>) {
        let done = std::mem::take(&mut self.done);
        self.reported = done.keys().copied().collect();
        self.reports_only_purges = done.keys().all(|target| matches!(target, Target::Purge(..)));
        let mut purged = Vec::new();
        let mut trimmed = Vec::new();
        let mut measured = Vec::new();
        let mut timed = Vec::new();
        let mut dropped = Vec::new();
        let mut layered = Vec::new();
        let mut swept = Vec::new();
        let families = cx.volumes.machine.families();
        let mut leftovers = Vec::new();
        for (target, Job { result, layer, .. }) in done {
            // After a rollback, the same file may need the same work again.
            let is_moved =
                |volume| !cx.look(|txn| txn.place_of(volume)).is_ok_and(|now| branch(now.1) == branch(layer));
            match (target, result) {
                (Target::Trim(volume, _) | Target::Length(volume, _), _) if is_moved(volume) => {}
                (Target::Trim(volume, inode), JobResult::Trimmed(TrimRow { generation, from, to })) => {
                    trimmed.push(Trimmed { volume, inode, generation, from, to });
                }
                (Target::Time(file), found) => {
                    timed.push(Timed { file, is_changed: matches!(found, JobResult::Changed) })
                }
                (_, JobResult::Measured(file)) => measured.push(file),
                (Target::Family(id), JobResult::Surveyed(survey)) => {
                    leftovers.extend(survey.leftovers());
                    let releases = self.surveys.finish(id, survey, |id| families.contains_key(id));
                    swept.extend(releases.map(|releases| (id, releases)));
                }
                (
                    Target::Marks(_) | Target::Compare(_) | Target::Trim(..) | Target::Length(..) | Target::Family(_),
                    _,
                ) => {}
                (Target::Purge(content, SnapshotNumber(0)), _) => purged.push(content),
                (Target::Purge(content, layer), _) => layered.push((content, layer)),
                (Target::Volume(volume), _) => dropped.push(volume),
            }
        }
        for volume in dropped {
            cx.propose_own(Work::Drop(volume), VolumesCommand::Dropped { volume });
        }
        let mut command = VolumesCommand::Cleaned { purged, trimmed, measured };
        if !layered.is_empty() || !swept.is_empty() {
            command =
                VolumesCommand::Family(Box::new(FamilyCommand::Cleaned { purged: layered, swept, rest: command }));
        }
        if !leftovers.is_empty() {
            command = VolumesCommand::Family(Box::new(FamilyCommand::Reclaim { leftovers, rest: command }));
        }
        if !timed.is_empty() {
            command = VolumesCommand::Timed { files: timed, rest: Box::new(command) };
        }
        cx.propose_own(Work::Cleaned, command);
    }
}

/// Removes the rows of volumes that shard 0 has deleted.
fn drive_dropping(cx: &mut VolumesContext<'_>) {
    let rows = cx.config.limits.rows_per_command as u32;
    let deleting = cx.cluster.machine.volumes.deleting().map(|row| row.record.id);
    for volume in deleting.filter(|volume| volume.shard() == cx.volumes.shard).collect::<Vec<_>>() {
        match cx.volumes.machine.dropped().get(&volume) {
            None => {
                if !cx.volumes.machine.sessions().has_any(volume) {
                    cx.propose_own(Work::Drop(volume), VolumesCommand::DropVolume { volume });
                }
            }
            Some(DroppedRow::Rows) => cx.propose_own(Work::Drop(volume), VolumesCommand::DropStep { volume, rows }),
            Some(DroppedRow::Chunks | DroppedRow::Done) => {}
        }
    }
}
