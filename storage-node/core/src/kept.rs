//! What this slice's primaries have found out about other disks' replicas (`group/inspection.rs`). It outlasts their
//! epochs, so that a status does not flicker, and a half-copied replica is not mistaken for one that has returned.

use holdfast_types::{GroupId, Instant, MemberId};
use holdfast_wire::loss::KeptReplicas;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A replica that asks for nothing for this long is no longer reported. It asks once a second.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(4);

/// A disk's replica of a group.
pub(crate) type Replica = (GroupId, MemberId);

#[derive(Debug, Default)]
pub(crate) struct Kept {
    /// The replicas that have given-up blocks, and when each last asked to go on.
    kept: BTreeMap<Replica, Instant>,
    /// Those that have none, or that an operator has dropped.
    cleared: BTreeSet<Replica>,
}

impl Kept {
    pub(crate) fn is_cleared(&self, replica: Replica) -> bool {
        self.cleared.contains(&replica)
    }

    pub(crate) fn keep(&mut self, replica: Replica, now: Instant) {
        if !self.is_cleared(replica) {
            self.kept.insert(replica, now);
        }
    }

    pub(crate) fn clear(&mut self, replica: Replica) {
        self.kept.remove(&replica);
        self.cleared.insert(replica);
    }

    /// Notes that a replica is still there.
    pub(crate) fn hear(&mut self, replica: Replica, now: Instant) {
        self.kept.entry(replica).and_modify(|heard| *heard = now);
    }

    /// Clears all that are kept.
    pub(crate) fn drop_all(&mut self) {
        self.cleared.extend(std::mem::take(&mut self.kept).into_keys());
    }

    /// Has some members of a group inspected again, because they may now have blocks that they lacked.
    pub(crate) fn doubt(&mut self, group: GroupId, is_doubted: impl Fn(&MemberId) -> bool) {
        self.cleared.retain(|(of, member)| *of != group || !is_doubted(member));
    }

    pub(crate) fn tick(&mut self, now: Instant) {
        self.kept.retain(|_, heard| now.since(*heard) < FORGOTTEN_AFTER);
    }

    pub(crate) fn report(&self) -> KeptReplicas {
        KeptReplicas(self.kept.keys().copied().collect())
    }
}
