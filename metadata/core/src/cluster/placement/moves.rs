//! Plans the next moves of homes. In order of priority: lost disks, draining disks, failure domains, balance.
//!
//! * A group has one move at a time, unless the source or the target of that move is lost.
//! * A node receives and sends a bounded number of groups at a time, so that recovery does not cause the next failure.
//! * Balancing waits until nothing else is left to do.

use super::{Disk, Place, PlacementState, Topology, counts, noise};
use crate::command::{Move, home};
use holdfast_types::{GroupId, NodeId};
use holdfast_wire::map::View;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

/// The fraction by which a disk may deviate from its share before groups are moved.
const TOLERANCE: f64 = 0.03;
/// Maximum former homes of a group. More would indicate another problem.
pub(crate) const LEAVING_MAX: usize = 4;
/// Maximum scans of all disks per plan. Planning runs in the leader's loop, and the next plan does the rest.
const LOOKS_MAX: u32 = 500;
/// Maximum groups tried per disk when looking for a balancing move.
const TRIED_MAX: usize = 64;

/// A group as it is placed now.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Placed<'a> {
    pub(crate) homes: &'a [Place],
    pub(crate) leaving: &'a [Place],
    pub(crate) view: &'a View,
    /// The disks that keep given-up blocks of the group. Nothing is copied to them until an operator has decided.
    pub(crate) held: &'a [Place],
}

impl Placed<'_> {
    fn is_in_sync(&self, place: Place) -> bool {
        self.view.in_sync.iter().any(|member| home(*member) == place)
    }

    /// Whether every home is in sync.
    pub(crate) fn is_at_home(&self) -> bool {
        self.homes.iter().all(|place| self.is_in_sync(*place))
    }

    /// Whether every home is in sync and no former home remains.
    pub(crate) fn is_settled(&self) -> bool {
        self.leaving.is_empty() && self.is_at_home()
    }

    /// Whether all members of the view are on former homes.
    pub(crate) fn is_left_behind(&self) -> bool {
        self.view.members().all(|member| !self.homes.contains(&home(member)))
    }

    /// Whether a home may move between two disks. A node must never hold a group twice.
    pub(crate) fn may_move(&self, from: Place, to: Place) -> bool {
        let others = self.homes.iter().filter(|place| **place != from);
        // Ignore former homes outside the view: they serve nothing, and current homes would rejoin before them.
        let member = |place: &Place| self.view.members().any(|member| home(member) == *place);
        let still = self.leaving.iter().filter(|place| **place != to);
        let kept = still.clone().count();
        let serves = self.view.members().any(|member| home(member) == from);
        self.homes.contains(&from)
            && !self.homes.contains(&to)
            && kept < LEAVING_MAX
            && others.chain(still.filter(|place| member(place))).all(|place| place.0 != to.0)
            && (!serves || from.0 != to.0)
    }
}

/// Limits on concurrent moves.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pace {
    /// Maximum concurrent moves into a node, and out of it.
    pub(crate) per_node: u32,
    /// Maximum moves per plan.
    pub(crate) at_once: usize,
}

/// The next moves, and the work that remains.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    /// The moves to start now.
    pub(crate) moves: Vec<Move>,
    /// Homes on lost disks.
    pub(crate) lost: u32,
    /// Homes on draining disks.
    pub(crate) draining: u32,
    /// Homes that share a failure domain with another of their group, although a better disk exists.
    pub(crate) crowded: u32,
    /// Homes in excess of their disks' shares, where moving them is worthwhile.
    pub(crate) uneven: u32,
    /// Homes being filled, and groups that have yet to leave a former home. Lost homes are not counted again here.
    pub(crate) under_way: u32,
    /// The number of homes being filled, per disk.
    pub(crate) filling: BTreeMap<Place, u32>,
    /// The lost and draining disks with a home that no other disk can take.
    pub(crate) stranded: BTreeSet<Place>,
}

impl Plan {
    /// The number of moves not yet started.
    pub(crate) fn waiting(&self) -> u32 {
        self.lost + self.draining + self.crowded + self.uneven
    }

