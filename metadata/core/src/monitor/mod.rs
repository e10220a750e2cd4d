//! Watches the cluster for its operator: assesses its health regularly, and notes what happens as events.
//!
//! ```text
//! findings, requests, takeovers ──note──▶ log line, outbox ──to shard 0's leader──▶ replicated list
//! ```
//! * No decision of the cluster depends on anything here.
//! * The server that notes an event logs it, once, whether or not it can be recorded.

mod audit;
mod changes;
mod disks;
mod draft;
mod outbox;
mod own;
mod roster;
mod tracker;
mod usage;

use holdfast_wire::level::Level;
pub(crate) use own::Condition;
use usage::deleted;
pub(crate) use usage::usage;

use crate::api::{Audit, Caller, Effect, ticks};
use crate::clock::Clock;
use crate::cluster::Cluster;
use crate::cluster::servers::membership;
use crate::disk_space::DiskSpace;
use crate::health::{self, Certificates, Code, Observation, Overview, server_subject};
use crate::replica::Replica;
use crate::report::{Cause, Report, Takeover};
use crate::shard_facts::ShardFacts;
use changes::Changes;
use disks::Disks;
use draft::Draft;
use holdfast_types::{LogIndex, NodeId, ServerId, Term};
use holdfast_wire::admin::{AdminRequest, ServerPlace};
use holdfast_wire::encryption::Directories;
use holdfast_wire::events::{Actor, ClusterEvent, EventPage};
use holdfast_wire::health::{DiskReports, Finding, Health, Severity};
use holdfast_wire::metadata::Request;
use holdfast_wire::peer::PeerMessage;
use holdfast_wire::refusals::Refusals;
use outbox::Outbox;
use own::Own;
use roster::Roster;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tracker::Tracker;

/// The time between two assessments. Each reads every group, so it grows by as much again for each `GROUPS_PER_LOOK`.
const LOOK_TICKS: u64 = ticks(Duration::from_secs(1));
const GROUPS_PER_LOOK: u64 = 32_768;
/// The pause before a follower sends its events to the leader again.
const RESEND_TICKS: u64 = ticks(Duration::from_millis(500));
/// How long a metadata server must stay unheard to count as down, in addition to the second that Raft allows.
const UNHEARD_TICKS: u64 = ticks(Duration::from_secs(2));
/// The findings that a leader can only make from heartbeats.
const FROM_HEARTBEATS: [Code; 7] = [
    Code::DiskFailed,
    Code::DiskEmpty,
    Code::DiskOnVolume,
    Code::DiskWithoutLimits,
    Code::BlocksDamaged,
    Code::PoolFull,
    Code::PoolNearlyFull,
];

/// The parts of a server that the monitor reads.
#[derive(Clone, Copy)]
pub(crate) struct Sources<'a> {
    pub(crate) cluster: &'a Replica<Cluster>,
    pub(crate) shards: ShardFacts<'a>,
    pub(crate) room: &'a DiskSpace,
    pub(crate) clock: Clock,
}

/// The monitor's state while this server leads shard 0.
#[derive(Debug)]
struct Leading {
    term: Term,
    tracker: Tracker,
    /// The tick since which each metadata server has not answered.
    unheard: BTreeMap<ServerId, u64>,
    overview: Option<Arc<Overview>>,
}

/// One server's view of health and events.
#[derive(Debug)]
pub(crate) struct Monitor {
    me: ServerId,
    own: Own,
    outbox: Outbox,
    changes: Changes,
    refusals: Refusals,
    disks: Disks,
    certificates: Option<Certificates>,
    directories: Vec<Directories>,
    /// The members at the last look. Followers keep it too, so that an election hides no change.
    roster: Option<Roster>,
    leading: Option<Leading>,
    next_look: u64,
    /// Shard 0's applied index at the last call of `follow`.
    followed: LogIndex,
}

impl Monitor {
    pub(crate) fn new(me: ServerId, seed: u64) -> Self {
        Self {
            me,
            own: Own::new(me),
            outbox: Outbox::new(me, seed),
            changes: Changes::default(),
            refusals: Refusals::default(),
            disks: Disks::default(),
            certificates: None,
            directories: Vec::new(),
            roster: None,
            leading: None,
            next_look: 0,
            followed: LogIndex(0),
        }
    }

    /// The last regular assessment, if this server leads.
    pub(crate) fn overview(&self) -> Option<Arc<Overview>> {
        self.leading.as_ref()?.overview.clone()
    }

    /// What this server finds without a leader.
    pub(crate) fn own_findings(&self) -> Vec<Finding> {
        self.own.findings()
    }

