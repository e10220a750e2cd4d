//! Admits a restarted server to Raft. A directory that was rolled back looks intact from within, but has forgotten
//! entries and votes that quorums counted on, so the server first compares it with its peers (the recovery protocol of
//! Viewstamped Replication).
//!
//! ```text
//! Comparing ──enough reports (`rule`)──▶ Recording ──the new run is durable──▶ Admitted
//!     ▲                                                                           │
//!     └──────────────── a late report proves that the directory was rolled back ──┘
//! ```
//! With several shards of volumes, enough reports for shard 0 suffice to record the run. The server is then `InCluster`
//! until it has enough for its own shard too, so that a shard without a majority does not hold up shard 0.
//!
//! Invariants:
//! * Before it is admitted to a shard, a server sends no Raft message there and takes none.
//! * Only reports that were made after this process started count.
//! * An admitted server casts no new vote in a term that a peer had reached before the admission. Nor does it vote for
//!   a candidate whose log is older than the log that a peer reported.
//! * A suspect directory stays suspect, across restarts, until it has caught up.
//! * A directory may date from when its server was the only voter. It rejoins only if the server has not since used it
//!   to lead alone.
//! * A server stops waiting for a silent peer only if the operator says so, or if the witnesses agree (`resume`).
//! * No server joins one of several shards if the others have seen that shard go further than its logs. The storage nodes
//!   notice the rollback of all servers of shard 0 (`cluster/timeline`).

mod history;
#[cfg(test)]
mod model;
mod notice;
mod other_shards;
mod resume;
mod roster;
mod rule;
mod witnesses;

use crate::api::{Caller, Config, Effect, StartError, ticks};
use crate::cluster::Cluster;
use crate::history::History;
use crate::replica::Replica;
use crate::replica::filter::LogEnd;
use crate::report::Report;
use crate::volumes::Volumes;
use history::Recorder;
use holdfast_types::{InjectedBug, Instant, LogIndex, NodeId, ServerId, ShardId, Term, prng};
use holdfast_wire::extensions::Extensions;
use holdfast_wire::history::{HistoryReport, Mark, Run, ShardHistory, Trust};
use holdfast_wire::peer::PeerMessage;
use holdfast_wire::shards::ShardWitness;
use resume::{Outlook, Resume, Wait};
use roster::Roster;
use rule::{Scope, Witness};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use witnesses::Survivor;

/// Time between two reports to a peer that has not asked.
const REPORT_TICKS: u64 = ticks(Duration::from_millis(250));
/// How long a sole voter listens before it starts, because its directory may predate the other servers. Equals Raft's
/// shortest election timeout, which runs concurrently.
const SOLE_VOTER_TICKS: u64 = ticks(Duration::from_millis(500));
/// The same wait if the directory is known to be a copy. Long enough to hear from servers that were started together.
const SOLE_COPY_TICKS: u64 = ticks(Duration::from_secs(5));
/// After a pause this long, the peers may have gone on without this server.
const PAUSE: Duration = Duration::from_secs(2);
/// A leader or peer that has been silent this long no longer counts as present. Above the longest election timeout.
const PRESENT_TICKS: u64 = ticks(Duration::from_millis(1_250));
/// A wait is logged after so long, and then repeatedly as a warning.
const NOTICE_TICKS: u64 = ticks(Duration::from_secs(2));
const NOTICE_AGAIN_TICKS: u64 = ticks(Duration::from_secs(30));

/// The two Raft nodes of a server.
pub(crate) struct Shards<'a>(pub(crate) &'a mut Replica<Cluster>, pub(crate) &'a mut Replica<Volumes>);

impl Shards<'_> {
    fn histories(&self) -> [ShardHistory; 2] {
        [self.0.history(), self.1.history()]
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Comparing,
    Recording,
    /// Admitted to shard 0 only.
    InCluster,
    Admitted,
}

