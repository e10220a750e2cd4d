//! The state machine of one metadata server. It routes each input to the module that owns it, and lends the leaders
//! their contexts.

use crate::access;
use crate::admission::{ServerAdmission, Shards};
use crate::api::{Caller, Config, Counters, Effect, Input, Recovered, StartError, validate};
use crate::authority::{KeyFacts, Recording};
use crate::builds::Builds;
use crate::clock::Clock;
use crate::cluster::Cluster;
use crate::cluster::context::ClusterContext;
use crate::cluster::encryption;
use crate::cluster::hosts::keys;
use crate::cluster::lead::ClusterLead;
use crate::cluster::nodes::space::Space;
use crate::cluster::servers::shard_choice;
use crate::cluster::timeline::doubts::{self, Doubts};
use crate::command::VolumesCommand;
use crate::departure::Departure;
use crate::disk_space::DiskSpace;
use crate::error::Fail;
use crate::forwards::{Forwards, ShardRequest};
use crate::gate::{self, Gate};
use crate::handover::Handover;
use crate::health::Overview;
use crate::history::History;
use crate::machine::Machine;
use crate::monitor::{self, Condition, Monitor, Sources};
use crate::peers::{self, Addressing, Peers};
use crate::replica::{Event, Replica, Token};
use crate::replies::{Asker, Replies, Waiter};
use crate::requests::cluster::ClusterRequest;
use crate::requests::translation::{Translated, translate};
use crate::requests::volumes::{SessionHeader, SessionRequest, VolumesRequest};
use crate::screen::Screen;
use crate::shard_facts::{Reports, ShardFacts};
use crate::shard_reporter::Reporter;
use crate::volumes::Volumes;
use crate::volumes::context::VolumesContext;
use crate::volumes::lead::VolumesLead;
use crate::volumes::liveness::Liveness;
use crate::volumes::pending::{Pending, Work};
use holdfast_types::{Instant, LogIndex, MapVersion, ServerId, SessionId, ShardId, Timestamp, prng};
use holdfast_wire::admin::{AdminRequest, RebuildStatus, ShardStatus};
use holdfast_wire::events::EventPage;
use holdfast_wire::health::{Finding, VolumeUse};
use holdfast_wire::level::Level;
use holdfast_wire::metadata::{Answer, Envelope, MetadataError, Request};
use holdfast_wire::peer::PeerMessage;
use holdfast_wire::retirement::KeyRecord;
use holdfast_wire::shards::ShardList;
use std::sync::Arc;
use std::time::Duration;

/// How long a request from another server is worked on before that server must retry.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(10);

/// The metadata service on one server. Owns the Raft nodes and state machines of shard 0 and of one shard of volumes.
pub struct MetadataCore {
    config: Config,
    pub(crate) clock: Clock,
    counters: Counters,
    builds: Builds,
    pub(crate) cluster: Replica<Cluster>,
    pub(crate) volumes: Replica<Volumes>,
    admission: ServerAdmission,
    doubts: Doubts,
    cluster_lead: ClusterLead,
    volumes_lead: VolumesLead,
    volumes_pending: Pending,
    liveness: Liveness,
    /// The last token given to a proposal or read.
    tokens: Token,
    replies: Replies,
    /// Requests that arrived between a leader's exit and the election of its successor.
    postponed: Vec<Postponed>,
    screen: Screen,
    forwards: Forwards,
    reports: Reports,
    reporter: Reporter,
    cluster_gate: Gate,
    volumes_gate: Gate,
    peers: Peers,
    handover: Handover,
    departure: Option<Departure>,
    room: DiskSpace,
    space: Space,
    monitor: Monitor,
    /// The effects of the current step.
    out: Vec<Effect>,
}

/// A request that waits for an election. A caller that was refused instead would back off, and return late.
struct Postponed {
    waiter: Waiter,
    from: Caller,
    envelope: Envelope,
}

