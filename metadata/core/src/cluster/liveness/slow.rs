//! Detects disks and nodes that are slower than their peers, and adjusts the views.
//!
//! ```text
//! primary: may ──slow for LEAD_AFTER──▶ must not        may ◀──fast for the probation── must not
//! member:  in  ──slow for OUT_AFTER───▶ out             in  ◀──fast for the probation── out
//! ```
//! * A disk is slow if it takes several times as long as its peers, the disks of other nodes in its pool. A uniformly
//!   slow pool has no better disk to use.
//! * Most reads go to primaries, so a slow disk loses that role. A write waits for every in-sync member, so a disk with
//!   slow writes is removed from the view. Slow reads alone remove no member.
//! * A disk is never removed from a view that needs it ([`Slow::slow_to_leave`]), or while too many nodes of its
//!   pool are already out.
//! * A syncing disk is slow because of its resync. Removing it would restart the resync forever.
//! * A node that data cannot reach ([`super::paths`]) leaves the views that can write without it. In the others it
//!   only loses the primary role: below feature level 2, a group cannot restart from a replica that has left its view.
//! * All state is in the leader's memory and counted in its ticks. A mistake costs a resync, never acknowledged data.

use super::Liveness;
use super::heard::DiskHealth;
use super::path_times::RoundTrips;
use super::paths::Paths;
use crate::api::{Caller, Counters, ticks};
use crate::cluster::groups::pools::Pool;
use crate::cluster::groups::views::next_view;
use crate::cluster::placement::Place;
use crate::command::{ViewStep, home};
use crate::tables::cluster::GroupRow;
use holdfast_types::limits::NODE_TTL;
use holdfast_types::{GroupId, MemberId, NodeId};
use holdfast_wire::admin::{SlowIn, Slowness};
use holdfast_wire::reach::PathReport;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Thresholds for slow and fast: a multiple of the peers' latency, and a floor in microseconds below which no ratio
/// matters. Chosen by eye: a rotating disk's latency lies between the two floors.
const SLOW_TIMES: u32 = 3;
const SLOW_US_MIN: u32 = 40_000;
const FAST_TIMES: u32 = 2;
const FAST_US_MIN: u32 = 20_000;
/// How long a disk must be slow to lose its primaries: four heartbeats, which is longer than a spike.
const LEAD_AFTER: u64 = ticks(Duration::from_secs(2));
/// How long it must be slow to be removed from views, which costs its groups a replica until it returns.
const OUT_AFTER: u64 = ticks(Duration::from_secs(5));
/// How long it must be fast to be used again. The time grows with each relapse, up to a maximum.
const PROBATION: u64 = ticks(Duration::from_secs(10));
const PROBATION_MAX: u64 = ticks(Duration::from_secs(40));
/// After being fast for this long, a disk's history is forgotten.
const FORGIVEN: u64 = ticks(Duration::from_secs(600));
/// One in this many nodes of a pool, and at least one, may have disks removed for slowness.
const OUT_ONE_IN: usize = 4;

/// Whether a latency counts as slow beside the usual one.
pub(crate) fn is_far_slower(takes_us: u32, usual_us: u32) -> bool {
    takes_us > usual_us.saturating_mul(SLOW_TIMES).max(SLOW_US_MIN)
}

/// A latency compared with the peers'.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Level {
    Fast,
    Between,
    Slow,
}

/// A slow-or-fast verdict with hysteresis.
#[derive(Clone, Copy, Debug, Default)]
struct Judgement {
    slow: bool,
    /// The tick since which the readings have contradicted the verdict.
    since: Option<u64>,
}

impl Judgement {
    fn on_probation(&self) -> bool {
        self.slow && self.since.is_some()
    }

    /// Takes a reading. Returns whether the verdict changed.
    fn hear(&mut self, now: u64, level: Level, patience: u64, probation: u64) -> bool {
        let (against, length) = if self.slow { (Level::Fast, probation) } else { (Level::Slow, patience) };
        if level != against {
            self.since = None;
            return false;
        }
        let since = *self.since.get_or_insert(now);
        let changed = now >= since + length;
        if changed {
            *self = Self { slow: !self.slow, since: None };
        }
        changed
    }
}