impl Phase {
    /// Whether the server needs more reports.
    fn compares(self) -> bool {
        matches!(self, Self::Comparing | Self::InCluster)
    }

    /// Whether its run is durable, and known to its peers.
    fn runs(self) -> bool {
        matches!(self, Self::InCluster | Self::Admitted)
    }
}

/// What this server has heard from a peer since it started.
#[derive(Debug, Default)]
struct Peer {
    /// The nonce of its last report, and the tick at which that came.
    nonce: u64,
    heard: u64,
    /// The tick of the first report with that nonce.
    met: u64,
    /// The nonce of the last report that the peer sent while not admitted. A different one means that it has restarted.
    restarted: u64,
    /// The trust level in the peer's last report that echoed this server's nonce.
    trust: Option<Trust>,
    terms: [Term; 2],
    /// Per shard: the end of the peer's log in its last report.
    logs: [LogEnd; 2],
    /// Per shard: the end of the peer's log. Cleared once this server's log has reached it.
    floors: [Option<LogEnd>; 2],
    /// The highest run number of this server that the peer has seen.
    seen_run: u64,
    /// The shards in which it counts as lost, and is not waited for.
    waived: Option<Scope>,
}

impl Peer {
    fn is_waived_in(&self, shard: usize) -> bool {
        self.waived.is_some_and(|scope| scope.slots().contains(&shard))
    }
}

/// One server's progress from its start to its admission to Raft. Also sends the reports that its peers need.
#[derive(Debug)]
pub(crate) struct ServerAdmission {
    me: ServerId,
    shard: ShardId,
    incarnation: u64,
    nonce: u64,
    phase: Phase,
    /// The last run that the directory held at the start.
    found_run: Run,
    /// The last index of each log at the start.
    found_last: [LogIndex; 2],
    /// The trust level until the server has caught up.
    trust: Trust,
    recorder: Recorder,
    roster: Roster,
    /// The other servers that the configuration file lists but the directory has no record of.
    unrecorded: Vec<ServerId>,
    peers: BTreeMap<ServerId, Peer>,
    ticks: u64,
    /// When the server last took a tick or a report.
    active_at: Instant,
    /// The tick of a pause during which the peers may have gone on. Cleared once both shards have a known leader again.
    paused: Option<u64>,
    /// The tick since which the server waits.
    waiting_since: Option<u64>,
    resume: Resume,
    /// Whether the server will stop waiting by itself, as of the last tick. `None` if no silent peer holds it up.
    outlook: Option<Outlook>,
    /// Who proves that all servers of this one's shard of volumes were rolled back.
    exposed_by: Option<Caller>,
    /// Injected bug: every directory is trusted.
    trusting: bool,
}

impl ServerAdmission {
    /// # Errors
    /// [`StartError::RolledBack`] if a log is older than the history and no peer can make up for it.
    pub(crate) fn new(config: &Config, history: History, shards: Shards<'_>, now: Instant) -> Result<Self, StartError> {
        let logs = shards.histories();
        let mut roster = Roster::default();
        roster.learn(&logs, Vec::new);
        let last = [0, 1].map(|shard| logs[shard].last.1);
        let trusting = config.bugs.has(InjectedBug::HistoryNotCompared);
        let behind = (0..2).find(|shard| last[*shard] < history.own.applied[*shard] && !trusting);
        if let Some(at) = behind.filter(|_| roster.is_sole_voter(config.id)) {
            let shard = [ShardId::CLUSTER, config.shard][at];
            let held = history.own.applied[at];
            return Err(StartError::RolledBack { shard, last: last[at], held });
        }
        if trusting {
            shards.0.admit(Term(0), 0);
            shards.1.admit(Term(0), 0);
        }
        Ok(Self {
            me: config.id,
            shard: config.shard,
            incarnation: config.incarnation,
            nonce: prng::mix(config.seed ^ prng::mix(now.0 ^ history.own.run.nonce)).max(1),
            phase: if trusting { Phase::Admitted } else { Phase::Comparing },
            found_run: history.own.run,
            found_last: last,
            trust: if behind.is_some() { Trust::RolledBack } else { history.trust },
            recorder: Recorder::new(history),
            roster,
            unrecorded: config.listed.iter().copied().filter(|id| *id != config.id).collect(),
            peers: BTreeMap::new(),
            ticks: 0,
            active_at: now,
            paused: None,
            waiting_since: None,
            resume: Resume::new(config.resume_after, config.shard),
            outlook: None,
            exposed_by: None,
            trusting,
        })
    }

