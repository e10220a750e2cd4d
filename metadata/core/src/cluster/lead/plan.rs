//! What the leader does with a request. The module of the request's subject decides, and `ClusterLead` acts.

use crate::cluster::context::ClusterContext;
use crate::cluster::map::subscribers::Known;
use crate::cluster::nodes::Nodes;
use crate::command::{ClusterCommand, ViewChange};
use crate::replies::leader_is_new;
use crate::requests::cluster::ReplyForm;
use holdfast_types::{GroupId, SessionId, VolumeId};
use holdfast_wire::audit::AuditOrders;
use holdfast_wire::credential::{CredentialId, Scope};
use holdfast_wire::extensions::Extensions;
use holdfast_wire::level::{Feature, Level};
use holdfast_wire::metadata::{Heartbeat, MetadataError, Response};
use holdfast_wire::rate_cap::VolumesInUse;
use holdfast_wire::scheduler::ScheduleRequest;
use std::collections::BTreeSet;

/// A plan, or the error with which the leader refuses the request.
pub(super) type Planned = Result<Plan, MetadataError>;

/// How a request gets its answer.
#[derive(Debug)]
pub(super) enum Plan {
    /// At once.
    Answer(Response),
    /// From the applied state, once this server has confirmed that it leads.
    Read(Read),
    /// From the command's result.
    Propose(ClusterCommand),
    /// Once the command is applied, and the storage nodes have the map of that moment: for these volumes, or for all.
    Enforce(ClusterCommand, Vec<VolumeId>),
    /// With the group's current view, once the change is applied.
    ChangeView(ViewChange),
    /// From the fence for which it now waits.
    AwaitFence,
}

/// What a read is for.
#[derive(Debug)]
pub(super) enum Read {
    Map {
        have: Known,
        wait: bool,
    },
    /// The reply to a heartbeat. It has no extras if the heartbeat had no extensions.
    Heard(ReplyExtras),
    /// The sender seems to be ahead of this server, which only a confirmed leader can tell.
    Ahead(Box<(Heartbeat, Extensions)>),
    View(GroupId),
    Catalog(CatalogRead),
    Snapshots {
        volume: Option<String>,
        name: Option<String>,
        after: VolumeId,
    },
    /// The snapshots that the mount with this session shows.
    Shown {
        parent: SessionId,
    },
    /// Whether a group could be sealed.
    SnapshotGroup(Box<holdfast_wire::snapshot::NewGroup>),
    Credentials {
        after: CredentialId,
        /// Lists only those of node plugins.
        only_nodes: bool,
    },
    Status(ReplyForm),
    Schedules(Box<ScheduleRequest>),
    Moves,
    /// For a registrar, with the candidates that do not answer it.
    Roster {
        registrar: u64,
        silent: BTreeSet<u64>,
    },
    RosterVersion,
}

/// What the extensions of a heartbeat's reply depend on.
#[derive(Debug)]
pub(super) struct ReplyExtras {
    pub(super) in_use: VolumesInUse,
    pub(super) orders: AuditOrders,
}

/// A read of the list of volumes.
#[derive(Debug)]
pub(super) enum CatalogRead {
    All,
    Named(String),
    Page { after: String, limit: u32, scope: Scope },
    Deleted { after: VolumeId },
}

/// Whether this server leads, and has applied all that its predecessors have committed.
pub(super) fn is_ready(cx: &ClusterContext<'_>, nodes: &Nodes) -> bool {
    nodes.is_leading() && cx.replica.is_ready_to_lead()
}

/// Refuses a request for now, unless the leader [`is_ready`].
pub(super) fn require_ready(cx: &ClusterContext<'_>, nodes: &Nodes) -> Result<(), MetadataError> {
    if is_ready(cx, nodes) { Ok(()) } else { Err(leader_is_new()) }
}

/// Refuses a request for now, if the cluster has no feature level yet. It gets one when the pool forms, or from its
/// first host.
pub(super) fn require_level(cx: &ClusterContext<'_>) -> Result<(), MetadataError> {
    if cx.replica.machine.level() >= Level::LOWEST {
        return Ok(());
    }
    Err(MetadataError::Unavailable {
        reason: "the pool is not formed yet: too few storage nodes have registered".into(),
    })
}

/// Refuses a request that needs a higher feature level. A new leader may have yet to apply that level, so its refusal
/// is only for now.
pub(super) fn require_feature(cx: &ClusterContext<'_>, feature: Feature) -> Result<(), MetadataError> {
    match cx.replica.machine.level().require(feature) {
        Ok(()) => Ok(()),
        Err(error) if cx.replica.is_ready_to_lead() => Err(error.into()),
        Err(_) => Err(leader_is_new()),
    }
}