impl MetadataCore {
    /// Starts from the recovered logs and tables at time `now`.
    ///
    /// # Errors
    /// [`StartError`]: the configuration is invalid, or a log and its table do not match.
    pub fn new(config: Config, recovered: Recovered, now: Instant) -> Result<Self, StartError> {
        validate(&config)?;
        let mut cluster = Replica::new(ShardId::CLUSTER, &config, recovered.cluster)?;
        let mut volumes = Replica::new(config.shard, &config, recovered.volumes)?;
        let admission = ServerAdmission::new(&config, recovered.history, Shards(&mut cluster, &mut volumes), now)?;
        Ok(Self {
            builds: Builds::new(config.id, config.build),
            clock: Clock::new(now, cluster.stamp().max(volumes.stamp())),
            forwards: Forwards::new(config.id, config.seed),
            monitor: Monitor::new(config.id, config.seed),
            config,
            counters: Counters::default(),
            cluster,
            volumes,
            admission,
            doubts: Doubts::default(),
            cluster_lead: ClusterLead::default(),
            volumes_lead: VolumesLead::default(),
            volumes_pending: Pending::default(),
            liveness: Liveness::default(),
            tokens: 0,
            replies: Replies::default(),
            postponed: Vec::new(),
            screen: Screen::default(),
            reports: Reports::default(),
            reporter: Reporter::default(),
            cluster_gate: Gate::default(),
            volumes_gate: Gate::default(),
            peers: Peers::default(),
            handover: Handover::default(),
            departure: None,
            room: DiskSpace::default(),
            space: Space::default(),
            out: Vec::new(),
        })
    }

    /// Takes one input and appends the effects it calls for, in the order they must start.
    pub fn step(&mut self, now: Instant, input: Input, effects: &mut Vec<Effect>) {
        self.clock.advance(now);
        match input {
            Input::Tick { wall } => self.tick(wall),
            Input::Request { request, from, envelope, deadline } => {
                self.replies.open(request, self.clock.now());
                self.screen.open(request, from, &envelope.request);
                if let (Caller::Storage(node), Request::HeartbeatV2 { .. }) = (from, &envelope.request) {
                    self.cluster_lead.overhear(node, self.clock.ticks());
                }
                self.request(Waiter { asker: Asker::Shell(request), deadline }, from, envelope);
            }
            Input::Cancelled { request } => {
                self.replies.cancel(request);
                self.screen.cancel(request);
            }
            // The votes and acknowledgements of a server that cannot apply the log do not count.
            Input::Peer { from, .. } if self.builds.admit(Caller::Server(from), self.level()).is_err() => {}
            Input::Peer { from, message } => self.peer(from, message),
            Input::Connected { from, build } => self.builds.connected(from, build),
            Input::HistoryPersisted => {
                self.admission.persisted(Shards(&mut self.cluster, &mut self.volumes), &mut self.out)
            }
            Input::Proceed { without } => {
                self.admission.waive(&without, Shards(&mut self.cluster, &mut self.volumes), &mut self.out);
            }
            Input::ServerExited { server } => {
                self.cluster.server_exited(server);
                self.volumes.server_exited(server);
            }
            Input::Leave => {
                self.replies.leave();
                self.departure.get_or_insert(Departure::begin(self.clock.ticks()));
                self.depart();
            }
            Input::Paths { from, report } => self.cluster_lead.hear_paths(self.clock.ticks(), from, report),
            Input::Disks { from, reports } => {
                self.monitor.hear_disks(from, reports, &self.cluster.machine, self.clock, &mut self.out);
            }
            Input::Directories(reports) => self.monitor.hear_directories(reports),
            Input::Certificates(certificates) => self.monitor.hear_certificates(*certificates),
            Input::RecordKey(record) => self.record_key(record),
            Input::Audited { from, change } => {
                self.monitor.audited(from, change, &self.cluster.machine, self.clock, &mut self.out);
            }
            Input::Refused { from, reason } => {
                self.monitor.refused(from, &reason, &self.cluster.machine, self.clock, &mut self.out);
            }
            Input::Room { low } => self.room.set_low(low),
            Input::SettingsIgnored { notices } => self.monitor.ignore_settings(&notices, self.clock, &mut self.out),
            Input::CopyBehind { reason } => self.monitor.note_copy(reason),
            Input::OnVolume { volume } => self.monitor.note_volume(&volume, self.clock, &mut self.out),
            Input::Persisted { shard, ticket } => {
                if shard == ShardId::CLUSTER {
                    self.cluster.persisted(ticket, &mut self.out);
                } else {
                    self.volumes.persisted(ticket, &mut self.out);
                }
            }
            Input::PersistFailed { shard, fault } => {
                if shard == ShardId::CLUSTER {
                    self.cluster.halt(self.cluster.applied_index(), &Fail::Disk(fault));
                } else {
                    self.volumes.halt(self.volumes.applied_index(), &Fail::Disk(fault));
                }
            }
            Input::TablesPersisted { shard, applied } => {
                if shard == ShardId::CLUSTER {
                    self.cluster.tables_persisted(applied, &mut self.out, &mut self.counters);
                } else {
                    self.volumes.tables_persisted(applied, &mut self.out, &mut self.counters);
                }
            }
            Input::ChunkDone { job, result } => self.on_volumes(|lead, cx| lead.chunk_done(cx, job, result)),
        }
        self.run();
        self.resume_postponed();
        for (asker, shard) in self.replies.take_redirects() {
            self.refuse(asker, shard, MetadataError::NotLeader { hint: self.other_leader(shard) });
        }
        self.reporter.drive(&self.cluster, &self.volumes, self.clock.ticks(), &mut self.out);
        self.peers.tell_addresses(&self.cluster, &self.admission, &mut self.out);
        encryption::withhold_from_plain_servers(&self.cluster.machine, self.monitor.directories(), &mut self.out);
        peers::add_incarnations(&self.cluster.machine, &mut self.out);
        self.monitor.note_takeovers(&self.out, &self.cluster.machine, self.clock);
        self.screen.apply(&self.cluster.machine, &mut self.out);
        effects.append(&mut self.out);
    }