    pub(crate) fn tick(&mut self, now: Instant, mut shards: Shards<'_>, out: &mut Vec<Effect>) {
        if self.trusting {
            return;
        }
        self.ticks += 1;
        if self.ticks == 1 && self.is_copy() {
            self.warn(out);
        }
        self.watch_for_pause(now, &shards);
        let periodic = self.ticks.is_multiple_of(REPORT_TICKS);
        if !periodic && self.is_caught_up() {
            return;
        }
        self.resume_if_due(&shards, out);
        self.advance(&mut shards, out);
        let mut members = self.roster.members();
        if self.phase.compares() {
            members.extend(self.peers.keys());
        }
        for to in members.into_iter().filter(|id| *id != self.me) {
            if periodic || self.phase.compares() && self.witness(1, to) == Witness::Silent {
                self.send(to, &shards, out);
            }
        }
        let waited = self.waiting_since.map_or(0, |since| self.ticks - since);
        if waited % NOTICE_AGAIN_TICKS == NOTICE_TICKS {
            let report = if waited == NOTICE_TICKS { Report::AdmissionDelayed } else { Report::Admission };
            out.extend(self.waiting().map(|text| Effect::Report(report(text))));
        }
    }

    /// Stops waiting for the silent voters once the delay has passed and the witnesses agree.
    fn resume_if_due(&mut self, shards: &Shards<'_>, out: &mut Vec<Effect>) {
        self.outlook = None;
        if self.is_caught_up() {
            return;
        }
        let survivors = self.survivors(shards);
        let silent: Vec<ServerId> = self.waits_for().into_iter().filter(|id| !survivors.contains_key(id)).collect();
        if silent.is_empty() {
            return;
        }
        // The delay starts again whenever a peer arrives or leaves.
        let reported = self.peers.iter().filter(|(_, peer)| peer.trust.is_some());
        let changes = reported.map(|(id, peer)| if silent.contains(id) { peer.heard } else { peer.met });
        let waited = self.ticks - changes.max().unwrap_or(0);
        let wait = Wait { ticks: waited, concerns_cluster: self.waits_in_cluster(&silent) };
        let outlook = self.resume.outlook(&shards.0.machine, &self.roster, survivors, wait);
        self.outlook = Some(outlook);
        if let Outlook::Now(scope) = outlook {
            for id in silent.iter() {
                let peer = self.peers.entry(*id).or_default();
                peer.waived = peer.waived.max(Some(scope));
            }
            out.push(Effect::Report(Report::Admission(notice::resuming(self.me, &silent, scope))));
        }
    }

    /// This server and the voters that are present.
    fn survivors(&self, shards: &Shards<'_>) -> BTreeMap<ServerId, Survivor> {
        let own = Survivor { trust: self.trust, logs: shards.histories().map(|log| log.last) };
        let present = self.roster.voters().into_iter().filter_map(|id| {
            let peer = self.peers.get(&id).filter(|peer| self.ticks < peer.heard + PRESENT_TICKS)?;
            Some((id, Survivor { trust: peer.trust?, logs: peer.logs }))
        });
        present.chain([(self.me, own)]).collect()
    }

