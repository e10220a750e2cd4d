//! The work of shard 0's leader: requests, fences that wait for storage nodes, and map subscribers.
//!
//! All state here is in memory and starts empty on each new leader. Anything that must survive is in the log.

use super::Cluster;
use super::attempts::move_rules;
use super::ceilings::auditor::{Auditor, Setting};
use super::context::ClusterContext;
use super::credentials::uptime::Uptime;
use super::deleted::retention::Retention;
use super::fences::Fences;
use super::hosts::host_contacts::{HostContacts, hosts_of_sessions};
use super::liveness::heard::{Extras, Heard};
use super::map::subscribers::{Known, Part, Subscribers};
use super::moves::move_guard::{self, Cancellations, MoveGuard, Verdict};
use super::moves::move_plan;
use super::nodes::status::with_sessions;
use super::nodes::steps::blocked_groups;
use super::nodes::{Nodes, growth};
use super::parameters::NewVolume;
use super::schedules::runs::Now;
use super::schedules::scheduling;
use super::servers::membership::{
    Membership, abandonment, are_servers_on_record, awaits_founders, may_leave, may_replace,
};
use super::servers::shard_choice;
use crate::api::{Caller, ticks};
use crate::command::{
    AccessCommand, ClusterCommand, Command, HostCommand, LossCommand, MoveCommand, ShardCommand, SnapshotCommand,
    ViewChange, ViewStep,
};
use crate::health::Observation;
use crate::replica::members::Wanted;
use crate::replica::{Event, Outcome, Replica, Token};
use crate::replies::{Asker, Waiter};
use holdfast_types::{Epoch, GroupId, NodeId, ServerId, ShardId, Term, VolumeId};
use holdfast_wire::admin::{RebuildStatus, StoragePlace};
use holdfast_wire::audit::AuditOrders;
use holdfast_wire::credential::{CredentialId, Role, Scope};
use holdfast_wire::deletion::Reclaimable;
use holdfast_wire::events::ClusterEvent;
use holdfast_wire::evidence::{NodeEvidence, Risk};
use holdfast_wire::extensions::Extensions;
use holdfast_wire::history::Watermark;
use holdfast_wire::hosts::{HostAnswer, HostRequest};
use holdfast_wire::level::{Feature, Level};
use holdfast_wire::loss::LossRequest;
use holdfast_wire::map::View;
use holdfast_wire::metadata::{Heartbeat, MetadataError, Request, Response};
use holdfast_wire::moves::{Move, MoveRequest};
use holdfast_wire::pools::Placement;
use holdfast_wire::rate_cap::VolumesInUse;
use holdfast_wire::reach::PathReport;
use holdfast_wire::scheduler::ScheduleRequest;
use holdfast_wire::snapshot::SnapshotRequest;
use holdfast_wire::upgrade::ClusterStatusV2;
use holdfast_wire::volume::check_new_volume_name;
use std::collections::{BTreeMap, BTreeSet};

/// Ticks between two scans for credentials that expire.
const AGE_TICKS: u64 = 10;
/// Ticks between two looks at the recorded uptime. An election can lose that much of it.
const WATCH_TICKS: u64 = 4;

/// What a proposed command is for.
#[derive(Debug)]
enum Purpose {
    /// Its result answers a request.
    Answer(Asker),
    /// Once it is applied, the caller gets the group's current view.
    ShowView(Asker, GroupId),
    /// Once it is applied, the caller waits until the storage nodes have the map of that moment.
    Enforce(Waiter, Option<VolumeId>),
    /// The leader's own work.
    Own(Work),
    /// The leader cancels the move with this copy, or records that it has.
    CancelMove(VolumeId),
}

/// The kinds of the leader's own commands. At most one of each kind is in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Work {
    Fence,
    Nodes,
    VolumeGone,
    Servers,
    Events,
    Retention,
    Age,
    Snapshot,
    Schedules,
    Audit,
}

/// What a read is for.
#[derive(Debug)]
enum ReadFor {
    Map {
        waiter: Waiter,
        have: Known,
        wait: bool,
    },
    Heard(Asker),
    HeardV2 {
        asker: Asker,
        node: NodeId,
        in_use: VolumesInUse,
        orders: AuditOrders,
    },
    /// The sender seems to be ahead of this server, which only a confirmed leader can tell.
    Ahead(Asker, Box<(Heartbeat, NodeEvidence)>),
    View(Asker, GroupId),
    Volumes(Asker),
    Volume(Asker, String),
    Deleted {
        asker: Asker,
        after: VolumeId,
    },
    Snapshots {
        asker: Asker,
        volume: Option<String>,
        name: Option<String>,
        after: VolumeId,
    },
    VolumesAfter {
        asker: Asker,
        after: String,
        limit: u32,
        scope: Scope,
    },
    Credentials {
        asker: Asker,
        after: CredentialId,
        /// Lists only those of node plugins.
        only_nodes: bool,
    },
    Status(Asker),
    StatusV2(Asker),
    Schedules(Asker, Box<ScheduleRequest>),
    Moves(Asker),
    /// For a registrar, with the candidates that do not answer it.
    Roster(Asker, u64, BTreeSet<u64>),
    RosterVersion(Asker),
}

/// The in-memory state of shard 0's leader.
#[derive(Debug, Default)]
pub(crate) struct ClusterLead {
    purposes: BTreeMap<Token, Purpose>,
    /// The groups whose given-up data was marked under this leader, with the tick of the last report.
    marked: BTreeMap<GroupId, u64>,
    /// The shards of the new families whose commands are in flight.
    placed: BTreeMap<Token, ShardId>,
    reads: BTreeMap<Token, ReadFor>,
    in_flight: BTreeSet<Work>,
    fences: Fences,
    subscribers: Subscribers,
    nodes: Nodes,
    membership: Membership,
    hosts: HostContacts,
    retention: Retention,
    move_guard: MoveGuard,
    uptime: Uptime,
    auditor: Auditor,
    /// The next drive looks for a volume whose removal is complete.
    may_forget_volume: bool,
    /// The names of the credentials that have expired, until the monitor takes them.
    expired: Vec<String>,
}

impl ClusterLead {
    /// The number of requests waiting for fences.
    pub(crate) fn fences_waiting(&self) -> usize {
        self.fences.waiters().len()
    }

    /// Each storage node's last heartbeat, or `None` if this server does not lead.
    pub(crate) fn heard(&self) -> Option<&BTreeMap<NodeId, Heard>> {
        self.nodes.heard()
    }

    /// Whether a storage node that is about to stop is still in a view.
    pub(crate) fn is_node_leaving(&self, machine: &Cluster) -> bool {
        self.nodes.is_any_leaving(machine)
    }

