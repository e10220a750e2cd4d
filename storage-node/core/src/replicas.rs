//! The replicas of one slice: which disk has each group, and what the groups have left on other disks of this node.
//!
//! Invariant: a *former* replica is outside its view, and only discards its chunks. It keeps its state machine, so that
//! a group which returns to that disk waits for the deletions in flight.

use crate::api::{Config, Effect, Scrubbed};
use crate::group::{Group, Role};
use crate::local::GroupState;
use crate::node_state::{Ctx, Fence};
use holdfast_types::{DiskId, GroupId, Incarnation, InjectedBug, MemberId};
use holdfast_wire::map::View;
use std::collections::{BTreeMap, BTreeSet};

/// The state machines of one slice's replicas.
#[derive(Debug)]
pub(crate) struct Replicas {
    pub(crate) current: BTreeMap<GroupId, Group>,
    former: BTreeMap<GroupId, BTreeMap<DiskId, Group>>,
    /// State reported by the stores at start, for groups that are in no view yet.
    pub(crate) stored: BTreeMap<(DiskId, GroupId), GroupState>,
    failed: BTreeSet<DiskId>,
}

impl Replicas {
    /// `stored` is the state that each store recovered.
    pub(crate) fn new(stored: Vec<(DiskId, GroupState)>) -> Self {
        let stored = stored.into_iter().map(|(disk, state)| ((disk, state.group), state)).collect();
        Self { current: BTreeMap::new(), former: BTreeMap::new(), stored, failed: BTreeSet::new() }
    }

    /// A group's current replica, and then its former ones.
    pub(crate) fn of(&mut self, id: GroupId) -> impl Iterator<Item = &mut Group> {
        self.current.get_mut(&id).into_iter().chain(self.former.get_mut(&id).into_iter().flat_map(BTreeMap::values_mut))
    }

    /// Runs a handler of a group's current replica, if it has one.
    pub(crate) fn with(&mut self, id: GroupId, ctx: &mut Ctx<'_>, handle: impl FnOnce(&mut Group, &mut Ctx<'_>)) {
        if let Some(group) = self.current.get_mut(&id) {
            group.guard(ctx, handle);
        }
    }

    /// Runs a handler of every current replica.
    pub(crate) fn with_each(&mut self, ctx: &mut Ctx<'_>, handle: impl Fn(&mut Group, &mut Ctx<'_>)) {
        for group in self.current.values_mut() {
            group.guard(ctx, &handle);
        }
    }

    /// Each of these groups enters the epoch of its view.
    pub(crate) fn enter_views(&mut self, ctx: &mut Ctx<'_>, groups: &BTreeSet<GroupId>) {
        let slice = ctx.node_state.slice;
        let map = ctx.map;
        for (id, view) in groups.iter().filter(|id| slice.owns(**id)).filter_map(|id| Some((*id, map.view(*id)?))) {
            let me = listed(ctx.config, view).filter(|me| !self.failed.contains(&me.disk));
            self.place(ctx, id, me);
            for group in self.former.get_mut(&id).into_iter().flat_map(BTreeMap::values_mut) {
                group.guard(ctx, |group, ctx| group.adopt(ctx, view, None));
            }
            self.with(id, ctx, |group, ctx| group.adopt(ctx, view, me));
        }
    }

    /// Makes the replica that a view lists as `me` the group's current one.
    fn place(&mut self, ctx: &mut Ctx<'_>, id: GroupId, me: Option<MemberId>) {
        let start = |me: MemberId, stored: Option<&GroupState>| {
            let (last, settled) = stored.map(|state| (state.last, state.settled)).unwrap_or_default();
            let mut group = Group::new(id, me, last.max(settled), settled);
            group.base.has_marks = stored.is_some_and(|state| state.has_marks);
            group
        };
        let disk_before = self.current.get(&id).map(|group| group.base.me.disk);
        if disk_before.is_none() {
            // Every stored replica gets a state machine, if only to discard it.
            for &(disk, incarnation) in ctx.config.disks.iter().filter(|(disk, _)| !self.failed.contains(disk)) {
                if let Some(stored) = self.stored.get(&(disk, id)) {
                    let me = MemberId { node: ctx.config.node, disk, incarnation };
                    self.former.entry(id).or_default().insert(disk, start(me, Some(stored)));
                }
            }
        }
        let left =
            || self.former.get(&id)?.values().next().map(|group| group.base.me).filter(|_| disk_before.is_none());
        let Some(me) = me.or_else(left).filter(|me| Some(me.disk) != disk_before) else { return };
        let former = self.former.get_mut(&id).and_then(|disks| disks.remove(&me.disk));
        // A group may return on another disk of this node. That ends its work on the first disk.
        if let Some(old) = self.current.insert(id, former.unwrap_or_else(|| start(me, None))) {
            let disk = old.base.me.disk;
            self.stored.insert(
                (disk, id),
                GroupState { group: id, last: old.base.last, settled: old.base.settled, has_marks: old.base.has_marks },
            );
            self.former.entry(id).or_default().insert(disk, old);
        }
        if let Some(age) = ctx.node_state.scrubs.meet(id, ctx.config.limits.scrub_every, ctx.config.seed, ctx.now) {
            ctx.effects.push(Effect::ScrubNoted(Scrubbed { disk: me.disk, group: id, age, result: None }));
        }
    }

    pub(crate) fn has_failed(&self, disk: DiskId) -> bool {
        self.failed.contains(&disk)
    }

    /// Fails all replicas on a disk. The outcome of its commands in flight is unknown.
    pub(crate) fn fail_disk(&mut self, ctx: &mut Ctx<'_>, disk: DiskId) {
        if !self.failed.insert(disk) {
            return;
        }
        let former = self.former.values_mut().filter_map(|disks| disks.get_mut(&disk));
        for group in self.current.values_mut().filter(|group| group.base.me.disk == disk).chain(former) {
            group.fail(ctx);
        }
    }

    /// What the primaries hold of the slice's totals: the bytes of their changes, and the fences that wait for them.
    pub(crate) fn totals(&self) -> (usize, BTreeMap<Fence, usize>) {
        let mut bytes = 0;
        let mut fences = BTreeMap::new();
        for group in self.current.values() {
            let Role::Primary(primary) = &group.role else { continue };
            bytes += primary.pipeline.window_bytes() + primary.queue.waiting_bytes();
            for fence in primary.pipeline.open_fences() {
                *fences.entry(fence).or_default() += 1;
            }
        }
        (bytes, fences)
    }
}

/// This node's member in a view, if the view lists the disk's current incarnation.
fn listed(config: &Config, view: &View) -> Option<MemberId> {
    let any_incarnation = config.bugs.has(InjectedBug::OtherIncarnationAccepted);
    let alive = |disk: DiskId, incarnation: Incarnation| {
        config.disks.iter().any(|(id, own)| *id == disk && (*own == incarnation || any_incarnation))
    };
    view.members().find(|member| member.node == config.node && alive(member.disk, member.incarnation))
}
