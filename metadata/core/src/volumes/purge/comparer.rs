//! Compares a shard's files with the groups that a metadata restore could not list, before these serve any mount.
//!
//! ```text
//! each family:  List ──▶ a page of files ──▶ commit growth and leftovers ──▶ mark what is missing, cut the rest ──▶ …
//! ```
//! * One *walk* serves all such groups of a set. A group that does not answer leaves it, and takes part in a later one.
//! * Nothing else changes these groups meanwhile, so a listing stays true.
//! * Each chunk is judged by itself, and a repeated change does nothing. So a new leader just starts again.
//! * A group joins a walk, or is reported, only once all its requests are answered.

use super::comparison::{Changes, Comparison};
use super::dispatch::Dispatcher;
use super::jobs::{Job, JobResult, Target};
use super::marks::{PAGE_MAX, first_inode};
use crate::api::{Effect, ticks};
use crate::command::{FamilyCommand, VolumesCommand};
use crate::error::Applied;
use crate::forwards::ShardRequest;
use crate::report::Report;
use crate::tables::loss::UNCOMPARED;
use crate::txn::Txn;
use crate::volumes::context::VolumesContext;
use crate::volumes::pending::Work;
use holdfast_types::{ChunkKey, GroupId, InodeId, SetId, SnapshotNumber as Layer, VolumeId};
use holdfast_wire::chunk::ChunkOp;
use holdfast_wire::group::KeyRange;
use holdfast_wire::inventory::{Listing, StoredVersion};
use holdfast_wire::loss::Marks;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// How long a walk waits for a group whose requests fail. It covers a view change.
const PATIENCE_TICKS: u64 = ticks(Duration::from_secs(2));
/// The time between two reports of a finished walk, while this server's replica of shard 0 does not show the first.
const REPORT_TICKS: u64 = ticks(Duration::from_secs(1));

/// The walks, and their jobs.
#[derive(Debug, Default)]
pub(super) struct Comparer {
    walks: BTreeMap<SetId, Walk>,
    /// The group of each unfinished job, by the job's number.
    asked: BTreeMap<u64, GroupId>,
    last_job: u64,
}

impl Comparer {
    /// Adds the jobs that are due. The map must have this leader's term.
    pub(super) fn advance(
        &mut self,
        cx: &mut VolumesContext<'_>,
        jobs: &mut BTreeMap<Target, Job>,
        dispatcher: &Dispatcher,
    ) {
        let uncompared: BTreeSet<GroupId> = cx.cluster.machine.unmarked.uncompared(cx.volumes.shard).collect();
        self.asked.retain(|number, group| {
            // The operator has given it up, so it may soon have new data.
            if !uncompared.contains(group) {
                jobs.remove(&Target::Compare(*number));
            }
            jobs.contains_key(&Target::Compare(*number))
        });
        let busy: BTreeSet<GroupId> = self.asked.values().copied().collect();
        let stuck = self.asked.iter().filter(|(number, _)| dispatcher.is_stuck(&jobs[&Target::Compare(**number)]));
        let stuck: BTreeSet<GroupId> = stuck.map(|(_, group)| *group).collect();
        self.walks.retain(|_, walk| {
            let is_late = cx.ticks >= walk.due;
            walk.groups.retain(|group, _| uncompared.contains(group) && !(is_late && stuck.contains(group)));
            !walk.groups.is_empty()
        });
        let idle = || uncompared.difference(&busy).copied();
        for set in idle().map(GroupId::set).collect::<BTreeSet<_>>() {
            self.walks.entry(set).or_insert_with(|| Walk::new(set, idle().filter(|group| group.set() == set)));
        }
        for walk in self.walks.values_mut().filter(|walk| walk.groups.keys().all(|group| !busy.contains(group))) {
            for ((group, layer), ops) in walk.advance(cx) {
                self.last_job += 1;
                self.asked.insert(self.last_job, group);
                let job = Job { left: [(group, ops)].into(), result: JobResult::Nothing, layer };
                jobs.insert(Target::Compare(self.last_job), job);
            }
        }
    }

