//! Tells which map every storage node that still has [contact](holdfast_wire::quorum::Contact) must have.
//!
//! Invariant: the floor was committed more than [`CONTACT_WAIT`] ago. Each heartbeat since then was answered with that
//! version or a later one, and the contact from each earlier heartbeat has ended.

use crate::api::ticks;
use holdfast_types::MapVersion;
use holdfast_wire::quorum::CONTACT_WAIT;
use std::collections::VecDeque;

/// The map versions of the last [`CONTACT_WAIT`].
#[derive(Debug, Default)]
pub(super) struct MapFloor {
    floor: MapVersion,
    /// The later versions, each with the tick at which it was first seen. At most one for each tick of the wait.
    recent: VecDeque<(u64, MapVersion)>,
}

impl MapFloor {
    /// Notes the version that is committed at a tick.
    pub(super) fn tick(&mut self, tick: u64, version: MapVersion) {
        if version > self.recent.back().map_or(self.floor, |(_, newest)| *newest) {
            self.recent.push_back((tick, version));
        }
        while let Some(&(_, old)) = self.recent.front().filter(|(seen, _)| tick - seen > ticks(CONTACT_WAIT)) {
            self.floor = old;
            self.recent.pop_front();
        }
    }

    /// No node serves a timed group under an older map than this.
    pub(super) fn get(&self) -> MapVersion {
        self.floor
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_floor_follows_the_map_once_the_wait_is_over() {
        let (mut floor, wait) = (MapFloor::default(), ticks(CONTACT_WAIT));
        for tick in 1..=3 * wait {
            floor.tick(tick, MapVersion(tick.min(wait)));
            assert_eq!(floor.get(), MapVersion(tick.saturating_sub(wait + 1).min(wait)), "at tick {tick}");
        }
        assert!(floor.recent.is_empty());
    }
}
