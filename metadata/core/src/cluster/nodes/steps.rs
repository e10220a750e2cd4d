//! Decides which steps a view needs: evictions, returning members, and restarts.
//!
//! ```text
//! member: in_sync ──silent, failed, restarted, evicted──▶ (out) ──alive, a home──▶ syncing ──primary asks──▶ in_sync
//! group:  no in-sync member kept its incarnation ──▶ waiting ──enough return (`source`) or operator decides──▶ in_sync
//! ```
//! * The last in-sync members stay listed while they are silent.
//! * A hung disk on a live node may resume at any moment, and other disks may hang with it (one device, one cable). It
//!   is removed only from views that have enough members without it.
//! * A report takes a view below `min_in_sync` only if a partition has already stopped its writes, and one side has
//!   enough members to resume them.
//! * A disk with a new incarnation is a different member.

use crate::api::ticks;
use crate::cluster::groups::source::{Candidates, GroupRemedy, Presence};
use crate::cluster::liveness::Liveness;
use crate::cluster::liveness::heard::DiskHealth;
use crate::cluster::liveness::slow::Slow;
use crate::cluster::placement::Place;
use crate::command::{ViewChange, ViewStep, home};
use crate::tables::cluster::GroupRow;
use holdfast_types::limits::{NODE_TTL, REFORM_TIMEOUT};
use holdfast_types::{GroupId, InjectedBug, MemberId, NodeId};
use holdfast_wire::evidence::BlockedGroups;
use holdfast_wire::map::View;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long an evicted member stays out of the view.
const EVICTED_TICKS: u64 = ticks(Duration::from_secs(5));

/// The leader's memory of evictions and restarts.
#[derive(Debug, Default)]
pub(crate) struct ViewPlanner {
    /// The members that have recently asked to evict each primary.
    reports: BTreeMap<(GroupId, MemberId), BTreeSet<MemberId>>,
    /// Members evicted on a report, with the tick of eviction. They may not rejoin immediately.
    evicted: BTreeMap<(GroupId, MemberId), u64>,
    /// Groups in which no in-sync member kept its incarnation, with the tick at which their wait began.
    reforming: BTreeMap<GroupId, u64>,
}

impl ViewPlanner {
    /// Forgets old reports and evictions. Returns the groups that an evicted member may now rejoin.
    pub(crate) fn tick(&mut self, now: u64) -> Vec<GroupId> {
        if now.is_multiple_of(EVICTED_TICKS) {
            self.reports.clear();
        }
        let is_over = |at: &u64| now >= at + EVICTED_TICKS;
        let groups = self.evicted.iter().filter(|(_, at)| is_over(at)).map(|((group, _), _)| *group).collect();
        self.evicted.retain(|_, at| !is_over(at));
        groups
    }

    /// Whether a group waits for more members before it restarts.
    pub(super) fn is_reforming(&self, group: GroupId) -> bool {
        self.reforming.contains_key(&group)
    }

