//! Decides whether the feature level may rise.

use super::plan::{Plan, Planned};
use crate::api::Caller;
use crate::cluster::context::ClusterContext;
use crate::cluster::nodes::Nodes;
use crate::command::ClusterCommand;
use holdfast_types::ServerId;
use holdfast_wire::admin::StoragePlace;
use holdfast_wire::level::Level;
use holdfast_wire::metadata::Response;
use std::collections::BTreeSet;

/// Proposes a higher feature level if every server and node is reachable and supports it. `command` gets the number of
/// members that the cluster has had at this check.
pub(super) fn plan(
    cx: &ClusterContext<'_>,
    nodes: &Nodes,
    to: Level,
    command: impl FnOnce(u64) -> ClusterCommand,
) -> Planned {
    if to <= cx.replica.machine.level() {
        return Ok(Plan::Answer(Response::Done));
    }
    let checked = cx.replica.machine.members_ever() as u64;
    // Every peer that can connect speaks this level. A dead one must not block it, because no removal works below it.
    if to <= Level::LOWEST {
        return Ok(Plan::Propose(command(checked)));
    }
    let live = nodes.liveness(cx);
    let is_heard = |member| match member {
        Caller::Server(id) => cx.replica.hears(id.0),
        Caller::Storage(id) => live.heard().contains_key(&id) && !live.is_silent(id),
        Caller::Client | Caller::Admin | Caller::Issued(_) => false,
    };
    let machine = &cx.replica.machine;
    // Include the voters, because the first leader may not have recorded them yet.
    let voters = cx.replica.members().voters.into_iter().map(|id| Caller::Server(ServerId(id)));
    // A dead node that is being removed will never report its build.
    let is_given_up = |member: &Caller| {
        let Caller::Storage(id) = member else { return false };
        let is_removed = |place| matches!(place, StoragePlace::Leaving { .. }) || machine.hosts.is_lost(*id);
        machine.nodes.get(id).is_some_and(|row| is_removed(row.place) && !row.record.alive)
    };
    let present = machine.present_members().filter(|member| !is_given_up(member));
    let members: BTreeSet<Caller> = present.chain(voters).collect();
    cx.builds.may_raise(to, members.into_iter().map(|member| (member, is_heard(member))))?;
    Ok(Plan::Propose(command(checked)))
}