    /// The voters whose reports or entries this server lacks.
    fn waits_for(&self) -> BTreeSet<ServerId> {
        let unheard_in = |shard| {
            self.unmet_voters(shard).filter(move |id| *id != self.me && self.witness(shard, *id) == Witness::Silent)
        };
        let unheard = || (0..2).flat_map(unheard_in);
        match self.phase {
            Phase::Comparing => unheard().collect(),
            Phase::InCluster => unheard().chain(self.floors(0).map(|(id, _)| id)).collect(),
            Phase::Recording => BTreeSet::new(),
            Phase::Admitted => (0..2).flat_map(|shard| self.floors(shard)).map(|(id, _)| id).collect(),
        }
    }

    /// Whether this server waits for one of the `silent` voters for the sake of shard 0.
    fn waits_in_cluster(&self, silent: &[ServerId]) -> bool {
        match self.phase {
            Phase::Comparing => !self.is_met(Scope::Cluster),
            Phase::Recording | Phase::InCluster | Phase::Admitted => self.floors(0).any(|(id, _)| silent.contains(&id)),
        }
    }

    /// The members of a shard's sets of voters of which too few have reported.
    fn unmet_voters(&self, shard: usize) -> impl Iterator<Item = ServerId> {
        let is_met = move |set| rule::is_met(set, self.me, self.trust, |id| self.witness(shard, id));
        self.roster.sets_of(shard).filter(move |set| !is_met(set)).flatten().copied()
    }

    /// Whether enough voters of these shards have reported.
    fn is_met(&self, scope: Scope) -> bool {
        scope.slots().all(|shard| self.unmet_voters(shard).next().is_none())
    }

    /// A storage node that looks for the leader has sent a heartbeat with these extensions.
    pub(crate) fn hear_node(&mut self, node: NodeId, extensions: &Extensions) {
        if !self.is_caught_up() {
            self.resume.hear_node(node, extensions);
        }
    }

    /// Detects that this process was stopped or starved. It then cannot vouch for its peers: it missed what they did.
    fn watch_for_pause(&mut self, now: Instant, shards: &Shards<'_>) {
        let before = std::mem::replace(&mut self.active_at, now);
        if now.since(before) >= PAUSE {
            let present = |id: &&ServerId| self.peers.get(id).is_some_and(|p| self.ticks < p.heard + PRESENT_TICKS);
            if self.roster.sets().any(|set| set.iter().filter(present).count() > set.len() / 2) {
                self.paused = Some(self.ticks);
            }
        }
        let led = shards.0.leader().is_some() && shards.1.leader().is_some();
        self.paused = self.paused.filter(|since| !led || self.ticks < since + PRESENT_TICKS);
    }

    /// A peer's report has arrived.
    pub(crate) fn receive(
        &mut self,
        now: Instant,
        from: ServerId,
        report: &HistoryReport,
        mut shards: Shards<'_>,
        out: &mut Vec<Effect>,
    ) {
        if self.trusting || from == self.me {
            return;
        }
        let logs = other_shards::shared_logs(report, self.shard);
        let witness = other_shards::witness(report);
        if self.is_forked(from, report, &logs, &shards) {
            // Do not answer, or the peer would take this log as its floor. Stop only after the first tick, because the
            // log may not have been replayed before it.
            if self.ticks > 0 {
                shards.0.exclude();
                shards.1.exclude();
                out.push(Effect::Stop { reason: notice::forked(from) });
            }
            return;
        }
        self.watch_for_pause(now, &shards);
        self.roster.learn(&logs, || report.servers.clone());
        let mut applied = logs.each_ref().map(|log| log.applied);
        if let Some(witness) = &witness {
            self.roster.learn_recorded(logs[0].applied, &witness.voters);
            applied[1] = witness.applied;
        }
        self.resume.witnesses.hear_server(from, applied);
        if witness.is_some_and(|witness| self.has_lost_only_log(&witness, &shards)) {
            shards.1.exclude();
            return out.push(Effect::Stop { reason: notice::only_log_lost(self.shard, from) });
        }
        if self.is_reverted(&report.seen, &shards) {
            // The reports so far, and the nonce that they echo, belong to the abandoned history.
            self.nonce = prng::mix(self.nonce ^ report.nonce ^ now.0).max(1);
            self.peers.clear();
            self.compare_again(&mut shards, out);
        }
        let peer = self.peers.entry(from).or_default();
        if peer.nonce != report.nonce {
            peer.met = self.ticks;
        }
        peer.nonce = report.nonce;
        peer.heard = self.ticks;
        if report.run.is_none() && std::mem::replace(&mut peer.restarted, report.nonce) != report.nonce {
            shards.0.probe_again(from);
            shards.1.probe_again(from);
        }
        let known = peer.trust.is_some();
        let own = self.recorder.history().own.run;
        let seen = report.seen.run;
        if known && self.phase.runs() && seen.number >= own.number && seen.nonce != own.nonce {
            let reason = format!("metadata server {} has admitted another process under this server's id", from.0);
            return out.push(Effect::Superseded { reason });
        }
        if report.echo == self.nonce {
            self.take(from, report, &logs);
            if !known && self.is_exposed_by(&report.seen) {
                self.compare_again(&mut shards, out);
            }
        }
        self.advance(&mut shards, out);
        if report.asks {
            self.send(from, &shards, out);
        }
    }