    /// Decides whether a caller may make a request about this server, and notes the event that this calls for.
    ///
    /// # Errors
    /// `Denied`, or `Unavailable` if this server cannot tell yet.
    pub fn permit(
        &mut self,
        from: Caller,
        request: &AdminRequest,
        effects: &mut Vec<Effect>,
    ) -> Result<(), MetadataError> {
        let checked = access::check_admin(&self.cluster, from, request);
        match &checked {
            Ok(()) => self.monitor.admin_request(from, request, &self.cluster, self.clock, effects),
            Err(MetadataError::Denied { reason }) => {
                self.monitor.refused(from, reason, &self.cluster.machine, self.clock, effects);
            }
            Err(_) => {}
        }
        checked
    }

    /// Whether a caller opened a session, as applied here.
    pub fn is_owner(&self, from: Caller, session: SessionId) -> bool {
        let machine = &self.cluster.machine;
        session <= machine.settings.session_newest
            && from.owns(machine.credentials.owner(session).map(|owner| owner.credential))
    }

    /// Whether shard 0 lacks the record of a key, as applied here.
    pub fn recording(&self, record: KeyRecord) -> Recording {
        keys::recording(&self.cluster.machine, record)
    }

    /// What the authorities must follow, as applied here. `None` until keys are recorded.
    pub fn key_facts(&self) -> Option<KeyFacts> {
        keys::facts(&self.cluster.machine, self.cluster.term())
    }

    /// The roster's version, as applied here.
    pub fn roster_version(&self) -> LogIndex {
        self.cluster.machine.hosts.version()
    }

    /// The voters of shard 0, if this server leads it and has applied all that its predecessors have committed.
    pub fn led_voters(&self) -> Option<Vec<ServerId>> {
        self.cluster.is_ready_to_lead().then(|| self.cluster.members().voters.into_iter().map(ServerId).collect())
    }

    fn record_key(&mut self, record: KeyRecord) {
        self.forwards.ask(ShardRequest::Key(record), &self.cluster, self.clock.ticks(), &mut self.out);
        self.deliver_locally();
    }

    pub fn id(&self) -> ServerId {
        self.config.id
    }

    /// The shard of volumes that this server holds.
    pub fn shard(&self) -> ShardId {
        self.config.shard
    }

    /// Whether the cluster has had a server of a second shard of volumes.
    pub fn is_sharded(&self) -> bool {
        self.cluster.machine.is_sharded()
    }

    /// The shards of volumes, as applied here. Only shard 0's leader knows the leaders and inodes of all.
    pub fn shard_list(&self) -> ShardList {
        shard_choice::summaries(&self.cluster.machine, self.facts())
    }

    /// The leader, term and progress of shard 0 and of [`Self::shard`], for status and tests.
    pub fn shards(&self) -> [ShardStatus; 2] {
        [self.cluster.status(), self.volumes.status()]
    }

    /// Whether this server leads a shard, as far as it knows.
    pub fn leads(&self, shard: ShardId) -> bool {
        if shard == ShardId::CLUSTER {
            self.cluster.is_leader()
        } else {
            shard == self.shard() && self.volumes.is_leader()
        }
    }

    /// The shard's leader, if it is known and is another server. A leaving server stays until then, because its
    /// successor may need its vote.
    pub fn other_leader(&self, shard: ShardId) -> Option<ServerId> {
        if shard == ShardId::CLUSTER { self.cluster.other_leader() } else { self.volumes.other_leader() }
    }

    /// Why a shard has stopped applying, if one has.
    pub fn halted(&self) -> Option<String> {
        let first = self.cluster.halted().map(|halted| (ShardId::CLUSTER, halted));
        let halted = first.or_else(|| self.volumes.halted().map(|halted| (self.shard(), halted)));
        halted.map(|(shard, (index, reason))| holdfast_wire::admin::ServerStatus::encode_halt(shard, *index, reason))
    }