    /// The rebuild's progress, up to a second old. `None` if this server does not lead.
    pub(crate) fn rebuild_status(&self) -> Option<RebuildStatus> {
        self.nodes.rebuild_status()
    }

    /// Takes the names of the credentials that have expired under this leader.
    pub(crate) fn take_expired(&mut self) -> Vec<String> {
        std::mem::take(&mut self.expired)
    }

    /// Notes the arrival of a storage node's heartbeat, whether or not this server leads.
    pub(crate) fn overhear(&mut self, node: NodeId, tick: u64) {
        self.nodes.overhear(node, tick);
    }

    /// Takes a report on the paths to storage nodes.
    pub(crate) fn hear_paths(&mut self, tick: u64, from: Caller, report: PathReport) {
        self.nodes.hear_paths(tick, from, report);
    }

    /// Takes the log incarnation from another server's message.
    pub(crate) fn hear_server(&mut self, machine: &Cluster, server: ServerId, incarnation: u64) {
        self.membership.learn(machine, server, incarnation);
    }

    /// The changes of shard 0's Raft configuration that are due.
    pub(crate) fn wanted(&self, machine: &Cluster) -> Vec<(ServerId, Wanted)> {
        self.membership.wanted(machine)
    }

    /// Handles a request that is valid and allowed.
    pub(crate) fn request(&mut self, cx: &mut ClusterContext<'_>, waiter: Waiter, from: Caller, request: Request) {
        let asker = waiter.asker;
        let is_storage = matches!(from, Caller::Storage(_));
        let needs_map = matches!(request, Request::OpenSession { .. })
            || is_storage && matches!(request, Request::GetMap { .. } | Request::GetMapV2 { .. });
        if let Some(error) = self.nodes.rolled_back(cx.clock.ticks()).filter(|_| needs_map) {
            return cx.refuse(asker, error);
        }
        // Servers send no request that uses these two.
        let by = from.credential().unwrap_or(CredentialId(0));
        let scope = |cx: &ClusterContext<'_>| cx.replica.machine.credentials.get(by).map(|row| row.scope.clone());
        match request {
            Request::OpenSession { volume, client, read_only, nonce }
                if cx.replica.machine.level().has(Feature::Credentials) =>
            {
                let command = AccessCommand::OpenSession { by, volume, client, read_only, nonce };
                self.propose_access(cx, waiter, command);
            }
            Request::CreateVolume { name, limits, open, labels } if matches!(scope(cx), Some(Scope::Node { .. })) => {
                self.propose_access(cx, waiter, AccessCommand::CreateNodeVolume { by, name, limits, open, labels });
            }
            Request::CreateCredential(new) => {
                let uptime_ms = self.uptime.read(&cx.replica.machine.credentials, cx.clock.now());
                self.propose_access(cx, waiter, AccessCommand::Create { by, new, uptime_ms });
            }
            Request::RevokeCredential { name } => self.propose_access(cx, waiter, AccessCommand::Revoke { by, name }),
            Request::PublishVolume { volume, node, publication, if_label } => {
                self.propose_access(cx, waiter, AccessCommand::SetPublication { volume, node, publication, if_label });
            }
            Request::BindSession { session, credential } => {
                self.propose_access(cx, waiter, AccessCommand::Bind { session, credential });
            }
            Request::ListCredentials { after } => {
                let only_nodes = scope(cx) == Some(Scope::Provisioner);
                self.read(cx, ReadFor::Credentials { asker, after, only_nodes });
            }
            Request::OpenSession { volume, client, read_only, nonce } => {
                self.propose_for(cx, asker, ClusterCommand::OpenSession { volume, client, read_only, nonce });
            }
            Request::CreateVolume { name, limits, open, labels } => {
                let new = NewVolume { name: &name, limits, open, labels: &labels };
                self.create_volume(cx, asker, new, &Placement::default());
            }
            Request::CreateReplicated { name, limits, open, labels, replicas } => {
                let new = NewVolume { name: &name, limits, open, labels: &labels };
                self.create_volume(cx, asker, new, &Placement::of_replicas(Some(replicas)));
            }
            Request::CreateInPool { name, limits, open, labels, pool, replicas } => {
                let new = NewVolume { name: &name, limits, open, labels: &labels };
                self.create_volume(cx, asker, new, &Placement { pool: Some(pool), replicas });
            }
            Request::SetOpenPolicy { name, open } => {
                self.propose_for(cx, asker, ClusterCommand::SetOpenPolicy { name, open });
            }
            Request::LabelVolume { volume, version, labels } => {
                self.propose_for(cx, asker, ClusterCommand::LabelVolume { volume, version, labels });
            }
            Request::DescribeVolume { name } => self.read(cx, ReadFor::Volume(asker, name)),
            Request::DescribeVolumes { after, limit } => {
                let scope = scope(cx).expect("its role was checked");
                self.read(cx, ReadFor::VolumesAfter { asker, after, limit, scope });
            }
            Request::LimitVolume { name, limits } => {
                self.propose_for(cx, asker, ClusterCommand::LimitVolume { name, limits });
            }
            Request::DeleteVolume { name, seen } if !cx.replica.machine.level().has(Feature::RetainedVolumes) => {
                self.propose_for(cx, asker, ClusterCommand::DeleteVolume { name, seen });
            }
            Request::DeleteVolume { name, seen } => {
                let clock_ms = self.retention.clock_ms(cx);
                self.propose_for(cx, asker, ClusterCommand::RetainVolume { name, seen, clock_ms });
            }
            Request::Snapshot(request) => self.snapshot_request(cx, waiter, *request),
            Request::Schedule(request) => self.schedule_request(cx, waiter, request),
            Request::Move(request) => {
                if let Err(error) = self.move_request(cx, asker, *request) {
                    cx.refuse(asker, error);
                }
            }
            Request::ListDeleted { after } => self.read(cx, ReadFor::Deleted { asker, after }),
            Request::UndeleteVolume { volume, name } => {
                // A volume of release 0.1.0 may get its old name back, even if a new volume may not have that name.
                let was = cx.replica.machine.deleted.rows().get(&volume).map(|row| &row.entry.record.name);
                match check_new_volume_name(&name) {
                    Err(reason) if was != Some(&name) => cx.refuse(asker, MetadataError::Invalid { reason }),
                    _ => self.propose_on_deleted(cx, asker, ClusterCommand::UndeleteVolume { volume, name }),
                }
            }
            Request::PurgeVolume { volume } => {
                self.propose_on_deleted(cx, asker, ClusterCommand::PurgeVolume { volume })
            }
            Request::SetRetention { seconds } => {
                self.propose_on_deleted(cx, asker, ClusterCommand::SetRetention { seconds });
            }
            Request::FenceSession { session } => {
                let volume = cx.shards.session(session).map(|(volume, _)| volume);
                if let Err(error) = self.fences.add(cx.replica, waiter, session, volume) {
                    cx.refuse(asker, error);
                }
            }
            Request::GetMap { have, wait } | Request::GetMapV2 { have, wait } => {
                let part = match request {
                    Request::GetMapV2 { .. } => Part::Access,
                    // Only a mount follows the map. A tool fetches it once.
                    _ if !is_storage && (wait || have.0 > 0) => Part::Routes,
                    _ => Part::Sessions,
                };
                self.read(cx, ReadFor::Map { waiter, have: Known { version: have, part }, wait });
            }
            Request::Heartbeat(heartbeat) => self.heartbeat(cx, asker, heartbeat, None),
            Request::HeartbeatV2 { heartbeat, extensions } => self.heartbeat(cx, asker, heartbeat, Some(extensions)),
            Request::RaiseLevel { to } => {
                self.raise_level(cx, asker, to, |checked| ClusterCommand::RaiseLevel { to, checked });
            }
            Request::Hosts(request) => self.host_request(cx, asker, request),
            Request::RecoverGroups { risk } => self.recover_groups(cx, asker, risk),
            Request::Loss(request) => self.loss_request(cx, asker, from, *request),
            Request::Promote { group, epoch, member } => {
                let view = view_at(&cx.replica.machine, group, epoch)
                    .filter(|view| from == Caller::Storage(view.primary.node));
                if view.is_some_and(|view| view.syncing.contains(&member)) {
                    self.change_view(cx, asker, ViewChange { group, epoch, steps: vec![ViewStep::Promote { member }] });
                } else {
                    self.show_view(cx, asker, group);
                }
            }
            Request::Evict { group, epoch, member, reporter, silent } => {
                let is_current = view_at(&cx.replica.machine, group, epoch).is_some();
                if let Some(member) =
                    is_current.then(|| self.nodes.evict(cx, group, member, reporter, &silent)).flatten()
                {
                    self.change_view(cx, asker, ViewChange { group, epoch, steps: vec![ViewStep::Remove { member }] });
                } else {
                    self.show_view(cx, asker, group);
                }
            }
            Request::ReportGone { node, incarnations, reporter } => {
                self.nodes.report_gone(cx, node, &incarnations, reporter);
                cx.answer(asker, None, Ok(Response::Done));
            }
            Request::ReportUnresponsive { member, reporter } => {
                self.nodes.report_unresponsive(cx, member, reporter);
                cx.answer(asker, None, Ok(Response::Done));
            }
            Request::LeaveViews { node } => {
                let views = self.nodes.leave(cx, node);
                self.propose_for(cx, asker, ClusterCommand::Update { nodes: Vec::new(), views });
            }
            Request::AddServer { .. } | Request::AddToShard(_) if awaits_founders(cx.config, &cx.replica.machine) => {
                cx.refuse(asker, unregistered());
            }
            Request::AddServer { server, address, replaces } => {
                match replaces.map(|old| may_replace(cx.replica, old)) {
                    Some(Err(error)) => cx.refuse(asker, error),
                    Some(Ok(())) | None => {
                        self.propose_for(cx, asker, ClusterCommand::AddServer { server, address, replaces })
                    }
                }
            }
            Request::RemoveServer { server } => match may_leave(cx.replica, server) {
                Ok(()) => self.propose_for(cx, asker, ClusterCommand::RemoveServer { server }),
                Err(error) => cx.refuse(asker, error),
            },
            Request::AbandonShard { server } => match abandonment(cx.replica, server) {
                Ok(command) => self.propose_for(cx, asker, command),
                Err(error) => cx.refuse(asker, error),
            },
            Request::PlaceStorage { node, place } => {
                self.propose_for(cx, asker, ClusterCommand::PlaceStorage { node, place });
            }
            Request::ServerArrived { server, place } => {
                self.membership.arrive(server, place);
                cx.answer(asker, None, Ok(Response::Done));
            }
            Request::AddToShard(new) => match cx.replica.machine.level().require(Feature::Shards) {
                Ok(()) => self.propose_for(cx, asker, ClusterCommand::Shards(ShardCommand::AddServer(*new))),
                Err(error) => cx.refuse(asker, error.into()),
            },
            Request::LeadVolumes { term } => self.propose_for(cx, asker, leads(&cx.replica.machine, from, term)),
            Request::ListVolumes => self.read(cx, ReadFor::Volumes(asker)),
            Request::Status | Request::StatusV2 if !are_servers_on_record(cx.config, cx.replica) => {
                cx.refuse(asker, unregistered());
            }
            Request::Status => self.read(cx, ReadFor::Status(asker)),
            Request::StatusV2 => self.read(cx, ReadFor::StatusV2(asker)),
            Request::Attach { .. }
            | Request::Resume(_)
            | Request::ResumeV2(..)
            | Request::ReportUses(_)
            | Request::ListResumable
            | Request::AwaitRevocation { .. }
            | Request::EndSession { .. }
            | Request::RaiseGeneration { .. }
            | Request::EndPredecessor(_)
            | Request::Detach
            | Request::Renew { .. }
            | Request::ReleaseVolume { .. }
            | Request::Query(_)
            | Request::Mutate(_)
            | Request::InspectInodes { .. }
            | Request::InspectVersions { .. }
            | Request::ListHolders { .. }
            | Request::ListLocks { .. } => unreachable!("requests for shard 1 are never routed to shard 0"),
        }
    }

