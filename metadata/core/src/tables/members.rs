//! A shard's voters and learners: the Raft configuration at the applied index, committed with the rows.
//!
//! If the row is absent, the server is a founder and the membership has never changed.

use super::Row;
use raft::eraftpb::ConfState;
use serde::{Deserialize, Serialize};

/// The only key.
pub(crate) const MEMBERS: u8 = 0x13;

/// The Raft configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MembersRow {
    pub(crate) voters: Vec<u64>,
    pub(crate) learners: Vec<u64>,
    /// During joint consensus, the voters of the old configuration.
    pub(crate) voters_outgoing: Vec<u64>,
    /// Outgoing voters that become learners.
    pub(crate) learners_next: Vec<u64>,
    pub(crate) auto_leave: bool,
}

impl Row for MembersRow {}

impl MembersRow {
    /// Sorts Raft's unordered lists, so that the row is identical on every server.
    pub(crate) fn of(state: &ConfState) -> Self {
        let sorted = |list: &[u64]| {
            let mut list = list.to_vec();
            list.sort_unstable();
            list
        };
        Self {
            voters: sorted(&state.voters),
            learners: sorted(&state.learners),
            voters_outgoing: sorted(&state.voters_outgoing),
            learners_next: sorted(&state.learners_next),
            auto_leave: state.auto_leave,
        }
    }

    pub(crate) fn to_state(&self) -> ConfState {
        ConfState {
            voters: self.voters.clone(),
            learners: self.learners.clone(),
            voters_outgoing: self.voters_outgoing.clone(),
            learners_next: self.learners_next.clone(),
            auto_leave: self.auto_leave,
            ..ConfState::default()
        }
    }
}

/// Its key.
pub(crate) fn key() -> Vec<u8> {
    vec![MEMBERS]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip() {
        let row = MembersRow {
            voters: vec![1, 2, 4],
            learners: vec![5],
            voters_outgoing: vec![1, 2, 3],
            learners_next: vec![],
            auto_leave: true,
        };
        assert_eq!(MembersRow::of(&row.to_state()), row);
        super::super::assert_round_trip(row);
    }
}
