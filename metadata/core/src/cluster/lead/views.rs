//! Decides on the requests that change views, or report on the storage nodes in them.

use super::plan::{Plan, Read};
use crate::api::Caller;
use crate::cluster::Cluster;
use crate::cluster::context::ClusterContext;
use crate::cluster::nodes::Nodes;
use crate::command::{ClusterCommand, ViewChange, ViewStep};
use crate::requests::cluster::ViewRequest;
use holdfast_types::{Epoch, GroupId};
use holdfast_wire::map::View;
use holdfast_wire::metadata::{MetadataError, Response};

/// A member whose request changes nothing gets the current view.
pub(super) fn plan(cx: &mut ClusterContext<'_>, nodes: &mut Nodes, from: Caller, request: ViewRequest) -> Plan {
    match request {
        ViewRequest::Promote { group, epoch, member } => {
            let view =
                view_at(&cx.replica.machine, group, epoch).filter(|view| from == Caller::Storage(view.primary.node));
            if view.is_some_and(|view| view.syncing.contains(&member)) {
                Plan::ChangeView(ViewChange { group, epoch, steps: vec![ViewStep::Promote { member }] })
            } else {
                Plan::Read(Read::View(group))
            }
        }
        ViewRequest::Evict { group, epoch, member, reporter, silent } => {
            let is_current = view_at(&cx.replica.machine, group, epoch).is_some();
            match is_current.then(|| nodes.evict(cx, group, member, reporter, &silent)).flatten() {
                Some(member) => Plan::ChangeView(ViewChange { group, epoch, steps: vec![ViewStep::Remove { member }] }),
                None => Plan::Read(Read::View(group)),
            }
        }
        ViewRequest::ReportGone { node, incarnations, reporter } => {
            nodes.report_gone(cx, node, &incarnations, reporter);
            Plan::Answer(Response::Done)
        }
        ViewRequest::ReportUnresponsive { member, reporter } => {
            nodes.report_unresponsive(cx, member, reporter);
            Plan::Answer(Response::Done)
        }
        ViewRequest::Leave { node } => {
            Plan::Propose(ClusterCommand::Update { nodes: Vec::new(), views: nodes.leave(cx, node) })
        }
        ViewRequest::PlaceStorage { node, place } => Plan::Propose(ClusterCommand::PlaceStorage { node, place }),
    }
}

/// The answer with a group's current view.
pub(super) fn answer(machine: &Cluster, group: GroupId) -> Result<Response, MetadataError> {
    match machine.groups.get(group) {
        Some(row) => Ok(Response::View { group, view: row.view.clone(), version: machine.version() }),
        None => Err(MetadataError::Invalid { reason: format!("there is no group {}", group.0) }),
    }
}

/// A group's view, if it has this epoch.
fn view_at(machine: &Cluster, group: GroupId, epoch: Epoch) -> Option<&View> {
    let row = machine.groups.get(group)?;
    (row.view.epoch == epoch).then_some(&row.view)
}