    /// Whether this server is the only one of its shard, and has applied more of it than its log now holds.
    fn has_lost_only_log(&self, witness: &ShardWitness, shards: &Shards<'_>) -> bool {
        let is_only = witness.voters == [self.me] && self.roster.is_alone_in_shard(self.me);
        let applied = witness.applied.max(self.recorder.history().own.applied[1]);
        is_only && self.ticks > 0 && applied > shards.1.history().last.1
    }

    /// Takes a report that was made after this process started. `logs` are those that this server also has.
    fn take(&mut self, from: ServerId, report: &HistoryReport, logs: &[ShardHistory; 2]) {
        let peer = self.peers.entry(from).or_default();
        let first = peer.trust.replace(report.trust).is_none();
        peer.waived = None;
        peer.logs = logs.each_ref().map(|shard| shard.last);
        peer.seen_run = peer.seen_run.max(report.seen.run.number);
        for (at, shard) in logs.iter().enumerate() {
            peer.terms[at] = peer.terms[at].max(shard.term);
            // Lower the floor if the peer's log shrinks: the dropped entries were uncommitted and may never return.
            peer.floors[at] = if first { Some(shard.last) } else { peer.floors[at].map(|end| end.min(shard.last)) };
        }
        // Keep the old mark until the peer has received it, because it may prove that the peer was rolled back.
        if let Some(run) = report.run.filter(|_| !report.asks) {
            let mark = Mark { run, applied: [0, 1].map(|shard| report.shards[shard].applied) };
            self.recorder.saw(from, mark, other_shards::witness(report).is_some());
        }
    }

    /// Whether a peer has seen progress of this server that its directory lacked at the start.
    fn is_exposed_by(&self, seen: &Mark) -> bool {
        let other_run = seen.run.number >= self.found_run.number && seen.run != self.found_run;
        seen.run.nonce != self.nonce && (other_run || (0..2).any(|shard| seen.applied[shard] > self.found_last[shard]))
    }

    /// Whether the directory is older than the report's set of voters, and this server may have used it to lead alone.
    /// The same term and index could then name different entries here and on the peers, which Raft cannot repair.
    fn is_forked(
        &self,
        from: ServerId,
        report: &HistoryReport,
        theirs: &[ShardHistory; 2],
        shards: &Shards<'_>,
    ) -> bool {
        let has_grown = |at: &usize| theirs[*at].voters.iter().flatten().any(|id| *id != self.me);
        if !self.is_sole_voter() || report.to_incarnation != self.incarnation || !(0..2).any(|at| has_grown(&at)) {
            return false;
        }
        let servers = &shards.0.machine.servers;
        let logs = shards.histories();
        let is_unrecorded = !servers.is_empty() && !servers.contains_key(&from);
        let predates = is_unrecorded || !self.peers.contains_key(&from) && self.is_exposed_by(&report.seen);
        // Becoming leader begins a new run, and clears the directory's mark as a copy.
        let is_behind = (0..2).filter(has_grown).all(|at| logs[at].last < theirs[at].last);
        let is_unused = report.seen.run == self.found_run || self.is_copy() && is_behind;
        predates && (self.phase.runs() || !is_unused)
    }

