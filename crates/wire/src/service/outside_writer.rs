//! Outside writers: the clients that fill a volume on the cluster's behalf.
//!
//! Each run of one is an *attempt*, which shard 0 numbers. The writer names its attempt in each session, as the
//! generation of its instance, and in each snapshot, as a label. So shard 0 can refuse a writer that was replaced and
//! still runs.

use crate::metadata::ClientRecord;
use crate::snapshot::Snapshot;
use crate::{moves, standby};

/// A kind of outside writer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutsideWriter {
    /// Fills a [standby].
    Follower,
    /// Fills the copy of a volume that [moves].
    Mover,
}

impl OutsideWriter {
    /// Every kind.
    pub const ALL: [Self; 2] = [Self::Follower, Self::Mover];

    /// The writer that a client claims to be.
    pub fn of(client: &ClientRecord) -> Option<Self> {
        Self::ALL.into_iter().find(|writer| writer.instance() == client.instance)
    }

    /// The instance of its sessions.
    pub fn instance(self) -> &'static str {
        match self {
            Self::Follower => standby::FOLLOWER_INSTANCE,
            Self::Mover => moves::MOVER_INSTANCE,
        }
    }

    /// The attempt in which it took a snapshot, if it did.
    pub fn attempt_of(self, snapshot: &Snapshot) -> Option<u64> {
        match self {
            Self::Follower => standby::attempt_of(snapshot),
            Self::Mover => moves::attempt_of(snapshot),
        }
    }
}
