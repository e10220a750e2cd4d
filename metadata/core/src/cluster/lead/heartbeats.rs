//! Passes each part of a storage node's heartbeat to its owner, and builds the reply.

use super::pending::{Pending, Work};
use super::plan::{Plan, Planned, Read, ReplyExtras};
use crate::api::Caller;
use crate::cluster::Cluster;
use crate::cluster::ceilings::auditor::{Auditor, Setting};
use crate::cluster::context::ClusterContext;
use crate::cluster::encryption;
use crate::cluster::fences::Fences;
use crate::cluster::liveness::heard::Extras;
use crate::cluster::nodes::Nodes;
use crate::cluster::timeline::keeper::{Keeper, members_of};
use holdfast_types::NodeId;
use holdfast_wire::audit::AuditOrders;
use holdfast_wire::evidence::NodeEvidence;
use holdfast_wire::extensions::Extensions;
use holdfast_wire::history::Watermark;
use holdfast_wire::level::{Feature, Level};
use holdfast_wire::metadata::{Heartbeat, MetadataError, Response};

/// The parts of the leader that a heartbeat concerns.
pub(super) struct Listeners<'a> {
    pub(super) nodes: &'a mut Nodes,
    pub(super) fences: &'a mut Fences,
    pub(super) auditor: &'a mut Auditor,
    pub(super) timeline: &'a mut Keeper,
    pub(super) pending: &'a mut Pending,
}

impl Listeners<'_> {
    pub(super) fn hear(
        &mut self,
        cx: &mut ClusterContext<'_>,
        mut heartbeat: Heartbeat,
        extensions: Extensions,
    ) -> Planned {
        cx.builds.admit(Caller::Storage(heartbeat.node), cx.replica.machine.level())?;
        let machine = &cx.replica.machine;
        let evidence = extensions.get::<NodeEvidence>();
        let evidence = evidence.map_err(|error| MetadataError::Invalid { reason: error.to_string() })?;
        if is_ahead(machine, evidence.as_ref(), &extensions) {
            return Ok(Plan::Read(Read::Ahead(Box::new((heartbeat, extensions)))));
        }
        let mut extras = Extras::of(&extensions);
        extras.refused_as_plain = encryption::refuse_disks(cx, &mut heartbeat, evidence.as_ref(), &extras.blank);
        let (node, members, journals) = (heartbeat.node, members_of(&heartbeat), extras.journals.clone());
        self.fences.hear(node);
        self.nodes.hear(cx, heartbeat, evidence, extras)?;
        if machine.level().has(Feature::Timelines) {
            self.timeline.hear(machine, &members, &journals);
        }
        let orders = self.audit(cx, node, &extensions);
        let in_use = extensions.get().ok().flatten().unwrap_or_default();
        Ok(Plan::Read(Read::Heard(ReplyExtras { in_use, orders })))
    }

    /// Handles a heartbeat whose sender seemed to be ahead, now that this server has confirmed that it leads.
    pub(super) fn hear_again(
        &mut self,
        cx: &mut ClusterContext<'_>,
        heartbeat: Heartbeat,
        extensions: Extensions,
    ) -> Planned {
        if is_ahead(&cx.replica.machine, extensions.get().ok().flatten().as_ref(), &extensions) {
            self.timeline.hear_witness(extensions.get().ok().flatten());
            return Err(self.nodes.refuse_ahead(&heartbeat, cx.clock.ticks()));
        }
        self.hear(cx, heartbeat, extensions)
    }

    /// Handles what a heartbeat says about the space of volumes.
    fn audit(&mut self, cx: &mut ClusterContext<'_>, node: NodeId, extensions: &Extensions) -> AuditOrders {
        let slack_bytes = cx.config.limits.ceiling_slack_bytes;
        let setting =
            Setting { cluster: &cx.replica.machine, term: cx.replica.term(), now: cx.clock.now(), slack_bytes };
        let orders = self.auditor.hear(setting, node, &extensions.get().ok().flatten().unwrap_or_default());
        if !self.pending.has(Work::Audit)
            && let Some(command) = self.auditor.take_command()
        {
            self.pending.propose_work(cx, Work::Audit, command);
        }
        orders
    }
}

/// Whether a node has seen something that this state lacks.
fn is_ahead(machine: &Cluster, evidence: Option<&NodeEvidence>, extensions: &Extensions) -> bool {
    evidence.is_some_and(|evidence| machine.is_behind(evidence))
        || extensions.get().ok().flatten().is_some_and(|point| !machine.timeline.contains(point))
}

/// The reply to a heartbeat.
pub(super) fn reply(cx: &ClusterContext<'_>, extras: ReplyExtras) -> Response {
    let machine = &cx.replica.machine;
    let (version, now) = (machine.version(), cx.clock.stamp());
    let ReplyExtras { in_use, orders } = extras;
    let mut extensions = Extensions::default();
    if orders != AuditOrders::default() {
        extensions.set(&orders);
    }
    if let Some(rates) = machine.rates_of(&in_use) {
        extensions.set(&rates);
    }
    if machine.level() >= Level::LOWEST {
        extensions.set(&Watermark([cx.replica.applied_end(), cx.volumes_applied]).within(cx.config.shard));
    }
    if let Some(point) = machine.timeline.newest() {
        extensions.set(&point);
    }
    Response::HeardV2 { version, now, level: machine.level(), extensions }
}
