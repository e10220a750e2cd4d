//! The state machine of one slice of a node: holds the cluster map and routes each input to its group.
//!
//! * Nothing is served before the first map.
//! * A tick visits only groups with pending work, and a delta only the groups and sessions that it names.
//! * The slice acknowledges a map once it has no pending operation of any session that has ended as of that map.
//! * Every handler of a group runs under [`Group::guard`].

use crate::access::NotPermitted;
use crate::api::{Config, Counters, Effect, Input};
use crate::catch_up::CatchUp;
use crate::copier::{Asked, Copier};
use crate::counting;
use crate::fair::{Fairness, place_of};
use crate::group::{Group, Role};
use crate::local::{CommandTicket, GroupState, LocalError, LocalOutcome};
use crate::low_mark::Leeway;
use crate::neighbours;
use crate::node_state::{Ctx, NodeState};
use crate::own_groups::OwnGroups;
use crate::replicas::Replicas;
use crate::request;
use crate::scrub::Scrubs;
use crate::shared_limits::{Next, SharedLimits};
use crate::slice::{Slice, Slices};
use bytes::Bytes;
use holdfast_types::{DiskId, GroupId, Instant, MapVersion, MemberId, NodeId, OpNumber, SessionId, VolumeId};
use holdfast_wire::admin::{AdminRequest, GroupScrub, HeldByNode, HeldGroup};
use holdfast_wire::audit::AuditReport;
use holdfast_wire::chunk::{ChunkOp, Refusal};
use holdfast_wire::credential::{Caller, MapAccess, Operators};
use holdfast_wire::evidence::NodeEvidence;
use holdfast_wire::fences::OpenFences;
use holdfast_wire::group::{GroupBody, GroupMessage};
use holdfast_wire::loss::KeptReplicas;
use holdfast_wire::map::{ClusterMap, MapUpdate, View};
use holdfast_wire::metadata::{MetadataError, Request, Response};
use holdfast_wire::rate_cap::VolumesInUse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// A longer gap between ticks means that this node was paused. Twenty times the tick interval.
const SLEPT: Duration = Duration::from_secs(1);

/// The groups of one slice of a storage node. [`crate::combine`] turns the reports of all slices into the node's.
#[derive(Debug)]
pub struct StorageCore {
    pub(crate) config: Config,
    pub(crate) map: ClusterMap,
    pub(crate) replicas: Replicas,
    pub(crate) node_state: NodeState,
    own_groups: OwnGroups,
    /// The version of the last map that changed more than sessions and rights.
    routes_version: MapVersion,
    /// The groups and sessions that updates of the map have visited.
    rows_visited: u64,
    copier: Copier,
    acknowledged: MapVersion,
    ticked: Instant,
}

/// What an update of the map has changed.
struct Named {
    /// The groups whose views or homes may differ.
    groups: BTreeSet<GroupId>,
    /// The sessions that have ended, with their volumes.
    ended: BTreeMap<SessionId, VolumeId>,
}

impl StorageCore {
    /// Creates the core of an undivided node. It serves nothing until it has a map. `groups` is the state that each
    /// store recovered.
    pub fn new(config: Config, groups: Vec<(DiskId, GroupState)>, now: Instant) -> Self {
        Self::of_slice(config, groups, Slice::default(), SharedLimits::undivided(now), now)
    }

    /// Like [`Self::new`], with one core for each slice, in the order of their indexes.
    pub fn sliced(config: &Config, groups: &[(DiskId, GroupState)], slices: Slices, now: Instant) -> Vec<Self> {
        let core = |(index, shared)| {
            let slice = Slice { index, among: slices };
            let scrubbed = config.scrubbed.iter().filter(|noted| slice.owns(noted.group)).copied().collect();
            let config = Config { scrubbed, ..config.clone() };
            let groups = groups.iter().filter(|(_, state)| slice.owns(state.group)).cloned().collect();
            Self::of_slice(config, groups, slice, shared, now)
        };
        SharedLimits::for_each_of(slices, now).into_iter().enumerate().map(core).collect()
    }

    fn of_slice(
        config: Config,
        groups: Vec<(DiskId, GroupState)>,
        slice: Slice,
        shared: SharedLimits,
        now: Instant,
    ) -> Self {
        let scrubs = Scrubs::new(&config.scrubbed, config.limits.scrub_every, now);
        let fairness = Fairness::new(config.limits.piece_bytes);
        Self {
            config,
            map: ClusterMap::default(),
            replicas: Replicas::new(groups),
            node_state: NodeState::new(slice, shared, scrubs, fairness),
            own_groups: OwnGroups::default(),
            routes_version: MapVersion(0),
            rows_visited: 0,
            copier: Copier::default(),
            acknowledged: MapVersion(0),
            ticked: now,
        }
    }