/// The state of a disk that was slow.
#[derive(Clone, Copy, Debug)]
struct Case {
    /// Whether it must not be a primary.
    lead: Judgement,
    /// Whether it should be removed from its views.
    out: Judgement,
    probation: u64,
    /// Whether the probation was extended since it was last found slow.
    prolonged: bool,
    /// When it was last slow.
    last: u64,
    /// Its worst latency relative to its peers, when it was last slow.
    worst: Slowness,
    /// How much it currently delays writes.
    writes: Level,
}

/// The leader's record of slow disks.
#[derive(Debug, Default)]
pub(crate) struct Slow {
    cases: BTreeMap<Place, Case>,
    /// The disks removed for slowness, within the `OUT_ONE_IN` limit.
    out: BTreeSet<Place>,
    /// Times a disk was found slow, and times one was taken out.
    found: u64,
    taken_out: u64,
    paths: Paths,
}

/// A disk's reported latencies: reads, writes, and its node's round trip to the leader or its peers.
type Readings = [Option<u32>; 3];
const KINDS: [SlowIn; 3] = [SlowIn::Reads, SlowIn::Writes, SlowIn::Answers];

/// For each node, its peers' median latency of each kind.
struct Peers<'a> {
    all: &'a BTreeMap<Place, Readings>,
    usual: BTreeMap<NodeId, [Option<u32>; 3]>,
}

impl<'a> Peers<'a> {
    fn of(all: &'a BTreeMap<Place, Readings>) -> Self {
        let sorted = [0, 1, 2].map(|kind| {
            let mut readings: Vec<(u32, NodeId)> =
                all.iter().filter_map(|(place, readings)| Some((readings[kind]?, place.0))).collect();
            readings.sort_unstable();
            readings
        });
        let own = [0, 1, 2].map(|kind: usize| {
            let mut own: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
            for (at, (_, node)) in sorted[kind].iter().enumerate() {
                own.entry(*node).or_default().push(at);
            }
            own
        });
        let mut usual = BTreeMap::new();
        for node in all.keys().map(|place| place.0) {
            usual.entry(node).or_insert_with(|| {
                [0, 1, 2].map(|kind: usize| middle(&sorted[kind], own[kind].get(&node).map_or(&[][..], Vec::as_slice)))
            });
        }
        Self { all, usual }
    }

    /// Compares a reading with those of disks on other nodes. `None` if there is nothing to compare.
    fn level(&self, kind: usize, place: Place) -> Option<Level> {
        let takes = self.all[&place][kind]?;
        let usual = self.usual[&place.0][kind]?;
        Some(if is_far_slower(takes, usual) {
            Level::Slow
        } else if takes < usual.saturating_mul(FAST_TIMES).max(FAST_US_MIN) {
            Level::Fast
        } else {
            Level::Between
        })
    }

    /// The worst level among `kinds`. `Fast` if there is nothing to compare, as for a disk that is alone in its pool: only
    /// that level ends a verdict, which must not outlive its evidence.
    fn worst_level(&self, kinds: &[usize], place: Place) -> Level {
        kinds.iter().filter_map(|kind| self.level(*kind, place)).max().unwrap_or(Level::Fast)
    }

    /// The kind of latency in which a disk is slowest relative to its peers.
    fn slowest(&self, place: Place) -> Slowness {
        let of =
            |kind: usize| (self.all[&place][kind].unwrap_or_default(), self.usual[&place.0][kind].unwrap_or_default());
        let ratio = |kind: &usize| (self.level(*kind, place), of(*kind).0 / of(*kind).1.max(1));
        let kind = (0..KINDS.len()).max_by_key(ratio).unwrap_or_default();
        let (takes_us, peers_us) = of(kind);
        Slowness { what: KINDS[kind], takes_us, peers_us, out: false, on_probation: false }
    }
}

/// The median of `sorted`, excluding the ascending indices in `without`. Takes the faster of two middle values, because
/// half of the peers may be slow too.
fn middle(sorted: &[(u32, NodeId)], without: &[usize]) -> Option<u32> {
    let mut at = (sorted.len() - without.len()).checked_sub(1)? / 2;
    for left_out in without {
        at += usize::from(*left_out <= at);
    }
    sorted.get(at).map(|(takes, _)| *takes)
}

