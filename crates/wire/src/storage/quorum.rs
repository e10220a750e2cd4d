//! The rules about a group's members that the leader of shard 0 and the storage nodes must apply alike.
//!
//! A fence normally rests on peers: a member that knows of it refuses the operations of one that does not. In a *timed*
//! group one member may acknowledge a write, so the leader cannot wait for a peer. It waits out the nodes' [`Contact`].
//!
//! Invariants:
//! * In a timed group only the primary serves, and only while it has contact, however many members the view has.
//! * A node has contact for [`CONTACT_TTL`] after it sent a heartbeat, and only under the map that the answer named or
//!   a later one. The leader waits for longer: [`CONTACT_WAIT`].

use holdfast_types::limits::{DRIFT_MARGIN, NODE_TTL};
use holdfast_types::{GroupId, InjectedBug, InjectedBugs, Instant, MapVersion, SetId};
use std::collections::BTreeMap;
use std::time::Duration;

/// How long an answered heartbeat lets a node serve without a peer's confirmation.
pub const CONTACT_TTL: Duration = NODE_TTL;
/// After this long, the leader may assume that the contact from a heartbeat has ended.
pub const CONTACT_WAIT: Duration = CONTACT_TTL.saturating_add(DRIFT_MARGIN);

/// The members that must be in sync for a change by the metadata service, such as a purge.
///
/// A group that no volume uses may lose homes when the pool shrinks. The remaining ones must still accept the removal
/// of the last volume's chunks. A client's change always needs `min_in_sync` members.
pub fn members_needed(group: GroupId, min_in_sync: usize, homes: usize) -> usize {
    if group.set() == SetId::DEFAULT || homes == 0 { min_in_sync } else { min_in_sync.min(homes) }
}

/// Whether a fence may complete in a group without the acknowledgement of a silent member.
pub fn is_timed(min_in_sync: usize) -> bool {
    min_in_sync == 1
}

/// Whether a primary serves only while it has contact. `has_peers` says whether its commits wait for another member.
///
/// A peer does not excuse the primary of a timed group, because that peer may be cut off from the leader too.
pub fn needs_contact(min_in_sync: usize, has_peers: bool, bugs: InjectedBugs) -> bool {
    !has_peers || (is_timed(min_in_sync) && !bugs.has(InjectedBug::PeerReplacesContact))
}

/// Whether the other in-sync members may answer reads.
///
/// In a timed group, a write that was numbered before a fence may still be in flight after it. Only the primary knows
/// of that write, and makes reads wait for it.
pub fn members_serve_reads(min_in_sync: usize) -> bool {
    !is_timed(min_in_sync)
}

/// The heartbeats of a storage node that the leader has answered lately.
#[derive(Clone, Debug, Default)]
pub struct Contact {
    /// For each map version that an answer named, when the last such heartbeat was sent. It has at most one entry for
    /// each heartbeat of the last [`CONTACT_TTL`].
    sent_at: BTreeMap<MapVersion, Instant>,
}

impl Contact {
    /// Records that the leader had the map `version` when it answered the heartbeat from `sent_at`.
    pub fn hear(&mut self, sent_at: Instant, version: MapVersion) {
        self.sent_at.retain(|_, earlier| *earlier + CONTACT_TTL > sent_at);
        let known = self.sent_at.entry(version).or_insert(sent_at);
        *known = sent_at.max(*known);
    }

    /// Whether a node that has the map `have` knows every fence that the leader may have completed without it.
    pub fn is_current(&self, now: Instant, have: MapVersion, bugs: InjectedBugs) -> bool {
        let have = if bugs.has(InjectedBug::ContactWithoutMap) { MapVersion(u64::MAX) } else { have };
        self.sent_at.range(..=have).rev().any(|(_, sent_at)| now < *sent_at + CONTACT_TTL)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_whose_map_lags_has_contact_by_the_heartbeats_that_its_map_covers() {
        let at = |ms: u64| Instant(ms * 1_000_000);
        let mut contact = Contact::default();
        for beat in 0..100 {
            contact.hear(at(500 * beat), MapVersion(beat));
        }
        let is_current = |ms, have| contact.is_current(at(ms), MapVersion(have), InjectedBugs::default());
        assert!(is_current(49_500, 95) && !is_current(49_500, 94));
        assert!(is_current(51_999, 99) && !is_current(52_000, 99));
        assert_eq!(contact.sent_at.len(), 5);
    }
}
