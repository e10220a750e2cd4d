//! Shard 0's rows about groups whose data an operator has given up. Feature level 4.

use super::{Key, Row};
use holdfast_types::{Epoch, GroupId, ShardId};
use serde::{Deserialize, Serialize};

/// Unmarked groups.
pub(crate) const UNMARKED: u8 = 0x5e;

/// A group in which a shard has yet to mark what its files have lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UnmarkedRow {
    /// The epoch in which it restarted. It tells one loss from the next.
    pub(crate) epoch: Epoch,
}

impl Row for UnmarkedRow {}

/// Key of a shard's row about a group.
pub(crate) fn key(shard: ShardId, group: GroupId) -> Vec<u8> {
    Key::of(UNMARKED).number(shard.0.into()).number(group.0.into()).done()
}
