//! Shares each disk among the volumes that write to it, by deciding when a primary may number a change.
//!
//! A change waits for whatever other volumes have in flight on its connection and in its group. At the disk, it overtakes
//! only the large writes of other groups ([`crate::backlog`]).
//!
//! * A tenant that is alone on all disks of a group is neither delayed nor counted.
//! * On any other disk, it has a *window* for its changes that are numbered and not committed (`window.rs`).
//! * Its groups wait for that window in the order of their requests' arrival, so none starves.
//! * A group that has stopped committing gives its part of the windows back, and gets no more until it commits.
//! * Each slice decides alone, and learns from the others who uses a disk (`claims.rs`).
//! * All of this only delays changes, and does not affect safety.

mod claims;
pub(crate) mod pieces;
mod window;

use self::claims::Claims;
use self::window::{Sample, Window};
use crate::backlog::{Entered, SMALL_UNITS};
use crate::local::{CommandTicket, LocalOp};
use crate::shared_limits::SharedLimits;
use holdfast_types::{DiskId, GroupId, Instant, MemberId, NodeId, OpCount, Sequence, SessionId};
use holdfast_wire::disk_use::{DiskUse, Tenant};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// A change weighs at least as much as this many bytes. By eye: what a disk writes while it stages one.
const WEIGHT_MIN: usize = 8 << 10;
/// A group whose oldest counted change is this old has stopped committing. Many times a rotating disk's sync.
const STALLED_AFTER: Duration = Duration::from_millis(200);
/// The most unfinished writes that a disk remembers. Abandoned ones would otherwise pile up.
const CUT_WRITES_MAX: usize = 1024;

/// A disk of any node.
pub(crate) type Place = (NodeId, DiskId);

pub(crate) fn place_of(member: MemberId) -> Place {
    (member.node, member.disk)
}

/// A queued change that asks for its number.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Applicant {
    pub(crate) tenant: Tenant,
    pub(crate) group: GroupId,
    pub(crate) arrived: Instant,
}

/// Permission to number a change.
#[derive(Debug)]
pub(crate) struct Pass {
    tenant: Tenant,
    /// The group's disks that other tenants use too.
    shared: Vec<Place>,
    /// The largest piece for the windows of those that take small writes, if any does.
    room_bytes: Option<usize>,
}

impl Pass {
    /// The most bytes of a write that should be numbered at once, if there is a limit.
    pub(crate) fn room_bytes(&self) -> Option<usize> {
        self.room_bytes
    }
}

/// A change that counts against windows.
#[derive(Debug)]
struct Charge {
    count: OpCount,
    pass: Pass,
    sample: Sample,
}

#[derive(Debug, Default)]
struct Disk {
    claims: Claims,
    window: Window,
    /// The sessions whose next change in a group is probably the last piece of a large write.
    cut_writes: BTreeSet<(GroupId, SessionId)>,
    /// The weight that each tenant has in flight.
    in_flight: BTreeMap<Tenant, usize>,
}

impl Disk {
    /// The whole units that are free in a tenant's window.
    fn room_bytes(&self, tenant: Tenant, unit: usize, now: Instant) -> usize {
        let tenants = self.in_flight.len() + usize::from(!self.in_flight.contains_key(&tenant));
        let window = self.window.bytes(tenant, self.claims.has_small_writes(now), unit, tenants);
        window.saturating_sub(self.in_flight.get(&tenant).copied().unwrap_or(0)) / unit * unit
    }
}

/// One slice's knowledge of the disks that it writes to, and its groups that wait for them.
#[derive(Debug, Default)]
pub(crate) struct Fairness {
    /// See [`crate::Limits::piece_bytes`].
    unit: usize,
    disks: BTreeMap<Place, Disk>,
    /// In the order of their counts.
    charges: BTreeMap<GroupId, VecDeque<Charge>>,
    stalled: BTreeSet<GroupId>,
    /// The groups that wait, and the disks that each needs.
    lines: BTreeMap<Tenant, BTreeMap<(Instant, GroupId), Vec<Place>>>,
    /// The tenants in whose lines a group may be able to go on.
    due: BTreeSet<Tenant>,
    /// This node's disks whose use is to be announced.
    news: BTreeSet<Place>,
    /// The changes that count in the queues of this node's disks, with their weights.
    queued: BTreeMap<CommandTicket, (DiskId, Tenant, usize)>,
}

// Who uses which disk.
impl Fairness {
    pub(crate) fn new(piece_bytes: usize) -> Self {
        Self { unit: piece_bytes, ..Self::default() }
    }