    /// The version of the current map, or 0 if there is none.
    pub fn map_version(&self) -> MapVersion {
        self.map.version
    }

    /// The version of the last map that changed more than sessions and rights.
    pub fn routes_version(&self) -> MapVersion {
        self.routes_version
    }

    /// The groups and sessions that updates of the map have visited.
    pub fn rows_visited(&self) -> u64 {
        self.rows_visited
    }

    /// The current map.
    pub fn map(&self) -> &ClusterMap {
        &self.map
    }

    /// Starts from the operators that the node stored in an earlier run. The first map replaces them.
    pub fn recall_operators(&mut self, operators: Operators) {
        self.node_state.access.recall(operators);
    }

    /// The operators as of the current map.
    pub fn operators(&self) -> &Operators {
        self.node_state.access.operators()
    }

    /// Decides whether a caller may make a request about this node.
    ///
    /// # Errors
    /// [`NotPermitted`]
    pub fn permit(&self, from: Caller, request: &AdminRequest) -> Result<(), NotPermitted> {
        self.node_state.access.permit(from, request, self.map.version)
    }

    /// The highest version emitted in [`Effect::Acknowledged`].
    pub fn acknowledged(&self) -> MapVersion {
        self.acknowledged
    }

    /// What keeps this slice from acknowledging its map. `None` while a replica is halted.
    pub fn open_fences(&self) -> Option<OpenFences> {
        let volumes = self.node_state.fences.keys().map(|fence| fence.volume).collect();
        self.node_state.halted.is_empty().then_some(OpenFences { map: self.map.version, volumes })
    }

    /// The volumes whose rate limits this slice needs.
    pub fn volumes_in_use(&self) -> VolumesInUse {
        self.node_state.served.in_use()
    }

    /// What this slice tells the leader about the space of volumes.
    pub fn audit_report(&self) -> AuditReport {
        self.node_state.audits.report()
    }

    /// The current map, and the last operation number of each group on each disk.
    pub fn held(&self) -> HeldByNode {
        let none = OpNumber::default();
        let mut last: BTreeMap<(GroupId, DiskId), OpNumber> =
            self.replicas.stored.iter().map(|((disk, group), state)| ((*group, *disk), state.last)).collect();
        for (id, group) in &self.replicas.current {
            let known = last.entry((*id, group.base.me.disk)).or_default();
            *known = group.base.last.max(*known);
        }
        let held = last.into_iter().filter(|(_, last)| *last != none);
        let groups = held.filter_map(|((group, disk), last)| {
            let incarnation =
                self.config.disks.iter().find(|(id, _)| *id == disk).map(|(_, incarnation)| *incarnation)?;
            Some(HeldGroup { group, member: MemberId { node: self.config.node, disk, incarnation }, last })
        });
        HeldByNode { groups: groups.collect(), map: self.map.clone() }
    }

    /// The evidence of how current each disk's replicas are, which the node sends in its heartbeat.
    pub fn evidence(&self) -> NodeEvidence {
        let last =
            |disk: DiskId, id: GroupId| match self.replicas.current.get(&id).filter(|group| group.base.me.disk == disk)
            {
                Some(group) => group.base.last,
                None => self.replicas.stored.get(&(disk, id)).map_or_else(OpNumber::default, |state| state.last),
            };
        let own = |disk, id| self.node_state.slice.owns(id).then(|| last(disk, id));
        self.config.lineage.evidence(self.config.node, &self.config.disks, &self.map, self.own_groups.all(), own)
    }

    /// The replicas on other disks that this slice's primaries keep for their given-up blocks.
    pub fn kept(&self) -> KeptReplicas {
        self.node_state.kept.report()
    }

    /// Chunks discarded so far from groups that moved elsewhere.
    pub fn discarded(&self) -> u64 {
        self.node_state.discarded
    }

    /// Event counts since the start.
    pub fn counters(&self) -> Counters {
        self.node_state.counters
    }

    /// Bytes copied to other members so far, and the number of groups that this slice is resyncing as primary.
    pub fn copied(&self) -> (u64, usize) {
        (self.node_state.copied_bytes, self.node_state.shared.resyncs_here())
    }

