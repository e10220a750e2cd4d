//! Shard 0's leader. It routes each request, event and tick to the module that owns its subject.
//!
//! ```text
//! request ──the module of its subject──▶ Plan ──▶ an answer, or a command or read in Pending ──event──▶ an answer
//! ```
//! All state here is in memory and starts empty on each new leader. Anything that must survive is in the log.

mod access;
mod catalog;
mod heartbeats;
mod hosts;
mod losses;
mod moves;
mod pending;
mod plan;
mod schedules;
mod servers;
mod snapshots;
mod status;
mod upgrade;
mod views;

use super::Cluster;
use super::attempts::move_rules;
use super::ceilings::auditor::Auditor;
use super::context::ClusterContext;
use super::credentials::uptime::Uptime;
use super::deleted::retention::Retention;
use super::encryption;
use super::fences::Fences;
use super::hosts::host_contacts::HostContacts;
use super::liveness::heard::Heard;
use super::map::subscribers::{Known, Part, Subscribers};
use super::moves::move_guard::MoveGuard;
use super::nodes::Nodes;
use super::schedules::scheduling;
use super::servers::membership::{Membership, are_servers_on_record};
use super::snapshots::browsers;
use super::timeline::doubts;
use super::timeline::keeper::Keeper;
use crate::api::Caller;
use crate::cluster::snapshots::check_group;
use crate::command::ClusterCommand;
use crate::health::Observation;
use crate::replica::members::Wanted;
use crate::replica::{Event, Outcome, Replica};
use crate::replies::Waiter;
use crate::requests::cluster::{AccessRequest, ClusterRequest, ReplyForm};
use access::Expiry;
use catalog::Removals;
use heartbeats::Listeners;
use holdfast_types::{NodeId, ServerId};
use holdfast_wire::admin::RebuildStatus;
use holdfast_wire::events::ClusterEvent;
use holdfast_wire::hosts::HostAnswer;
use holdfast_wire::level::Feature;
use holdfast_wire::metadata::{MetadataError, Response};
use holdfast_wire::reach::PathReport;
use losses::MarkedGroups;
use pending::{Pending, Purpose, Work};
use plan::{Plan, Planned, Read};
use status::Observer;
use std::collections::BTreeMap;

/// Ticks between two looks at the recorded uptime. An election can lose that much of it.
const WATCH_TICKS: u64 = 4;

/// The in-memory state of shard 0's leader.
#[derive(Debug, Default)]
pub(crate) struct ClusterLead {
    pending: Pending,
    fences: Fences,
    subscribers: Subscribers,
    nodes: Nodes,
    membership: Membership,
    hosts: HostContacts,
    retention: Retention,
    move_guard: MoveGuard,
    uptime: Uptime,
    auditor: Auditor,
    expiry: Expiry,
    removals: Removals,
    marked: MarkedGroups,
    timeline: Keeper,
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
        self.expiry.take_expired()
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
    pub(crate) fn request(
        &mut self,
        cx: &mut ClusterContext<'_>,
        waiter: Waiter,
        from: Caller,
        request: ClusterRequest,
    ) {
        let planned = self.route(cx, waiter, from, request);
        self.carry_out(cx, waiter, planned);
    }