    /// The recorded events after a position, and those that wait here.
    pub(crate) fn events(&self, cluster: &Replica<Cluster>, after: u64) -> EventPage {
        let complete = cluster.is_ready_to_lead() && cluster.machine.level() >= Level::LOWEST;
        EventPage { recorded: cluster.machine.events.after(after), pending: self.outbox.all(), complete }
    }

    /// The next events to record, once the cluster has a feature level.
    pub(crate) fn unrecorded(&self, cluster: &Cluster) -> Option<Vec<ClusterEvent>> {
        (cluster.level() >= Level::LOWEST).then(|| self.outbox.batch())?
    }

    /// Sees a request that a leader is about to handle.
    pub(crate) fn request(
        &mut self,
        from: Caller,
        request: &Request,
        cluster: &Cluster,
        clock: Clock,
        out: &mut Vec<Effect>,
    ) {
        match request {
            Request::HeartbeatV2 { heartbeat, extensions } => {
                let disks = heartbeat.disks.iter().map(|disk| (disk.id, disk.incarnation));
                if cluster.nodes.get(&heartbeat.node).is_some_and(|row| row.record.incarnations().eq(disks)) {
                    let reports = extensions.get().ok().flatten().unwrap_or_default();
                    self.hear_disks(heartbeat.node, reports, cluster, clock, out);
                }
            }
            _ => {
                self.note(audit::of_request(from, request, cluster), clock, out);
                self.changes.expect(from, request, cluster, clock.ticks());
            }
        }
    }

    /// Takes a storage node's report on its disks.
    pub(crate) fn hear_disks(
        &mut self,
        node: NodeId,
        reports: DiskReports,
        cluster: &Cluster,
        clock: Clock,
        out: &mut Vec<Effect>,
    ) {
        let repairs = self.disks.hear(node, reports, cluster, clock.ticks());
        self.note(repairs, clock, out);
    }

    /// Takes the name of the Holdfast volume that stores this server's data.
    pub(crate) fn note_volume(&mut self, volume: &str, clock: Clock, out: &mut Vec<Effect>) {
        let draft = self.own.note_volume(volume, clock);
        self.note([draft], clock, out);
    }

    /// Takes why this server's copy on a data disk is behind, if it is.
    pub(crate) fn note_copy(&mut self, reason: Option<String>) {
        self.own.note_copy(reason);
    }

    /// Takes each server's last report on its data directories.
    pub(crate) fn hear_directories(&mut self, reports: Vec<Directories>) {
        self.directories = reports;
    }

    /// Each server's last report on its data directories.
    pub(crate) fn directories(&self) -> &[Directories] {
        &self.directories
    }

    /// Takes what the shell knows about the servers' certificates.
    pub(crate) fn hear_certificates(&mut self, certificates: Certificates) {
        self.certificates = Some(certificates);
    }

    /// Takes another server's events, if this server can record them.
    pub(crate) fn hear_events(&mut self, events: Vec<ClusterEvent>, cluster: &Replica<Cluster>) {
        if cluster.is_leader() {
            self.outbox.adopt(events, &cluster.machine.events);
        }
    }

    /// Notes the settings of this server that have no effect.
    pub(crate) fn ignore_settings(&mut self, notices: &[String], clock: Clock, out: &mut Vec<Effect>) {
        let event = self.own.ignore_settings(notices, clock);
        self.note([event], clock, out);
    }

    /// Sees a request about this server that the caller may make.
    pub(crate) fn admin_request(
        &mut self,
        from: Caller,
        request: &AdminRequest,
        cluster: &Replica<Cluster>,
        clock: Clock,
        out: &mut Vec<Effect>,
    ) {
        self.note(audit::of_admin_request(self.me, cluster.is_leader(), from, request, &cluster.machine), clock, out);
    }

    /// Notes a change that the shell has made.
    pub(crate) fn audited(
        &mut self,
        from: Caller,
        change: Audit,
        cluster: &Cluster,
        clock: Clock,
        out: &mut Vec<Effect>,
    ) {
        self.note([audit::of_shell(from, change, cluster)], clock, out);
    }

    /// Notes a refusal, unless the caller has had too many.
    pub(crate) fn refused(
        &mut self,
        from: Caller,
        reason: &str,
        cluster: &Cluster,
        clock: Clock,
        out: &mut Vec<Effect>,
    ) {
        let reason = outbox::cut(reason.into());
        if self.refusals.admit(clock.now(), from, &reason) {
            self.note([audit::refusal(&server_subject(self.me), from, &reason, 0, cluster)], clock, out);
        }
    }

    /// Notes the credentials that have expired.
    pub(crate) fn expired(&mut self, names: Vec<String>, clock: Clock, out: &mut Vec<Effect>) {
        for subject in names.iter().map(|name| audit::credential_subject(name)) {
            let message = format!("{subject} has expired, and its sessions are fenced");
            self.note([Draft::new("credential_expired", subject, message, "its lifetime is over")], clock, out);
        }
    }