    /// The groups that have waited long enough to restart.
    pub(super) fn waits_ended(&self, now: u64) -> impl Iterator<Item = GroupId> + '_ {
        let ended = self.reforming.iter().filter(move |(_, since)| now >= **since + ticks(REFORM_TIMEOUT));
        ended.map(|(group, _)| *group)
    }

    /// Handles `reporter`'s request to evict `member`, and returns the member to remove, if any.
    pub(crate) fn evict(
        &mut self,
        live: Liveness<'_>,
        slow: &Slow,
        group: GroupId,
        member: MemberId,
        reporter: MemberId,
        silent: &[MemberId],
    ) -> Option<MemberId> {
        let member = self.who_leaves(live, slow, group, member, reporter, silent)?;
        self.evicted.insert((group, member), live.ticks);
        Some(member)
    }

    /// The steps that a group's view needs. `watch` must track every input of this function, or the leader notices
    /// changes late. Sets `unsure` if the group waits for a heartbeat.
    pub(crate) fn steps(
        &mut self,
        live: Liveness<'_>,
        slow: &Slow,
        group: GroupId,
        row: &GroupRow,
        unsure: &mut bool,
    ) -> Vec<ViewStep> {
        let view = &row.view;
        if view.is_dormant() {
            self.reforming.remove(&group);
            return Vec::new();
        }
        let health = health_of_members(live, row);
        let in_sync = || health.iter().filter(|(member, _)| view.in_sync.contains(member));
        let stays = |health: &DiskHealth| matches!(health, DiskHealth::Serves | DiskHealth::Unknown);
        let mut steps = Vec::new();
        if in_sync().any(|(_, health)| *health == DiskHealth::Serves) {
            self.reforming.remove(&group);
            let gone = health.iter().filter(|(_, health)| !stays(health) && *health != DiskHealth::Hangs);
            steps.extend(gone.map(|(member, _)| ViewStep::Remove { member: *member }));
            steps.extend(slow.slow_to_leave(live, group, row, &steps));
            let departing = departing(live, row);
            steps.extend(if departing.is_empty() { self.returning(live, slow, group, row, &steps) } else { departing });
            steps.extend(slow.lead_elsewhere(live, row, &steps));
            return steps;
        }
        // A member with no heartbeat yet may have kept its incarnation, and a restarted disk may have yet to report.
        *unsure |= in_sync().any(|(_, health)| matches!(health, DiskHealth::Unknown | DiskHealth::OtherIncarnation));
        let GroupRemedy::Restart { step, is_final } = verdict(live, group, row) else {
            self.reforming.remove(&group);
            return steps;
        };
        // Waiting for the other members spares them a resync.
        let since = *self.reforming.entry(group).or_insert(live.ticks);
        if is_final || live.ticks >= since + ticks(REFORM_TIMEOUT) {
            self.reforming.remove(&group);
            steps.push(step);
            let gone = health.iter().filter(|(member, s)| view.syncing.contains(member) && !stays(s));
            steps.extend(gone.map(|(member, _)| ViewStep::Remove { member: *member }));
            steps.extend(self.returning(live, slow, group, row, &steps));
        }
        steps
    }

    /// Adds the group's usable homes as syncing members. Former homes are added too until the move completes, because a
    /// returning one may be in sync sooner. A node gets at most one member.
    fn returning(
        &self,
        live: Liveness<'_>,
        slow: &Slow,
        group: GroupId,
        row: &GroupRow,
        before: &[ViewStep],
    ) -> Vec<ViewStep> {
        let mut steps = Vec::new();
        let mut nodes: Vec<NodeId> = Vec::new();
        for (node, disk) in row.homes.iter().chain(&row.leaving) {
            let Some(heard) = live.heard().get(node) else { continue };
            if heard.is_leaving() || live.is_silent(*node) {
                continue;
            }
            let Some(incarnation) = heard.usable(*disk) else { continue };
            if slow.is_better_without(live, group, row, before, (*node, *disk)) {
                continue;
            }
            let member = MemberId { node: *node, disk: *disk, incarnation };
            let is_member = row.view.members().any(|other| other == member);
            let elsewhere = row.view.members().any(|other| other.node == *node && other.disk != *disk);
            if !is_member && !elsewhere && !nodes.contains(node) && !self.evicted.contains_key(&(group, member)) {
                nodes.push(*node);
                steps.push(ViewStep::Add { member });
            }
        }
        steps
    }

    /// Decides which member to remove when `reporter` asks to evict `member`. `silent` lists the members that do not
    /// answer the reporter.
    ///
    /// A primary that reaches too few members to write could never evict them all, so the group would stall for the
    /// whole partition. If the leader hears from all those members, the primary is the isolated one and is removed.
    fn who_leaves(
        &mut self,
        live: Liveness<'_>,
        slow: &Slow,
        group: GroupId,
        member: MemberId,
        reporter: MemberId,
        silent: &[MemberId],
    ) -> Option<MemberId> {
        let view = &live.machine.groups.get(group)?.view;
        let needed = live.machine.min_in_sync(group);
        if member != reporter && slow.is_impaired(reporter.node) {
            return None;
        }
        if reporter == view.primary && member != reporter && view.in_sync.contains(&member) {
            if view.in_sync.len() <= needed {
                return on_smaller_side(live, view, needed, member, silent);
            }
            let unheard = |other: &&MemberId| **other == member || silent.contains(other);
            let unheard: Vec<&MemberId> = view.in_sync.iter().filter(unheard).collect();
            if view.in_sync.len() - unheard.len() < needed && unheard.iter().all(|other| is_on_time(live, other.node)) {
                return Some(reporter);
            }
        }
        self.may_evict(live, group, member, reporter).then_some(member)
    }

    /// Whether a report justifies an eviction. A backup is evicted on the primary's report. The primary is evicted on
    /// two members' reports, or on one if it is also silent. The view must keep `min_in_sync` members.
    fn may_evict(&mut self, live: Liveness<'_>, group: GroupId, member: MemberId, reporter: MemberId) -> bool {
        let Some(row) = live.machine.groups.get(group) else { return false };
        let view = &row.view;
        if !view.has(member) || !view.has(reporter) {
            return false;
        }
        let needed = live.machine.min_in_sync(group);
        let spared = view.syncing.contains(&member) || view.in_sync.len() > needed;
        if member == reporter {
            // A primary with a damaged replica asks for its own eviction, and so does any member that has halted.
            return spared;
        }
        if member != view.primary {
            return spared && reporter == view.primary;
        }
        let reporters = self.reports.entry((group, member)).or_default();
        reporters.insert(reporter);
        let word = reporters.iter().filter(|reporter| view.in_sync.contains(reporter)).count();
        let silent = live.silent_for(member.node) > ticks(NODE_TTL) / 2;
        let granted = spared && (word >= 2 || (word == 1 && silent));
        if granted {
            self.reports.remove(&(group, member));
        }
        granted
    }
}

