//! This server's dealings with the other metadata servers: whose messages count, which addresses the shell must know,
//! and the changes of both shards' Raft membership.

use crate::admission::ServerAdmission;
use crate::api::{Config, Effect, ticks};
use crate::cluster::Cluster;
use crate::cluster::lead::ClusterLead;
use crate::cluster::servers::is_gone;
use crate::forwards::{Forwards, ShardRequest};
use crate::replica::Replica;
use crate::volumes::Volumes;
use bytes::Bytes;
use holdfast_types::{LogIndex, MapVersion, ServerId, ShardId};
use holdfast_wire::admin::ServerPlace;
use holdfast_wire::peer::PeerMessage;
use std::collections::BTreeMap;
use std::time::Duration;

/// Ticks between the leaders' membership checks.
const LOOK_TICKS: u64 = ticks(Duration::from_millis(200));
const LOG_LOST: &str = "this server's log is not the one that the cluster registered: the original log is lost";

/// Who has sent a message, and for which log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Addressing {
    pub(crate) from: ServerId,
    pub(crate) shard: ShardId,
    pub(crate) from_incarnation: u64,
    /// This server's incarnation, as the sender knows it.
    pub(crate) to_incarnation: u64,
}

/// What the core has told the shell about the cluster's servers.
#[derive(Debug, Default)]
pub(crate) struct Peers {
    /// Whether the core has told the shell to stop this server.
    stopped: bool,
    /// The server list last computed for the shell.
    told: BTreeMap<ServerId, String>,
    /// The local map version and the peer's index that it was computed from.
    told_version: (MapVersion, LogIndex),
}

impl Peers {
    /// Whether to accept a Raft message with these sender and receiver incarnations.
    ///
    /// This server's applied state may be stale, but a recorded incarnation never changes.
    pub(crate) fn is_known(
        &mut self,
        config: &Config,
        cluster: &Replica<Cluster>,
        volumes: &Replica<Volumes>,
        addressing: Addressing,
        out: &mut Vec<Effect>,
    ) -> bool {
        let Addressing { from, shard, from_incarnation, to_incarnation } = addressing;
        let takes_part = if shard == ShardId::CLUSTER { cluster.has_member(from) } else { volumes.has_member(from) };
        // Ignore a removed server's claim: it may remember this server's incarnation from before a restore.
        let is_out = cluster.machine.servers.get(&from).is_some_and(is_gone) && !takes_part;
        if !is_out && to_incarnation != 0 && config.incarnation != 0 && to_incarnation != config.incarnation {
            if !cluster.machine.servers.is_empty() && !cluster.machine.servers.contains_key(&from) {
                // The sender joined after the backup that this server was restored from. A server that really lost its
                // log would have an empty table and know no servers.
                return false;
            }
            self.stop(LOG_LOST, out);
            return false;
        }
        let Some(row) = cluster.machine.servers.get(&from) else { return true };
        let stranger = if is_out {
            Some(0)
        } else {
            (from_incarnation != 0 && row.incarnation != 0 && from_incarnation != row.incarnation)
                .then_some(row.incarnation)
        };
        if let Some(incarnation) = stranger {
            let message = PeerMessage::Stranger { incarnation };
            out.push(Effect::Send { to: from, message });
            return false;
        }
        true
    }

    /// Handles another server's notice that the cluster refuses this one.
    pub(crate) fn refused(
        &mut self,
        config: &Config,
        cluster: &Replica<Cluster>,
        from: ServerId,
        incarnation: u64,
        out: &mut Vec<Effect>,
    ) {
        if cluster.machine.servers.get(&from).is_some_and(is_gone) {
            // As far as this server knows, the sender is the one that was removed.
            return;
        }
        if incarnation == 0 {
            self.stop("this server was removed from the cluster", out);
        } else if config.incarnation != 0 && incarnation != config.incarnation {
            self.stop(LOG_LOST, out);
        }
    }

