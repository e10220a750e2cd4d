//! The views in which a file can be read from one in-sync member alone.
//!
//! An evicted member may not know it, and lacks the changes of newer epochs: other sessions' writes, and the service's
//! trims. The metadata log records the end of both. A leased file is *settled* at an index if all of those had ended by
//! then. If a view was still current after the log had reached that index, each of its in-sync members has the file's
//! bytes, and a read is one round trip. `rpc/routing.rs` guards the mount's own writes in newer epochs.
//!
//! So a confirmation carries the highest index that the mount had seen when it asked, and covers every file that is
//! settled there. A read with a confirmation round confirms one group's view. A request for the map confirms them all.

use holdfast_types::{Epoch, Generation, GroupId, Instant, LogIndex};
use holdfast_wire::namespace::Attributes;
use std::collections::BTreeMap;
use std::time::Duration;

/// The least time between two requests for the map that only confirm it. It bounds the load on shard 0's leader.
const MAP_INTERVAL: Duration = Duration::from_millis(250);

/// What the reads of a file rest on. When it changes, another host may have written, or a trim may have ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Basis {
    /// Of the file's attributes.
    pub version: u64,
    pub cache_epoch: u64,
    /// Names the lease on the file's data.
    pub lease: Option<u64>,
}

/// The basis of a file's last read, and the highest index that the mount had seen at the first read on that basis.
#[derive(Debug, Default)]
pub(crate) struct SettledAt(Option<(Basis, LogIndex)>);

impl SettledAt {
    /// An index at which the file is settled. `seen` is the highest that the mount has seen.
    pub fn on_read(&mut self, basis: Basis, seen: LogIndex) -> LogIndex {
        self.0.take_if(|(known, _)| *known != basis);
        self.0.get_or_insert((basis, seen)).1
    }
}

/// The newest confirmations of a mount.
#[derive(Debug, Default)]
pub(crate) struct Confirmations {
    groups: BTreeMap<GroupId, (Epoch, LogIndex)>,
    /// Also covers every later map, whose views became current later still.
    map: Option<LogIndex>,
    map_due_at: Instant,
    /// By the leader's word, what is settled at `quiet_until` was so at `quiet_since`.
    quiet_since: LogIndex,
    quiet_until: LogIndex,
}

impl Confirmations {
    /// Whether a view of the mount's map is confirmed for a file that is settled at an index.
    pub fn covers(&self, settled_at: LogIndex, group: GroupId, epoch: Epoch) -> bool {
        let needed = if settled_at <= self.quiet_until { settled_at.min(self.quiet_since) } else { settled_at };
        self.map.is_some_and(|seen| needed <= seen)
            || self.groups.get(&group).is_some_and(|(confirmed, seen)| *confirmed == epoch && needed <= *seen)
    }

    pub fn on_round(&mut self, seen: LogIndex, group: GroupId, epoch: Epoch) {
        let known = self.groups.entry(group).or_default();
        *known = (epoch, seen).max(*known);
    }

    pub fn on_map(&mut self, seen: LogIndex) {
        self.map = self.map.max(Some(seen));
    }

    pub fn on_quiet(&mut self, since: LogIndex, until: LogIndex) {
        if until >= self.quiet_until {
            self.quiet_since = since;
            self.quiet_until = until;
        }
    }

    pub fn has_map(&self) -> bool {
        self.map.is_some()
    }

    /// Returns whether the mount may ask for the map now, and counts that as done.
    pub fn take_map_turn(&mut self, now: Instant) -> bool {
        let is_due = self.map_due_at <= now;
        if is_due {
            self.map_due_at = now + MAP_INTERVAL;
        }
        is_due
    }
}

/// The content that a read or a search without a lease began with.
#[derive(Clone, Copy)]
pub(super) struct Seen {
    generation: Generation,
    cuts: u64,
    /// A short read ended at this size, which must not have changed.
    end: Option<u64>,
}

impl Seen {
    pub fn new(base: &Attributes, end: Option<u64>) -> Self {
        Self { generation: base.generation, cuts: base.cuts, end }
    }

    /// Whether no truncate has happened since.
    pub fn holds(&self, now: &Attributes) -> bool {
        (self.generation, self.cuts) == (now.generation, now.cuts) && self.end.is_none_or(|end| end == now.size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_confirmation_reaches_as_far_as_the_volume_has_been_quiet_since() {
        let covered = |known: &Confirmations| [10, 20, 30].map(|at| known.covers(LogIndex(at), GroupId(0), Epoch(1)));
        let mut known = Confirmations::default();
        assert_eq!(covered(&known), [false; 3]);
        known.on_map(LogIndex(10));
        assert_eq!(covered(&known), [true, false, false]);
        known.on_quiet(LogIndex(10), LogIndex(20));
        assert_eq!(covered(&known), [true, true, false]);
        known.on_quiet(LogIndex(21), LogIndex(30));
        assert!(!covered(&known)[2], "another host has committed since the confirmation");
    }
}