    /// Takes a page of a group's listing.
    pub(super) fn on_listed(&mut self, group: GroupId, listing: &Listing) {
        let Some(walk) = self.walks.get_mut(&group.set()) else { return };
        let Some(rest) = walk.groups.get_mut(&group) else { return };
        *rest = rest.and_then(|rest| rest.after(listing.through));
        walk.stored.extend(listing.versions.iter().map(|version| (version.chunk, *version)));
    }
}

#[derive(Debug)]
struct Walk {
    set: SetId,
    /// Each with the keys of the present family that it has yet to list.
    groups: BTreeMap<GroupId, Option<KeyRange>>,
    /// What they have listed of the files from `next` on.
    stored: BTreeMap<ChunkKey, StoredVersion>,
    /// The first inode that is in no page yet. `None` after the last family.
    next: Option<(VolumeId, InodeId)>,
    /// The files whose growth and leftovers are proposed, with their chunks.
    page: VecDeque<(InodeId, Vec<StoredVersion>)>,
    /// The offset up to which the changes of the page's first file are planned.
    offset: u64,
    /// The tick at which it stops waiting for groups, or reports again.
    due: u64,
    /// What the planned changes have yet to tell the operator.
    reports: Vec<Report>,
}

/// What a walk does next.
enum Step {
    Ask(Changes),
    Propose(VolumesCommand),
}

impl Walk {
    /// It begins as if it had finished the family before the first.
    fn new(set: SetId, groups: impl Iterator<Item = GroupId>) -> Self {
        let groups = groups.map(|group| (group, None)).collect();
        let next = Some((VolumeId(0), InodeId(0)));
        Self {
            set,
            groups,
            stored: BTreeMap::new(),
            next,
            page: VecDeque::new(),
            offset: 0,
            due: 0,
            reports: Vec::new(),
        }
    }

    fn advance(&mut self, cx: &mut VolumesContext<'_>) -> Changes {
        if cx.pending.is_busy(Work::Compared) {
            return Changes::new();
        }
        // A table that cannot be read halts the replica at its next command.
        match cx.look(|txn| self.step(cx, txn)).unwrap_or_default() {
            Some(Step::Ask(changes)) => {
                self.due = cx.ticks + PATIENCE_TICKS;
                cx.out.extend(self.reports.drain(..).map(Effect::Report));
                return changes;
            }
            Some(Step::Propose(command)) => cx.propose_own(Work::Compared, command),
            None if self.next.is_none() && cx.ticks >= self.due => {
                self.due = cx.ticks + REPORT_TICKS;
                let groups = self.groups.keys().map(|group| (*group, UNCOMPARED)).collect();
                cx.forwards.ask(ShardRequest::Marked(cx.volumes.term(), groups), cx.cluster, cx.ticks, cx.out);
            }
            None => {}
        }
        Changes::new()
    }

    /// Works through about one page. `None` if that has called for nothing.
    fn step(&mut self, cx: &VolumesContext<'_>, txn: &Txn<'_>) -> Applied<Option<Step>> {
        let mut budget = PAGE_MAX;
        while let Some((family, _)) = self.next.filter(|_| budget > 0) {
            let comparison = Comparison::new(cx, txn, family, self.groups.keys().copied().collect())?;
            if self.page.is_empty() {
                self.fill_page(txn)?;
                if let Some(command) = self.commitment(txn, &comparison)? {
                    return Ok(Some(Step::Propose(command)));
                }
            }
            budget = budget.saturating_sub(self.page.len().max(1));
            let changes = match self.horizon() {
                _ if !self.page.is_empty() => self.plan_changes(txn, &comparison)?,
                Some(horizon) => self.listings(horizon),
                None => self.begin_family(txn, family).map(|()| Changes::new())?,
            };
            if !changes.is_empty() {
                return Ok(Some(Step::Ask(changes)));
            }
        }
        Ok(None)
    }

    /// The first inode whose chunks some group has yet to list.
    fn horizon(&self) -> Option<InodeId> {
        self.groups.values().flatten().map(|rest| rest.first.inode).min()
    }