    /// The feature level as applied here; may be behind the leader's.
    pub fn level(&self) -> Level {
        self.cluster.machine.level()
    }

    /// The feature level that the shard of volumes has applied here. It follows [`Self::level`].
    pub fn volumes_level(&self) -> Level {
        self.volumes.machine.level()
    }

    /// What this server waits for before it can vote fully, and what the operator can do. `None` if it is not waiting.
    pub fn waiting(&self) -> Option<String> {
        self.admission.waiting()
    }

    /// What the operator must do, if the cluster serves nothing because its feature level is too low.
    pub fn awaited_word(&self) -> Option<String> {
        let has_replayed = self.cluster.leader().is_some() && self.cluster.is_current();
        (has_replayed && self.is_cluster_closed()).then(|| gate::notice(&self.cluster.machine))
    }

    fn is_cluster_closed(&self) -> bool {
        gate::holds_cluster(&self.cluster.machine)
    }

    fn is_volumes_closed(&self) -> bool {
        gate::holds_volumes(&self.cluster.machine, &self.volumes.machine)
    }

    /// Why the others could not spare a server yet, although this one runs. `None` once it has caught up.
    pub fn behind(&self) -> Option<String> {
        let shards = [(ShardId::CLUSTER, self.cluster.is_current()), (self.shard(), self.volumes.is_current())];
        let lagging = shards.into_iter().find(|(_, is_current)| !is_current);
        self.waiting().or_else(|| lagging.map(|(shard, _)| format!("catching up with the leader of shard {}", shard.0)))
    }

    /// The history to write at a stop, once the logs are closed. `None` means that the one on disk stays.
    pub fn history_at_stop(&self) -> Option<History> {
        self.admission.at_stop([self.cluster.applied_index(), self.volumes.applied_index()])
    }

    /// Newest map version applied here, for metrics.
    pub fn map_version(&self) -> MapVersion {
        self.cluster.machine.version()
    }

    /// The map as applied here; may be behind the leader's.
    pub fn map(&self) -> holdfast_wire::map::ClusterMap {
        self.cluster.machine.whole_map()
    }

    /// Every sealing key that the cluster has had, as applied here.
    pub fn sealing_pairs(&self) -> impl Iterator<Item = &holdfast_wire::encryption::SealingPair> {
        self.cluster.machine.sealing.iter().flat_map(|row| row.pairs())
    }

    /// The rebuild's progress, up to a second old. `None` if this server does not lead shard 0.
    pub fn rebuild_status(&self) -> Option<RebuildStatus> {
        self.cluster_lead.rebuild_status()
    }

    /// The last assessment of the cluster's health, about a second old. `None` if this server does not lead shard 0.
    pub fn overview(&self) -> Option<Arc<Overview>> {
        self.monitor.overview()
    }

    /// What this server finds wrong without a leader's help.
    pub fn own_findings(&self) -> Vec<Finding> {
        self.monitor.own_findings()
    }

    /// The events that this server knows, without the recorded ones up to position `after`.
    pub fn events(&self, after: u64) -> EventPage {
        self.monitor.events(&self.cluster, after)
    }

    /// The usage of all volumes or of one, as applied here.
    pub fn usage(&self, name: Option<&str>) -> Vec<VolumeUse> {
        monitor::usage(&self.cluster.machine, self.facts(), name)
    }

    /// Whether no other server knows the usage of all volumes better.
    pub fn is_usage_current(&self) -> bool {
        self.leads(if self.is_sharded() { ShardId::CLUSTER } else { self.shard() })
    }