    fn is_copy(&self) -> bool {
        matches!(self.trust, Trust::Copied | Trust::RolledBack)
    }

    /// Whether a peer has seen this same process apply entries beyond the end of its log. That means that the host was
    /// reverted to a snapshot that includes its memory.
    fn is_reverted(&self, seen: &Mark, shards: &Shards<'_>) -> bool {
        seen.run.nonce == self.nonce
            && shards.histories().iter().zip(seen.applied).any(|(log, applied)| applied > log.last.1)
    }

    fn compare_again(&mut self, shards: &mut Shards<'_>, out: &mut Vec<Effect>) {
        if std::mem::replace(&mut self.trust, Trust::RolledBack) != Trust::RolledBack {
            self.warn(out);
        }
        self.phase = Phase::Comparing;
        shards.0.exclude();
        shards.1.exclude();
    }

    fn warn(&self, out: &mut Vec<Effect>) {
        let then = if self.is_sole_voter() {
            "It knows no peer to compare it with. If the copy is old, stop it and use `holdfast admin metadata restore`"
        } else {
            "It compares its history with the other metadata servers and catches up before it votes"
        };
        let text = format!("metadata server {}: {}. {then}", self.me.0, notice::cause(self.trust));
        out.push(Effect::Report(Report::Admission(text)));
    }

    /// Handles the completion of a `PersistHistory` effect.
    pub(crate) fn persisted(&mut self, mut shards: Shards<'_>, out: &mut Vec<Effect>) {
        self.recorder.persisted();
        self.advance(&mut shards, out);
    }

    /// Handles the operator's declaration that servers are lost. Has no effect if this server is not waiting. A peer
    /// that reports again no longer counts as lost.
    pub(crate) fn waive(&mut self, lost: &[ServerId], mut shards: Shards<'_>, out: &mut Vec<Effect>) {
        if self.is_caught_up() {
            return;
        }
        for id in
            self.roster.voters().into_iter().chain(self.awaited()).filter(|id| lost.contains(id) && *id != self.me)
        {
            self.peers.entry(id).or_default().waived = Some(Scope::Both);
            let text = format!("the operator has declared metadata server {} lost: it is not waited for", id.0);
            out.push(Effect::Report(Report::Admission(text)));
        }
        self.advance(&mut shards, out);
    }