    /// Records that a disk of this node was given a tenant's change. Returns whether its queue is to be kept short.
    pub(crate) fn note_change(&mut self, disk: Place, tenant: Tenant, op: &LocalOp, now: Instant) -> bool {
        let Disk { claims, cut_writes, .. } = self.disks.entry(disk).or_default();
        let writer = (op.group, op.origin.session);
        let is_piece = op.origin.sequence == Sequence(0);
        if is_piece {
            cut_writes.insert(writer);
        }
        let is_whole = !is_piece && !cut_writes.remove(&writer);
        let is_small_write = is_whole && (1..SMALL_UNITS * self.unit).contains(&op.change.bytes());
        claims.earn(tenant, is_small_write, now);
        if claims.take_news(now) {
            self.news.insert(disk);
        }
        claims.has_small_writes(now) && claims.has_other(tenant, now)
    }

    /// Counts a change in the queue of a disk of this node.
    pub(crate) fn on_queued(
        &mut self,
        shared: &mut SharedLimits,
        disk: DiskId,
        ticket: CommandTicket,
        tenant: Tenant,
        bytes: usize,
    ) -> Entered {
        let weight = Self::weight(bytes);
        self.queued.insert(ticket, (disk, tenant, weight));
        shared.backlog(disk, |backlog| backlog.enter(tenant, weight, self.unit))
    }

    /// Handles the end of any disk command.
    pub(crate) fn on_done(&mut self, shared: &mut SharedLimits, ticket: CommandTicket) {
        if let Some((disk, tenant, weight)) = self.queued.remove(&ticket) {
            shared.backlog(disk, |backlog| backlog.leave(tenant, weight, self.unit));
        }
    }

    /// Handles the notice that one of this slice's operations has met a long queue.
    pub(crate) fn on_crowded(&mut self, disk: Place) {
        self.disks.entry(disk).or_default().window.on_crowded();
    }

    /// Takes a report of another node or slice. Returns whether it is news here.
    pub(crate) fn hear(&mut self, disk: Place, report: &DiskUse, now: Instant) -> bool {
        let claims = &mut self.disks.entry(disk).or_default().claims;
        claims.merge(report, now);
        claims.take_news(now)
    }

    /// A disk of this node whose use the other slices and the primaries should learn of.
    pub(crate) fn take_news(&mut self, now: Instant) -> Option<(Place, DiskUse)> {
        let disk = self.news.pop_first()?;
        Some((disk, self.disks.get(&disk)?.claims.report(now)))
    }
}

// The windows.
impl Fairness {
    /// Decides whether a change may be numbered. If not, [`Self::next_admitted`] will name its group, or the group has
    /// stalled.
    pub(crate) fn admit(
        &mut self,
        applicant: Applicant,
        members: impl Iterator<Item = MemberId>,
        now: Instant,
    ) -> Option<Pass> {
        let Applicant { tenant, group, arrived } = applicant;
        let is_shared = |place: &Place| self.disks.get(place).is_some_and(|disk| disk.claims.has_other(tenant, now));
        let shared: Vec<Place> = members.map(place_of).filter(is_shared).collect();
        if shared.is_empty() {
            return Some(Pass { tenant, shared, room_bytes: None });
        }
        if self.stalled.contains(&group) {
            return None;
        }
        let mut ahead = self.lines.get(&tenant).into_iter().flat_map(|line| line.range(..(arrived, group)));
        let is_behind = ahead.any(|(_, needed)| needed.iter().any(|place| shared.contains(place)));
        if is_behind || !self.has_room(tenant, &shared, now) {
            self.lines.entry(tenant).or_default().insert((arrived, group), shared);
            if is_behind {
                // Those ahead may have gone.
                self.due.insert(tenant);
            }
            return None;
        }
        let disks = shared.iter().filter_map(|place| self.disks.get(place));
        let hurried = disks.filter(|disk| disk.claims.has_small_writes(now));
        let room_bytes =
            hurried.map(|disk| disk.room_bytes(tenant, self.unit, now).min(disk.window.piece_bytes())).min();
        Some(Pass { tenant, shared, room_bytes })
    }

    fn has_room(&self, tenant: Tenant, places: &[Place], now: Instant) -> bool {
        places.iter().filter_map(|place| self.disks.get(place)).all(|disk| disk.room_bytes(tenant, self.unit, now) > 0)
    }

    /// What an operation that carries this many bytes counts for.
    pub(crate) fn weight(bytes: usize) -> usize {
        bytes.max(WEIGHT_MIN)
    }

