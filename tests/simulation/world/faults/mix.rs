//! A seed's own few kinds of fault, and the lags that only such seeds have.
//!
//! With all kinds at once, the heavy faults keep the cluster from the states in which the light ones matter.

use super::acts::Act;
use super::stream_link;
use crate::Sim;
use crate::setup::Flavour;
use holdfast_sim::{Fault, Latency, LinkConfig};
use holdfast_types::prng::Prng;
use std::time::Duration;

/// What falls behind. No lag is long enough for an eviction.
#[derive(Clone, Copy, Debug)]
pub(super) enum Lag {
    /// One node's disk writes.
    Disk,
    /// One node's messages to another.
    Link,
    /// One node's cluster map.
    Map,
}

/// The faults of a run.
#[derive(Clone, Debug)]
pub(crate) struct Mix {
    pub(super) acts: Vec<Act>,
    /// The pause between two acts.
    pub(super) gap: Latency,
    /// Decides which nemeses run.
    nemeses: Prng,
}

impl Mix {
    /// Draws some lags, and up to two acts of a flavour. The longest pause between two is `gap_max`.
    pub(crate) fn draw(prng: &mut Prng, flavour: Flavour, gap_max: Duration) -> Self {
        let lags = [Lag::Disk, Lag::Link, Lag::Map].into_iter().filter(|_| prng.chance(1, 2));
        let mut acts: Vec<Act> = lags.flat_map(|lag| [Act::Lag(lag); 4]).collect();
        for _ in 0..prng.between(u64::from(acts.is_empty()), 2) {
            acts.push(*prng.pick(flavour.acts()));
        }
        Self { acts, gap: Latency::between(gap_max / 8, gap_max), nemeses: Prng::new(prng.next_u64()) }
    }

    /// Whether the nemesis with this label runs.
    pub(super) fn has_nemesis(&self, label: u64) -> bool {
        self.nemeses.fork(label).chance(1, 5)
    }
}

impl Sim {
    pub(super) fn lag(&mut self, what: Lag) {
        let (now, node) = (self.world.now(), self.any_node());
        match what {
            Lag::Disk => {
                let until = now + self.length(20, 400);
                self.disks_slow = Some((until, self.node_of(node).into_iter().collect()));
            }
            Lag::Link => {
                let (from, to, length) = (node, self.any_node(), self.length(100, 2_000));
                let latency = Latency::between(Duration::from_millis(5), self.length(10, 200));
                self.fault(&Fault::Link { from, to, config: Some(LinkConfig { latency, ..stream_link() }) });
                self.undo(length, Fault::Link { from, to, config: None });
            }
            // Some outlast the patience of a snapshot, which waits until every node has its layer.
            Lag::Map if self.maps_late.is_none_or(|(until, _)| until < now) => {
                let longest = *self.prng.pick(&[1_000, 20_000]);
                self.maps_late = Some((now + self.length(longest / 2, longest), node));
            }
            Lag::Map => {}
        }
    }
}