    fn listings(&self, horizon: InodeId) -> Changes {
        let due = self.groups.iter().filter_map(|(group, rest)| Some((*group, (*rest)?)));
        let due = due.filter(|(_, rest)| rest.first.inode == horizon);
        due.map(|(group, range)| ((group, Layer(0)), [ChunkOp::List { range }].into())).collect()
    }

    /// Goes on with the set's next family.
    fn begin_family(&mut self, txn: &Txn<'_>, mut done: VolumeId) -> Applied<()> {
        while let Some((family, _)) = first_inode(txn, VolumeId(done.0 + 1), InodeId(0))? {
            if SetId::of(family) == self.set {
                self.next = Some((family, InodeId(0)));
                self.groups.values_mut().for_each(|rest| *rest = Some(KeyRange::volume(family)));
                return Ok(());
            }
            done = family;
        }
        (self.next, self.due) = (None, 0);
        Ok(())
    }

    /// Takes the next files that have a row or a chunk, as far as all groups have listed them.
    fn fill_page(&mut self, txn: &Txn<'_>) -> Applied<()> {
        let horizon = self.horizon();
        while let Some((family, from)) = self.next.filter(|_| self.page.len() < PAGE_MAX) {
            let with_row = first_inode(txn, family, from)?.filter(|(of, _)| *of == family).map(|(_, inode)| inode);
            let first = with_row.into_iter().chain(self.stored.keys().next().map(|chunk| chunk.inode)).min();
            let Some(inode) = first.filter(|inode| horizon.is_none_or(|horizon| *inode < horizon)) else { break };
            let mut versions = Vec::new();
            while let Some(entry) = self.stored.first_entry().filter(|entry| entry.key().inode == inode) {
                versions.push(entry.remove());
            }
            self.page.push_back((inode, versions));
            self.next = Some((family, InodeId(inode.0.saturating_add(1))));
        }
        Ok(())
    }

    /// The command that must be applied before the page's chunks change.
    fn commitment(&self, txn: &Txn<'_>, comparison: &Comparison<'_>) -> Applied<Option<VolumesCommand>> {
        let (mut files, mut leftovers) = (Vec::new(), Vec::new());
        for (inode, stored) in self.page.iter().filter(|(_, stored)| !stored.is_empty()) {
            leftovers.extend(comparison.leftovers(txn, stored)?);
            files.extend(comparison.grown(txn, *inode, stored)?);
        }
        let rest = match files.is_empty() {
            true if leftovers.is_empty() => return Ok(None),
            true => VolumesCommand::Cleaned { purged: Vec::new(), trimmed: Vec::new(), measured: Vec::new() },
            false => VolumesCommand::Adopt { files, restored: comparison.restored() },
        };
        Ok(Some(VolumesCommand::Family(Box::new(FamilyCommand::Reclaim { leftovers, rest }))))
    }

    /// Takes files from the page until they call for about a page of requests.
    fn plan_changes(&mut self, txn: &Txn<'_>, comparison: &Comparison<'_>) -> Applied<Changes> {
        let mut changes = Changes::new();
        let mut count = 0;
        while let Some((inode, stored)) = self.page.front().filter(|_| count < PAGE_MAX) {
            let (ops, next) = comparison.changes(txn, *inode, stored, self.offset)?;
            if ops.iter().any(|(_, op)| matches!(op, ChunkOp::Cut { .. } | ChunkOp::Delete { .. })) {
                self.reports.extend(comparison.shortened(txn, *inode, stored)?);
            }
            count += ops.len();
            for (place, op) in ops {
                changes.entry(place).or_default().push_back(op);
            }
            self.offset = next.unwrap_or(0);
            if next.is_none() {
                self.page.pop_front();
            }
        }
        for ops in changes.values_mut() {
            // As after a trim, the last request changes nothing, so that no late copy of the others is accepted.
            if let Some(&ChunkOp::MarkLost { chunk, .. }) = ops.back() {
                ops.push_back(ChunkOp::MarkLost { chunk, marks: Marks::NONE });
            }
        }
        Ok(changes)
    }
}