    fn create_volume(&mut self, cx: &mut ClusterContext<'_>, asker: Asker, new: NewVolume<'_>, at: &Placement) {
        // Its state may lack the pool or the feature level.
        if *at != Placement::default() && !self.is_ready(cx) {
            return cx.refuse(asker, MetadataError::Unavailable { reason: "the leader is new; try again".into() });
        }
        match growth::create_volume(self.nodes.liveness(cx), new, at) {
            Ok(command) => self.propose_for(cx, asker, command),
            Err(error) => cx.refuse(asker, error),
        }
    }

    fn snapshot_request(&mut self, cx: &mut ClusterContext<'_>, waiter: Waiter, request: SnapshotRequest) {
        let asker = waiter.asker;
        let purpose = match &request {
            SnapshotRequest::Seal(seal) => Purpose::Enforce(waiter, Some(seal.new.volume)),
            _ => Purpose::Answer(asker),
        };
        let command = match request {
            SnapshotRequest::List { volume, name, after } => {
                return self.read(cx, ReadFor::Snapshots { asker, volume, name, after });
            }
            SnapshotRequest::Seal(seal) => SnapshotCommand::Seal(seal),
            SnapshotRequest::Delete { snapshot } => SnapshotCommand::Delete { snapshot },
            SnapshotRequest::Clone { snapshot, name, limits, open, labels, nonce } => {
                SnapshotCommand::Clone { snapshot, name, limits, open, labels, nonce }
            }
            SnapshotRequest::Rollback { snapshot, labels_version, nonce } => {
                SnapshotCommand::Rollback { snapshot, labels_version, nonce }
            }
            SnapshotRequest::Create(_) | SnapshotRequest::Measure { .. } => unreachable!("never routed to shard 0"),
        };
        match cx.replica.machine.level().require(Feature::Snapshots) {
            Ok(()) => self.propose(cx, purpose, ClusterCommand::Snapshot(command)),
            Err(error) if cx.replica.is_ready_to_lead() => cx.refuse(asker, error.into()),
            Err(_) => cx.refuse(asker, MetadataError::Unavailable { reason: "the leader is new; try again".into() }),
        }
    }