    /// Resync progress reports of the whole node that are due for the log. Call this on every tick.
    pub fn catching_up(&mut self, now: Instant) -> Vec<CatchUp> {
        let me = self.config.node;
        let map = &self.map;
        let lacks = |view: &View, node: NodeId| view.syncing.iter().any(|member| member.node == node);
        let left = |node| map.groups().filter(|(_, view)| view.primary.node == me && lacks(view, node)).count() as u64;
        self.node_state.shared.progress(|progress| progress.look(now, left))
    }

    /// Whether ticks only have to notice a due scrub. They may then come ten times less often.
    pub fn is_idle(&self) -> bool {
        let state = &self.node_state;
        let scrubs = state.scrubs.running().is_some() || state.shared.awaits_scrub_ticket();
        state.active.is_empty() && self.copier.is_idle() && !scrubs && !state.lacks_map(self.map.version)
    }

    /// Takes one input and appends the effects it calls for, in the order they must start.
    pub fn step(&mut self, now: Instant, input: Input, effects: &mut Vec<Effect>) {
        let is_tick = matches!(input, Input::Tick);
        let first_effect = effects.len();
        match input {
            Input::Tick => self.tick(now, effects),
            Input::Map(update) => self.update(now, update, None, effects),
            Input::MapWithAccess(update, access) => self.update(now, update, Some(*access), effects),
            Input::Request { id, from, request, payload, deadline } => {
                let (copier, replicas, mut ctx) = self.split_all(now, effects);
                route_request(copier, replicas, &mut ctx, Asked { id, from, request, deadline }, &payload);
            }
            Input::Cancelled { id } => {
                let (replicas, mut ctx) = self.split(now, effects);
                if let Some(group) = ctx.node_state.answered(id) {
                    replicas.with(group, &mut ctx, |group, ctx| group.cancelled(ctx, id));
                }
            }
            Input::Peer { from, message, payload } => self.peer(now, from, message, payload, effects),
            Input::PeerConnected { node } => {
                self.node_state.lost.remove(&node);
                self.node_state.refused.remove(&node);
                let (replicas, mut ctx) = self.split(now, effects);
                replicas.with_each(&mut ctx, |group, ctx| group.peer_connected(ctx, node));
            }
            Input::PeerLost { node } => {
                // Lost messages are resent after a timeout or on reconnection.
                self.node_state.lost.entry(node).or_insert(now);
                let follow = self.replicas.current.iter().filter(|(_, group)| group.follows(node));
                self.node_state.active.extend(follow.map(|(id, _)| *id));
            }
            Input::PeerRefused { node } => self.peer_refused(now, node, effects),
            Input::LocalDone { ticket, result } => self.local_done(now, ticket, result, effects),
            Input::ViewAnswer { token: _, result } => self.view_answer(now, result, effects),
            Input::LeaderHeard { sent_at, version } => self.node_state.contact.hear(sent_at, version),
            Input::Rates(rates) => self.node_state.served.learn(&rates, now),
            Input::Audits(orders) => {
                let (replicas, mut ctx) = self.split(now, effects);
                counting::on_orders(replicas, &mut ctx, orders);
            }
            Input::DiskFailed { disk } => {
                let (replicas, mut ctx) = self.split(now, effects);
                replicas.fail_disk(&mut ctx, disk);
            }
            // The copy begins below.
            Input::CopyDue { .. } => {}
            Input::ScrubNow => self.node_state.scrubs.all_due(now),
            Input::DropKept => self.node_state.kept.drop_all(),
            Input::Space { disk, leeway } => self.space_changed(now, disk, leeway, effects),
            Input::Quantum { disk, bytes } => {
                self.node_state.shared.backlog(disk, |backlog| backlog.set_quantum(bytes))
            }
            Input::DiskUse { node, disk, report } => {
                let (replicas, mut ctx) = self.split(now, effects);
                neighbours::on_relayed(replicas, &mut ctx, (node, disk), &report);
            }
        }
        while let Some((message, payload)) = self.node_state.between_disks.pop_front() {
            self.peer(now, self.config.node, message, payload, effects);
        }
        self.begin_copies(now, is_tick, effects);
        let (replicas, mut ctx) = self.split(now, effects);
        neighbours::settle(replicas, &mut ctx);
        if std::mem::take(&mut self.node_state.is_miscounted) {
            self.recount();
        }
        let (copier, _, mut ctx) = self.split_all(now, effects);
        copier.redirect_answers(&mut ctx, first_effect);
        self.acknowledge(effects);
    }

