//! Decides on the requests about moving volumes.

use super::plan::{Plan, Planned, Read, require_ready};
use crate::cluster::context::ClusterContext;
use crate::cluster::deleted::retention::Retention;
use crate::cluster::moves::move_guard::{MoveGuard, MoverVerdict};
use crate::cluster::moves::move_plan;
use crate::cluster::nodes::Nodes;
use crate::command::{ClusterCommand, MoveCommand};
use crate::requests::cluster::MovesRequest;
use holdfast_wire::metadata::Response;

pub(super) fn plan(
    cx: &ClusterContext<'_>,
    guard: &mut MoveGuard,
    nodes: &Nodes,
    retention: &Retention,
    request: MovesRequest,
) -> Planned {
    require_ready(cx, nodes)?;
    let command = match request {
        MovesRequest::List => return Ok(Plan::Read(Read::Moves)),
        MovesRequest::Begin { volume, labels_version, destination, nonce } => {
            let create = move_plan::create_copy(nodes.liveness(cx), cx.shards, volume, &destination, nonce)?;
            MoveCommand::Begin { volume, labels_version, nonce, create: create.map(Box::new) }
        }
        MovesRequest::Change { volume, change } => match guard.screen(cx, nodes.liveness(cx), volume, change)? {
            MoverVerdict::Propose(change) => MoveCommand::Change { volume, change, clock_ms: retention.clock_ms(cx) },
            MoverVerdict::Decline(status) => return Ok(Plan::Answer(Response::Moves(vec![*status]))),
        },
    };
    Ok(Plan::Propose(ClusterCommand::Move(command)))
}