    fn schedule_request(&mut self, cx: &mut ClusterContext<'_>, waiter: Waiter, request: Box<ScheduleRequest>) {
        let asker = waiter.asker;
        match request.feature().map(|feature| cx.replica.machine.level().require(feature)) {
            Some(Err(error)) if cx.replica.is_ready_to_lead() => return cx.refuse(asker, error.into()),
            Some(Err(_)) => {
                return cx.refuse(asker, MetadataError::Unavailable { reason: "the leader is new; try again".into() });
            }
            Some(Ok(())) | None => {}
        }
        let uptime_ms = self.uptime.read(&cx.replica.machine.credentials, cx.clock.now());
        let purpose = match &*request {
            ScheduleRequest::ChangeStandby { volume, change } if change.fences() => {
                Purpose::Enforce(waiter, Some(*volume))
            }
            _ => Purpose::Answer(asker),
        };
        match scheduling::command(&cx.replica.machine, &request, uptime_ms) {
            Some(command) => self.propose(cx, purpose, ClusterCommand::Schedule(command)),
            None => self.read(cx, ReadFor::Schedules(asker, request)),
        }
    }

    fn move_request(
        &mut self,
        cx: &mut ClusterContext<'_>,
        asker: Asker,
        request: MoveRequest,
    ) -> Result<(), MetadataError> {
        if !self.is_ready(cx) {
            return Err(MetadataError::Unavailable { reason: "the leader is new; try again".into() });
        }
        cx.replica.machine.level().require(Feature::Moves)?;
        let command = match request {
            MoveRequest::List => {
                self.read(cx, ReadFor::Moves(asker));
                return Ok(());
            }
            MoveRequest::Begin { volume, labels_version, destination, nonce } => {
                let create = move_plan::create_copy(self.nodes.liveness(cx), cx.shards, volume, &destination, nonce)?;
                MoveCommand::Begin { volume, labels_version, nonce, create: create.map(Box::new) }
            }
            MoveRequest::Change { volume, change } => {
                match self.move_guard.screen(cx, self.nodes.liveness(cx), volume, change)? {
                    Verdict::Propose(change) => {
                        MoveCommand::Change { volume, change, clock_ms: self.retention.clock_ms(cx) }
                    }
                    Verdict::Decline(status) => {
                        cx.answer(asker, None, Ok(Response::Moves(vec![*status])));
                        return Ok(());
                    }
                }
            }
            MoveRequest::Generations { .. } => unreachable!("never routed to shard 0"),
        };
        self.propose_for(cx, asker, ClusterCommand::Move(command));
        Ok(())
    }

    fn cancel_moves(&mut self, cx: &mut ClusterContext<'_>, cancellations: Cancellations) {
        for (copy, command) in cancellations {
            self.propose(cx, Purpose::CancelMove(copy), command);
        }
    }

    /// Handles a storage node's heartbeat. At protocol level 1 it has no `extensions`.
    fn heartbeat(
        &mut self,
        cx: &mut ClusterContext<'_>,
        asker: Asker,
        heartbeat: Heartbeat,
        extensions: Option<Extensions>,
    ) {
        if let Err(error) = cx.builds.admit(Caller::Storage(heartbeat.node), cx.replica.machine.level()) {
            return cx.refuse(asker, error);
        }
        let evidence = match extensions.as_ref().map_or(Ok(None), Extensions::get::<NodeEvidence>) {
            Ok(Some(evidence)) if cx.replica.machine.is_behind(&evidence) => {
                return self.read(cx, ReadFor::Ahead(asker, Box::new((heartbeat, evidence))));
            }
            Ok(evidence) => evidence,
            Err(error) => return cx.refuse(asker, MetadataError::Invalid { reason: error.to_string() }),
        };
        let extras = extensions.as_ref().map(Extras::of).unwrap_or_default();
        let node = heartbeat.node;
        self.fences.hear(node);
        if let Err(error) = self.nodes.hear(cx, heartbeat, evidence, extras) {
            return cx.refuse(asker, error);
        }
        let Some(extensions) = extensions else { return self.read(cx, ReadFor::Heard(asker)) };
        let orders = self.audit(cx, node, &extensions);
        let in_use = extensions.get().ok().flatten().unwrap_or_default();
        self.read(cx, ReadFor::HeardV2 { asker, node, in_use, orders });
    }

    /// Handles what a heartbeat says about the space of volumes.
    fn audit(&mut self, cx: &mut ClusterContext<'_>, node: NodeId, extensions: &Extensions) -> AuditOrders {
        let slack_bytes = cx.config.limits.ceiling_slack_bytes;
        let setting =
            Setting { cluster: &cx.replica.machine, term: cx.replica.term(), now: cx.clock.now(), slack_bytes };
        let orders = self.auditor.hear(setting, node, &extensions.get().ok().flatten().unwrap_or_default());
        if !self.in_flight.contains(&Work::Audit)
            && let Some(command) = self.auditor.take_command()
        {
            self.propose_work(cx, Work::Audit, command);
        }
        orders
    }