    fn route(&mut self, cx: &mut ClusterContext<'_>, waiter: Waiter, from: Caller, request: ClusterRequest) -> Planned {
        let is_storage = matches!(from, Caller::Storage(_));
        let needs_map =
            matches!(request, ClusterRequest::Access(AccessRequest::OpenSession { .. } | AccessRequest::Browse(_)))
                || is_storage && matches!(request, ClusterRequest::GetMap { .. });
        if needs_map && cx.replica.machine.timeline.rollback().is_some() {
            return Err(doubts::refusal(&cx.replica.machine.timeline));
        }
        if let Some(error) = self.nodes.rolled_back(cx.clock.ticks()).filter(|_| needs_map) {
            return Err(error);
        }
        match request {
            ClusterRequest::Access(request) => access::plan(cx, &mut self.uptime, from, request),
            ClusterRequest::Catalog(request) => catalog::plan(cx, &self.nodes, &self.retention, from, request),
            ClusterRequest::Views(request) => Ok(views::plan(cx, &mut self.nodes, from, request)),
            ClusterRequest::Servers(request) => servers::plan(cx, &mut self.membership, from, request),
            ClusterRequest::Moves(request) => {
                moves::plan(cx, &mut self.move_guard, &self.nodes, &self.retention, request)
            }
            ClusterRequest::Schedules(request) => schedules::plan(cx, &mut self.uptime, request),
            ClusterRequest::Hosts(request) => hosts::plan(cx, &mut self.hosts, &self.nodes, request),
            ClusterRequest::ListSnapshots { volume, name, after } => {
                Ok(Plan::Read(Read::Snapshots { volume, name, after }))
            }
            // Only a confirmed leader may refuse a group: a name may just have become free.
            ClusterRequest::CheckSnapshotGroup(new) => Ok(Plan::Read(Read::SnapshotGroup(Box::new(new)))),
            ClusterRequest::ChangeSnapshots(command) => Ok(snapshots::plan(command)),
            ClusterRequest::FenceSession { session } => {
                let volume = cx.shards.session(session).map(|(volume, _)| volume);
                self.fences.add(cx.replica, waiter, session, volume)?;
                Ok(Plan::AwaitFence)
            }
            ClusterRequest::GetMap { have, wait, form } => {
                let part = match form {
                    ReplyForm::Extended => Part::Access,
                    // Only a mount follows the map. A tool fetches it once.
                    ReplyForm::Plain if !is_storage && (wait || have.0 > 0) => Part::Routes,
                    ReplyForm::Plain => Part::Sessions,
                };
                Ok(Plan::Read(Read::Map { have: Known { version: have, part }, wait }))
            }
            ClusterRequest::Heartbeat { heartbeat, extensions } => self.listeners().hear(cx, heartbeat, extensions),
            ClusterRequest::Status(_) if !are_servers_on_record(cx.config, cx.replica) => Err(servers::unregistered()),
            ClusterRequest::Status(form) => Ok(Plan::Read(Read::Status(form))),
            ClusterRequest::RaiseLevel { to } => {
                upgrade::plan(cx, &self.nodes, to, |checked| ClusterCommand::RaiseLevel { to, checked })
            }
            ClusterRequest::RecoverGroups { risk } => {
                losses::recover_groups(cx, &mut self.pending, &mut self.move_guard, &self.nodes, risk)
            }
            ClusterRequest::LossesMarked { term, groups } => self.marked.report(cx, from, term, groups),
        }
    }

    fn carry_out(&mut self, cx: &mut ClusterContext<'_>, waiter: Waiter, planned: Planned) {
        let asker = waiter.asker;
        match planned {
            Err(error) => cx.refuse(asker, error),
            Ok(Plan::Answer(response)) => cx.answer(asker, None, Ok(response)),
            Ok(Plan::Read(read)) => self.pending.read(cx, waiter, read),
            Ok(Plan::Propose(command)) => self.pending.propose(cx, Purpose::Answer(asker), command),
            Ok(Plan::Enforce(command, volumes)) => self.pending.propose(cx, Purpose::Enforce(waiter, volumes), command),
            Ok(Plan::ChangeView(change)) => {
                let purpose = Purpose::ShowView(asker, change.group);
                self.pending.propose(cx, purpose, ClusterCommand::Update { nodes: Vec::new(), views: vec![change] });
            }
            Ok(Plan::AwaitFence) => {}
        }
    }

    /// Handles an event of the replica.
    pub(crate) fn event(&mut self, cx: &mut ClusterContext<'_>, event: Event) {
        match event {
            Event::Proposed(token, outcome) => {
                if let Some(purpose) = self.pending.take_purpose(token) {
                    self.proposed(cx, purpose, outcome);
                }
            }
            Event::Read(token, leads) => {
                if let Some((waiter, read)) = self.pending.take_read(token) {
                    self.read_ready(cx, waiter, read, leads);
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
            (Purpose::Enforce(waiter, volumes), Outcome::Applied(output))
                if output.result.is_ok() && self.is_ready(cx) =>
            {
                self.fences.add_committed(&cx.replica.machine, waiter, volumes);
            }
            (Purpose::Enforce(waiter, _), Outcome::Applied(output)) => {
                cx.refuse(waiter.asker, output.result.err().unwrap_or(MetadataError::NotLeader { hint: None }));
            }
            (Purpose::CancelMove(copy), _) => {
                if let Some(record) = self.move_guard.settle(cx, copy) {
                    self.pending.propose(cx, Purpose::CancelMove(copy), record);
                }
            }
            (Purpose::Own(Work::Timeline), _) => {}
            (Purpose::Own(Work::Age), Outcome::Applied(output)) => self.expiry.applied(output.result),
            (Purpose::Answer(asker), Outcome::Applied(output)) => {
                cx.answer(asker, Some(output.at), output.result);
            }
            (Purpose::ShowView(asker, group), Outcome::Applied(_)) => {
                cx.answer(asker, None, views::answer(&cx.replica.machine, group));
            }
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
                    self.removals.look_again();
                    self.auditor.forget_gone(&cx.replica.machine);
                }
                self.nodes.check_all();
            }
        }
    }