impl Slow {
    /// Compares the latencies of a pool's reachable disks. `syncing` lists those in a resync. Returns whether a verdict
    /// changed.
    fn judge(&mut self, now: u64, all: &BTreeMap<Place, Readings>, syncing: &BTreeSet<Place>, nodes: usize) -> bool {
        let forgiven = |case: &Case| !case.lead.slow && !case.out.slow && now >= case.last + FORGIVEN;
        self.cases.retain(|_, case| !forgiven(case));
        let peers = Peers::of(all);
        let mut changed = false;
        for place in all.keys().copied() {
            let leads = peers.worst_level(&[0, 1, 2], place);
            let writes = peers.worst_level(&[1, 2], place);
            if leads < Level::Slow && !self.cases.contains_key(&place) {
                continue;
            }
            let case = self.cases.entry(place).or_insert_with(|| Case {
                lead: Judgement::default(),
                out: Judgement::default(),
                probation: PROBATION,
                prolonged: false,
                last: now,
                worst: peers.slowest(place),
                writes,
            });
            case.writes = writes;
            if leads == Level::Slow {
                case.last = now;
                case.worst = peers.slowest(place);
            }
            let lead_changed = case.lead.hear(now, leads, LEAD_AFTER, case.probation);
            let excused = !case.out.slow && syncing.contains(&place);
            let for_out = if excused { writes.min(Level::Between) } else { writes };
            let out_changed = case.out.hear(now, for_out, OUT_AFTER, case.probation);
            self.found += u64::from(lead_changed && case.lead.slow);
            changed |= lead_changed || out_changed;
            let given_back = (lead_changed && !case.lead.slow) || (out_changed && !case.out.slow);
            if (lead_changed && case.lead.slow) || (out_changed && case.out.slow) {
                case.prolonged = false;
            } else if given_back && !std::mem::replace(&mut case.prolonged, true) {
                case.probation = (case.probation * 2).min(PROBATION_MAX);
            }
        }
        changed | self.choose_out(all, nodes)
    }

    /// Chooses the slow disks to remove from a pool, within its node limit: first those already out, then the rest in
    /// order.
    fn choose_out(&mut self, heard: &BTreeMap<Place, Readings>, nodes: usize) -> bool {
        let slow = |place: &Place| heard.contains_key(place) && self.cases.get(place).is_some_and(|case| case.out.slow);
        let mut out: BTreeSet<Place> = self.out.iter().copied().filter(slow).collect();
        let mut of: BTreeSet<NodeId> = out.iter().map(|place| place.0).collect();
        for place in self.cases.keys() {
            if slow(place) && (of.contains(&place.0) || of.len() < (nodes / OUT_ONE_IN).max(1)) {
                of.insert(place.0);
                self.taken_out += u64::from(out.insert(*place) && !self.out.contains(place));
            }
        }
        out.extend(self.out.iter().filter(|place| !heard.contains_key(place)));
        let changed = out != self.out;
        self.out = out;
        changed
    }

    /// Unreachable disks are out of the views anyway, and do not count towards the limit. Returns whether any was out.
    fn release_unheard(&mut self, is_heard: impl Fn(&Place) -> bool) -> bool {
        let before = self.out.len();
        self.out.retain(is_heard);
        self.out.len() < before
    }

    fn forget_but(&mut self, known: impl Fn(&Place) -> bool) {
        self.cases.retain(|place, _| known(place));
        self.out.retain(known);
    }

    /// Re-evaluates which disks are slow. Called periodically. Returns whether a verdict changed.
    pub(crate) fn judge_slowness(&mut self, live: Liveness<'_>, counters: &mut Counters) -> bool {
        let machine = live.machine;
        let mut pools: BTreeMap<Pool<'_>, BTreeMap<Place, Readings>> = BTreeMap::new();
        let round_trips = RoundTrips::of(live);
        let present = live.machine.present().map(|(node, _)| *node);
        for node in present.filter(|node| !live.is_silent(*node)) {
            let Some(heard) = live.heard().get(&node) else { continue };
            let answers_us = heard.round_trip_us.max(round_trips.of_node(node));
            for disk in heard.disks.iter().filter(|disk| !disk.failed) {
                let place = (node, disk.id);
                pools
                    .entry(machine.pool_of(place))
                    .or_default()
                    .insert(place, [disk.read_us, disk.write_us, answers_us]);
            }
        }
        let mut nodes: BTreeMap<Pool<'_>, usize> = BTreeMap::new();
        for pool in machine.present().flat_map(|(node, _)| machine.pools_of(*node)) {
            *nodes.entry(pool).or_default() += 1;
        }
        let syncing = machine.groups.unsettled().flat_map(|(_, row)| &row.view.syncing);
        let syncing: BTreeSet<Place> = syncing.map(|member| home(*member)).collect();
        self.forget_but(|place| {
            machine.nodes.get(&place.0).is_some_and(|row| row.record.disks.iter().any(|disk| disk.id == place.1))
        });
        let before = (self.found, self.taken_out);
        let mut changed = self.release_unheard(|place| pools.values().any(|all| all.contains_key(place)));
        for (pool, all) in &pools {
            changed |= self.judge(live.ticks, all, &syncing, nodes.get(pool).copied().unwrap_or(0));
        }
        counters.disks_slow += self.found - before.0;
        counters.disks_slow_out += self.taken_out - before.1;
        let on_time = live.heard().iter().filter(|(node, _)| live.silent_for(**node) <= ticks(NODE_TTL) / 2);
        let on_time = on_time.map(|(node, heard)| (*node, heard.incarnations_since)).collect();
        changed | self.paths.judge(live.ticks, &on_time)
    }