    /// Restarts the groups that wait for an operator, if their recovery risks no more than `risk`.
    fn recover_groups(&mut self, cx: &mut ClusterContext<'_>, asker: Asker, risk: Risk) {
        let blocked = blocked_groups(self.nodes.liveness(cx), cx.replica.machine.groups.iter());
        let accepted: Vec<_> = blocked.filter(|(_, why)| why.risk <= risk).collect();
        let lost = accepted.iter().filter(|(_, why)| why.risk == Risk::DataLoss);
        let lost: Vec<GroupId> = lost.map(|(change, _)| change.group).collect();
        // First in the log, so that no switch comes between the loss and the cancellation.
        let cancellations = self.move_guard.cancel_damaged(cx, &lost);
        self.cancel_moves(cx, cancellations);
        let views: Vec<ViewChange> = accepted.into_iter().map(|(change, _)| change).collect();
        if !lost.is_empty() && cx.replica.machine.level().has(Feature::GivenUpBlocks) {
            return self.propose_for(cx, asker, ClusterCommand::Loss(LossCommand::GiveUp { views, lost }));
        }
        let replaces =
            views.iter().flat_map(|change| &change.steps).any(|step| matches!(step, ViewStep::Replace { .. }));
        match cx.replica.machine.level().require(Feature::GroupRecovery) {
            Err(error) if replaces => cx.refuse(asker, error.into()),
            Ok(()) | Err(_) => self.propose_for(cx, asker, ClusterCommand::Update { nodes: Vec::new(), views }),
        }
    }

    /// The marked groups whose primaries have sent no heartbeat since, so that no report counts their marks yet.
    fn uncounted(&self, cx: &ClusterContext<'_>) -> Vec<GroupId> {
        let live = self.nodes.liveness(cx);
        // A node of release 0.4.0 counts only at intervals.
        let lag = if live.machine.level().has(Feature::TakingBack) {
            0
        } else {
            2 * ticks(holdfast_types::limits::NODE_HEARTBEAT)
        };
        let heard = |group| live.heard().get(&live.machine.groups.get(group)?.view.primary.node);
        let is_uncounted =
            |(group, tick): &(&GroupId, &u64)| heard(**group).is_some_and(|heard| heard.tick <= **tick + lag);
        self.marked.iter().filter(is_uncounted).map(|(group, _)| *group).collect()
    }

    fn loss_request(&mut self, cx: &mut ClusterContext<'_>, asker: Asker, from: Caller, request: LossRequest) {
        let machine = &cx.replica.machine;
        match (machine.level().require(Feature::GivenUpBlocks), from, request) {
            (Err(error), ..) => cx.refuse(asker, error.into()),
            (Ok(()), Caller::Server(server), LossRequest::Marked { term, groups }) => {
                let shard = machine.shard_of(server);
                self.marked.extend(groups.iter().map(|(group, _)| (*group, cx.clock.ticks())));
                self.propose_for(cx, asker, ClusterCommand::Loss(LossCommand::Marked { shard, term, groups }));
            }
            (Ok(()), ..) => cx.refuse(asker, MetadataError::Invalid { reason: "the request names no volume".into() }),
        }
    }

    fn host_request(&mut self, cx: &mut ClusterContext<'_>, asker: Asker, request: HostRequest) {
        if !self.is_ready(cx) {
            return cx.refuse(asker, MetadataError::Unavailable { reason: "the leader is new; try again".into() });
        }
        let command = match (request, cx.replica.machine.level().require(Feature::Hosts)) {
            (HostRequest::Begin, _) if cx.replica.machine.groups.is_empty() => {
                let to = Feature::Hosts.level();
                let begin = |checked| ClusterCommand::Hosts(HostCommand::Begin { to, checked });
                return self.raise_level(cx, asker, to, begin);
            }
            (_, Err(error)) => return cx.refuse(asker, error.into()),
            (HostRequest::Begin, Ok(())) => return cx.answer(asker, None, Ok(Response::Done)),
            (HostRequest::Read { registrar, silent }, Ok(())) => {
                return self.read(cx, ReadFor::Roster(asker, registrar, silent));
            }
            (HostRequest::Heard { host }, Ok(())) => {
                self.hosts.hear(&cx.replica.machine, host, cx.clock.ticks());
                return self.read(cx, ReadFor::RosterVersion(asker));
            }
            (HostRequest::Amend(amendment), Ok(())) => HostCommand::Amend(amendment),
            (HostRequest::Issue { version, host, purpose }, Ok(())) => HostCommand::Issue { version, host, purpose },
            (HostRequest::MoveServer { server, address }, Ok(())) => {
                if let Err(error) = cx.replica.machine.level().require(Feature::MovedServers) {
                    return cx.refuse(asker, error.into());
                }
                HostCommand::MoveServer { server, address }
            }
        };
        self.propose_for(cx, asker, ClusterCommand::Hosts(command));
    }

    /// Proposes a higher feature level if every server and node is reachable and supports it.
    fn raise_level(
        &mut self,
        cx: &mut ClusterContext<'_>,
        asker: Asker,
        to: Level,
        command: impl FnOnce(u64) -> ClusterCommand,
    ) {
        if to <= cx.replica.machine.level() {
            return cx.answer(asker, None, Ok(Response::Done));
        }
        let live = self.nodes.liveness(cx);
        let is_heard = |member| match member {
            Caller::Server(id) => cx.replica.hears(id.0),
            Caller::Storage(id) => live.heard().contains_key(&id) && !live.is_silent(id),
            Caller::Client | Caller::Admin | Caller::Issued(_) => false,
        };
        let machine = &cx.replica.machine;
        // Include the voters, because the first leader may not have recorded them yet.
        let voters = cx.replica.members().voters.into_iter().map(|id| Caller::Server(ServerId(id)));
        // The removal of a dead node may need the new level: below level 3, a lost block stops its group's rebuild.
        let is_given_up = |member: &Caller| {
            let Caller::Storage(id) = member else { return false };
            let is_removed = |place| matches!(place, StoragePlace::Leaving { .. }) || machine.hosts.is_lost(*id);
            machine.nodes.get(id).is_some_and(|row| is_removed(row.place) && !row.record.alive)
        };
        let present = machine.present_members().filter(|member| !is_given_up(member));
        let members: BTreeSet<Caller> = present.chain(voters).collect();
        let checked = machine.members_ever() as u64;
        match cx.builds.may_raise(to, members.into_iter().map(|member| (member, is_heard(member)))) {
            Ok(()) => self.propose_for(cx, asker, command(checked)),
            Err(error) => cx.refuse(asker, error),
        }
    }

    fn read(&mut self, cx: &mut ClusterContext<'_>, read: ReadFor) {
        let token = cx.token();
        self.reads.insert(token, read);
        cx.replica.read(token);
    }

    fn propose(&mut self, cx: &mut ClusterContext<'_>, purpose: Purpose, mut command: ClusterCommand) {
        let token = cx.token();
        self.purposes.insert(token, purpose);
        if command.creates_family() {
            let queued: Vec<ShardId> = self.placed.values().copied().collect();
            let shard = shard_choice::least_loaded(&cx.replica.machine, cx.shards, &queued);
            self.placed.insert(token, shard);
            command = shard_choice::place(command, shard);
        }
        cx.replica.propose(token, Command::Cluster(command));
    }