    /// Notes the takeovers and resumes among a step's effects. Their reports are their log lines. A fence has its own event.
    pub(crate) fn note_takeovers(&mut self, effects: &[Effect], cluster: &Cluster, clock: Clock) {
        for effect in effects {
            if let Effect::Report(Report::TakenOver(takeover)) = effect
                && takeover.cause != Cause::Fence
            {
                self.outbox.note(taken_over(takeover, cluster), clock.stamp());
            }
            if let Effect::Report(Report::Resumed { previous, session, client }) = effect {
                let subject = format!("session {}", session.0);
                let host = &client.host;
                let at = &client.mount_point;
                let message = format!("the mount of session {} on {host} ({at}) resumed as {subject}", previous.0);
                let draft = Draft::new("mount_resumed", subject, message, "other hosts only read what it held");
                self.outbox.note(draft, clock.stamp());
            }
        }
    }

    /// Catches up with what shard 0 has applied.
    pub(crate) fn follow(&mut self, cluster: &Replica<Cluster>, clock: Clock, out: &mut Vec<Effect>) {
        if std::mem::replace(&mut self.followed, cluster.applied_index()) != cluster.applied_index() {
            self.outbox.confirm(&cluster.machine.events);
            let done = self.changes.take_done(&cluster.machine, clock.ticks());
            self.note(done, clock, out);
        }
    }

    /// Does the periodic work of every server. Returns whether this server leads, and `look` is due.
    pub(crate) fn tick(&mut self, condition: Condition, sources: Sources<'_>, out: &mut Vec<Effect>) -> bool {
        let Sources { cluster, clock, .. } = sources;
        let events = self.own.tick(condition, clock);
        self.note(events, clock, out);
        self.follow_leadership(cluster, clock, out);
        for (from, reason, omitted) in self.refusals.take_summaries(clock.now()) {
            self.note([audit::refusal(&server_subject(self.me), from, &reason, omitted, &cluster.machine)], clock, out);
        }
        if clock.ticks().is_multiple_of(RESEND_TICKS)
            && let Some(events) = self.unrecorded(&cluster.machine)
        {
            // A halted replica knows no leader, so it tells every server.
            let is_told = |id, place| cluster.halted().is_some() && id != self.me && place != ServerPlace::Gone;
            let others = cluster.machine.servers.iter().filter(|(id, row)| is_told(**id, row.place)).map(|(id, _)| *id);
            for to in cluster.other_leader().into_iter().chain(others) {
                out.push(Effect::Send { to, message: PeerMessage::Events(events.clone()) });
            }
        }
        if clock.ticks() < self.next_look {
            return false;
        }
        self.next_look = clock.ticks() + LOOK_TICKS * (1 + cluster.machine.groups.len() as u64 / GROUPS_PER_LOOK);
        if cluster.other_leader().is_some() {
            self.roster = Roster::of(&cluster.machine);
        }
        self.leading.is_some()
    }

    fn follow_leadership(&mut self, cluster: &Replica<Cluster>, clock: Clock, out: &mut Vec<Effect>) {
        let term = cluster.is_ready_to_lead().then(|| cluster.term());
        if self.leading.take_if(|leading| Some(leading.term) != term).is_some() {
            self.outbox.drop_transitions();
            self.disks.stop_counting();
        }
        if let Some(term) = term.filter(|_| self.leading.is_none()) {
            let tracker = Tracker::new(clock.ticks());
            self.leading = Some(Leading { term, tracker, unheard: BTreeMap::new(), overview: None });
            self.next_look = 0;
            let subject = server_subject(self.me);
            let message = format!("{subject} leads the cluster in term {}", term.0);
            self.note([Draft::new("leader_elected", subject, message, "it has won an election")], clock, out);
        }
    }

    /// Makes the leader's regular assessment, and notes what has changed since the last one.
    pub(crate) fn look(&mut self, mut seen: Observation, sources: Sources<'_>, out: &mut Vec<Effect>) {
        let machine = &sources.cluster.machine;
        let clock = sources.clock;
        let mut findings = self.findings(&mut seen, sources);
        let Some(Leading { tracker, unheard, overview, .. }) = &mut self.leading else { return };
        let silent = machine.servers.keys().filter(|id| !sources.cluster.hears(id.0));
        *unheard = silent.map(|id| (*id, unheard.get(id).copied().unwrap_or(clock.ticks()))).collect();
        let in_flight = self.outbox.transitions();
        for (key, start) in machine.events.open().iter().filter(|(key, _)| !in_flight.contains(key)) {
            tracker.adopt(key, start);
        }
        let mut drafts = Vec::new();
        let before = std::mem::replace(&mut self.roster, Roster::of(machine));
        if let Some((before, now)) = before.as_ref().zip(self.roster.as_ref()) {
            drafts = now.since(before, |node| tracker.is_announced(Code::NodeDown, node));
        }
        drafts.extend(tracker.update(&findings, &seen, clock));
        findings.extend(self.own.findings());
        *overview = Some(Arc::new(Overview { seen, findings }));
        self.note(drafts, clock, out);
    }

