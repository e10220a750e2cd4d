//! Decides on the requests about metadata servers and their shards.

use super::plan::{Plan, Planned, require_level};
use crate::api::Caller;
use crate::cluster::Cluster;
use crate::cluster::context::ClusterContext;
use crate::cluster::servers::membership::{Membership, abandonment, awaits_founders, may_leave, may_replace};
use crate::command::{ClusterCommand, ShardCommand};
use crate::requests::cluster::ServerRequest;
use holdfast_types::{ShardId, Term};
use holdfast_wire::metadata::{MetadataError, Response};

pub(super) fn plan(
    cx: &ClusterContext<'_>,
    membership: &mut Membership,
    from: Caller,
    request: ServerRequest,
) -> Planned {
    let machine = &cx.replica.machine;
    let command = match request {
        ServerRequest::Add { .. } | ServerRequest::AddToShard(_) if awaits_founders(cx.config, machine) => {
            return Err(unregistered());
        }
        ServerRequest::Add { server, address, replaces } => {
            if let Some(old) = replaces {
                may_replace(cx.replica, old)?;
            }
            ClusterCommand::AddServer { server, address, replaces }
        }
        ServerRequest::AddToShard(new) => {
            require_level(cx)?;
            ClusterCommand::Shards(ShardCommand::AddServer(*new))
        }
        ServerRequest::Remove { server } => {
            may_leave(cx.replica, server)?;
            ClusterCommand::RemoveServer { server }
        }
        ServerRequest::AbandonShard { server } => abandonment(cx.replica, server)?,
        ServerRequest::Arrived { server, place } => {
            membership.arrive(server, place);
            return Ok(Plan::Answer(Response::Done));
        }
        ServerRequest::Leads { term } => leads(machine, from, term),
    };
    Ok(Plan::Propose(command))
}

/// The refusal of a request that needs the first servers on record.
pub(super) fn unregistered() -> MetadataError {
    MetadataError::Unavailable { reason: "the metadata servers are still being registered; try again".into() }
}

/// The command that records the term in which a server leads its shard.
fn leads(machine: &Cluster, from: Caller, term: Term) -> ClusterCommand {
    match from {
        Caller::Server(server) if machine.shard_of(server) != ShardId::VOLUMES => {
            ClusterCommand::Shards(ShardCommand::Leads { shard: machine.shard_of(server), term })
        }
        _ => ClusterCommand::ServiceLeads { term },
    }
}