    fn propose_for(&mut self, cx: &mut ClusterContext<'_>, asker: Asker, command: ClusterCommand) {
        self.propose(cx, Purpose::Answer(asker), command);
    }

    fn propose_on_deleted(&mut self, cx: &mut ClusterContext<'_>, asker: Asker, command: ClusterCommand) {
        match cx.replica.machine.level().require(Feature::RetainedVolumes) {
            Ok(()) => self.propose_for(cx, asker, command),
            Err(error) => cx.refuse(asker, error.into()),
        }
    }

    fn propose_access(&mut self, cx: &mut ClusterContext<'_>, waiter: Waiter, command: AccessCommand) {
        if let Err(error) = cx.replica.machine.level().require(Feature::Credentials) {
            let reason = "the leader is new, or the pool is not formed yet; try again".into();
            let is_known = cx.replica.is_ready_to_lead() && !cx.replica.machine.groups.is_empty();
            return cx
                .refuse(waiter.asker, if is_known { error.into() } else { MetadataError::Unavailable { reason } });
        }
        let takes_rights = match &command {
            AccessCommand::SetPublication { publication, .. } => {
                publication.as_ref().is_none_or(|given| given.read_only)
            }
            other => matches!(other, AccessCommand::Revoke { .. }),
        };
        let volume = if let AccessCommand::SetPublication { volume, .. } = &command { Some(*volume) } else { None };
        let purpose = if takes_rights { Purpose::Enforce(waiter, volume) } else { Purpose::Answer(waiter.asker) };
        self.propose(cx, purpose, ClusterCommand::Access(command));
    }

    /// Proposes the leader's own work. The caller has checked that none of this kind is in flight.
    fn propose_work(&mut self, cx: &mut ClusterContext<'_>, work: Work, command: ClusterCommand) {
        let fresh = self.in_flight.insert(work);
        assert!(fresh, "at most one command of each kind is in flight");
        self.propose(cx, Purpose::Own(work), command);
    }

    fn change_view(&mut self, cx: &mut ClusterContext<'_>, asker: Asker, change: ViewChange) {
        let group = change.group;
        self.propose(
            cx,
            Purpose::ShowView(asker, group),
            ClusterCommand::Update { nodes: Vec::new(), views: vec![change] },
        );
    }

    /// Answers with the current view, after confirming leadership.
    fn show_view(&mut self, cx: &mut ClusterContext<'_>, asker: Asker, group: GroupId) {
        self.read(cx, ReadFor::View(asker, group));
    }

    /// Handles an event of the replica.
    pub(crate) fn event(&mut self, cx: &mut ClusterContext<'_>, event: Event) {
        match event {
            Event::Proposed(token, outcome) => {
                self.placed.remove(&token);
                if let Some(purpose) = self.purposes.remove(&token) {
                    self.proposed(cx, purpose, outcome);
                }
            }
            Event::Read(token, leads) => {
                if let Some(read) = self.reads.remove(&token) {
                    self.read_ready(cx, read, leads);
                }
            }
            Event::Leading => {
                self.nodes.begin(cx.clock.ticks());
                self.hosts = HostContacts::since(cx.clock.ticks());
                self.retention.begin(cx);
                self.uptime.stop();
            }
            Event::Deposed => self.deposed(cx),
            Event::Changed => self.subscribers.publish(cx),
        }
    }

    fn proposed(&mut self, cx: &mut ClusterContext<'_>, purpose: Purpose, outcome: Outcome) {
        match (purpose, outcome) {
            (Purpose::Enforce(waiter, volume), Outcome::Applied(output))
                if output.result.is_ok() && self.is_ready(cx) =>
            {
                self.fences.add_committed(&cx.replica.machine, waiter, volume);
            }
            (Purpose::Enforce(waiter, _), Outcome::Applied(output)) => {
                cx.refuse(waiter.asker, output.result.err().unwrap_or(MetadataError::NotLeader { hint: None }));
            }
            (Purpose::CancelMove(copy), _) => {
                if let Some(record) = self.move_guard.settle(cx, copy) {
                    self.propose(cx, Purpose::CancelMove(copy), record);
                }
            }
            (Purpose::Own(Work::Age), Outcome::Applied(output)) => {
                self.in_flight.remove(&Work::Age);
                if let Ok(Response::Credentials(expired)) = output.result {
                    self.expired.extend(expired.into_iter().map(|credential| credential.name));
                }
            }
            (Purpose::Answer(asker), Outcome::Applied(output)) => {
                cx.answer(asker, Some(output.at), output.result);
            }
            (Purpose::ShowView(asker, group), Outcome::Applied(_)) => answer_view(cx, asker, group),
            (
                Purpose::Answer(asker) | Purpose::ShowView(asker, _) | Purpose::Enforce(Waiter { asker, .. }, _),
                Outcome::Lost | Outcome::Wait,
            ) => {
                let reason = "leadership was lost before the command was applied".into();
                cx.refuse(asker, MetadataError::Unavailable { reason });
            }
            (Purpose::Own(work), _) => {
                if work == Work::Retention {
                    self.retention.log_purges(cx);
                }
                if work == Work::VolumeGone {
                    self.may_forget_volume = true;
                    self.auditor.forget_gone(&cx.replica.machine);
                }
                self.in_flight.remove(&work);
                self.nodes.check_all();
            }
        }
    }

