//! Sends the jobs' requests to their groups, and tracks them until they are answered.
//!
//! * A group has at most one *batch* in flight. That is one request, or several purges.
//! * A batch's sequences are above all earlier ones, and its floor is the lowest of them. So it refuses every earlier
//!   batch, and its own requests may arrive and be answered in any order.
//! * If any request of a batch fails, the group rests. It then gets single requests until one succeeds.
//! * A trim that meets a damaged block rests alone. It may wait minutes for an absent replica, and its group goes on.
//!   So does a volume's deletion between two of its steps.
//! * A sequence is the term and a 32-bit count. A leader that has used up the count sends nothing more.

use super::jobs::{JOB_WEIGHT_MAX, Job, Target, nothing_of};
use crate::api::{Effect, ticks};
use crate::tables::inode::{self, InodeRow};
use crate::volumes::context::VolumesContext;
use holdfast_types::{GroupId, InjectedBug, Sequence, SetId};
use holdfast_wire::chunk::{ChunkOp, ChunkRequest, Tracking};
use holdfast_wire::envelope::REQUESTS_MAX;
use holdfast_wire::level::Feature;
use std::collections::BTreeMap;
use std::time::Duration;

/// The delay before retrying a group after a failed request.
const RETRY_TICKS: u64 = ticks(Duration::from_millis(250));
/// Ticks after which a request without any answer from the shell counts as failed.
const LOST_TICKS: u64 = ticks(Duration::from_secs(30));

/// The jobs whose next requests make up each group's batch.
type Chosen<'a> = BTreeMap<GroupId, Vec<(Target, &'a Job)>>;

#[derive(Debug)]
struct InFlight {
    sent: u64,
    unanswered: usize,
    has_failed: bool,
}

/// What an answer means.
pub(super) struct Answered {
    pub(super) target: Target,
    pub(super) group: GroupId,
    /// It was the last of its batch.
    pub(super) ends_batch: bool,
    /// The group had failed before, and responds again.
    pub(super) is_back: bool,
}

/// The requests in flight, and the groups that have failed.
#[derive(Debug, Default)]
pub(super) struct Dispatcher {
    batches: BTreeMap<GroupId, InFlight>,
    /// By sequence.
    requests: BTreeMap<u64, (Target, GroupId)>,
    rest_until: BTreeMap<GroupId, u64>,
    /// The jobs that rest alone, and the tick of their next attempt.
    deferred: BTreeMap<(Target, GroupId), u64>,
    /// The requests of this term.
    count: u32,
}

impl Dispatcher {
    pub(super) fn is_idle(&self) -> bool {
        self.batches.is_empty()
    }

    /// Whether any group is unresponsive.
    pub(super) fn has_failures(&self) -> bool {
        !self.rest_until.is_empty()
    }

    /// Whether a job waits only for unresponsive groups.
    pub(super) fn is_stuck(&self, job: &Job) -> bool {
        job.left.keys().all(|group| self.rest_until.contains_key(group))
    }

    /// Stops counting some groups as unresponsive. Returns whether any of them was.
    pub(super) fn forget_failures(&mut self, of: impl Fn(&GroupId) -> bool) -> bool {
        let before = self.rest_until.len();
        self.rest_until.retain(|group, _| !of(group));
        self.rest_until.len() < before
    }

    /// The number of sequences that this term has left.
    pub(super) fn sequences_left(&self, cx: &VolumesContext<'_>) -> u32 {
        cx.config.limits.chunk_requests_per_term - self.count
    }

    /// Sends a batch to each group that can take one. Except in a burst, only for jobs that a client may wait for.
    pub(super) fn send(&mut self, cx: &mut VolumesContext<'_>, jobs: &BTreeMap<Target, Job>, is_burst: bool) {
        self.deferred.retain(|_, until| cx.ticks < *until);
        let mut chosen = self.choose(cx, jobs, is_burst);
        if is_burst && !chosen.is_empty() {
            self.add_purges(jobs, &mut chosen);
        }
        for (group, batch) in chosen {
            self.send_batch(cx, group, &batch);
        }
    }

    /// Chooses the groups, and the first job of each.
    fn choose<'a>(&self, cx: &VolumesContext<'_>, jobs: &'a BTreeMap<Target, Job>, is_burst: bool) -> Chosen<'a> {
        let limit = cx.config.limits.chunk_requests_in_flight;
        let resting = |group: &GroupId| self.rest_until.get(group).is_some_and(|until| cx.ticks < *until);
        let mut chosen = Chosen::new();
        // The limit applies to each set, and separately to its retries, so that unresponsive groups starve no others.
        let class = |group: &GroupId| (group.set(), self.rest_until.contains_key(group));
        let mut used: BTreeMap<(SetId, bool), usize> = BTreeMap::new();
        for group in self.batches.keys() {
            *used.entry(class(group)).or_default() += 1;
        }
        for (target, job) in jobs.iter().take_while(|(target, _)| is_burst || target.is_waited_for()) {
            for group in job.left.keys().filter(|group| !self.deferred.contains_key(&(*target, **group))) {
                // The group may take no other change yet, and one that waits would hold up the marks.
                if !matches!(target, Target::Marks(_) | Target::Compare(_))
                    && cx.cluster.machine.unmarked.get(cx.volumes.shard, *group).is_some()
                {
                    continue;
                }
                // A job's groups are all in one set.
                if used.get(&(group.set(), false)).is_some_and(|count| *count >= limit) {
                    break;
                }
                let count = used.entry(class(group)).or_default();
                if *count < limit && !self.batches.contains_key(group) && !resting(group) && !chosen.contains_key(group)
                {
                    *count += 1;
                    chosen.insert(*group, vec![(*target, job)]);
                }
            }
        }
        chosen
    }