    fn split<'a>(&'a mut self, now: Instant, effects: &'a mut Vec<Effect>) -> (&'a mut Replicas, Ctx<'a>) {
        let (_, replicas, ctx) = self.split_all(now, effects);
        (replicas, ctx)
    }

    fn split_all<'a>(
        &'a mut self,
        now: Instant,
        effects: &'a mut Vec<Effect>,
    ) -> (&'a mut Copier, &'a mut Replicas, Ctx<'a>) {
        let ctx = Ctx { now, config: &self.config, map: &self.map, node_state: &mut self.node_state, effects };
        (&mut self.copier, &mut self.replicas, ctx)
    }

    /// Gives up what a halted replica held of the slice's totals.
    fn recount(&mut self) {
        let (bytes, fences) = self.replicas.totals();
        self.node_state.fences = fences;
        self.node_state.shared.release_bytes(self.node_state.shared.bytes_here() - bytes);
    }

    /// Starts as many queued copies as the limits allow. Runs after every input, since any may have freed capacity.
    fn begin_copies(&mut self, now: Instant, is_tick: bool, effects: &mut Vec<Effect>) {
        if !self.node_state.shared.pass(now, &self.config.limits, is_tick) {
            return;
        }
        let (replicas, mut ctx) = self.split(now, effects);
        let slice = ctx.node_state.slice;
        loop {
            match ctx.node_state.shared.next(slice, &ctx.config.limits) {
                Next::Here(ticket) => replicas.with(ticket.group, &mut ctx, |group, ctx| group.begin_copy(ctx, ticket)),
                Next::Elsewhere(group) => return ctx.effects.push(Effect::Relay(Box::new(Input::CopyDue { group }))),
                Next::Nothing => return,
            }
        }
    }

    fn tick(&mut self, now: Instant, effects: &mut Vec<Effect>) {
        let slept = now.since(self.ticked) > SLEPT;
        self.ticked = now;
        let (copier, replicas, mut ctx) = self.split_all(now, effects);
        copier.tick(&mut ctx);
        ctx.node_state.fairness.tick(now);
        ctx.node_state.kept.tick(now);
        ctx.want_map_again();
        scrub_next(replicas, &mut ctx);
        for id in std::mem::take(&mut ctx.node_state.active) {
            for group in replicas.of(id) {
                group.guard(&mut ctx, |group, ctx| {
                    if group.tick(ctx, slept) {
                        ctx.node_state.active.insert(id);
                    }
                });
            }
        }
    }

    fn update(&mut self, now: Instant, update: MapUpdate, mut access: Option<MapAccess>, effects: &mut Vec<Effect>) {
        let is_full = matches!(update, MapUpdate::Full(_));
        let Some(Named { groups, ended }) = self.take_map(now, update, effects) else { return };
        self.rows_visited += (groups.len() + ended.len()) as u64;
        if let Some(access) = &mut access {
            self.node_state.families.update(is_full, std::mem::take(&mut access.families));
        }
        self.node_state.access.update(&self.map, access, ended.keys());
        for session in ended.keys() {
            self.node_state.shared.rate_caps(|rate_caps| rate_caps.forget(*session));
        }
        if self.node_state.slice.index == 0 {
            effects.extend(ended.keys().copied().map(Effect::SessionEnded));
        }
        self.own_groups.follow(self.config.node, &self.map, &groups);
        let (replicas, mut ctx) = self.split(now, effects);
        replicas.enter_views(&mut ctx, &groups);
        if !ended.is_empty() {
            replicas.with_each(&mut ctx, |group, ctx| group.sessions_ended(ctx, &ended));
        }
    }

    /// Applies an update to the map. `None` if it is old, or does not fit.
    fn take_map(&mut self, now: Instant, update: MapUpdate, effects: &mut Vec<Effect>) -> Option<Named> {
        match update {
            MapUpdate::Unchanged => None,
            MapUpdate::Full(map) if map.version <= self.map.version || self.config.lineage.predates(&map) => None,
            MapUpdate::Full(map) => {
                let before = std::mem::replace(&mut self.map, Arc::unwrap_or_clone(map));
                self.routes_version = self.map.version;
                self.rows_visited += self.map.sessions.len() as u64;
                let ended = before.sessions.iter().filter(|(session, _)| !self.map.sessions.contains_key(session));
                let ended = ended.map(|(session, grant)| (*session, grant.volume)).collect();
                Some(Named { groups: self.map.groups().map(|(group, _)| group).collect(), ended })
            }
            MapUpdate::Delta(delta) if delta.to <= self.map.version => None,
            MapUpdate::Delta(delta) => {
                let with_volume = |session: &SessionId| Some((*session, self.map.session(*session)?.volume));
                let ended = delta.sessions_ended.iter().filter_map(with_volume).collect();
                let fits = delta.views.iter().all(|(group, _)| self.map.view(*group).is_some());
                if !fits || !self.map.apply(&delta) {
                    self.split(now, effects).1.want_map(delta.to);
                    return None;
                }
                if delta.changes_routes() {
                    self.routes_version = self.map.version;
                }
                self.rows_visited += delta.sessions_opened.len() as u64;
                let homes = delta.homes.iter().map(|(group, _)| *group);
                Some(Named { groups: delta.views.iter().map(|(group, _)| *group).chain(homes).collect(), ended })
            }
        }
    }

    fn peer(&mut self, now: Instant, from: NodeId, message: GroupMessage, payload: Bytes, effects: &mut Vec<Effect>) {
        let (copier, replicas, mut ctx) = self.split_all(now, effects);
        if message.from.node != from || message.to.node != ctx.config.node {
            return;
        }
        if let GroupBody::DiskUse(report) = message.body {
            return neighbours::on_report(&mut ctx, place_of(message.from), report);
        }
        if matches!(message.body, GroupBody::Crowded) {
            return ctx.node_state.fairness.on_crowded(place_of(message.from));
        }
        if let GroupBody::Source(source) = message.body {
            if let Some((asked, payload)) = copier.on_message(&mut ctx, message.from, message.to, *source, payload) {
                route_request(copier, replicas, &mut ctx, asked, &payload);
            }
            return;
        }
        let current = ctx.map.view(message.group).map_or(holdfast_types::Epoch(0), |view| view.epoch);
        if message.epoch > current {
            return ctx.want_map(message.map);
        }
        if message.epoch == current && !ctx.map.nodes.contains_key(&from) && !ctx.map.nodes.is_empty() {
            // The node was removed from the cluster.
            return;
        }
        if message.epoch < current && ctx.map.version > message.map && message.body != GroupBody::Stale {
            let reply = GroupMessage {
                group: message.group,
                epoch: current,
                from: message.to,
                to: message.from,
                map: ctx.map.version,
                settled: OpNumber::default(),
                body: GroupBody::Stale,
            };
            ctx.send(reply, Bytes::new(), None);
        }
        if let Some(group) = replicas.of(message.group).min_by_key(|group| group.base.me.disk != message.to.disk) {
            group.guard(&mut ctx, |group, ctx| group.peer(ctx, message, payload));
        }
    }

    fn local_done(
        &mut self,
        now: Instant,
        ticket: CommandTicket,
        result: Result<LocalOutcome, LocalError>,
        effects: &mut Vec<Effect>,
    ) {
        let (replicas, mut ctx) = self.split(now, effects);
        ctx.node_state.fairness.on_done(&mut ctx.node_state.shared, ticket);
        counting::on_done(replicas, &mut ctx, ticket, &result);
        let Some((id, disk)) = ctx.node_state.owners.remove(&ticket) else { return };
        if replicas.has_failed(disk) {
            return;
        }
        if result == Err(LocalError::Failed) {
            replicas.fail_disk(&mut ctx, disk);
            if ctx.node_state.slice.among != Slices::ONE {
                ctx.effects.push(Effect::Relay(Box::new(Input::DiskFailed { disk })));
            }
            return ctx.effects.push(Effect::DiskFailed { disk });
        }
        if let Some(group) = replicas.of(id).find(|group| group.base.me.disk == disk) {
            group.guard(&mut ctx, |group, ctx| group.local_done(ctx, ticket, result));
        }
    }

    /// Records a disk's leeway, which its members tell their primaries.
    fn space_changed(&mut self, now: Instant, disk: DiskId, leeway: Leeway, effects: &mut Vec<Effect>) {
        let before = self.node_state.leeway(disk);
        self.node_state.leeways.insert(disk, leeway);
        if leeway != before {
            let (replicas, mut ctx) = self.split(now, effects);
            replicas.with_each(&mut ctx, |group, ctx| group.space_changed(ctx, disk));
        }
    }

    /// Reports an exited node that shares a view with this one, so that failover need not wait for a timeout.
    fn peer_refused(&mut self, now: Instant, node: NodeId, effects: &mut Vec<Effect>) {
        let me = self.config.node;
        let has = |view: &View, node: NodeId| view.members().any(|member| member.node == node);
        let Some(record) = self.map.nodes.get(&node).filter(|record| record.alive) else { return };
        if !self.map.groups().any(|(_, view)| has(view, node) && has(view, me)) {
            return;
        }
        let incarnations = record.incarnations().collect();
        let told = self.node_state.refused.get(&node);
        if told.is_none_or(|told| now.since(*told) >= self.config.limits.resend) {
            self.node_state.refused.insert(node, now);
            let (_, mut ctx) = self.split(now, effects);
            ctx.ask_view(Request::ReportGone { node, incarnations, reporter: me });
        }
    }

    fn view_answer(&mut self, now: Instant, result: Result<Response, MetadataError>, effects: &mut Vec<Effect>) {
        let (_, mut ctx) = self.split(now, effects);
        if let Ok(Response::View { version, .. }) = result {
            ctx.want_map(version);
        }
    }

    /// Acknowledges the highest map version up to which all fences are complete in this slice.
    fn acknowledge(&mut self, effects: &mut Vec<Effect>) {
        let open = self.node_state.fences.first_key_value().map(|(fence, _)| MapVersion(fence.version.0 - 1));
        let passed = open.unwrap_or(self.map.version);
        if passed > self.acknowledged && self.node_state.halted.is_empty() {
            self.acknowledged = passed;
            effects.push(Effect::Acknowledged(passed));
        }
    }

    /// Scrub status of the groups that this node is primary of.
    pub fn scrubs(&self, now: Instant) -> Vec<GroupScrub> {
        let led = self.replicas.current.iter().filter(|(_, group)| matches!(group.role, Role::Primary(_)));
        let one = |(id, group): (&GroupId, &Group)| {
            let (last, due) = self.node_state.scrubs.of(*id, now);
            let last = last.map(|(age, result)| (age.as_secs(), result));
            GroupScrub { group: *id, last, running: group.running_scrub(), due: due.as_secs_f64().ceil() as u64 }
        };
        led.map(one).collect()
    }

    /// Groups this node is primary of, and whether each serves.
    pub fn primary_of(&self) -> impl Iterator<Item = (GroupId, bool)> + '_ {
        self.replicas.current.iter().filter_map(|(id, group)| match &group.role {
            Role::Primary(primary) => Some((*id, primary.is_serving())),
            Role::Outside | Role::Member(_) | Role::Failed => None,
        })
    }
}