    fn read_ready(&mut self, cx: &mut ClusterContext<'_>, read: ReadFor, leads: bool) {
        let asker = match &read {
            ReadFor::Map { waiter, .. } => waiter.asker,
            ReadFor::Heard(asker)
            | ReadFor::HeardV2 { asker, .. }
            | ReadFor::Ahead(asker, _)
            | ReadFor::StatusV2(asker)
            | ReadFor::View(asker, _)
            | ReadFor::Volumes(asker)
            | ReadFor::Volume(asker, _)
            | ReadFor::VolumesAfter { asker, .. }
            | ReadFor::Deleted { asker, .. }
            | ReadFor::Snapshots { asker, .. }
            | ReadFor::Credentials { asker, .. }
            | ReadFor::Schedules(asker, _)
            | ReadFor::Moves(asker)
            | ReadFor::Roster(asker, ..)
            | ReadFor::RosterVersion(asker)
            | ReadFor::Status(asker) => *asker,
        };
        if !leads {
            let hint = cx.replica.leader();
            return cx.refuse(asker, MetadataError::NotLeader { hint });
        }
        let machine = &cx.replica.machine;
        let response = match read {
            ReadFor::Map { waiter, have, wait } => return self.subscribers.ask(cx, waiter, have, wait),
            ReadFor::Heard(_) => Response::Heard { version: machine.version(), now: cx.clock.stamp() },
            ReadFor::HeardV2 { node, in_use, orders, .. } => {
                let mut extensions = Extensions::default();
                if orders != AuditOrders::default() {
                    extensions.set(&orders);
                }
                if let Some(rates) = machine.rates_of(&in_use) {
                    extensions.set(&rates);
                }
                if self.retention.is_reclaimable(machine, node) {
                    extensions.set(&Reclaimable);
                }
                if machine.level().has(Feature::Watermarks) {
                    extensions.set(&Watermark([cx.replica.applied_end(), cx.volumes_applied]).within(cx.config.shard));
                }
                Response::HeardV2 {
                    version: machine.version(),
                    now: cx.clock.stamp(),
                    level: cx.replica.machine.level(),
                    extensions,
                }
            }
            ReadFor::Ahead(_, said) if machine.is_behind(&said.1) => {
                let error = self.nodes.refuse_ahead(&said.0, cx.clock.ticks());
                return cx.refuse(asker, error);
            }
            ReadFor::Ahead(_, said) => {
                return self.heartbeat(cx, asker, said.0, Some(Extensions::default().with(&said.1)));
            }
            ReadFor::StatusV2(_) => Response::StatusV2(Box::new(self.status(cx))),
            ReadFor::View(_, group) => return answer_view(cx, asker, group),
            ReadFor::Volumes(_) => {
                let used = machine.volumes.values().filter(|row| !row.deleting);
                Response::Volumes(used.map(|row| row.record.clone()).collect())
            }
            ReadFor::Volume(_, name) => match machine.described(&name) {
                Some(facts) => Response::VolumeFacts(vec![facts]),
                None => return cx.refuse(asker, MetadataError::NoVolume { name }),
            },
            ReadFor::Snapshots { volume, name, after, .. } => {
                Response::Snapshots(machine.families.page(volume.as_deref(), name.as_deref(), after))
            }
            ReadFor::Deleted { after, .. } => Response::Deleted(self.retention.page(cx, after)),
            ReadFor::VolumesAfter { after, limit, scope, .. } => {
                let is_seen = |volume| machine.credentials.reaches(&scope, volume);
                Response::VolumeFacts(machine.described_after(&after, limit, is_seen))
            }
            ReadFor::Credentials { after, only_nodes, .. } => {
                let uptime_ms = self.uptime.read(&machine.credentials, cx.clock.now());
                let listed = machine
                    .describe(|id, row| id > after && (!only_nodes || row.scope.role() == Role::Node), uptime_ms);
                Response::Credentials(listed)
            }
            ReadFor::Schedules(_, request) => {
                let uptime_ms = self.uptime.read(&machine.credentials, cx.clock.now());
                scheduling::answer(machine, &request, Now { uptime_ms, wall: cx.clock.stamp() })
            }
            ReadFor::Moves(_) => Response::Moves(move_rules::statuses(machine, cx.clock.stamp())),
            ReadFor::Roster(_, registrar, silent) => {
                let reading = self.hosts.read(machine, registrar, silent, cx.clock.ticks());
                Response::Hosts(HostAnswer::Reading(Box::new(reading)))
            }
            ReadFor::RosterVersion(_) => Response::Hosts(HostAnswer::Version(machine.hosts.version())),
            ReadFor::Status(_) => Response::Status(Box::new(self.nodes.status(cx))),
        };
        cx.answer(asker, None, Ok(response));
    }

    fn status(&self, cx: &ClusterContext<'_>) -> ClusterStatusV2 {
        let mut seen = self.observe(cx);
        let mut extensions = Extensions::default().with(&seen.faults);
        if !seen.shards.0.is_empty() {
            extensions.set(&seen.shards);
        }
        if !seen.hosts.hosts.is_empty() {
            seen.hosts.sessions = hosts_of_sessions(&cx.replica.machine);
            extensions.set(&seen.hosts);
        }
        ClusterStatusV2 {
            status: with_sessions(seen.status.clone(), &cx.replica.machine, cx.shards),
            level: seen.level,
            metadata_builds: cx.builds.metadata().clone(),
            storage_builds: cx.builds.storage().clone(),
            extensions: extensions.with(&seen.pools).with(&(cx.assess)(cx.replica, seen)),
        }
    }

    /// What the health model needs to know from this leader.
    pub(crate) fn observe(&self, cx: &ClusterContext<'_>) -> Observation {
        let machine = &cx.replica.machine;
        let now = Now { uptime_ms: self.uptime.peek(&machine.credentials, cx.clock.now()), wall: cx.clock.stamp() };
        let tasks = scheduling::all_statuses(machine, now);
        let standbys = scheduling::standby_statuses(machine, VolumeId(0), now).filter(|one| !one.is_deleted).collect();
        let shards = shard_choice::summaries(machine, cx.shards);
        let with_outage = |moving: Move| {
            let outage = move_guard::outage(self.nodes.liveness(cx), cx.shards, moving.copy.id);
            (moving, outage)
        };
        let waiting = machine.unmarked_groups().into_iter().map(|(_, group)| group);
        let (uncompared, unmarked): (BTreeSet<_>, _) = waiting.partition(|group| machine.is_uncompared(*group));
        let (mut rivals, mut lost_files) = (BTreeMap::new(), Vec::new());
        for entry in machine.volumes.values().filter(|entry| !entry.deleting) {
            let name = || entry.record.name.clone();
            rivals.extend(scheduling::rival(machine, entry).map(|rival| (name(), rival)));
            lost_files.extend(cx.shards.lost_files(entry.record.id).map(|count| (name(), count)));
        }
        Observation {
            hosts: self.hosts.list(machine, cx.clock.ticks()),
            former_hosts: self.hosts.former(machine, cx.clock.ticks()),
            tasks,
            standbys,
            rivals,
            moves: move_rules::statuses(machine, now.wall).into_iter().map(with_outage).collect(),
            overfull: machine.overfull().map(|volume| machine.volumes[&volume].record.name.clone()).collect(),
            shards,
            unmarked: unmarked.into_iter().chain(self.uncounted(cx)).collect(),
            uncompared: uncompared.len(),
            lost_files,
            empty_shards: machine
                .shards_in_use()
                .filter(|id| *id != ShardId::VOLUMES && !machine.holds_data(*id))
                .collect(),
            scheduler: scheduling::busy_scheduler(cx.replica),
            ..self.nodes.observe(cx)
        }
    }

