//! The leader's in-memory state for declaring disks lost and moving their groups.
//!
//! * A disk's absence is counted in the leader's ticks, from when its node is silent. A new leader starts from zero.
//! * Silence that may be a partition or a general power loss is not counted, because those nodes still have their data.
//!   Silence counts only if it affects at most a quarter of a pool, one node, or one whole failure domain
//!   (docs/operations/servers.md, "Rebuilds").
//! * Each pool is judged and planned by itself.
//! * A replica is rebuilt on another disk once its disk has been absent for `out_after`, or is removed.

use super::progress::{Progress, Stock};
use crate::api::ticks;
use crate::cluster::groups::pools::Pool;
use crate::cluster::groups::sets;
use crate::cluster::liveness::Liveness;
use crate::cluster::liveness::heard::DiskHealth;
use crate::cluster::liveness::slow::Slow;
use crate::cluster::placement::moves::{Pace, Placed, Plan, plan};
use crate::cluster::placement::{Disk, LEVELS, Place, PlacementState, Topology, named_domain};
use crate::command::{Move, home};
use crate::tables::cluster::NodeRow;
use holdfast_types::{DiskId, GroupId, Incarnation, MemberId, NodeId, PoolId};
use holdfast_wire::admin::{RebuildStatus, StoragePlace};
use holdfast_wire::metadata::DiskState;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Ticks between two plans.
const PLAN_TICKS: u64 = ticks(Duration::from_secs(1));
/// Maximum moves per command.
const MOVES_AT_ONCE: usize = 256;
/// A disk accepts no new groups once less than `1 / FREE_PART` of it is free. That is well above the disk's own reserve
/// (a twentieth), because moves in flight still add data.
const FREE_PART: u64 = 8;

/// The leader's rebuild state.
#[derive(Debug, Default)]
pub(crate) struct Rebuild {
    /// For how many ticks each disk has been away.
    away: BTreeMap<Place, u64>,
    /// The tick of the last plan.
    planned: u64,
    /// The last plan, without its moves.
    plan: Plan,
    /// The input of the last plan if it had no moves. The same input needs no new plan.
    rests: Option<Question>,
    progress: Progress,
}

/// Every input that a plan depends on.
#[derive(Debug, PartialEq, Eq)]
struct Question {
    pools: BTreeMap<PoolId, PoolDisks>,
    /// The number of changes to group rows.
    rows: u64,
    /// See [`Placed::held`].
    held: BTreeMap<GroupId, Vec<Place>>,
}

/// The disks of a pool.
#[derive(Debug, Default, PartialEq, Eq)]
struct PoolDisks {
    disks: Vec<Disk>,
    /// A disk is temporarily absent.
    is_disturbed: bool,
}

impl Rebuild {
    /// Counts for how long disks have been away; called every `passed` ticks.
    pub(super) fn count_away(&mut self, live: Liveness<'_>, slow: &Slow, passed: u64) {
        let mut beliefs = BTreeMap::new();
        let mut away = BTreeMap::new();
        for place in places(live).into_keys() {
            let before = self.away.get(&place).copied();
            match disk_health(live, place) {
                DiskHealth::Serves | DiskHealth::OtherIncarnation if !slow.is_out_for_slowness(place) => {}
                DiskHealth::Unknown => drop(before.map(|ticks| away.insert(place, ticks))),
                // A disk that stays slow is replaced like one that stays absent.
                DiskHealth::Serves | DiskHealth::OtherIncarnation | DiskHealth::Hangs | DiskHealth::Gone => {
                    let pool = live.machine.pool_of(place);
                    let believed = *beliefs.entry(pool).or_insert_with(|| self.is_silence_believed(live, pool));
                    let count = before.unwrap_or(0) + if believed { passed } else { 0 };
                    away.insert(place, count);
                }
            }
        }
        self.away = away;
    }

    /// Whether a pool's silent nodes are considered lost, as opposed to partitioned from this server.
    fn is_silence_believed(&self, live: Liveness<'_>, pool: Pool<'_>) -> bool {
        let leaving = |node: NodeId| live.heard().get(&node).is_some_and(|heard| heard.is_leaving());
        let given_up = |node: NodeId| {
            let out = out_ticks(live);
            self.away
                .range((node, DiskId(0))..)
                .take_while(|(at, _)| at.0 == node)
                .map(|(_, away)| *away)
                .min()
                .is_some_and(|least| least >= out)
        };
        let lost = |node: NodeId| live.is_silent(node) && !leaving(node) && !given_up(node);
        // Nodes without groups do not count, unless the pool has none.
        let machine = live.machine;
        let counts = |node: NodeId| match pool {
            Pool::Numbered(_) => machine.groups.disks_of(node).any(|place| machine.pool_of(place) == pool),
            Pool::Unused(_) => machine.pools_of(node).contains(&pool),
        };
        let present = || machine.present().filter(|(node, _)| counts(**node));
        // If at most half of the pool is reachable, this server is partitioned or the whole pool was stopped.
        let heard: Vec<&NodeRow> = present().filter(|(node, _)| !live.is_silent(**node)).map(|(_, row)| row).collect();
        if heard.len() * 2 <= present().count() {
            return false;
        }
        let in_use: Vec<_> = present().filter(|(_, row)| row.place == StoragePlace::In).collect();
        let silent: Vec<&NodeRow> = in_use.iter().filter(|(node, _)| lost(**node)).map(|(_, row)| *row).collect();
        // In a small pool, a single node or rack may already be more than a quarter.
        silent.len() * 4 <= in_use.len() || is_one_loss(&silent, &heard)
    }