    /// Assesses the cluster now, for a status.
    pub(crate) fn health(&self, mut seen: Observation, sources: Sources<'_>) -> Health {
        let findings = health::merge(self.own_findings(), self.findings(&mut seen, sources));
        Health { findings, groups: seen.groups, pool: seen.pool }
    }

    /// Completes an observation of shard 0's leader, and returns its findings with their start times.
    fn findings(&self, seen: &mut Observation, Sources { cluster, shards, room, clock }: Sources<'_>) -> Vec<Finding> {
        let machine = &cluster.machine;
        let leading = self.leading.as_ref();
        let open = |code: &str, subject: &str| machine.events.open().get(&(code.to_owned(), subject.to_owned()));
        let is_down = |id: &ServerId| {
            let since = leading.and_then(|leading| leading.unheard.get(id));
            let is_overdue = since.is_some_and(|since| clock.ticks() >= since + UNHEARD_TICKS);
            !cluster.hears(id.0)
                && (is_overdue || open(Code::MetadataServerDown.name(), &server_subject(*id)).is_some())
        };
        seen.unheard = machine.servers.keys().copied().filter(is_down).collect();
        seen.unpromoted = membership::unpromoted(cluster);
        seen.low_on_space = room.low_servers(self.me, clock.ticks());
        seen.metadata_full = shards.is_any_short_of_room();
        seen.reports = self.disks.current(machine);
        seen.volumes = usage(machine, shards, None);
        seen.deleted = deleted(machine, shards);
        seen.certificates.clone_from(&self.certificates);
        seen.directories.clone_from(&self.directories);
        let mut findings = health::assess(seen);
        // A new leader has had no report yet.
        let is_early = |finding: &Finding| Code::ShardUnavailable.matches(finding) && shards.is_early();
        findings.retain(|finding| !is_early(finding) || open(&finding.code, &finding.subject).is_some());
        if seen.pool.is_none() {
            findings = health::merge(machine.events.open().values().filter_map(unconfirmed).collect(), findings);
        }
        for finding in &mut findings {
            let tracked = leading.and_then(|leading| leading.tracker.since(&finding.code, &finding.subject));
            let recorded = || open(&finding.code, &finding.subject).map(|start| start.at);
            finding.since = Some(tracked.or_else(recorded).unwrap_or(clock.stamp()));
        }
        findings
    }

    fn note(&mut self, drafts: impl IntoIterator<Item = Draft>, clock: Clock, out: &mut Vec<Effect>) {
        for draft in drafts {
            let mut logged = self.outbox.note(draft, clock.stamp());
            // The error of a backup or a standby may name files, and the server's log is a plain file.
            let may_name_files = matches!(Code::named(&logged.code), Some(Code::BackupFailed | Code::StandbyFailed));
            if may_name_files && self.directories.iter().any(Directories::is_encrypting) {
                logged.message = format!("{}: see `holdfast events`", logged.subject);
                logged.cause.clear();
            }
            out.push(Effect::Report(Report::Event(Box::new(logged))));
        }
    }
}

/// An earlier leader's finding that stands until this leader has heard from every node.
fn unconfirmed(start: &ClusterEvent) -> Option<Finding> {
    let code = Code::named(&start.code).filter(|code| FROM_HEARTBEATS.contains(code))?;
    Some(code.finding(&start.subject, &start.message, "The leader is new. In a few seconds, run: holdfast status"))
}

fn taken_over(takeover: &Takeover, cluster: &Cluster) -> Draft {
    let Takeover { volume, session, client, by, reason, .. } = takeover;
    let name = cluster.volumes.get(volume).map_or("(deleted)", |row| &row.record.name);
    let subject = format!("session {}", session.0);
    let mut message = format!("{subject} of volume {name} on {} ({}) was taken over", client.host, client.mount_point);
    if let Some((_, client)) = by {
        message += &format!(" from {} ({})", client.host, client.mount_point);
    }
    let actor = by.as_ref().map(|(session, _)| Actor { role: "session".into(), name: Some(session.0.to_string()) });
    Draft { severity: Severity::Warning, actor, ..Draft::new("session_taken_over", subject, message, reason) }
}