    /// Stops this server if it holds another shard than the cluster has on record for it.
    pub(crate) fn check_shard(&mut self, config: &Config, cluster: &Cluster, out: &mut Vec<Effect>) {
        let recorded = cluster.shard_of(config.id);
        if cluster.servers.contains_key(&config.id) && recorded != config.shard {
            let reason = format!("this server was added to shard {}, but holds shard {}", recorded.0, config.shard.0);
            self.stop(&reason, out);
        }
    }

    fn stop(&mut self, reason: &str, out: &mut Vec<Effect>) {
        if !std::mem::replace(&mut self.stopped, true) {
            out.push(Effect::Stop { reason: reason.into() });
        }
    }

    /// Sends the shell the server addresses when they change.
    pub(crate) fn tell_addresses(
        &mut self,
        cluster: &Replica<Cluster>,
        admission: &ServerAdmission,
        out: &mut Vec<Effect>,
    ) {
        let (known_at, known) = admission.addresses_beyond(cluster.applied_index());
        let version = (cluster.machine.version(), known_at);
        if version == self.told_version {
            return;
        }
        let mut addresses = cluster.machine.addresses();
        addresses.extend(known.iter().cloned());
        if !addresses.is_empty() && addresses != self.told {
            let gone = cluster.machine.servers.iter().filter(|(_, row)| is_gone(row));
            let gone = gone.map(|(id, row)| (*id, row.address.clone())).collect();
            // Insert first: this step may have answered a server that the shell does not know yet.
            out.insert(0, Effect::Servers { servers: addresses.clone().into_iter().collect(), gone });
        }
        self.told = addresses;
        self.told_version = version;
    }
}

/// Advances membership changes in the shards that this server leads. Called on every tick.
pub(crate) fn drive_membership(
    config: &Config,
    lead: &ClusterLead,
    cluster: &mut Replica<Cluster>,
    volumes: &mut Replica<Volumes>,
    forwards: &mut Forwards,
    tick: u64,
    out: &mut Vec<Effect>,
) {
    if !tick.is_multiple_of(LOOK_TICKS) {
        return;
    }
    ask_whether_removed(config, cluster, volumes, out);
    let wanted = cluster.machine.wanted(volumes.shard);
    if cluster.is_leader() {
        cluster.drive_members(&lead.wanted(&cluster.machine));
    }
    volumes.drive_members(&wanted);
    // Only a shard's leader reports what is complete there. A follower's applied state may predate the server's arrival.
    if !volumes.are_members_durable() {
        return;
    }
    for (server, goal) in wanted {
        if let Some(place) = cluster.machine.place(server).filter(|place| *place != ServerPlace::Voter)
            && volumes.is_as_wanted(goal)
        {
            forwards.ask(ShardRequest::Arrived(server, place), cluster, tick, out);
        }
    }
}

/// Adds the receiver's incarnation to each Raft message.
pub(crate) fn add_incarnations(cluster: &Cluster, out: &mut [Effect]) {
    for effect in out {
        if let Effect::Send { to, message: PeerMessage::Raft { to_incarnation, .. } } = effect {
            *to_incarnation = cluster.incarnation_of(*to);
        }
    }
}

/// Asks the voters whether this server was removed, by sending them an empty Raft message. It has to ask, because
/// no leader sends a removed server the entry that removed it.
fn ask_whether_removed(config: &Config, cluster: &Replica<Cluster>, volumes: &Replica<Volumes>, out: &mut Vec<Effect>) {
    let me = config.id;
    let members = cluster.members();
    if members.voters.is_empty() || cluster.has_member(me) || volumes.has_member(me) {
        return;
    }
    for to in members.voters.into_iter().map(ServerId) {
        let shard = ShardId::CLUSTER;
        let from_incarnation = config.incarnation;
        let message = PeerMessage::Raft { shard, from_incarnation, to_incarnation: 0, bytes: Bytes::new() };
        out.push(Effect::Send { to, message });
    }
}