    /// Takes every step that is due.
    fn advance(&mut self, shards: &mut Shards<'_>, out: &mut Vec<Effect>) {
        let logs = shards.histories();
        self.roster.learn(&logs, || shards.0.machine.addresses().into_iter().collect());
        self.unrecorded.retain(|id| !shards.0.machine.servers.contains_key(id));
        let is_sharded = shards.0.machine.is_sharded();
        if self.phase == Phase::Comparing && self.has_compared(is_sharded) {
            let seen = self.peers.values().map(|peer| peer.seen_run).max().unwrap_or(0);
            self.recorder.begin_run(seen, self.nonce);
            self.phase = Phase::Recording;
        }
        let begins = self.phase == Phase::Recording && self.recorder.is_run_durable();
        let spent = |at: usize| self.peers.values().map(|peer| peer.terms[at]).max().unwrap_or_default();
        let waited = if self.is_sole_voter() { self.ticks } else { 0 };
        if begins {
            shards.0.admit(spent(0), waited);
            self.phase = Phase::InCluster;
        }
        let has_reports = self.phase == Phase::InCluster && (!is_sharded || self.is_met(Scope::Both));
        self.exposed_by = (has_reports && is_sharded).then(|| self.witness_of_loss(logs[1].last)).flatten();
        if has_reports && self.exposed_by.is_none() {
            shards.1.admit(spent(1), waited);
            self.phase = Phase::Admitted;
        }
        if begins {
            // Announce the run before acknowledging any entry, so that the peers can detect a copy of the directory
            // that predates the run.
            for to in self.peers.keys() {
                self.send(*to, shards, out);
            }
        }
        for peer in self.peers.values_mut() {
            peer.floors = [0, 1].map(|at| peer.floors[at].filter(|floor| *floor > logs[at].last));
        }
        let floor = |at| self.floors(at).map(|(_, floor)| floor).max().unwrap_or_default();
        shards.0.set_floor(floor(0));
        shards.1.set_floor(floor(1));
        if self.is_caught_up() {
            self.trust = Trust::Unclean;
            self.waiting_since = None;
            self.recorder.set_applied([0, 1].map(|at| logs[at].applied));
        } else {
            self.waiting_since.get_or_insert(self.ticks);
        }
        // The history records a clean stop only until the server takes part in Raft again.
        let keeps = self.phase == Phase::Comparing || rule::is_suspect(self.trust);
        self.recorder.set_trust(if keeps { self.trust } else { Trust::Unclean });
        out.extend(self.recorder.write_due(self.ticks).map(|history| Effect::PersistHistory(Box::new(history))));
    }

    /// A witness of entries that the shard of volumes has lost. Enough of its servers have reported to hold all that it
    /// has committed. One that is running has passed this check, and its reports may lag the witness's.
    fn witness_of_loss(&self, own: LogEnd) -> Option<Caller> {
        let is_running =
            |(id, peer): (&ServerId, &Peer)| self.roster.votes_in(1, *id) && peer.trust == Some(Trust::Current);
        let logs = self.peers.values().map(|peer| peer.logs[1]).chain([own]);
        self.resume.witnesses.beyond_volumes(logs).filter(|_| !self.peers.iter().any(is_running))
    }

    /// A number that changes whenever a server of another shard is seen to apply an entry of that shard.
    pub(crate) fn applied_elsewhere(&self, machine: &Cluster) -> u64 {
        let others = self.recorder.history().peers.iter().filter(|(id, _)| machine.shard_of(**id) != self.shard);
        others.fold(0, |sum, (_, mark)| sum.wrapping_add(mark.applied[1].0))
    }

    /// Whether the server may begin its run.
    fn has_compared(&self, is_sharded: bool) -> bool {
        if !self.roster.is_known() {
            return false;
        }
        let listens = self.found_run.number > 0 && self.ticks < SOLE_VOTER_TICKS
            || self.is_copy() && self.ticks < SOLE_COPY_TICKS
            || !self.awaited().is_empty();
        if self.is_sole_voter() && listens {
            return false;
        }
        self.is_met(if is_sharded { Scope::Cluster } else { Scope::Both })
    }

    fn is_sole_voter(&self) -> bool {
        self.roster.is_sole_voter(self.me)
    }

    /// The silent servers that may have joined after the only voter's directory was copied.
    fn awaited(&self) -> Vec<ServerId> {
        let is_awaited =
            |id: &ServerId| self.is_copy() && self.is_sole_voter() && self.witness(0, *id) == Witness::Silent;
        self.unrecorded.iter().copied().filter(is_awaited).collect()
    }

    fn witness(&self, shard: usize, id: ServerId) -> Witness {
        match self.peers.get(&id) {
            Some(Peer { trust: Some(trust), .. }) => Witness::Reported(*trust),
            Some(peer) if peer.is_waived_in(shard) => Witness::Waived,
            Some(_) | None => Witness::Silent,
        }
    }

