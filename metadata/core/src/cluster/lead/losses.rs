//! The leader's work on data that an operator gives up: it restarts the blocked groups, and follows the marks of their
//! lost blocks until the storage nodes have counted them.

use super::pending::Pending;
use super::plan::{Plan, Planned};
use crate::api::Caller;
use crate::cluster::context::ClusterContext;
use crate::cluster::liveness::Liveness;
use crate::cluster::moves::move_guard::MoveGuard;
use crate::cluster::nodes::Nodes;
use crate::cluster::nodes::steps::blocked_groups;
use crate::command::{ClusterCommand, LossCommand, ViewChange};
use holdfast_types::{Epoch, GroupId, Term};
use holdfast_wire::evidence::Risk;
use holdfast_wire::metadata::MetadataError;
use std::collections::BTreeMap;

/// The groups whose given-up data was marked under this leader.
#[derive(Debug, Default)]
pub(super) struct MarkedGroups {
    /// The tick of each group's last report.
    reported: BTreeMap<GroupId, u64>,
}

impl MarkedGroups {
    /// Handles the report of a shard's leader that it has marked these groups.
    pub(super) fn report(
        &mut self,
        cx: &ClusterContext<'_>,
        from: Caller,
        term: Term,
        groups: Vec<(GroupId, Epoch)>,
    ) -> Planned {
        let machine = &cx.replica.machine;
        let Caller::Server(server) = from else {
            return Err(MetadataError::Invalid { reason: "the request names no volume".into() });
        };
        let shard = machine.shard_of(server);
        self.reported.extend(groups.iter().map(|(group, _)| (*group, cx.clock.ticks())));
        Ok(Plan::Propose(ClusterCommand::Loss(LossCommand::Marked { shard, term, groups })))
    }

    /// The groups whose primaries have sent no heartbeat since, so that no report counts their marks yet.
    pub(super) fn uncounted(&self, live: Liveness<'_>) -> Vec<GroupId> {
        let heard = |group| live.heard().get(&live.machine.groups.get(group)?.view.primary.node);
        let is_uncounted = |(group, tick): &(&GroupId, &u64)| heard(**group).is_some_and(|heard| heard.tick <= **tick);
        self.reported.iter().filter(is_uncounted).map(|(group, _)| *group).collect()
    }
}

/// Restarts the groups that wait for an operator, if their recovery risks no more than `risk`.
pub(super) fn recover_groups(
    cx: &mut ClusterContext<'_>,
    pending: &mut Pending,
    move_guard: &mut MoveGuard,
    nodes: &Nodes,
    risk: Risk,
) -> Planned {
    let blocked = blocked_groups(nodes.liveness(cx), cx.replica.machine.groups.iter());
    let accepted: Vec<_> = blocked.filter(|(_, why)| why.risk <= risk).collect();
    let lost = accepted.iter().filter(|(_, why)| why.risk == Risk::DataLoss);
    let lost: Vec<GroupId> = lost.map(|(change, _)| change.group).collect();
    // First in the log, so that no switch comes between the loss and the cancellation.
    let cancellations = move_guard.cancel_damaged(cx, &lost);
    pending.cancel_moves(cx, cancellations);
    let views: Vec<ViewChange> = accepted.into_iter().map(|(change, _)| change).collect();
    if !lost.is_empty() {
        return Ok(Plan::Propose(ClusterCommand::Loss(LossCommand::GiveUp { views, lost })));
    }
    Ok(Plan::Propose(ClusterCommand::Update { nodes: Vec::new(), views }))
}