    /// Adds the plan of other groups, whose numbers count from `first`.
    pub(crate) fn add(&mut self, first: GroupId, other: Self) {
        self.moves.extend(other.moves.into_iter().map(|one| Move { group: GroupId(first.0 + one.group.0), ..one }));
        self.lost += other.lost;
        self.draining += other.draining;
        self.crowded += other.crowded;
        self.uneven += other.uneven;
        self.under_way += other.under_way;
        self.stranded.extend(other.stranded);
        for (place, homes) in other.filling {
            *self.filling.entry(place).or_default() += homes;
        }
    }
}

/// The search for moves.
struct Search<'a> {
    topology: &'a Topology,
    groups: &'a [Placed<'a>],
    pace: Pace,
    loads: Vec<f64>,
    taking: BTreeMap<NodeId, u32>,
    giving: BTreeMap<NodeId, u32>,
    plan: Plan,
    /// Groups that already have a move in this plan.
    moved: Vec<u32>,
    /// The remaining budget of scans of all disks.
    looks: Cell<u32>,
}

/// Plans the next moves. `calm` means that no disk is temporarily absent, which permits spreading and balancing.
pub(crate) fn plan(topology: &Topology, groups: &[Placed<'_>], pace: Pace, calm: bool) -> Plan {
    let mut search = Search {
        topology,
        groups,
        pace,
        loads: vec![0.0; topology.disks.len()],
        taking: BTreeMap::new(),
        giving: BTreeMap::new(),
        plan: Plan::default(),
        moved: Vec::new(),
        looks: Cell::new(LOOKS_MAX),
    };
    let wanted = search.look();
    search.find_stranded(&wanted);
    search.replace(wanted);
    if calm && search.plan.lost == 0 && search.plan.draining == 0 {
        search.spread();
        search.balance();
    }
    search.plan
}

impl Search<'_> {
    /// Counts each disk's load and the moves in flight. Returns the homes that must move, each as a tuple of the number
    /// of homes that its group has lost, the group, and the disk.
    fn look(&mut self) -> Vec<(u32, u32, Place)> {
        let mut wanted = Vec::new();
        for (number, group) in self.groups.iter().enumerate() {
            let mut lost = 0u32;
            let mut filling = 0u32;
            let first = wanted.len();
            // Nothing is copied from a lost disk, so such a group must not hold up the moves of others.
            let has_source = self.has_source(group);
            for place in group.homes {
                let found = self.topology.find(*place);
                let stand = found.map_or(PlacementState::Out, |disk| self.topology.disks[disk].stand);
                if let Some(disk) = found {
                    self.loads[disk] += 1.0;
                }
                match stand {
                    PlacementState::Out => {
                        lost += 1;
                        self.plan.lost += 1;
                        wanted.push((0, number as u32, *place));
                    }
                    PlacementState::Draining => {
                        self.plan.draining += 1;
                        wanted.push((0, number as u32, *place));
                    }
                    PlacementState::In | PlacementState::Keeps => {}
                }
                let here = group.is_in_sync(*place);
                // A briefly silent disk receives no data yet, so it must not use up the moves needed for lost homes.
                let copied =
                    stand == PlacementState::In || group.view.syncing.iter().any(|member| home(*member) == *place);
                if !here && copied && matches!(stand, PlacementState::In | PlacementState::Keeps) {
                    if has_source {
                        *self.taking.entry(place.0).or_default() += 1;
                    }
                    if has_source && !group.held.contains(place) {
                        *self.giving.entry(group.view.primary.node).or_default() += 1;
                    }
                    *self.plan.filling.entry(*place).or_default() += 1;
                    filling += 1;
                }
            }
            self.plan.under_way += filling.max(u32::from(lost == 0 && !group.leaving.is_empty()));
            for home in &mut wanted[first..] {
                home.0 = lost;
            }
        }
        // Groups that have lost the most homes come first.
        wanted.sort_by_key(|(lost, group, _)| (std::cmp::Reverse(*lost), *group));
        wanted
    }

    /// Notes the homes that must move, and would have no target even if no node were busy.
    fn find_stranded(&mut self, wanted: &[(u32, u32, Place)]) {
        let open: Vec<Place> = self.open_disks().map(|(_, disk)| disk.place).collect();
        for (_, number, from) in wanted {
            if !open.iter().any(|to| self.groups[*number as usize].may_move(*from, *to)) {
                self.plan.stranded.insert(*from);
            }
        }
    }

    /// The disks that take new homes, with their positions in the topology.
    fn open_disks(&self) -> impl Iterator<Item = (usize, &Disk)> {
        let disks = self.topology.disks.iter().enumerate();
        disks.filter(|(at, disk)| self.topology.shares[*at] > 0.0 && disk.stand == PlacementState::In)
    }

    /// Whether a group's homes can be filled.
    fn has_source(&self, group: &Placed<'_>) -> bool {
        let is_kept = |disk: usize| self.topology.disks[disk].stand != PlacementState::Out;
        !group.view.syncing.is_empty()
            || group.view.in_sync.iter().any(|member| self.topology.find(home(*member)).is_some_and(is_kept))
    }

    /// Moves homes off lost and draining disks.
    fn replace(&mut self, wanted: Vec<(u32, u32, Place)>) {
        for (_, number, from) in wanted {
            if self.plan.moves.len() >= self.pace.at_once {
                return;
            }
            let group = &self.groups[number as usize];
            let lost =
                self.topology.find(from).is_none_or(|disk| self.topology.disks[disk].stand == PlacementState::Out);
            // The last move of a group without a source never ends.
            let is_stranded = group.is_left_behind() && !self.has_source(group);
            if !(lost || is_stranded || group.is_settled()) {
                continue;
            }
            if let Some(to) = self.target(number, from, |_, _| true) {
                self.push(number, from, to);
            }
        }
    }

    /// The best target for a move: the widest spread first, then a disk that already has the data, then the emptiest.
    fn target(&self, number: u32, from: Place, suits: impl Fn(usize, u32) -> bool) -> Option<usize> {
        let group = &self.groups[number as usize];
        if self.moved.contains(&number) || self.is_busy(&self.giving, group.view.primary.node) {
            return None;
        }
        self.looks.set(self.looks.get().checked_sub(1)?);
        let others: Vec<usize> =
            group.homes.iter().filter(|place| **place != from).filter_map(|place| self.topology.find(*place)).collect();
        // Wait for a busy successor while it is below its share, because another disk would only pass the home on to
        // it. A group with one replica left does not wait.
        let heir = self.topology.find(from).and_then(|disk| self.topology.disks[disk].heir);
        let heir = heir.filter(|_| group.view.in_sync.len() > 1);
        let mut best: Option<(u32, bool, f64, usize)> = None;
        let mut least = u32::MAX;
        let mut awaited = u32::MAX;
        for (disk, candidate) in self.open_disks().filter(|(_, candidate)| group.may_move(from, candidate.place)) {
            let crowding = self.topology.crowding(&others, disk);
            // Wait for a busy node instead of accepting a worse spread.
            least = least.min(crowding);
            let busy = self.is_busy(&self.taking, candidate.place.0);
            if busy && heir == Some(candidate.place.0) && self.excess(disk) <= -1.0 {
                awaited = awaited.min(crowding);
            }
            if busy || !suits(disk, crowding) {
                continue;
            }
            let drawn = noise(u64::from(number), candidate.place.0.0 << 8 ^ u64::from(candidate.place.1.0));
            let full = (self.loads[disk] + drawn) / self.topology.shares[disk];
            let key = (crowding, !group.leaving.contains(&candidate.place), full, disk);
            if best.is_none_or(|best| (key.0, key.1, key.2) < (best.0, best.1, best.2)) {
                best = Some(key);
            }
        }
        let passes_on = |disk| awaited <= least && self.excess(disk) > -1.0;
        best.filter(|best| best.0 == least && !passes_on(best.3)).map(|best| best.3)
    }

    fn is_busy(&self, nodes: &BTreeMap<NodeId, u32>, node: NodeId) -> bool {
        nodes.get(&node).is_some_and(|groups| *groups >= self.pace.per_node)
    }

    fn push(&mut self, number: u32, from: Place, to: usize) {
        let place = self.topology.disks[to].place;
        self.plan.moves.push(Move { group: GroupId(number), from, to: place });
        self.moved.push(number);
        self.loads[to] += 1.0;
        if let Some(disk) = self.topology.find(from) {
            self.loads[disk] -= 1.0;
        }
        *self.taking.entry(place.0).or_default() += 1;
        *self.giving.entry(self.groups[number as usize].view.primary.node).or_default() += 1;
    }

    /// Moves homes out of a failure domain that they share with their group, if there are enough domains.
    fn spread(&mut self) {
        let mut places: Vec<usize> = Vec::new();
        for number in 0..self.groups.len() as u32 {
            let group = &self.groups[number as usize];
            places.clear();
            places.extend(group.homes.iter().filter_map(|place| self.topology.find(*place)));
            if !self.topology.is_crowded(&places) {
                continue;
            }
            let crowding = |at: usize| {
                let others: Vec<usize> = places.iter().copied().filter(|other| *other != places[at]).collect();
                self.topology.crowding(&others, places[at])
            };
            let Some((worst, at)) = (0..places.len()).map(|at| (crowding(at), at)).max() else { continue };
            if worst == 0 {
                continue;
            }
            let from = self.topology.disks[places[at]].place;
            let Some(to) = self.target(number, from, |_, crowding| crowding < worst) else { continue };
            self.plan.crowded += u32::from(group.is_in_sync(from));
            if group.is_settled() && self.plan.moves.len() < self.pace.at_once {
                self.push(number, from, to);
            }
        }
    }

    /// How far a disk is above its share.
    fn excess(&self, disk: usize) -> f64 {
        self.loads[disk] - self.topology.shares[disk]
    }

    /// Moves homes from disks above their share to disks below it.
    fn balance(&mut self) {
        let shares = &self.topology.shares;
        let disks: Vec<usize> = (0..shares.len()).filter(|disk| counts(&self.topology.disks[*disk])).collect();
        let off = |disk: &usize| self.excess(*disk).abs() > (shares[*disk] * TOLERANCE).max(1.0);
        if !disks.iter().any(off) {
            return;
        }
        let above: f64 = disks.iter().map(|disk| self.excess(*disk).max(0.0)).sum();
        self.plan.uneven = above.round() as u32;
        let mut givers: Vec<usize> = disks.iter().copied().filter(|disk| self.excess(*disk) > 0.0).collect();
        givers.sort_by(|a, b| self.excess(*b).total_cmp(&self.excess(*a)).then(a.cmp(b)));
        givers.truncate(4 * self.pace.at_once);
        let mut held: BTreeMap<Place, Vec<u32>> =
            givers.iter().map(|disk| (self.topology.disks[*disk].place, Vec::new())).collect();
        for (number, group) in self.groups.iter().enumerate().filter(|(_, group)| group.is_settled()) {
            for place in group.homes {
                if let Some(list) = held.get_mut(place) {
                    list.push(number as u32);
                }
            }
        }
        for disk in givers {
            if self.plan.moves.len() >= self.pace.at_once {
                return;
            }
            let list = &held[&self.topology.disks[disk].place];
            self.lighten(disk, list);
        }
        if self.plan.moves.is_empty() && self.taking.is_empty() && self.looks.get() > 0 {
            // No move is in flight and none would help, so the imbalance stays.
            self.plan.uneven = 0;
        }
    }

    /// Moves one home off a disk if possible. The move must not worsen the spread and must bring both disks closer to
    /// their shares, and one of them must be outside the tolerance.
    fn lighten(&mut self, disk: usize, held: &[u32]) {
        let from = self.topology.disks[disk].place;
        let shares = &self.topology.shares;
        let off = |disk: usize, excess: f64| excess > (shares[disk] * TOLERANCE).max(1.0);
        let excess = self.excess(disk);
        for step in 0..held.len().min(TRIED_MAX) {
            let start = (noise(from.0.0, held.len() as u64) * held.len() as f64) as usize;
            let number = held[(start + step) % held.len()];
            let group = &self.groups[number as usize];
            let others: Vec<usize> = group
                .homes
                .iter()
                .filter(|place| **place != from)
                .filter_map(|place| self.topology.find(*place))
                .collect();
            let now = self.topology.crowding(&others, disk);
            let suits = |to: usize, crowding: u32| {
                let lack = -self.excess(to);
                crowding <= now && lack > 0.0 && excess + lack > 1.0 && (off(disk, excess) || off(to, lack))
            };
            let to = self.target(number, from, suits);
            if let Some(to) = to {
                return self.push(number, from, to);
            }
        }
    }
}