    fn read_ready(&mut self, cx: &mut ClusterContext<'_>, waiter: Waiter, read: Read, leads: bool) {
        let asker = waiter.asker;
        if !leads {
            let hint = cx.replica.leader();
            return cx.refuse(asker, MetadataError::NotLeader { hint });
        }
        let machine = &cx.replica.machine;
        let response = match read {
            Read::Map { have, wait } => return self.subscribers.ask(cx, waiter, have, wait),
            Read::Heard(extras) => heartbeats::reply(cx, extras),
            Read::Ahead(said) => {
                let (heartbeat, extensions) = *said;
                let planned = self.listeners().hear_again(cx, heartbeat, extensions);
                return self.carry_out(cx, waiter, planned);
            }
            Read::View(group) => return cx.answer(asker, None, views::answer(machine, group)),
            Read::Catalog(read) => match catalog::answer(cx, &self.retention, read) {
                Ok(response) => response,
                Err(error) => return cx.refuse(asker, error),
            },
            Read::Snapshots { volume, name, after } => {
                Response::Snapshots(machine.families.page(volume.as_deref(), name.as_deref(), after))
            }
            Read::Shown { parent } => return cx.answer(asker, None, browsers::list(machine, parent)),
            Read::SnapshotGroup(new) => match check_group(machine, cx.clock.stamp(), &new) {
                Ok(()) => Response::Done,
                Err(error) => return cx.refuse(asker, error),
            },
            Read::Credentials { after, only_nodes } => access::list(cx, &mut self.uptime, after, only_nodes),
            Read::Status(form) => self.observer().status(cx, form),
            Read::Schedules(request) => schedules::answer(cx, &mut self.uptime, &request),
            Read::Moves => Response::Moves(move_rules::statuses(machine, cx.clock.stamp())),
            Read::Roster { registrar, silent } => {
                let reading = self.hosts.read(machine, registrar, silent, cx.clock.ticks());
                Response::Hosts(HostAnswer::Reading(Box::new(reading)))
            }
            Read::RosterVersion => Response::Hosts(HostAnswer::Version(machine.hosts.version())),
        };
        cx.answer(asker, None, Ok(response));
    }

    /// What the health model needs to know from this leader.
    pub(crate) fn observe(&self, cx: &ClusterContext<'_>) -> Observation {
        self.observer().observe(cx)
    }

    /// Whether this server leads, and has no events in flight.
    pub(crate) fn can_record(&self, replica: &Replica<Cluster>) -> bool {
        self.nodes.is_leading() && replica.is_ready_to_lead() && !self.pending.has(Work::Events)
    }

    /// Proposes events for the list. The caller has checked `can_record` and the feature level.
    pub(crate) fn record(&mut self, cx: &mut ClusterContext<'_>, events: Vec<ClusterEvent>) {
        self.pending.propose_work(cx, Work::Events, ClusterCommand::Record { events });
    }

    fn deposed(&mut self, cx: &mut ClusterContext<'_>) {
        let hint = cx.replica.leader();
        let subscribers = std::mem::take(&mut self.subscribers);
        for waiter in std::mem::take(&mut self.fences).waiters().chain(subscribers.waiters()) {
            cx.refuse(waiter.asker, MetadataError::NotLeader { hint });
        }
        self.pending.deposed();
        self.nodes = Nodes::default();
        self.membership = Membership::default();
        self.retention = Retention::default();
        self.move_guard = MoveGuard::default();
        self.auditor = Auditor::default();
        self.timeline = Keeper::default();
        self.uptime.stop();
    }