    /// Whether a disk has been absent long enough to be considered lost.
    fn is_given_up(&self, live: Liveness<'_>, place: Place) -> bool {
        self.away.get(&place).is_some_and(|away| *away >= out_ticks(live))
    }

    /// Whether all of a node's disks are considered lost.
    pub(super) fn is_node_given_up(&self, live: Liveness<'_>, row: &NodeRow) -> bool {
        let disks = &row.record.disks;
        !disks.is_empty() && disks.iter().all(|disk| self.is_given_up(live, (row.record.id, disk.id)))
    }

    /// Whether draining onto a successor may start: it accepts groups now, or never will. Any earlier, the groups would
    /// move to other nodes first and then again to the successor.
    fn is_succeeded(&self, live: Liveness<'_>, node: NodeId) -> bool {
        let Some(row) = live.machine.nodes.get(&node) else { return false };
        row.place != StoragePlace::In
            || self.is_node_given_up(live, row)
            || (live.is_steady(node) && !live.is_silent(node))
    }

    /// The disks of each pool that has groups, with their placement states.
    fn disks(&self, live: Liveness<'_>, slow: &Slow) -> BTreeMap<PoolId, PoolDisks> {
        let mut pools: BTreeMap<PoolId, PoolDisks> = BTreeMap::new();
        let departing: BTreeSet<Place> = live.machine.departing_disks();
        for (place, capacity) in places(live) {
            let (node, disk) = place;
            let Some(row) = live.machine.nodes.get(&node) else { continue };
            let Some(pool) = live.machine.pool_of(place).id() else { continue };
            let PoolDisks { disks, is_disturbed } = pools.entry(pool).or_default();
            let heard = live.heard().get(&node);
            let steady = live.is_steady(node);
            let serves = matches!(disk_health(live, place), DiskHealth::Serves | DiskHealth::OtherIncarnation);
            let full = heard.and_then(|heard| heard.disks.iter().find(|state| state.id == disk));
            let full = full.is_some_and(is_too_full);
            let is_retired = live.machine.hosts.is_retired(place);
            let emptied = match row.place {
                StoragePlace::In => is_retired || departing.contains(&place),
                StoragePlace::Draining | StoragePlace::Leaving { successor: None } => true,
                StoragePlace::Leaving { successor: Some(successor) } => self.is_succeeded(live, successor),
                StoragePlace::Gone => continue,
            };
            let removed = emptied && matches!(row.place, StoragePlace::Leaving { .. });
            let stand = match (emptied, serves) {
                _ if self.is_given_up(live, place) => PlacementState::Out,
                (true, false) if removed && live.is_silent(node) => PlacementState::Out,
                (true, false) if is_retired && disk_health(live, place) == DiskHealth::Gone => PlacementState::Out,
                (true, _) => PlacementState::Draining,
                (false, true) if slow.is_out_for_slowness(place) => {
                    *is_disturbed = true;
                    PlacementState::Keeps
                }
                (false, true) if slow.is_slow(place) => PlacementState::Keeps,
                (false, true) if steady && !full && row.place == StoragePlace::In => PlacementState::In,
                (false, true) => PlacementState::Keeps,
                (false, false) => {
                    *is_disturbed = true;
                    PlacementState::Keeps
                }
            };
            let heir = match row.place {
                StoragePlace::Leaving { successor } => successor,
                StoragePlace::In | StoragePlace::Draining | StoragePlace::Gone => None,
            };
            disks.push(Disk { place, capacity, stand, labels: row.record.labels.clone(), heir });
        }
        pools
    }

    /// Plans once a second, and returns the most urgent moves.
    pub(super) fn next_moves(&mut self, live: Liveness<'_>, slow: &Slow) -> Vec<Move> {
        if live.ticks < self.planned + PLAN_TICKS || live.machine.groups.is_empty() {
            return Vec::new();
        }
        self.planned = live.ticks;
        let moves = self.plan_moves(live, slow);
        let stocks = self.stocks(live);
        self.progress.learn(live.ticks, &self.plan, &stocks);
        moves
    }

