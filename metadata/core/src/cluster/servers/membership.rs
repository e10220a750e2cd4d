//! The part of shard 0's leader in changing the metadata servers: it checks that a change keeps a majority, and records
//! founders, log incarnations and completed changes. See `mod.rs` for the states.

use crate::api::Config;
use crate::cluster::Cluster;
use crate::command::{ClusterCommand, ShardCommand};
use crate::replica::Replica;
use crate::replica::members::Wanted;
use holdfast_types::{ServerId, ShardId};
use holdfast_wire::admin::ServerPlace;
use holdfast_wire::metadata::MetadataError;
use std::collections::{BTreeMap, BTreeSet};

/// What the leader has learned about servers and may still have to record.
#[derive(Debug, Default)]
pub(crate) struct Membership {
    /// Log incarnations learned from peer messages.
    incarnations: BTreeMap<ServerId, u64>,
    /// Membership changes that the leader of the server's own shard has reported as complete there.
    arrived: BTreeMap<ServerId, ServerPlace>,
}

impl Membership {
    /// Remembers the incarnation in a server's message, if the server's row has none yet.
    pub(crate) fn learn(&mut self, machine: &Cluster, server: ServerId, incarnation: u64) {
        if incarnation != 0 && machine.servers.get(&server).is_some_and(|row| row.incarnation == 0) {
            self.incarnations.insert(server, incarnation);
        }
    }

    /// Remembers that the membership of a server's own shard matches its state.
    pub(crate) fn arrive(&mut self, server: ServerId, place: ServerPlace) {
        self.arrived.insert(server, place);
    }

    /// The next command that records something about the servers.
    pub(crate) fn next_command(&mut self, config: &Config, cluster: &Replica<Cluster>) -> Option<ClusterCommand> {
        let machine = &cluster.machine;
        if config.incarnation != 0 && machine.incarnation_of(config.id) == 0 {
            self.incarnations.insert(config.id, config.incarnation);
        }
        if awaits_founders(config, machine) {
            return Some(ClusterCommand::Found { servers: config.servers.clone() });
        }
        let unknown = |(id, _): &(&ServerId, &u64)| machine.servers.get(id).is_some_and(|row| row.incarnation == 0);
        let incarnations: Vec<(ServerId, u64)> =
            self.incarnations.iter().filter(unknown).map(|(id, incarnation)| (*id, *incarnation)).collect();
        if !incarnations.is_empty() {
            return Some(ClusterCommand::Incarnations { incarnations });
        }
        let server = *machine.servers.keys().find(|server| self.is_settled(cluster, **server))?;
        Some(ClusterCommand::ServerSettled { server })
    }

    /// Whether both shards have carried out a server's joining or leaving.
    fn is_settled(&self, cluster: &Replica<Cluster>, server: ServerId) -> bool {
        let machine = &cluster.machine;
        let Some(place) = machine.place(server).filter(|place| *place != ServerPlace::Voter) else { return false };
        self.has_arrived(machine, server, place)
            && self.goal(machine, server, place).is_none_or(|goal| cluster.is_as_wanted(goal))
    }

    /// Whether a server's own shard has carried out its joining or leaving.
    fn has_arrived(&self, machine: &Cluster, server: ServerId, place: ServerPlace) -> bool {
        // No leader reports on a first server that never arrived, or on those of an abandoned shard.
        let is_unfounded = place == ServerPlace::Leaving && machine.voters_of(machine.shard_of(server)).is_empty();
        is_unfounded || self.arrived.get(&server) == Some(&place)
    }

    /// The membership that shard 0 must have by now, as one goal for each server.
    pub(crate) fn wanted(&self, machine: &Cluster) -> Vec<(ServerId, Wanted)> {
        machine.servers.iter().filter_map(|(id, row)| Some((*id, self.goal(machine, *id, row.place)?))).collect()
    }

    fn goal(&self, machine: &Cluster, server: ServerId, place: ServerPlace) -> Option<Wanted> {
        let has_arrived = || self.has_arrived(machine, server, place);
        match place {
            ServerPlace::Joining { replaces } if machine.votes_in_cluster(server) && has_arrived() => {
                Some(Wanted::In(server, replaces))
            }
            ServerPlace::Joining { .. } => Some(Wanted::Member(server)),
            // It has had a vote if a third shard was abandoned.
            ServerPlace::Voter if !machine.votes_in_cluster(server) => Some(Wanted::NoVote(server)),
            // It may have joined as a learner, or a replacement that was cancelled may have removed it.
            ServerPlace::Voter => (!machine.is_replaced(server)).then_some(Wanted::In(server, None)),
            ServerPlace::Leaving => has_arrived().then_some(Wanted::Out(server)),
            ServerPlace::Gone => Some(Wanted::Out(server)),
        }
    }
}

