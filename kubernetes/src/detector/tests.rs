//! The detector against a model of kubelets and sessions, with the fault at every phase of their renewals.

use super::*;
use std::ops::Range;

const NEVER: Range<u64> = 0..0;
const FOR_GOOD: u64 = 1_000_000;

/// Faults, as ranges of milliseconds. Node 0 is the one that is judged.
#[derive(Clone)]
struct World {
    nodes: u64,
    /// The faults hit the nodes below this number.
    hit: u64,
    /// The nodes below this number renew every 30 s, and their leases state `slow_stated` seconds.
    slow: u64,
    slow_stated: u64,
    no_lease: Range<u64>,
    no_sessions: Range<u64>,
    /// What the leader reports once sessions have been unheard for 10 s.
    parked: Sessions,
    /// How long the sessions had been unheard before the fault.
    idle: u64,
    mounted: bool,
    api_unseen: Range<u64>,
    holdfast_unseen: Range<u64>,
}

impl World {
    fn cut(during: Range<u64>) -> Self {
        Self {
            nodes: 4,
            hit: 1,
            slow: 0,
            slow_stated: 120,
            no_lease: during.clone(),
            no_sessions: during,
            parked: Sessions::Silent,
            idle: 0,
            mounted: true,
            api_unseen: NEVER,
            holdfast_unseen: NEVER,
        }
    }

    /// The verdict at each poll of two minutes.
    fn verdicts(&self) -> Vec<(u64, NodeVerdict)> {
        let start = Instant::now();
        let mut detector = Detector::default();
        // Each kubelet's last renewal, which also serves as the version.
        let mut renewals: Vec<u64> = (0..self.nodes).map(|node| node * 2_700 % 10_000).collect();
        let poll = |ms: u64| {
            let now = start + Duration::from_millis(ms);
            let mut leases = BTreeMap::new();
            let mut sessions = BTreeMap::new();
            for (node, renewal) in (0..).zip(&mut renewals) {
                let is_hit = node < self.hit;
                let (pause, stated) = if node < self.slow { (30_000, self.slow_stated) } else { (10_000, 40) };
                if ms >= *renewal + pause && !(is_hit && self.no_lease.contains(&ms)) {
                    *renewal = ms;
                }
                let is_parked =
                    is_hit && self.no_sessions.contains(&ms) && ms + self.idle >= self.no_sessions.start + 10_000;
                let state = if is_parked { self.parked } else { Sessions::Live };
                let lease = NodeLease { version: renewal.to_string(), duration: Duration::from_secs(stated) };
                leases.insert(node.to_string(), lease);
                sessions.insert(node.to_string(), if self.mounted { state } else { Sessions::Absent });
            }
            if !self.api_unseen.contains(&ms) {
                detector.observe_leases(now, leases);
            }
            if !self.holdfast_unseen.contains(&ms) {
                detector.observe_sessions(now, &sessions);
            }
            (ms, detector.verdict(now, "0"))
        };
        (0..120_000).step_by(500).map(poll).collect()
    }

    fn first(&self, wanted: NodeVerdict) -> Option<u64> {
        self.verdicts().into_iter().find(|(_, verdict)| *verdict == wanted).map(|(ms, _)| ms)
    }
}

fn phases() -> impl Iterator<Item = u64> {
    (30_000..40_000).step_by(250)
}

#[test]
fn a_dead_node_is_lost_within_13_seconds_also_if_its_sessions_end_at_once() {
    for (at, parked) in phases().flat_map(|at| [(at, Sessions::Silent), (at, Sessions::Absent)]) {
        let took = World { parked, ..World::cut(at..FOR_GOOD) }.first(NodeVerdict::Lost).expect("lost") - at;
        assert!((11_500..=13_000).contains(&took), "{took} ms after a fault at {at}");
    }
}

#[test]
fn a_node_without_sessions_is_judged_by_a_longer_lease() {
    for at in phases() {
        let lost = World { mounted: false, ..World::cut(at..FOR_GOOD) }.first(NodeVerdict::Lost);
        assert!(lost.is_some_and(|lost| lost <= at + 21_000), "{lost:?} after a fault at {at}");
    }
}