    /// Adds further purges to the batches that begin with one. Large files do not join, which bounds this scan.
    fn add_purges<'a>(&self, jobs: &'a BTreeMap<Target, Job>, chosen: &mut Chosen<'a>) {
        for (target, job) in jobs.iter().filter(|(_, job)| job.left.len() <= JOB_WEIGHT_MAX) {
            let Target::Purge(content, _) = target else { continue };
            for group in job.left.keys().filter(|group| !self.rest_until.contains_key(group)) {
                // The purges of one file's layers change the same chunks, so they take turns.
                if let Some(batch) = chosen.get_mut(group)
                    && batch.len() < REQUESTS_MAX
                    && matches!(batch.last(), Some((Target::Purge(last, _), _)) if last < content)
                {
                    batch.push((*target, job));
                }
            }
        }
    }

    fn send_batch(&mut self, cx: &mut VolumesContext<'_>, group: GroupId, batch: &[(Target, &Job)]) {
        let cluster = &cx.cluster.machine;
        let Some(row) = cluster.groups.get(group) else { return };
        let member = row.view.primary;
        let epoch = row.view.epoch;
        let term = cx.volumes.term();
        let Some(node) = cluster.nodes.get(&member.node) else { return };
        let mut first = None;
        for (target, job) in batch.iter().take(self.sequences_left(cx) as usize) {
            let op = match (*target, job.left.get(&group).and_then(|ops| ops.front())) {
                (_, None) => continue,
                (Target::Trim(volume, inode), _) if cx.config.bugs.has(InjectedBug::TrimSkipped) => {
                    nothing_of(volume, inode)
                }
                (_, Some(op)) => op.clone(),
            };
            // Require the current map version, which includes both the view and this leader's term.
            // This server's shard 0 may lag its shard 1, and an older family would lack a snapshot.
            let family = cx.volumes.machine.families().get(&op.volume()).map(|row| row.family.version);
            self.count += 1;
            // Above every sequence of every earlier leader.
            let sequence = Sequence(term.0 << 32 | u64::from(self.count));
            let request = ChunkRequest {
                session: cx.volumes.shard.session(),
                sequence,
                floor: *first.get_or_insert(sequence),
                map_min: cluster.version().max(family.unwrap_or_default()),
                term,
                snapshot: job.layer,
                group,
                epoch,
                tracking: Tracking::Untracked,
                ends: is_truncation(cx, *target, &op),
                repeated: false,
                op,
            };
            let empty = InFlight { sent: cx.ticks, unanswered: 0, has_failed: false };
            self.batches.entry(group).or_insert(empty).unanswered += 1;
            self.requests.insert(sequence.0, (*target, group));
            cx.counters.chunk_requests += 1;
            let address = node.record.address.clone();
            cx.out.push(Effect::Chunk { job: sequence.0, group, member, address, request });
        }
    }

    /// Ends a request at tick `now`. `None` if it is not in flight.
    pub(super) fn on_answer(&mut self, now: u64, sequence: u64, has_failed: bool) -> Option<Answered> {
        let (target, group) = self.requests.remove(&sequence)?;
        let batch = self.batches.get_mut(&group)?;
        batch.unanswered -= 1;
        batch.has_failed |= has_failed;
        let ends_batch = batch.unanswered == 0;
        let mut is_back = false;
        if ends_batch {
            if batch.has_failed {
                self.rest_until.insert(group, now + RETRY_TICKS);
            } else {
                is_back = self.rest_until.remove(&group).is_some();
            }
            self.batches.remove(&group);
        }
        Some(Answered { target, group, ends_batch, is_back })
    }

    /// Lets a group's other jobs go before one that has met a damaged block, or ended a step, at tick `now`.
    pub(super) fn defer(&mut self, now: u64, target: Target, group: GroupId) {
        self.deferred.insert((target, group), now + RETRY_TICKS);
    }

    /// Expires batches in case the shell fails to answer them, which it should never do.
    pub(super) fn forget_lost(&mut self, now: u64) {
        let before = self.batches.len();
        self.batches.retain(|_, batch| now < batch.sent + LOST_TICKS);
        if self.batches.len() < before {
            self.requests.retain(|_, (_, group)| self.batches.contains_key(group));
        }
    }
}

/// Whether a request cuts a shortened file at its present end. Other trims remove only what was never part of the file,
/// or what is a hole of it by now.
fn is_truncation(cx: &VolumesContext<'_>, target: Target, op: &ChunkOp) -> bool {
    let (Target::Trim(volume, id), ChunkOp::Cut { .. }) = (target, op) else { return false };
    let row = cx.look(|txn| txn.get::<InodeRow>(&inode::key(volume, id)));
    let ends_there = |row: InodeRow| row.cuts > 0 && row.trim.is_some_and(|(from, _)| from >= row.size);
    cx.cluster.machine.level().has(Feature::CutMarks) && row.is_ok_and(|row| row.is_some_and(ends_there))
}
