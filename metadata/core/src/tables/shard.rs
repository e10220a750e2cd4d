//! Shard 0's rows about the shards after the first, and their servers. Feature level 3.

use super::{Key, Row};
use holdfast_types::{ServerId, ShardId, Term};
use serde::{Deserialize, Serialize};

/// Shards.
pub(crate) const SHARD: u8 = 0x50;
/// The shards of servers.
pub(crate) const HOLDER: u8 = 0x51;

/// A shard whose first server has arrived. The row is permanent, so that its number is never reused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ShardRow {
    /// The newest known term of its leader, which purges and trims chunks.
    pub(crate) service_term: Term,
}

impl Row for ShardRow {}

/// The shard that a server holds. A server without this row holds shard 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HolderRow {
    pub(crate) shard: ShardId,
}

impl Row for HolderRow {}

/// Key of a shard.
pub(crate) fn key(shard: ShardId) -> Vec<u8> {
    Key::of(SHARD).number(shard.0.into()).done()
}

/// Key of a server's shard.
pub(crate) fn holder(server: ServerId) -> Vec<u8> {
    Key::of(HOLDER).number(server.0).done()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip() {
        super::super::assert_round_trip(ShardRow { service_term: Term(4) });
        super::super::assert_round_trip(HolderRow { shard: ShardId(2) });
    }
}