    fn facts(&self) -> ShardFacts<'_> {
        ShardFacts::new(&self.volumes, &self.reports, self.clock.ticks())
    }

    /// The event counts since this server started.
    pub fn counters(&self) -> Counters {
        self.counters
    }

    /// The rows that scans in memory have visited. It restarts when a snapshot is installed.
    pub fn rows_visited(&self) -> u64 {
        self.cluster.machine.visited() + self.volumes.machine.sessions().visited() + self.volumes.hot().visited()
    }

    /// The names of the stages of the snapshots that this leader is taking, so that a test can aim a fault at one.
    pub fn snapshot_stages(&self) -> Vec<&'static str> {
        self.volumes_lead.snapshot_stages()
    }

    /// The sessions that this leader waits to hear before another takes a file from them.
    #[cfg(test)]
    pub(crate) fn asked_holders(&self) -> Vec<holdfast_types::SessionId> {
        self.volumes_lead.asked_holders()
    }

    /// The number of entries in memory that describe leases.
    #[cfg(test)]
    pub(crate) fn lease_records(&self) -> usize {
        self.volumes_lead.lease_records() + self.volumes.machine.lease_records()
    }

    /// The pool's space, as far as this server knows.
    #[cfg(test)]
    pub(crate) fn pool(&self) -> crate::cluster::nodes::space::PoolGauge<'_> {
        self.space.gauge(&self.cluster.machine, self.cluster_lead.heard())
    }

    /// Runs both replicas and the leaders' work until further progress needs the shell.
    fn run(&mut self) {
        loop {
            let wall = self.clock.stamp();
            let mut cluster = Vec::new();
            self.cluster.pump(wall, &mut self.out, &mut cluster, &mut self.counters);
            let mut volumes = Vec::new();
            self.volumes.pump(wall, &mut self.out, &mut volumes, &mut self.counters);
            if cluster.is_empty() && volumes.is_empty() && !self.drive() {
                return;
            }
            self.cluster_events(cluster);
            self.volumes_events(volumes);
        }
    }

    /// Lets leaders act on what has changed. Returns whether there is something new for the replicas.
    fn drive(&mut self) -> bool {
        let before = self.progress();
        self.on_cluster(ClusterLead::drive);
        self.on_volumes(|_, cx| cx.follow_level());
        if !self.is_volumes_closed() {
            self.on_volumes(VolumesLead::drive);
        }
        self.monitor.expired(self.cluster_lead.take_expired(), self.clock, &mut self.out);
        self.monitor.follow(&self.cluster, self.clock, &mut self.out);
        if self.cluster_lead.can_record(&self.cluster)
            && let Some(events) = self.monitor.unrecorded(&self.cluster.machine)
        {
            self.on_cluster(|lead, cx| lead.record(cx, events));
        }
        before != self.progress()
    }

    /// A value that changes whenever a leader starts work that a replica or the other shard must process.
    fn progress(&self) -> (usize, usize, Token, usize) {
        let waiting = self.cluster_lead.fences_waiting();
        (self.cluster.in_progress(), self.volumes.in_progress(), self.tokens, waiting)
    }

    fn tick(&mut self, wall: Timestamp) {
        self.clock.tick(wall);
        let me = self.config.id;
        let tick = self.clock.ticks();
        self.admission.tick(self.clock.now(), Shards(&mut self.cluster, &mut self.volumes), &mut self.out);
        self.cluster.tick(&mut self.out);
        self.volumes.tick(&mut self.out);
        self.on_cluster(ClusterLead::tick);
        if !self.is_volumes_closed() {
            self.on_volumes(VolumesLead::tick);
        }
        peers::drive_membership(
            &self.config,
            &self.cluster_lead,
            &mut self.cluster,
            &mut self.volumes,
            &mut self.forwards,
            tick,
            &mut self.out,
        );
        self.deliver_locally();
        self.reports.tick(self.cluster.is_leader(), &self.volumes, tick);
        self.peers.check_shard(&self.config, &self.cluster.machine, &mut self.out);
        self.on_cluster(ClusterLead::record_servers);
        if self.cluster.is_leader() {
            let others = self.admission.applied_elsewhere(&self.cluster.machine);
            let volumes = self.volumes.applied_index().0.wrapping_add(others);
            self.on_cluster(|lead, cx| lead.record_timeline(cx, volumes));
        }
        self.room.report(me, &self.cluster.machine, tick, &mut self.out);
        if !self.is_volumes_closed()
            && let Some(short) = self.room.flag_change(me, &self.volumes, tick)
        {
            self.on_volumes(|_, cx| cx.propose_own(Work::Room, VolumesCommand::Room { short }));
        }
        self.space.tick(&self.cluster.machine, self.cluster_lead.heard(), me, tick, &mut self.out);
        self.tick_monitor();
        self.handover.tick(&mut self.cluster, &mut self.volumes, tick);
        self.depart();
        self.forwards.send_due(&self.cluster, tick, &mut self.out);
        self.deliver_locally();
    }

    fn tick_monitor(&mut self) {
        // Where there are several shards of volumes, shard 0's leader reports on each.
        let is_covered = self.is_sharded();
        let has_leaders = self.cluster.leader().is_some() && (is_covered || self.volumes.leader().is_some());
        let running = || Condition::Running { has_leaders, waiting: self.waiting() };
        let condition = self.halted().map_or_else(running, Condition::Halted);
        let shards = ShardFacts::new(&self.volumes, &self.reports, self.clock.ticks());
        let sources = Sources { cluster: &self.cluster, shards, room: &self.room, clock: self.clock };
        let mut seen = None;
        if self.monitor.tick(condition, sources, &mut self.out) && !self.is_cluster_closed() {
            self.on_cluster(|lead, cx| seen = Some(lead.observe(cx)));
        }
        if let Some(seen) = seen {
            let shards = ShardFacts::new(&self.volumes, &self.reports, self.clock.ticks());
            let sources = Sources { cluster: &self.cluster, shards, room: &self.room, clock: self.clock };
            self.monitor.look(seen, sources, &mut self.out);
        }
    }

    /// Hands over both shards, if this server is about to stop.
    fn depart(&mut self) {
        let Some(departure) = self.departure else { return };
        if departure.is_due(self.clock.ticks(), self.cluster_lead.is_node_leaving(&self.cluster.machine)) {
            self.cluster.hand_over();
        }
        self.volumes.hand_over();
    }

    fn awaits_successor(&self, shard: ShardId) -> bool {
        if shard == ShardId::CLUSTER {
            return self.cluster.awaits_successor();
        }
        shard == self.shard() && self.volumes.awaits_successor()
    }

    fn resume_postponed(&mut self) {
        if self.postponed.iter().all(|request| self.awaits_successor(request.envelope.shard)) {
            return;
        }
        for Postponed { waiter, from, envelope } in std::mem::take(&mut self.postponed) {
            self.request(waiter, from, envelope);
        }
        self.run();
    }

    fn request(&mut self, waiter: Waiter, from: Caller, mut envelope: Envelope) {
        let shard = envelope.shard;
        if self.awaits_successor(shard) {
            return self.postponed.push(Postponed { waiter, from, envelope });
        }
        let admitted = self.admit(from, &mut envelope);
        // A storage node sends its heartbeats to every voter.
        if let Ok(()) | Err(MetadataError::NotLeader { .. }) = admitted
            && let Caller::Storage(node) = from
            && let Request::HeartbeatV2 { extensions, .. } = &envelope.request
        {
            self.admission.hear_node(node, extensions);
            self.doubts.hear(&self.cluster.machine.timeline, node, extensions.get().ok().flatten(), self.clock.ticks());
        }
        if let Err(mut error) = admitted {
            if let MetadataError::Denied { reason } = &error {
                self.monitor.refused(from, reason, &self.cluster.machine, self.clock, &mut self.out);
                error = access::as_understood(&self.cluster.machine, from, &envelope, reason.clone());
            }
            return self.refuse(waiter.asker, shard, error);
        }
        if let Some(reason) = access::read_only_refusal(&self.cluster.machine, from, &envelope) {
            self.monitor.refused(from, &reason, &self.cluster.machine, self.clock, &mut self.out);
        }
        if !matches!(envelope.request, Request::Query(_) | Request::Mutate(_) | Request::Renew { .. }) {
            self.monitor.request(from, &envelope.request, &self.cluster.machine, self.clock, &mut self.out);
        }
        let Envelope { session, sequence, answered_below, term, bypassed, request, .. } = envelope;
        let request = translate(request);
        debug_assert_eq!(
            matches!(request, Translated::Cluster(_)),
            shard == ShardId::CLUSTER,
            "admitted for its shard"
        );
        if let Some(error) = gate::refusal(&self.cluster, &self.volumes.machine, &request) {
            return self.refuse(waiter.asker, shard, error);
        }
        if self.is_held(from, &request) {
            return self.refuse(waiter.asker, shard, doubts::refusal(&self.cluster.machine.timeline));
        }
        let request = match request {
            Translated::Cluster(request) => return self.on_cluster(|lead, cx| lead.request(cx, waiter, from, request)),
            Translated::Volumes(request) => request,
        };
        if let VolumesRequest::Session(SessionRequest::Renew { .. }) = request
            && let Some(credential) = from.credential()
            && self.cluster.machine.lacks_owner(session)
        {
            self.forwards.ask(
                ShardRequest::Bind(session, credential),
                &self.cluster,
                self.clock.ticks(),
                &mut self.out,
            );
        }
        let header = SessionHeader { session, sequence, answered_below, term, bypassed };
        self.on_volumes(|lead, cx| lead.request(cx, waiter, header, request));
    }

    /// Whether a request must wait, because this server's state may have been rolled back.
    fn is_held(&self, from: Caller, request: &Translated) -> bool {
        let timeline = &self.cluster.machine.timeline;
        match (from, request) {
            // A node with an empty disk fetches one map before its first heartbeat, and does not keep it.
            (Caller::Storage(node), Translated::Cluster(ClusterRequest::GetMap { wait: true, .. })) => {
                self.doubts.hold_maps(timeline, node)
            }
            (_, Translated::Cluster(_) | Translated::Volumes(VolumesRequest::Inspect(_))) => false,
            (_, Translated::Volumes(_)) => self.doubts.hold_volumes(timeline, self.clock.ticks()),
        }
    }

    /// Checks that the caller may make a request, and that this server can take it.
    fn admit(&self, from: Caller, envelope: &mut Envelope) -> Result<(), MetadataError> {
        let waiting_max = self.config.limits.proposals_waiting;
        let unable = match envelope.shard {
            ShardId::CLUSTER => unable(&self.cluster, waiting_max),
            shard if shard == self.shard() => unable(&self.volumes, waiting_max),
            shard => Some(MetadataError::NotLeader { hint: self.server_of(shard) }),
        };
        access::admit(&self.cluster, from, envelope, unable)
    }

    /// A server to ask about a shard that this one does not hold. The choice varies, because that server may be down.
    fn server_of(&self, shard: ShardId) -> Option<ServerId> {
        let voters = self.cluster.machine.voters_of(shard);
        voters.get(prng::mix(self.config.seed ^ self.clock.now().0) as usize % voters.len().max(1)).copied()
    }

    fn refuse(&mut self, asker: Asker, shard: ShardId, error: MetadataError) {
        if shard == ShardId::CLUSTER {
            self.replies.refuse(&self.cluster, asker, error, &mut self.out);
        } else {
            self.replies.refuse(&self.volumes, asker, error, &mut self.out);
        }
    }

    fn peer(&mut self, from: ServerId, message: PeerMessage) {
        // `is_known` answers these two, so that a removed server learns of its removal.
        let is_answered = matches!(message, PeerMessage::Raft { .. } | PeerMessage::History(_));
        if !is_answered && access::is_removed(&self.cluster.machine, Caller::Server(from)) {
            return;
        }
        match message {
            PeerMessage::Raft { shard, from_incarnation, to_incarnation, bytes } => {
                if !self.is_known(Addressing { from, shard, from_incarnation, to_incarnation }) {
                    return;
                }
                if shard == ShardId::CLUSTER {
                    self.cluster.receive(from, &bytes);
                } else if shard == self.shard() {
                    self.volumes.receive(from, &bytes);
                }
            }
            PeerMessage::History(report) => {
                let addressing = Addressing {
                    from,
                    shard: ShardId::CLUSTER,
                    from_incarnation: report.from_incarnation,
                    to_incarnation: report.to_incarnation,
                };
                if self.is_known(addressing) {
                    let shards = Shards(&mut self.cluster, &mut self.volumes);
                    self.admission.receive(self.clock.now(), from, &report, shards, &mut self.out);
                }
            }
            PeerMessage::Events(events) => self.monitor.hear_events(events, &self.cluster),
            PeerMessage::Report(report) => {
                let shard = self.cluster.machine.shard_of(from);
                self.reports.hear(from, shard, report, self.clock.ticks(), &mut self.out);
            }
            PeerMessage::ReportMissed => self.reporter.start_over(),
            PeerMessage::LittleRoom => self.room.hear_low(from, self.clock.ticks()),
            PeerMessage::Space(space) => self.space.hear(space),
            PeerMessage::Spaces(spaces) => self.space.hear_others(spaces),
            PeerMessage::Stranger { incarnation } => {
                self.peers.refused(&self.config, &self.cluster, from, incarnation, &mut self.out)
            }
            PeerMessage::Forward { id, envelope } => {
                self.forward_request(Asker::Peer { server: from, id }, from, envelope)
            }
            PeerMessage::Forwarded { id, answer } => self.forward_answered(id, &answer),
            PeerMessage::Snapshot(part) => {
                let mut events = Vec::new();
                if part.shard == ShardId::CLUSTER {
                    self.cluster.snapshot_part(from, part, &mut self.out, &mut self.counters, &mut events);
                    self.cluster_events(events);
                } else if part.shard == self.shard() {
                    self.volumes.snapshot_part(from, part, &mut self.out, &mut self.counters, &mut events);
                    self.volumes_events(events);
                }
            }
            PeerMessage::SnapshotSeen { shard, transfer, next, done } => {
                if shard == ShardId::CLUSTER {
                    self.cluster.snapshot_seen(from, transfer, next, done, &mut self.out, &mut self.counters);
                } else if shard == self.shard() {
                    self.volumes.snapshot_seen(from, transfer, next, done, &mut self.out, &mut self.counters);
                }
            }
        }
    }

    /// Whether to accept a server's message with these sender and receiver incarnations.
    fn is_known(&mut self, addressing: Addressing) -> bool {
        let known = self.peers.is_known(&self.config, &self.cluster, &self.volumes, addressing, &mut self.out);
        if known {
            self.cluster_lead.hear_server(&self.cluster.machine, addressing.from, addressing.from_incarnation);
        }
        known
    }

    fn cluster_events(&mut self, events: Vec<Event>) {
        let is_closed = self.is_cluster_closed();
        let mut events: Vec<_> =
            events.into_iter().filter_map(|event| self.cluster_gate.pass(event, is_closed)).collect();
        events.extend(self.cluster_gate.release(is_closed));
        for event in events {
            let changed = matches!(event, Event::Changed);
            self.on_cluster(|lead, cx| lead.event(cx, event));
            if changed {
                self.on_volumes(VolumesLead::sessions_changed);
            }
        }
    }

    fn volumes_events(&mut self, events: Vec<Event>) {
        let is_closed = self.is_volumes_closed();
        let mut events: Vec<_> =
            events.into_iter().filter_map(|event| self.volumes_gate.pass(event, is_closed)).collect();
        events.extend(self.volumes_gate.release(is_closed));
        for event in events {
            self.on_volumes(|lead, cx| lead.event(cx, event));
        }
    }

    /// Calls shard 0's leader.
    fn on_cluster(&mut self, call: impl FnOnce(&mut ClusterLead, &mut ClusterContext<'_>)) {
        let monitor = &self.monitor;
        let shards = ShardFacts::new(&self.volumes, &self.reports, self.clock.ticks());
        let room = &self.room;
        let clock = self.clock;
        let mut cx = ClusterContext {
            assess: &|cluster, seen| monitor.health(seen, Sources { cluster, shards, room, clock }),
            config: &self.config,
            builds: &self.builds,
            directories: monitor.directories(),
            replica: &mut self.cluster,
            shards,
            volumes_applied: self.volumes.applied_end(),
            clock: self.clock,
            tokens: &mut self.tokens,
            replies: &mut self.replies,
            counters: &mut self.counters,
            out: &mut self.out,
        };
        call(&mut self.cluster_lead, &mut cx);
        self.deliver_locally();
    }

    /// Calls the leader of the shard of volumes.
    fn on_volumes(&mut self, call: impl FnOnce(&mut VolumesLead, &mut VolumesContext<'_>)) {
        let mut cx = VolumesContext {
            config: &self.config,
            volumes: &mut self.volumes,
            pending: &mut self.volumes_pending,
            liveness: &mut self.liveness,
            cluster: &self.cluster,
            doubts: &self.doubts,
            pool: self.space.gauge(&self.cluster.machine, self.cluster_lead.heard()),
            now: self.clock.now(),
            ticks: self.clock.ticks(),
            wall: self.clock.stamp(),
            tokens: &mut self.tokens,
            replies: &mut self.replies,
            forwards: &mut self.forwards,
            counters: &mut self.counters,
            out: &mut self.out,
        };
        call(&mut self.volumes_lead, &mut cx);
        self.deliver_locally();
    }

    /// Delivers the requests and answers between this server's two shards.
    fn deliver_locally(&mut self) {
        loop {
            if let Some((id, answer)) = self.replies.next_own() {
                self.forward_answered(id, &answer);
            } else if let Some((id, envelope)) = self.forwards.next_local() {
                self.forward_request(Asker::Own(id), self.config.id, envelope);
            } else {
                return;
            }
        }
    }

    fn forward_request(&mut self, asker: Asker, from: ServerId, envelope: Envelope) {
        self.request(Waiter { asker, deadline: self.clock.now() + FORWARD_TIMEOUT }, Caller::Server(from), envelope);
    }

    fn forward_answered(&mut self, id: u64, answer: &Answer) {
        // The other results become visible when this server's replica of shard 0 applies them.
        match (self.forwards.answered(id, answer), &answer.result) {
            (Some(ShardRequest::Fence(session)), _) => self.on_volumes(|lead, cx| lead.session_fenced(cx, session)),
            (Some(ShardRequest::Seal(pause, _)), result) => self.volumes_lead.seal_answered(pause, result),
            _ => {}
        }
    }
}

/// The error to return if a replica cannot take a request.
fn unable<M: Machine>(replica: &Replica<M>, waiting_max: usize) -> Option<MetadataError> {
    // A halted replica replies only that it is not the leader. The others elect a new one, which the client must find.
    if !replica.is_leader() {
        return Some(MetadataError::NotLeader { hint: replica.leader() });
    }
    (replica.queued() >= waiting_max)
        .then(|| MetadataError::Unavailable { reason: "too many requests are waiting; try again".into() })
}