    /// Answers the requests that have reached their deadline, and counts the nodes' silence.
    pub(crate) fn tick(&mut self, cx: &mut ClusterContext<'_>) {
        self.subscribers.tick(cx);
        self.removals.look_again();
        for (asker, reason) in self.fences.take_due(self.nodes.liveness(cx), cx.clock.now()) {
            cx.refuse(asker, MetadataError::Unavailable { reason });
        }
        self.nodes.tick(cx);
        if cx.replica.machine.timeline.rollback().is_some() {
            return;
        }
        if self.is_ready(cx) {
            let cancellations = self.move_guard.cancel_crowded(cx, self.nodes.liveness(cx));
            self.pending.cancel_moves(cx, cancellations);
        }
        if self.is_ready(cx)
            && !self.pending.has(Work::Retention)
            && let Some(command) = self.retention.tick(cx)
        {
            self.pending.propose_work(cx, Work::Retention, command);
        }
        if cx.clock.ticks().is_multiple_of(WATCH_TICKS) {
            let machine = &cx.replica.machine;
            let is_recorded = scheduling::has_tasks(machine) || machine.credentials.next_expiry_ms().is_some();
            self.uptime.watch(&machine.credentials, is_recorded, cx.clock.now());
        }
        if scheduling::is_due(cx)
            && self.is_ready(cx)
            && !self.pending.has(Work::Schedules)
            && let Some(command) = scheduling::look(cx, &mut self.uptime)
        {
            self.pending.propose_work(cx, Work::Schedules, ClusterCommand::Schedule(command));
        }
        if self.is_ready(cx)
            && !self.pending.has(Work::Encryption)
            && let Some(command) = encryption::due(cx)
        {
            self.pending.propose_work(cx, Work::Encryption, command);
        }
        if self.is_ready(cx)
            && !self.pending.has(Work::Age)
            && let Some(command) = Expiry::due(cx, &mut self.uptime)
        {
            self.pending.propose_work(cx, Work::Age, command);
        }
    }

    /// Records what the leader has learned about the metadata servers.
    pub(crate) fn record_servers(&mut self, cx: &mut ClusterContext<'_>) {
        if self.is_ready(cx)
            && let Some(command) = self.membership.next_command(cx.config, cx.replica)
            && !self.pending.has(Work::Servers)
        {
            self.pending.propose_work(cx, Work::Servers, command);
        }
    }

    /// Records the cluster's progress, or its rollback. `volumes` changes whenever a shard of volumes applies an entry.
    pub(crate) fn record_timeline(&mut self, cx: &mut ClusterContext<'_>, volumes: u64) {
        let machine = &cx.replica.machine;
        if !self.is_ready(cx) || self.pending.has(Work::Timeline) || !machine.level().has(Feature::Timelines) {
            return;
        }
        let tick = cx.clock.ticks();
        let change = self.timeline.rollback_change(self.nodes.liveness(cx), self.nodes.ahead(tick), cx.clock.stamp());
        let command = change.or_else(|| self.timeline.next_point(machine, cx.replica.applied_index(), volumes, tick));
        if let Some(command) = command {
            self.pending.propose_work(cx, Work::Timeline, ClusterCommand::Timeline(command));
        }
    }

    /// Acts on what has changed: fences, nodes and views, deleted volumes.
    pub(crate) fn drive(&mut self, cx: &mut ClusterContext<'_>) {
        if !self.is_ready(cx) || cx.replica.machine.timeline.rollback().is_some() {
            return;
        }
        if !self.pending.has(Work::Fence) {
            let sessions = self.fences.uncommitted(&cx.replica.machine);
            if !sessions.is_empty() {
                self.pending.propose_work(cx, Work::Fence, ClusterCommand::Fence { sessions });
            }
        }
        for (asker, version) in self.fences.take_enforced(self.nodes.liveness(cx)) {
            cx.answer(asker, None, Ok(Response::Fenced { version }));
        }
        if let Some(command) = self.nodes.drive(cx, self.pending.has(Work::Nodes)) {
            self.pending.propose_work(cx, Work::Nodes, command);
        }
        if !self.pending.has(Work::Snapshot)
            && let Some(command) = snapshots::settled(cx)
        {
            self.pending.propose_work(cx, Work::Snapshot, ClusterCommand::Snapshot(command));
        }
        self.removals.drive(cx, &mut self.pending);
    }

    fn is_ready(&self, cx: &ClusterContext<'_>) -> bool {
        plan::is_ready(cx, &self.nodes)
    }

    fn listeners(&mut self) -> Listeners<'_> {
        Listeners {
            nodes: &mut self.nodes,
            fences: &mut self.fences,
            auditor: &mut self.auditor,
            timeline: &mut self.timeline,
            pending: &mut self.pending,
        }
    }

    fn observer(&self) -> Observer<'_> {
        Observer { nodes: &self.nodes, hosts: &self.hosts, uptime: &self.uptime, marked: &self.marked }
    }
}