/// The voters on record that are still learners in shard 0, although their shard votes there.
pub(crate) fn unpromoted(cluster: &Replica<Cluster>) -> BTreeSet<ServerId> {
    let machine = &cluster.machine;
    let is_due = |id: &ServerId| machine.place(*id) == Some(ServerPlace::Voter) && machine.votes_in_cluster(*id);
    cluster.members().learners.into_iter().map(ServerId).filter(is_due).collect()
}

/// The voters of a server's shard. With one shard, those of shard 0 are the same, and may be ahead of the record.
fn voters_beside(cluster: &Replica<Cluster>, server: ServerId) -> Vec<ServerId> {
    let machine = &cluster.machine;
    if machine.is_sharded() {
        return machine.voters_of(machine.shard_of(server));
    }
    cluster.members().voters.into_iter().map(ServerId).collect()
}

/// The command that abandons a server's shard. The server must be its last, or one of so many lost ones that the shard
/// cannot change its members.
pub(crate) fn abandonment(cluster: &Replica<Cluster>, server: ServerId) -> Result<ClusterCommand, MetadataError> {
    let machine = &cluster.machine;
    let shard = machine.shard_of(server);
    // A leaving server votes until the others have agreed that it has left.
    let voters = machine.servers_of(shard).filter(|(_, row)| !matches!(row.place, ServerPlace::Joining { .. }));
    let voters: Vec<ServerId> = voters.map(|(id, _)| id).collect();
    let heard = voters.iter().filter(|id| cluster.hears(id.0)).count();
    let is_stranded = !cluster.hears(server.0) && heard * 2 <= voters.len();
    let is_last = machine.servers_of(shard).count() == 1;
    if shard == ShardId::VOLUMES || machine.holds_data(shard) {
        return Err(MetadataError::Invalid { reason: format!("metadata shard {} is in use", shard.0) });
    }
    if !voters.contains(&server) || !(is_stranded || is_last) {
        let reason = format!("metadata shard {} can go on without server {}; remove only that", shard.0, server.0);
        return Err(MetadataError::Invalid { reason });
    }
    if !is_stranded && machine.is_purging(shard) {
        let reason = format!("metadata shard {} is still purging volumes; try again later", shard.0);
        return Err(MetadataError::Unavailable { reason });
    }
    Ok(ClusterCommand::Shards(ShardCommand::Abandon { shard }))
}

/// Checks that removing a server leaves a reachable majority.
pub(crate) fn may_leave(cluster: &Replica<Cluster>, server: ServerId) -> Result<(), MetadataError> {
    let voters: Vec<ServerId> = voters_beside(cluster, server).into_iter().filter(|id| *id != server).collect();
    let heard = voters.iter().filter(|id| cluster.hears(id.0)).count();
    if !voters.is_empty() && heard * 2 <= voters.len() {
        let reason = format!(
            "only {heard} of the {} remaining servers are reachable, which is no majority. Start the others, \
             or replace them first",
            voters.len()
        );
        return Err(MetadataError::Invalid { reason });
    }
    Ok(())
}

/// Checks for a reachable majority after a replacement. The voter count is unchanged, and the newcomer counts.
pub(crate) fn may_replace(cluster: &Replica<Cluster>, old: ServerId) -> Result<(), MetadataError> {
    let voters = voters_beside(cluster, old);
    let heard = voters.iter().filter(|id| **id != old && cluster.hears(id.0)).count() + 1;
    let voters = voters.len();
    if heard * 2 <= voters {
        let reason = format!(
            "with the new server, only {heard} of {voters} would be reachable, which is no majority. Start \
             the others first"
        );
        return Err(MetadataError::Invalid { reason });
    }
    Ok(())
}

/// Whether every reachable voter's incarnation is recorded. That is briefly false after a cluster forms.
pub(crate) fn are_servers_on_record(config: &Config, cluster: &Replica<Cluster>) -> bool {
    config.incarnation == 0 || cluster.voters_heard().into_iter().all(|id| cluster.machine.incarnation_of(id) != 0)
}

/// Whether the founders have yet to be recorded. No server may be added before, because they go only into an empty table.
pub(crate) fn awaits_founders(config: &Config, machine: &Cluster) -> bool {
    machine.servers.is_empty() && !config.servers.is_empty()
}
