//! What the operator and the storage nodes contribute to a restore.

use holdfast_types::{NodeId, ServerId, ShardId, Timestamp};
use holdfast_wire::admin::HeldByNode;
use holdfast_wire::hosts::Host;
use holdfast_wire::inventory::KnownFamilies;
use holdfast_wire::retirement::KeyId;
use holdfast_wire::revocations::Revocations;
use std::collections::BTreeMap;

/// A server that a restore writes.
#[derive(Clone, Debug)]
pub struct Server {
    /// Its id.
    pub id: ServerId,
    /// Where it listens.
    pub address: String,
    /// The incarnation of its new logs.
    pub incarnation: u64,
}

/// The parameters of a restore.
#[derive(Clone, Debug, Default)]
pub struct Plan {
    /// For each shard of volumes, the server that continues as its only voter.
    pub servers: BTreeMap<ShardId, Server>,
    /// Whether to accept those of them that the newest map does not list.
    pub accept_servers: bool,
    /// The hosts that have joined the restore, as the roster is to list them.
    pub hosts: BTreeMap<u64, Host>,
    /// When the backup was made.
    pub created: Timestamp,
    /// The current time.
    pub now: Timestamp,
    /// What each storage node that was asked knows and holds.
    pub held: BTreeMap<NodeId, HeldByNode>,
    /// The newest families that any of them knows.
    pub families: KnownFamilies,
    /// The newest revocations that any of them knows.
    pub revocations: Revocations,
    /// The key that the restored cluster is to sign with, if that is known.
    pub authority: Option<KeyId>,
    /// Whether to accept an unlisted server, and the replica written last for a group whose members are unknown.
    pub accept_unknown: bool,
}