/// Checks a request against the map, and gives it to its group. A copy first gets its bytes.
fn route_request(copier: &mut Copier, replicas: &mut Replicas, ctx: &mut Ctx<'_>, asked: Asked, payload: &Bytes) {
    let Asked { id, from, request, deadline } = asked;
    ctx.node_state.asked(id, request.group, !request.session.is_service());
    if let Err(refusal) = request::check(ctx, from, &request, payload) {
        return ctx.refuse(id, refusal);
    }
    if matches!(request.op, ChunkOp::Copy { .. }) {
        return copier.begin(ctx, Asked { id, from, request, deadline });
    }
    match replicas.current.get_mut(&request.group) {
        Some(group) => group.guard(ctx, |group, ctx| group.request(ctx, id, request, payload, deadline)),
        None => {
            ctx.refuse(id, Refusal::WrongEpoch { asked: request.epoch, current: 0.into(), version: ctx.map.version })
        }
    }
}

/// Starts the next due scrub if none is running on the node.
fn scrub_next(replicas: &mut Replicas, ctx: &mut Ctx<'_>) {
    let groups = &replicas.current;
    let now = ctx.now;
    let rate = ctx.config.limits.scrub_rate;
    ctx.node_state.shared.scrub_budgets(|budgets| budgets.refill(now, rate));
    let runs = |group: &GroupId| groups.get(group).is_some_and(|group| group.running_scrub().is_some());
    if ctx.node_state.scrubs.running().as_ref().is_some_and(runs) {
        return;
    }
    let may = |group: GroupId| groups.get(&group).is_some_and(Group::may_scrub);
    let due = ctx.node_state.scrubs.next(now, may);
    let next = ctx.node_state.shared.take_scrub_ticket(ctx.node_state.slice, due);
    ctx.node_state.scrubs.begins(next, now);
    if let Some(next) = next {
        replicas.with(next, ctx, Group::begin_scrub);
    }
}