    /// The voters whose log in a shard is still ahead of this server's, each with the end of that log.
    fn floors(&self, shard: usize) -> impl Iterator<Item = (ServerId, LogEnd)> {
        let awaited = self.peers.iter().filter(move |(_, peer)| !peer.is_waived_in(shard));
        let ahead = awaited.filter_map(move |(id, peer)| Some((*id, peer.floors[shard]?)));
        ahead.filter(move |(id, _)| self.roster.votes_in(shard, *id))
    }

    fn is_caught_up(&self) -> bool {
        self.phase == Phase::Admitted && (0..2).all(|shard| self.floors(shard).next().is_none())
    }

    fn send(&self, to: ServerId, shards: &Shards<'_>, out: &mut Vec<Effect>) {
        let peer = self.peers.get(&to);
        let history = self.recorder.history();
        let report = HistoryReport {
            from_incarnation: self.incarnation,
            to_incarnation: shards.0.machine.servers.get(&to).map_or(0, |row| row.incarnation),
            nonce: self.nonce,
            echo: peer.map_or(0, |peer| peer.nonce),
            asks: peer.is_none_or(|peer| peer.trust.is_none()),
            trust: if self.is_caught_up() && self.paused.is_none() { Trust::Current } else { self.trust },
            run: self.phase.runs().then_some(history.own.run),
            seen: history.peers.get(&to).copied().unwrap_or_default(),
            shards: shards.histories(),
            servers: shards.0.machine.addresses().into_iter().collect(),
            extensions: other_shards::extensions(&shards.0.machine, history, self.shard, to),
        };
        out.push(Effect::Send { to, message: PeerMessage::History(Box::new(report)) });
    }

    /// What the server waits for and what the operator can do. `None` once it is admitted and has caught up.
    pub(crate) fn waiting(&self) -> Option<String> {
        let me = self.me;
        if let Some(witness) = self.exposed_by {
            return Some(notice::shard_rolled_back(me, self.shard, witness));
        }
        let awaited = self.awaited();
        match self.phase {
            Phase::Comparing if !awaited.is_empty() => Some(notice::predates(me, self.trust, &awaited)),
            Phase::Comparing | Phase::Recording if self.is_sole_voter() => Some(notice::starting(me)),
            Phase::Comparing | Phase::InCluster => {
                let is_silent = |id: &ServerId| *id != me && !matches!(self.witness(0, *id), Witness::Reported(_));
                let unmet: BTreeSet<ServerId> = (0..2).flat_map(|shard| self.unmet_voters(shard)).collect();
                let silent: Vec<ServerId> = unmet.into_iter().filter(is_silent).collect();
                let is_quorum = |set: &[ServerId]| set.iter().filter(|id| !is_silent(id)).count() > set.len() / 2;
                Some(notice::comparing(me, self.trust, &silent, self.roster.sets().all(is_quorum), self.outlook))
            }
            Phase::Recording => Some(notice::starting(me)),
            Phase::Admitted => {
                let ahead: Vec<ServerId> = self.waits_for().into_iter().collect();
                (!ahead.is_empty()).then(|| notice::catching_up(me, self.trust, &ahead, self.outlook))
            }
        }
    }

    /// The history that records a clean stop, to write once the logs are closed. `None` if not caught up.
    pub(crate) fn at_stop(&self, applied: [LogIndex; 2]) -> Option<History> {
        let history = self.recorder.history();
        let own = Mark { applied, ..history.own };
        self.is_caught_up().then(|| History { trust: Trust::Clean, own, ..history.clone() })
    }

    /// The server addresses from a peer that has applied more of shard 0 than `applied`, and that peer's applied index.
    /// Empty if there is no such peer.
    pub(crate) fn addresses_beyond(&self, applied: LogIndex) -> (LogIndex, &[(ServerId, String)]) {
        self.roster.addresses_beyond(applied)
    }
}