    /// The rebuild's progress, up to a second old.
    pub(crate) fn status(&self) -> &RebuildStatus {
        self.progress.status()
    }

    /// The lost and draining disks whose groups have nowhere to go, up to a second old.
    pub(crate) fn stranded(&self) -> &BTreeSet<Place> {
        &self.plan.stranded
    }

    /// Returns the next moves and stores the rest of the plan.
    fn plan_moves(&mut self, live: Liveness<'_>, slow: &Slow) -> Vec<Move> {
        let machine = live.machine;
        let question = Question { pools: self.disks(live, slow), rows: machine.groups.changes(), held: held(live) };
        if self.rests.as_ref() == Some(&question) {
            return Vec::new();
        }
        let pace = Pace { per_node: live.config.limits.moves_per_node, at_once: MOVES_AT_ONCE };
        let mut found = Plan::default();
        for range in sets::all(machine) {
            let Some(PoolDisks { disks, is_disturbed }) = question.pools.get(&range.set.pool()) else { continue };
            for part in sets::parts(machine, range) {
                let topology = Topology::new(disks.clone(), part.len(), machine.replicas(range.set));
                let first = range.set.group(part.start);
                let rows = machine.groups.starting_at(first).take(part.len());
                let held = |group: GroupId| question.held.get(&group).map(Vec::as_slice).unwrap_or_default();
                let groups: Vec<Placed<'_>> =
                    rows.map(|(group, row)| Placed { held: held(group), ..row.placed() }).collect();
                found.add(first, plan(&topology, &groups, pace, !is_disturbed));
            }
        }
        let moves = std::mem::take(&mut found.moves);
        self.plan = found;
        self.rests = moves.is_empty().then_some(question);
        moves
    }

    /// The bytes and replicas stored on each serving disk.
    fn stocks(&self, live: Liveness<'_>) -> Vec<Stock> {
        let kept = live.machine.groups.kept();
        let filling = &self.plan.filling;
        let mut stocks = Vec::new();
        for (node, heard) in live.heard().iter().filter(|(node, _)| !live.is_silent(**node)) {
            for disk in heard.disks.iter().filter(|disk| !disk.failed) {
                let place = (*node, disk.id);
                let copies = kept.get(&place).map_or(0, |kept| kept.homes + kept.leaving);
                let filling = filling.get(&place).copied().unwrap_or(0);
                stocks.push(Stock { bytes: disk.stored, whole: copies.saturating_sub(filling), filling });
            }
        }
        stocks
    }
}

/// All disks with their capacities. A disk that holds groups but that its node could not open (a late mount, for
/// example) has capacity 0.
fn places(live: Liveness<'_>) -> BTreeMap<Place, u64> {
    let machine = live.machine;
    let named = machine
        .present()
        .flat_map(|(node, row)| row.record.disks.iter().map(move |disk| ((*node, disk.id), disk.capacity)));
    let mut places: BTreeMap<Place, u64> = named.collect();
    for place in machine.groups.kept().keys() {
        if !machine.is_gone(place.0) {
            places.entry(*place).or_insert(0);
        }
    }
    places
}

/// For each group, the disks that keep given-up blocks of it, according to its primary.
fn held(live: Liveness<'_>) -> BTreeMap<GroupId, Vec<Place>> {
    let reports = live.heard().iter().filter(|(node, _)| !live.is_silent(**node));
    let mut all: BTreeMap<GroupId, Vec<Place>> = BTreeMap::new();
    for (group, member) in reports.flat_map(|(_, heard)| &heard.extras.kept.0) {
        all.entry(*group).or_default().push(home(*member));
    }
    all
}

/// Whether a disk has too little space to take new groups.
pub(super) fn is_too_full(disk: &DiskState) -> bool {
    disk.free < disk.capacity / FREE_PART
}

fn out_ticks(live: Liveness<'_>) -> u64 {
    ticks(live.config.out_after).max(1)
}

/// A disk's health, regardless of incarnation.
fn disk_health(live: Liveness<'_>, (node, disk): Place) -> DiskHealth {
    live.health(MemberId { node, disk, incarnation: Incarnation(0) })
}

/// Whether the loss of one node, or of one whole failure domain, explains which nodes are silent.
fn is_one_loss(silent: &[&NodeRow], heard: &[&NodeRow]) -> bool {
    let is_lost = |level: usize| {
        let domain = |row: &&NodeRow| named_domain(&row.record.labels, level);
        let lost = silent.first().and_then(domain);
        lost.is_some() && silent.iter().all(|row| domain(row) == lost) && heard.iter().all(|row| domain(row) != lost)
    };
    silent.len() == 1 || (0..LEVELS).any(is_lost)
}