    /// Counts the operations that were numbered with a pass, of which `count` is the last.
    pub(crate) fn charge(&mut self, pass: Pass, group: GroupId, count: OpCount, weight: usize, now: Instant) {
        if pass.shared.is_empty() || weight == 0 {
            return;
        }
        for place in &pass.shared {
            *self.disks.entry(*place).or_default().in_flight.entry(pass.tenant).or_default() += weight;
        }
        let mut disks = pass.shared.iter().filter_map(|place| self.disks.get(place));
        let was_limited = self.lines.contains_key(&pass.tenant)
            || disks.any(|disk| disk.room_bytes(pass.tenant, self.unit, now) < 2 * weight);
        let sample = Sample { numbered: now, weight, was_limited };
        self.charges.entry(group).or_default().push_back(Charge { count, pass, sample });
    }

    /// Handles a group's commits up to a count.
    pub(crate) fn on_committed(&mut self, group: GroupId, count: OpCount, now: Instant) {
        self.stalled.remove(&group);
        while let Some(charges) = self.charges.get_mut(&group).filter(|all| all[0].count <= count)
            && let Some(charge) = charges.pop_front()
        {
            if charges.is_empty() {
                self.charges.remove(&group);
            }
            for place in charge.pass.shared.iter().filter(|_| charge.pass.room_bytes.is_some()) {
                self.disks.entry(*place).or_default().window.adapt(charge.sample, self.unit, now);
            }
            self.release(&charge);
        }
    }

    /// Stops counting a group's changes, because its era has ended.
    pub(crate) fn forget(&mut self, group: GroupId) {
        self.stalled.remove(&group);
        for charge in self.charges.remove(&group).unwrap_or_default() {
            self.release(&charge);
        }
    }

    fn release(&mut self, Charge { pass, sample, .. }: &Charge) {
        for place in &pass.shared {
            let in_flight = &mut self.disks.entry(*place).or_default().in_flight;
            let left = in_flight.remove(&pass.tenant).unwrap_or(0) - sample.weight;
            in_flight.extend((left > 0).then_some((pass.tenant, left)));
        }
        self.due.insert(pass.tenant);
    }

    /// Takes a group out of its line, if it can go on now.
    pub(crate) fn next_admitted(&mut self, now: Instant) -> Option<GroupId> {
        while let Some(&tenant) = self.due.first() {
            if let Some(key) = self.first_able(tenant, now)
                && let Some(line) = self.lines.get_mut(&tenant)
            {
                line.remove(&key);
                if line.is_empty() {
                    self.lines.remove(&tenant);
                }
                return Some(key.1);
            }
            self.due.remove(&tenant);
        }
        None
    }

    /// The first group in a line that has room on its disks, and needs none that a group ahead waits for.
    fn first_able(&self, tenant: Tenant, now: Instant) -> Option<(Instant, GroupId)> {
        let mut awaited = BTreeSet::new();
        for (key, needed) in self.lines.get(&tenant)? {
            if !needed.iter().any(|place| awaited.contains(place)) && self.has_room(tenant, needed, now) {
                return Some(*key);
            }
            awaited.extend(needed.iter().copied());
        }
        None
    }

    /// Whether changes of a tenant wait for its windows.
    pub(crate) fn is_backlogged(&self, tenant: Tenant) -> bool {
        self.lines.contains_key(&tenant)
    }

    /// Finds the groups that have stalled, and forgets the disks that no tenant uses.
    pub(crate) fn tick(&mut self, now: Instant) {
        let late = self.charges.iter().filter(|(_, all)| now.since(all[0].sample.numbered) >= STALLED_AFTER);
        for group in late.map(|(group, _)| *group).collect::<Vec<_>>() {
            self.forget(group);
            self.stalled.insert(group);
        }
        self.disks.retain(|_, disk| !disk.in_flight.is_empty() || !disk.claims.is_idle(now));
        for disk in self.disks.values_mut().filter(|disk| disk.cut_writes.len() > CUT_WRITES_MAX) {
            disk.cut_writes.clear();
        }
        self.due.extend(self.lines.keys());
    }

    /// Asserts that only the groups with pending operations are counted or stalled.
    pub(crate) fn check(&self, has_pending: impl Fn(GroupId) -> bool) {
        assert!(
            self.charges.keys().chain(&self.stalled).all(|group| has_pending(*group)),
            "a window is not given back"
        );
        let charged = self.charges.values().flatten().map(|charge| charge.sample.weight * charge.pass.shared.len());
        let in_flight = self.disks.values().flat_map(|disk| disk.in_flight.values());
        assert_eq!(charged.sum::<usize>(), in_flight.sum::<usize>(), "the weight in flight is counted");
    }
}
