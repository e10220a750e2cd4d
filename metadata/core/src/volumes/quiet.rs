//! Since which log index a session has had its volume's stored data to itself.
//!
//! A mount's confirmation of the storage views covers the writes and trims that had ended by an index. The log also
//! grows for other volumes and for the mount's own changes, and neither should outdate that confirmation.
//!
//! Invariant: the index may be too high, never too low. So a command counts unless it is known to be harmless.

use holdfast_types::{LogIndex, SessionId, VolumeId};
use std::collections::BTreeMap;

/// The last mutations in one volume.
#[derive(Debug, Default)]
struct LastMutations {
    by: SessionId,
    at: LogIndex,
    /// The last one of any session but `by`.
    by_other_at: LogIndex,
}

/// The commands that this leader has applied.
#[derive(Debug, Default)]
pub(super) struct Quiet {
    /// No volume has been quiet for longer.
    floor: LogIndex,
    volumes: BTreeMap<VolumeId, LastMutations>,
}

impl Quiet {
    /// A trim or a right to write may have ended in any volume.
    pub(super) fn disturb_all(&mut self, at: LogIndex) {
        self.floor = at;
        self.volumes.clear();
    }

    /// A session may have ended its own right to write.
    pub(super) fn on_mutation(&mut self, volume: VolumeId, session: SessionId, at: LogIndex) {
        let last = self.volumes.entry(volume).or_default();
        if last.by != session {
            last.by_other_at = last.at;
        }
        last.by = session;
        last.at = at;
    }

    /// The index after which no trim and no other session's right to write has ended in a volume.
    pub(super) fn since(&self, volume: VolumeId, session: SessionId) -> LogIndex {
        let of_others = |last: &LastMutations| if last.by == session { last.by_other_at } else { last.at };
        self.volumes.get(&volume).map_or(self.floor, of_others).max(self.floor)
    }
}