    /// Whether this server leads, and has no events in flight.
    pub(crate) fn can_record(&self, replica: &Replica<Cluster>) -> bool {
        self.nodes.is_leading() && replica.is_ready_to_lead() && !self.in_flight.contains(&Work::Events)
    }

    /// Proposes events for the list. The caller has checked `can_record` and the feature level.
    pub(crate) fn record(&mut self, cx: &mut ClusterContext<'_>, events: Vec<ClusterEvent>) {
        self.propose_work(cx, Work::Events, ClusterCommand::Record { events });
    }

    fn deposed(&mut self, cx: &mut ClusterContext<'_>) {
        let hint = cx.replica.leader();
        let subscribers = std::mem::take(&mut self.subscribers);
        for waiter in std::mem::take(&mut self.fences).waiters().chain(subscribers.waiters()) {
            cx.refuse(waiter.asker, MetadataError::NotLeader { hint });
        }
        // Commands and reads in flight each get their own completion event, so `purposes` and `reads` stay.
        self.in_flight.clear();
        self.nodes = Nodes::default();
        self.membership = Membership::default();
        self.retention = Retention::default();
        self.move_guard = MoveGuard::default();
        self.auditor = Auditor::default();
        self.uptime.stop();
    }

    /// Answers the requests that have reached their deadline, and counts the nodes' silence.
    pub(crate) fn tick(&mut self, cx: &mut ClusterContext<'_>) {
        self.subscribers.tick(cx);
        self.may_forget_volume = true;
        for (asker, reason) in self.fences.take_due(self.nodes.liveness(cx), cx.clock.now()) {
            cx.refuse(asker, MetadataError::Unavailable { reason });
        }
        self.nodes.tick(cx);
        if self.is_ready(cx) {
            let cancellations = self.move_guard.cancel_crowded(cx, self.nodes.liveness(cx));
            self.cancel_moves(cx, cancellations);
        }
        if self.is_ready(cx)
            && !self.in_flight.contains(&Work::Retention)
            && let Some(command) = self.nodes.heard().and_then(|heard| self.retention.tick(cx, heard))
        {
            self.propose_work(cx, Work::Retention, command);
        }
        if cx.clock.ticks().is_multiple_of(WATCH_TICKS) {
            let machine = &cx.replica.machine;
            let is_recorded = scheduling::has_tasks(machine) || machine.credentials.next_expiry_ms().is_some();
            self.uptime.watch(&machine.credentials, is_recorded, cx.clock.now());
        }
        if scheduling::is_due(cx)
            && self.is_ready(cx)
            && !self.in_flight.contains(&Work::Schedules)
            && let Some(command) = scheduling::look(cx, &mut self.uptime)
        {
            self.propose_work(cx, Work::Schedules, ClusterCommand::Schedule(command));
        }
        if cx.clock.ticks().is_multiple_of(AGE_TICKS)
            && self.is_ready(cx)
            && !self.in_flight.contains(&Work::Age)
            && let Some(uptime_ms) = self.uptime.due(&cx.replica.machine.credentials, cx.clock.now())
        {
            self.propose_work(cx, Work::Age, ClusterCommand::Access(AccessCommand::Age { uptime_ms }));
        }
    }

    /// Records what the leader has learned about the metadata servers.
    pub(crate) fn record_servers(&mut self, cx: &mut ClusterContext<'_>) {
        if self.is_ready(cx)
            && let Some(command) = self.membership.next_command(cx.config, cx.replica)
            && !self.in_flight.contains(&Work::Servers)
        {
            self.propose_work(cx, Work::Servers, command);
        }
    }

    /// Acts on what has changed: fences, nodes and views, deleted volumes.
    pub(crate) fn drive(&mut self, cx: &mut ClusterContext<'_>) {
        if !self.is_ready(cx) {
            return;
        }
        if !self.in_flight.contains(&Work::Fence) {
            let sessions = self.fences.uncommitted(&cx.replica.machine);
            if !sessions.is_empty() {
                self.propose_work(cx, Work::Fence, ClusterCommand::Fence { sessions });
            }
        }
        for (asker, version) in self.fences.take_enforced(self.nodes.liveness(cx)) {
            cx.answer(asker, None, Ok(Response::Fenced { version }));
        }
        if let Some(command) = self.nodes.drive(cx, self.in_flight.contains(&Work::Nodes)) {
            self.propose_work(cx, Work::Nodes, command);
        }
        if !self.in_flight.contains(&Work::Snapshot)
            && let Some(command) = settled_snapshot(cx)
        {
            self.propose_work(cx, Work::Snapshot, ClusterCommand::Snapshot(command));
        }
        if std::mem::take(&mut self.may_forget_volume) && !self.in_flight.contains(&Work::VolumeGone) {
            let is_done = |volume: &VolumeId| cx.shards.is_dropped(*volume);
            let gone = cx.replica.machine.volumes.deleting().map(|row| row.record.id).find(is_done);
            if let Some(volume) = gone {
                self.propose_work(cx, Work::VolumeGone, ClusterCommand::VolumeGone { volume });
            }
        }
    }

    fn is_ready(&self, cx: &ClusterContext<'_>) -> bool {
        self.nodes.is_leading() && cx.replica.is_ready_to_lead()
    }
}

fn unregistered() -> MetadataError {
    MetadataError::Unavailable { reason: "the metadata servers are still being registered; try again".into() }
}

/// The end of a pending snapshot whose seal its shard has followed, with the snapshot or without.
fn settled_snapshot(cx: &ClusterContext<'_>) -> Option<SnapshotCommand> {
    cx.replica.machine.families.pending().find_map(|row| {
        let (_, sealed) = row.pending?;
        cx.shards.followed(row.snapshot.family).filter(|version| *version >= sealed)?;
        let used = cx.shards.used(row.snapshot.id)?;
        // A committed snapshot has a root.
        Some(SnapshotCommand::Settle { snapshot: row.snapshot.id, used: (used.1 > 0).then_some(used) })
    })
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

/// A group's view, if it has this epoch.
fn view_at(machine: &Cluster, group: GroupId, epoch: Epoch) -> Option<&View> {
    let row = machine.groups.get(group)?;
    (row.view.epoch == epoch).then_some(&row.view)
}

fn answer_view(cx: &mut ClusterContext<'_>, asker: Asker, group: GroupId) {
    let machine = &cx.replica.machine;
    let result = match machine.groups.get(group) {
        Some(row) => Ok(Response::View { group, view: row.view.clone(), version: machine.version() }),
        None => Err(MetadataError::Invalid { reason: format!("there is no group {}", group.0) }),
    };
    cx.answer(asker, None, result);
}