#[test]
fn a_healthy_node_with_a_long_lease_is_never_lost() {
    for slow in [1, 4] {
        let verdicts = World { slow, mounted: false, ..World::cut(NEVER) }.verdicts();
        assert!(verdicts.iter().all(|(ms, verdict)| *verdict == NodeVerdict::Alive || *ms < 30_000), "{verdicts:?}");
    }
    let unstated = World { slow: 1, slow_stated: 40, mounted: false, ..World::cut(NEVER) }.verdicts();
    assert!(unstated.iter().all(|(ms, verdict)| *verdict == NodeVerdict::Alive || *ms < 90_000), "{unstated:?}");
}

#[test]
fn a_dead_node_is_lost_in_proportion_to_its_lease() {
    for at in (30_500..60_000).step_by(1_500) {
        for (slow, mounted, limit) in [(1, true, 36_000), (4, true, 36_000), (4, false, 62_000)] {
            let took = World { slow, mounted, ..World::cut(at..FOR_GOOD) }.first(NodeVerdict::Lost).expect("lost") - at;
            assert!((11_500..=limit).contains(&took), "{took} ms after a fault at {at}, with {slow} slow nodes");
        }
        let half = World { slow: 4, hit: 2, ..World::cut(at..FOR_GOOD) };
        assert_eq!(half.first(NodeVerdict::Lost), None, "{at}");
    }
}

#[test]
fn a_blip_loses_no_node() {
    for (at, mounted) in phases().flat_map(|at| [(at, true), (at, false)]) {
        // Five seconds, and the backoff of the retransmissions.
        assert_eq!(World { mounted, ..World::cut(at..at + 7_000) }.first(NodeVerdict::Lost), None, "{at}");
    }
}

#[test]
fn one_signal_alone_loses_no_node() {
    let without_api = World { no_sessions: NEVER, ..World::cut(30_000..FOR_GOOD) };
    assert_eq!(without_api.verdicts().last(), Some(&(119_500, NodeVerdict::Working)));
    assert_eq!(without_api.first(NodeVerdict::Lost), None);
    assert_eq!(World { no_lease: NEVER, ..World::cut(30_000..FOR_GOOD) }.first(NodeVerdict::Lost), None);
}

#[test]
fn time_without_the_api_server_does_not_age_a_lease() {
    for at in phases() {
        // The node's mounts are silent too, and its kubelet is the last to notice that the outage is over.
        let outage = World { api_unseen: at..at + 40_000, no_sessions: at..FOR_GOOD, ..World::cut(at..at + 50_000) };
        assert_eq!(outage.first(NodeVerdict::Lost), None, "{at}");
    }
}

#[test]
fn a_controller_that_is_cut_off_judges_nothing_until_it_is_back() {
    let dead = World::cut(30_000..FOR_GOOD);
    let blind =
        [World { api_unseen: 30_000..80_000, ..dead.clone() }, World { holdfast_unseen: 30_000..80_000, ..dead }];
    for world in blind {
        assert!(world.first(NodeVerdict::Lost).is_some_and(|lost| lost > 80_000));
    }
}

#[test]
fn no_node_is_lost_when_half_of_them_fail_together() {
    for (at, idle) in phases().flat_map(|at| [(at, 0), (at, 1_400)]) {
        for (nodes, hit, acts) in [(4, 2, false), (3, 2, false), (10, 10, false), (9, 3, true), (2, 1, true)] {
            let world = World { nodes, hit, idle, ..World::cut(at..FOR_GOOD) };
            assert_eq!(world.first(NodeVerdict::Lost).is_some(), acts, "{hit} of {nodes} at {at}");
            assert_eq!(world.first(NodeVerdict::LostAmongMany).is_none(), acts, "{hit} of {nodes} at {at}");
        }
    }
}

#[test]
fn a_node_is_alive_only_once_a_renewal_has_been_seen() {
    let returning = World::cut(0..60_000);
    assert_eq!(returning.first(NodeVerdict::Alive), Some(60_000));
}