/// Decides whether the primary or the in-sync `member` leaves a view that can spare neither.
///
/// If the primary cannot reach `member`, nothing commits, so no syncing member can be promoted either. The view must
/// first shrink to the side of the partition that has `min_in_sync` members, counting syncing ones. Every in-sync
/// member holds all acknowledged data, so either side can resync its own.
fn on_smaller_side(
    live: Liveness<'_>,
    view: &View,
    needed: usize,
    member: MemberId,
    silent: &[MemberId],
) -> Option<MemberId> {
    let serves = |other: &MemberId| is_on_time(live, other.node) && live.health(*other) == DiskHealth::Serves;
    let (far, near): (Vec<_>, Vec<_>) = view.members().filter(serves).partition(|other| silent.contains(other));
    if !far.contains(&member) || !near.contains(&view.primary) {
        return None;
    }
    if near.len() >= needed { Some(member) } else { (far.len() >= needed).then_some(view.primary) }
}

/// Whether a node's heartbeats arrive on time.
fn is_on_time(live: Liveness<'_>, node: NodeId) -> bool {
    live.heard().contains_key(&node) && !live.is_reported_gone(node) && live.silent_for(node) <= ticks(NODE_TTL) / 2
}

/// The health of a view's members. If one has restarted, the others' heartbeats may predate the cause (a power loss
/// of all nodes), so their health is unknown until their next heartbeat.
fn health_of_members(live: Liveness<'_>, row: &GroupRow) -> Vec<(MemberId, DiskHealth)> {
    let mut health: Vec<(MemberId, DiskHealth)> = row.view.members().map(|m| (m, live.health(m))).collect();
    let heard = |member: &MemberId| live.heard().get(&member.node);
    let reborn = health.iter().filter(|(_, health)| *health == DiskHealth::OtherIncarnation);
    let newest =
        reborn.filter_map(|(member, _)| heard(member)).map(|heard| heard.incarnations_since).max().unwrap_or(0);
    for (member, health) in &mut health {
        if *health == DiskHealth::Serves && heard(member).is_some_and(|heard| heard.tick <= newest) {
            *health = DiskHealth::Unknown;
        }
    }
    health
}

/// Decides how a group can restart. Undecided while any in-sync member may still run in its listed incarnation.
fn verdict(live: Liveness<'_>, group: GroupId, row: &GroupRow) -> GroupRemedy {
    let has_ended = |(member, health): (MemberId, DiskHealth)| {
        !row.view.in_sync.contains(&member) || matches!(health, DiskHealth::Gone | DiskHealth::OtherIncarnation)
    };
    if row.view.is_dormant() || !health_of_members(live, row).into_iter().all(has_ended) {
        return GroupRemedy::Undecided;
    }
    let machine = live.machine;
    let presence = |(node, disk)| {
        let heard = live.heard().get(&node).filter(|_| !live.is_silent(node));
        heard.and_then(|heard| heard.presence(disk)).unwrap_or(Presence::Absent)
    };
    let unchecked = live.config.bugs.has(InjectedBug::RestoredDiskTrusted);
    let (last_writable, may_be_outdated) = (machine.last_writable.get(&group), machine.is_uncompared(group));
    let members = row.view.in_sync.iter().chain(last_writable.iter().flat_map(|row| &row.members));
    let rolled_back = members.copied().filter(|member| !unchecked && live.is_rolled_back(*member)).collect();
    Candidates { group, row, last_writable, presence, rolled_back, may_be_outdated, unchecked }.verdict()
}

/// Those of `groups` that wait for an operator, each with the view change that restarts it.
pub(crate) fn blocked_groups<'a>(
    live: Liveness<'a>,
    groups: impl Iterator<Item = (GroupId, &'a GroupRow)>,
) -> impl Iterator<Item = (ViewChange, BlockedGroups)> {
    groups.filter_map(move |(group, row)| {
        let GroupRemedy::Blocked { step, why } = verdict(live, group, row) else { return None };
        Some((ViewChange { group, epoch: row.view.epoch, steps: vec![step] }, why))
    })
}

/// Removes the members on former homes once every home is in sync and serving.
fn departing(live: Liveness<'_>, row: &GroupRow) -> Vec<ViewStep> {
    if row.leaving.is_empty() {
        return Vec::new();
    }
    let holds = |place: &Place| {
        let member = row.view.in_sync.iter().find(|member| home(**member) == *place);
        member.is_some_and(|member| live.health(*member) == DiskHealth::Serves)
    };
    if !row.homes.iter().all(holds) {
        return Vec::new();
    }
    let gone = row.view.members().filter(|member| !row.homes.contains(&home(*member)));
    gone.map(|member| ViewStep::Remove { member }).collect()
}