    /// Takes a report on the paths to storage nodes.
    pub(crate) fn hear_paths(&mut self, tick: u64, from: Caller, report: PathReport) {
        self.paths.hear(tick, from, report);
    }

    /// The nodes that data cannot reach, and why.
    pub(crate) fn path_faults(&self) -> impl Iterator<Item = (NodeId, String)> + '_ {
        self.paths.faults()
    }

    /// Whether a node sends heartbeats, but its peers cannot exchange data with it.
    pub(crate) fn is_impaired(&self, node: NodeId) -> bool {
        self.paths.is_impaired(node)
    }

    /// Whether a disk is too slow to be a primary.
    pub(crate) fn is_slow(&self, place: Place) -> bool {
        self.cases.get(&place).is_some_and(|case| case.lead.slow || case.out.slow) || self.paths.is_avoided(place.0)
    }

    /// Whether a disk is out of the views that can spare it.
    pub(crate) fn is_out_for_slowness(&self, place: Place) -> bool {
        self.out.contains(&place) || self.is_impaired(place.0)
    }

    /// A disk's slowness, for the cluster status.
    pub(crate) fn slowness(&self, place: Place) -> Option<Slowness> {
        let case = self.cases.get(&place).filter(|case| case.lead.slow || case.out.slow)?;
        let on_probation = case.lead.on_probation() || case.out.on_probation();
        Some(Slowness { out: self.is_out_for_slowness(place), on_probation, ..case.worst })
    }

    /// The in-sync members that remain after the steps in `but` and whose health is in `stand`.
    fn left(&self, live: Liveness<'_>, row: &GroupRow, but: &[ViewStep], stand: &[DiskHealth]) -> Vec<MemberId> {
        let goes = |member: &MemberId| but.contains(&ViewStep::Remove { member: *member });
        let there = row.view.in_sync.iter().filter(|member| !goes(member) && !self.is_impaired(member.node));
        there.copied().filter(|member| stand.contains(&live.health(*member))).collect()
    }

    /// Removes slow and hung members, as long as enough others serve for writes to continue.
    pub(crate) fn slow_to_leave(
        &self,
        live: Liveness<'_>,
        group: GroupId,
        row: &GroupRow,
        steps: &[ViewStep],
    ) -> Vec<ViewStep> {
        let needed = live.machine.min_in_sync(group);
        let mut serving = self.left(live, row, steps, &[DiskHealth::Serves]);
        let mut leave = Vec::new();
        let hangs = |member: &MemberId| live.health(*member) == DiskHealth::Hangs;
        // Remove hung members first, because slow ones still serve.
        let slow = |member: &MemberId| !hangs(member) && self.is_out_for_slowness(home(*member));
        let members = || row.view.members();
        for member in members().filter(hangs).chain(members().filter(slow)) {
            let others = serving.iter().filter(|other| **other != member).count();
            if others >= needed {
                serving.retain(|other| *other != member);
                leave.push(ViewStep::Remove { member });
            }
        }
        leave
    }

    /// Whether a group has enough members without a disk that is too slow to resync into it. A new leader also
    /// uses the latency in the disk's last heartbeat, because it has no other information yet.
    pub(crate) fn is_better_without(
        &self,
        live: Liveness<'_>,
        group: GroupId,
        row: &GroupRow,
        steps: &[ViewStep],
        place: Place,
    ) -> bool {
        // A member that a new leader has not heard from yet was alive a moment ago.
        let there = [DiskHealth::Serves, DiskHealth::Unknown];
        self.is_late(live, place) && self.left(live, row, steps, &there).len() >= live.machine.min_in_sync(group)
    }

    /// Whether a disk is likely to delay writes.
    pub(crate) fn is_late(&self, live: Liveness<'_>, place: Place) -> bool {
        let case = self.cases.get(&place);
        let new = live.since().is_some_and(|since| live.ticks < since + LEAD_AFTER);
        let said = || {
            let heard = live.heard().get(&place.0)?;
            let disk = heard.disks.iter().find(|disk| disk.id == place.1)?;
            disk.write_us.max(heard.round_trip_us)
        };
        self.is_out_for_slowness(place)
            || case.is_some_and(|case| case.writes == Level::Slow)
            || (new && said().is_some_and(|us| us > SLOW_US_MIN))
    }

    /// Whether a member serves, is fast and is not about to stop.
    pub(crate) fn is_fit_to_lead(&self, live: Liveness<'_>, member: MemberId) -> bool {
        !self.is_slow(home(member))
            && live.health(member) == DiskHealth::Serves
            && live.heard().get(&member.node).is_some_and(|heard| !heard.is_leaving())
    }

    /// Hands the primary role to a fast member if a slow or hung disk would have it after `steps`.
    pub(crate) fn lead_elsewhere(&self, live: Liveness<'_>, row: &GroupRow, steps: &[ViewStep]) -> Option<ViewStep> {
        let next = next_view(&row.view, steps, &row.homes);
        let next = next.as_ref().unwrap_or(&row.view);
        if !self.is_slow(home(next.primary)) && live.health(next.primary) != DiskHealth::Hangs {
            return None;
        }
        let fits = |member: &&MemberId| self.is_fit_to_lead(live, **member);
        let rank = |member: &&MemberId| row.homes.iter().position(|place| *place == home(**member));
        let best = next.in_sync.iter().filter(fits).min_by_key(|member| rank(member).unwrap_or(usize::MAX))?;
        Some(ViewStep::Lead { member: *best })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::DiskId;

    /// Readings with the given write latency per node, in milliseconds.
    fn world(of: &[(u64, u32)]) -> BTreeMap<Place, Readings> {
        of.iter().map(|(node, ms)| ((NodeId(*node), DiskId(0)), [Some(200), Some(ms * 1000), Some(900)])).collect()
    }

    fn at(node: u64) -> Place {
        (NodeId(node), DiskId(0))
    }

    #[test]
    fn disk_is_slow_only_if_far_slower_than_its_peers() {
        let told = |of: &[(u64, u32)], node| Peers::of(&world(of)).worst_level(&[1], at(node));
        assert_eq!(told(&[(1, 5), (2, 300), (3, 4)], 2), Level::Slow);
        assert_eq!(told(&[(1, 5), (2, 300), (3, 4)], 1), Level::Fast);
        assert_eq!(told(&[(1, 200), (2, 300), (3, 250)], 2), Level::Fast, "all are slow, so none stands out");
        assert_eq!(told(&[(1, 90), (2, 250), (3, 100)], 2), Level::Between);
        assert_eq!(told(&[(1, 1), (2, 30), (3, 1)], 2), Level::Between, "thirty times as much, which is harmless");
        assert_eq!(told(&[(1, 300), (2, 300), (3, 4)], 2), Level::Slow, "half of the others are, too");
        assert_eq!(told(&[(2, 300)], 2), Level::Fast, "no peer that it could be slower than");
    }

    /// Runs `judge` every half second. Returns the seconds at which the first disk was removed and readmitted.
    fn seconds_out(slow: &mut Slow, start: u64, slow_for_s: u64) -> (Option<u64>, Option<u64>) {
        let (mut out, mut back) = (None, None);
        for half in 0..400 {
            let ms = if half < slow_for_s * 2 { 300 } else { 3 };
            let now = start + half * ticks(Duration::from_millis(500));
            slow.judge(now, &world(&[(1, ms), (2, 3), (3, 4)]), &BTreeSet::new(), 3);
            match (slow.out.contains(&at(1)), out) {
                (true, None) => out = Some(half / 2),
                (false, Some(_)) if back.is_none() => back = Some(half / 2),
                _ => {}
            }
        }
        (out, back)
    }

    #[test]
    fn spikes_are_ignored_and_flapping_disks_stay_out_longer() {
        let mut slow = Slow::default();
        assert_eq!(seconds_out(&mut slow, 0, 4), (None, None));
        assert_eq!((slow.found, slow.taken_out), (1, 0), "slow for long enough to be led by others");
        let later = |n: u64| n * ticks(Duration::from_secs(300));
        assert_eq!(seconds_out(&mut slow, later(1), 30), (Some(5), Some(50)), "the lead that it got back counts, too");
        assert_eq!(seconds_out(&mut slow, later(2), 30), (Some(5), Some(70)));
        assert_eq!(seconds_out(&mut slow, later(3), 30), (Some(5), Some(70)), "and not for ever");
        assert_eq!(seconds_out(&mut slow, later(9), 30), (Some(5), Some(40)), "forgiven");
    }

    #[test]
    fn slow_disk_returns_once_nothing_can_be_compared() {
        let with_peers = world(&[(1, 300), (2, 3), (3, 4)]);
        let mut unmeasured = with_peers.clone();
        unmeasured.insert(at(1), [None; 3]);
        for later in [world(&[(1, 3)]), world(&[(1, 300)]), unmeasured] {
            let (mut slow, mut half) = (Slow::default(), 0);
            let mut slow_and_out_after = |seconds: u64, of: &BTreeMap<Place, Readings>| {
                for _ in 0..seconds * 2 {
                    slow.judge(half * ticks(Duration::from_millis(500)), of, &BTreeSet::new(), of.len());
                    half += 1;
                }
                (slow.is_slow(at(1)), slow.is_out_for_slowness(at(1)))
            };
            assert_eq!(slow_and_out_after(10, &with_peers), (true, true));
            assert_eq!(slow_and_out_after(5, &later), (true, true), "on probation");
            assert_eq!(slow_and_out_after(6, &later), (false, false), "{later:?}");
            assert_eq!(slow_and_out_after(10, &with_peers), (true, true), "slow again beside its peers");
        }
    }

    #[test]
    fn evicted_nodes_are_limited() {
        let mut slow = Slow::default();
        let judge = |slow: &mut Slow, from: u64, of: &[(u64, u32)]| {
            for half in 0..20 {
                slow.judge(from + half * ticks(Duration::from_millis(500)), &world(of), &BTreeSet::new(), of.len());
            }
        };
        let mut of: Vec<(u64, u32)> = (1..=9).map(|node| (node, 3)).collect();
        (of[3].1, of[5].1, of[7].1) = (300, 300, 300);
        judge(&mut slow, 0, &of);
        assert_eq!(slow.out, BTreeSet::from([at(4), at(6)]));
        // A disk that recovers frees its slot for the next.
        of[3].1 = 3;
        judge(&mut slow, 1000, &of);
        judge(&mut slow, 2000, &of);
        assert_eq!(slow.out, BTreeSet::from([at(6), at(8)]));
        // So does a disk that becomes unreachable.
        of[3].1 = 300;
        of.remove(7);
        assert!(slow.release_unheard(|place| *place != at(8)));
        judge(&mut slow, 3000, &of);
        assert_eq!(slow.out, BTreeSet::from([at(4), at(6)]));
    }

    #[test]
    fn disk_slowed_by_resync_is_not_evicted() {
        let (mut slow, of) = (Slow::default(), world(&[(1, 300), (2, 3), (3, 4)]));
        let mut judge = |from: u64, syncing: &BTreeSet<Place>| {
            for half in 0..20 {
                slow.judge((from + half) * ticks(Duration::from_millis(500)), &of, syncing, 3);
            }
            slow.out.contains(&at(1))
        };
        assert!(!judge(0, &BTreeSet::from([at(1)])));
        assert!(judge(20, &BTreeSet::new()), "slow as a member in sync");
        assert!(judge(40, &BTreeSet::from([at(1)])), "caught up because a group needs it, it is as slow as before");
    }

    #[test]
    fn recurring_slow_reads_delay_regaining_primaries() {
        let (mut slow, mut half) = (Slow::default(), 0);
        let mut seconds_led_by_others = || {
            let mut halves = 0;
            for n in 0..200 {
                let read_us = if n < 10 { 300_000 } else { 200 };
                let mut of = world(&[(1, 3), (2, 3), (3, 4)]);
                of.insert(at(1), [Some(read_us), Some(3_000), Some(900)]);
                slow.judge(half * ticks(Duration::from_millis(500)), &of, &BTreeSet::new(), 3);
                halves += u64::from(slow.cases.get(&at(1)).is_some_and(|case| case.lead.slow));
                half += 1;
            }
            halves / 2
        };
        assert_eq!([(); 4].map(|()| seconds_led_by_others()), [13, 23, 43, 43]);
    }
}
