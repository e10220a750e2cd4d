//! A shard on one server: the raft node, its log's tail, its table and its state machine.
//!
//! Invariants:
//! * Entries are applied in order, each once, and only when a quorum and this server have persisted them.
//! * A vote or acknowledgement is sent only after the state that it promises is persisted, in the order of `in_flight`.
//! * The table's applied index is committed with the rows, so it shows where to resume after a crash.
//! * A replica that finds its own state inconsistent reports the entry and halts permanently.

mod apply;
mod event;
pub(crate) mod filter;
mod lag;
mod log;
pub(crate) mod members;
mod reads;
mod ready;
mod snapshot;
mod succession;
mod transfer;
mod unapplied;

use crate::api::{Config, Counters, Effect, HaltCause, HardState, LogRecord, RecoveredShard, StartError};
use crate::command::{Command, Proposal};
use crate::error::Fail;
use crate::machine::Machine;
use crate::tables::Row;
use crate::tables::applied::{self, AppliedRow};
use crate::tables::members::MembersRow;
use crate::txn::Hot;
pub(crate) use event::{Event, Outcome, Token};
use filter::{LogEnd, MessageFate, MessageFilter};
use holdfast_store::Table;
use holdfast_types::fault::FaultKind;
use holdfast_types::prng::Prng;
use holdfast_types::{LogIndex, ServerId, ShardId, Term, Timestamp};
use holdfast_wire::admin::ShardStatus;
use holdfast_wire::history::ShardHistory;
use lag::Lag;
use log::LogStore;
use raft::eraftpb::{ConfState, Entry, Message, MessageType};
use raft::{RawNode, StateRole};
use slog::{Discard, Logger, o};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use succession::Succession;
use unapplied::Unapplied;

/// In ticks: the heartbeat interval (100 ms), and the shortest and longest election timeout (500 ms and 1 s).
const HEARTBEAT_TICKS: usize = 2;
const ELECTION_TICKS_MIN: usize = 10;
const ELECTION_TICKS_MAX: usize = 20;
/// Bytes of entries in one message.
const APPEND_BYTES_MAX: u64 = 1 << 20;
/// Maximum bytes of uncommitted entries. Beyond that, callers are told to retry.
const UNCOMMITTED_BYTES_MAX: u64 = 64 << 20;
/// Bytes of entries handed out to be applied at once.
const COMMITTED_BYTES_MAX: u64 = 4 << 20;
/// Messages in flight to one follower.
const INFLIGHT_MESSAGES_MAX: usize = 256;
/// With this many log writes in flight (one running, one queued), proposals wait and are batched into the next write.
const PERSISTS_BEFORE_WAITING: usize = 2;

struct WaitingProposal {
    token: Token,
    command: Command,
}

/// A Raft `Ready` whose log write is in flight.
struct InFlight {
    ticket: u64,
    number: u64,
    /// Messages to send once the write is persisted.
    messages: Vec<Message>,
    /// Whether the write is persisted.
    done: bool,
    /// The index of the installed snapshot, if the `Ready` has one.
    restarted: Option<LogIndex>,
}

/// A shard on one server.
pub(crate) struct Replica<M> {
    pub(crate) shard: ShardId,
    pub(crate) machine: M,
    config: Config,
    node: RawNode<LogStore>,
    filter: MessageFilter,
    lag: Lag,
    table: Arc<dyn Table>,
    hot: Hot,
    applied: AppliedRow,
    unapplied: Unapplied,
    tables_persisted: LogIndex,
    tables_persisting: bool,
    applied_bytes: u64,
    prng: Prng,
    election_ticks: usize,
    /// The term and role for which the election timeout was drawn.
    drawn_for: (u64, StateRole),
    succession: Succession,
    /// The end of the log when this process last applied a membership change.
    last_when_members_changed: u64,
    /// Raft's hard state as of the last record that this process submitted to the log; unknown at first.
    state_written: HardState,
    ticket: u64,
    in_flight: VecDeque<InFlight>,
    /// Records to write before any others, because recovery had to restart the log at the table's position.
    first_records: Vec<LogRecord>,
    /// Commands not yet passed to Raft.
    queue: VecDeque<WaitingProposal>,
    /// The tick at which raft last refused a proposal.
    refused_at: Option<u64>,
    /// Tokens by index and term.
    pending: BTreeMap<u64, (u64, Token)>,
    leading: Option<u64>,
    announced: bool,
    reads: reads::Reads,
    sending: BTreeMap<ServerId, transfer::Sending>,
    catching_up: transfer::CatchingUp,
    receiving: Option<transfer::Receiving>,
    transfer_next: u64,
    ticks: u64,
    /// When each server was last heard, in ticks.
    heard: BTreeMap<u64, u64>,
    halted: Option<(LogIndex, String)>,
    halt_cause: HaltCause,
    halt_told: bool,
}

impl<M: Machine> Replica<M> {
    /// Creates the replica from its recovered log and table.
    pub(crate) fn new(shard: ShardId, config: &Config, recovered: RecoveredShard) -> Result<Self, StartError> {
        let Recovery { log, applied, first_records, table } = recover(shard, config, recovered)?;
        let machine = M::load(&*table).map_err(|fail| StartError::Damaged {
            shard,
            reason: describe(&fail),
            kind: fail.fault_kind(),
        })?;
        let hot = Hot::load(&*table)?;
        let node = RawNode::new(&raft_config(shard, config, applied.index), log, &Logger::root(Discard, o!()))?;
        let label = u64::from(shard.0) + 1;
        let mut replica = Self {
            shard,
            machine,
            config: config.clone(),
            node,
            filter: MessageFilter::default(),
            lag: Lag::default(),
            table,
            hot,
            applied,
            unapplied: Unapplied::default(),
            tables_persisted: applied.index,
            tables_persisting: false,
            applied_bytes: 0,
            prng: Prng::new(config.seed).fork(label),
            election_ticks: ELECTION_TICKS_MIN,
            drawn_for: (u64::MAX, StateRole::Follower),
            succession: Succession::default(),
            last_when_members_changed: 0,
            state_written: HardState::default(),
            ticket: 0,
            in_flight: VecDeque::new(),
            first_records,
            queue: VecDeque::new(),
            refused_at: None,
            pending: BTreeMap::new(),
            leading: None,
            announced: false,
            reads: reads::Reads::default(),
            sending: BTreeMap::new(),
            catching_up: transfer::CatchingUp::default(),
            receiving: None,
            transfer_next: 1,
            ticks: 0,
            heard: BTreeMap::new(),
            halted: None,
            halt_cause: HaltCause::Fault(FaultKind::Other),
            halt_told: false,
        };
        replica.draw_election();
        Ok(replica)
    }

    /// Whether this server believes that it leads.
    pub(crate) fn is_leader(&self) -> bool {
        self.halted.is_none() && self.node.raft.state == StateRole::Leader
    }

    /// Whether it leads and has applied all that earlier leaders committed.
    pub(crate) fn is_ready_to_lead(&self) -> bool {
        self.is_leader() && self.node.raft.apply_to_current_term()
    }

    /// Whether it has applied what its shard has committed, except for the last moments.
    pub(crate) fn is_current(&self) -> bool {
        self.is_leader() || self.lag.is_current()
    }

    /// The leader, as far as this server knows. A halted replica receives no messages and does not lead.
    pub(crate) fn leader(&self) -> Option<ServerId> {
        let leader = self.node.raft.leader_id;
        (leader != 0 && self.halted.is_none()).then_some(ServerId(leader))
    }

    /// Requests a linearizable read. An `Event::Read` reports when it may be served.
    pub(crate) fn read(&mut self, token: Token) {
        self.reads.push(token);
    }

    /// The leader, if it is known and is another server.
    pub(crate) fn other_leader(&self) -> Option<ServerId> {
        self.leader().filter(|leader| *leader != self.config.id)
    }

    pub(crate) fn term(&self) -> Term {
        Term(self.node.raft.term)
    }

    pub(crate) fn applied_index(&self) -> LogIndex {
        self.applied.index
    }

    /// The term and index of the last applied entry.
    pub(crate) fn applied_end(&self) -> LogEnd {
        (self.applied.term, self.applied.index)
    }

    pub(crate) fn table(&self) -> &Arc<dyn Table> {
        &self.table
    }

    pub(crate) fn hot(&self) -> &Hot {
        &self.hot
    }

    #[cfg(test)]
    pub(crate) fn hot_mut(&mut self) -> &mut Hot {
        &mut self.hot
    }

    pub(crate) fn halted(&self) -> Option<&(LogIndex, String)> {
        self.halted.as_ref()
    }

    /// The latest stamp applied here.
    pub(crate) fn stamp(&self) -> Timestamp {
        self.applied.stamp
    }

    pub(crate) fn status(&self) -> ShardStatus {
        ShardStatus {
            leader: self.leader(),
            term: self.term(),
            applied: self.applied.index,
            last: LogIndex(self.node.raft.raft_log.last_index()),
        }
    }

    /// Queues a command. An event reports its outcome. The caller has checked that this server leads.
    pub(crate) fn propose(&mut self, token: Token, command: Command) {
        self.queue.push_back(WaitingProposal { token, command });
    }

    /// Commands not yet given to raft.
    pub(crate) fn queued(&self) -> usize {
        self.queue.len()
    }

    /// The number of commands that are queued, or passed to Raft but not applied yet.
    pub(crate) fn in_progress(&self) -> usize {
        self.pending.len() + self.queue.len()
    }

    /// Advances time by one tick.
    pub(crate) fn tick(&mut self, effects: &mut Vec<Effect>) {
        if self.halted.is_some() {
            return;
        }
        self.ticks += 1;
        self.unapplied.tick();
        self.lag.look(self.applied.index.0, self.ticks);
        self.tick_raft();
        self.reads.ask_again(self.ticks);
        self.tick_snapshots(effects);
    }

    fn tick_raft(&mut self) {
        if self.succession.is_campaign_due(&self.node.raft, self.ticks) {
            self.node.raft.election_elapsed = self.election_ticks;
        }
        if self.is_logging_snapshot() {
            self.node.raft.election_elapsed += 1;
        } else {
            self.filter.tick(&mut self.node.raft);
        }
        // A learner never campaigns, so it would send callers to a dead leader until another one contacts it.
        let raft = &mut self.node.raft;
        if !raft.promotable() && raft.state == StateRole::Follower && raft.election_elapsed >= ELECTION_TICKS_MAX {
            raft.leader_id = raft::INVALID_ID;
        }
        self.draw_election();
    }

    /// Whether the log is being restarted after a snapshot. Until then, Raft's applied index lies before the log's start.
    /// A campaign would read the entries after it, and panic.
    fn is_logging_snapshot(&self) -> bool {
        self.in_flight.iter().any(|write| write.restarted.is_some())
    }

    /// A server's port is closed.
    pub(crate) fn server_exited(&mut self, server: ServerId) {
        if self.other_leader() != Some(server) {
            return;
        }
        self.succession = Succession::begin(&mut self.node.raft, self.ticks);
        self.draw_election();
        if self.succession.is_campaign_due(&self.node.raft, self.ticks) {
            self.tick_raft();
        }
    }

    /// Whether the leader has exited, and a successor is expected within moments.
    pub(crate) fn awaits_successor(&self) -> bool {
        self.halted.is_none() && self.succession.is_awaited(&self.node.raft, self.ticks)
    }

    /// A raft message arrived.
    pub(crate) fn receive(&mut self, from: ServerId, bytes: &[u8]) {
        if self.halted.is_some() || bytes.len() > holdfast_wire::peer::RAFT_MESSAGE_BYTES_MAX {
            return;
        }
        let mut message = Message::default();
        // Only an authenticated peer of another build can send malformed bytes. Treat them as a lost message.
        if protobuf::Message::merge_from_bytes(&mut message, bytes).is_err()
            || message.from != from.0
            || message.to != self.config.id.0
            // Proposals and reads are not forwarded between servers, and snapshots have their own messages.
            || matches!(
                message.get_msg_type(),
                MessageType::MsgPropose | MessageType::MsgReadIndex | MessageType::MsgSnapshot
            )
        {
            return;
        }
        self.heard.insert(from.0, self.ticks);
        if message.term >= self.node.raft.term {
            self.lag.hear(&message, self.applied.index.0, self.ticks);
        }
        let campaigns_too_soon = message.get_msg_type() == MessageType::MsgTimeoutNow && self.is_logging_snapshot();
        if campaigns_too_soon || self.succession.outranks(&self.node.raft, self.ticks, &message) {
            return;
        }
        match self.filter.screen(&mut self.node.raft, &mut message) {
            // An error means that raft ignores the message.
            MessageFate::Deliver => drop(self.node.step(message)),
            MessageFate::Drop => {}
            MessageFate::Diverged(index) => {
                self.halt(index, &Fail::Broken(filter::diverged(self.config.id, from)));
                self.halt_cause = HaltCause::Diverged;
            }
        }
        self.draw_election();
    }

    /// The summary of this log for a history report.
    pub(crate) fn history(&self) -> ShardHistory {
        filter::describe(&self.node.raft, self.applied.index, self.halted.is_some())
    }

    /// Starts to take part in Raft, casting no new vote in any term up to `spent`. `waited` ticks count towards the
    /// election timeout.
    pub(crate) fn admit(&mut self, spent: Term, waited: u64) {
        self.filter.open(&mut self.node.raft, spent);
        self.node.raft.election_elapsed += waited as usize;
        self.draw_election();
    }

    /// Whether it takes part in Raft.
    pub(crate) fn is_admitted(&self) -> bool {
        self.filter.is_open()
    }

    /// Stops taking part in Raft until the next `admit`.
    pub(crate) fn exclude(&mut self) {
        self.filter.close(&mut self.node.raft);
    }

    /// Sets the floor: this replica helps to elect no candidate whose log ends before it.
    pub(crate) fn set_floor(&mut self, floor: LogEnd) {
        self.filter.set_floor(floor);
    }

    /// A follower has restarted, and may hold less than it has acknowledged.
    pub(crate) fn probe_again(&mut self, follower: ServerId) {
        filter::probe_again(&mut self.node.raft, follower);
    }

    /// Replaces Raft's random election timeout with one from a seeded generator, so that a run can be repeated.
    fn draw_election(&mut self) {
        let now = (self.node.raft.term, self.node.raft.state);
        if now != self.drawn_for {
            self.drawn_for = now;
            self.election_ticks = self.prng.between(ELECTION_TICKS_MIN as u64, ELECTION_TICKS_MAX as u64 - 1) as usize;
        }
        self.node.raft.set_randomized_election_timeout(self.election_ticks);
    }

    /// Stops permanently.
    pub(crate) fn halt(&mut self, index: LogIndex, fail: &Fail) {
        if self.halted.is_none() {
            self.halted = Some((index, describe(fail)));
            self.halt_cause = HaltCause::Fault(fail.fault_kind());
        }
    }

    /// Reports the halt to the shell once, and fails all waiting proposals and reads.
    fn tell_halt(&mut self, effects: &mut Vec<Effect>, events: &mut Vec<Event>, counters: &mut Counters) {
        let Some((index, reason)) = self.halted.clone() else { return };
        if !self.halt_told {
            self.halt_told = true;
            effects.push(Effect::Halt { shard: self.shard, index, reason, cause: self.halt_cause });
        }
        self.lose_leadership(events, counters);
    }

    fn lose_leadership(&mut self, events: &mut Vec<Event>, counters: &mut Counters) {
        let lost: Vec<Token> = self.queue.drain(..).map(|waiting| waiting.token).collect();
        let pending = std::mem::take(&mut self.pending);
        let in_flight = !pending.is_empty();
        events.extend(
            pending
                .into_values()
                .map(|(_, token)| token)
                .chain(lost)
                .map(|token| Event::Proposed(token, Outcome::Lost)),
        );
        self.reads.lose(events);
        self.sending.clear();
        self.catching_up = transfer::CatchingUp::default();
        if self.leading.take().is_some() {
            counters.leaderships_lost += 1;
            counters.leaderships_lost_in_flight += u64::from(in_flight);
            self.announced = false;
            events.push(Event::Deposed);
        }
    }

    /// Passes queued commands to raft as one message. While the disk is busy they wait, so that more can share the next
    /// write.
    fn flush_queue(&mut self, wall: Timestamp, counters: &mut Counters, events: &mut Vec<Event>) {
        if !self.is_leader() {
            events.extend(self.queue.drain(..).map(|waiting| Event::Proposed(waiting.token, Outcome::Lost)));
        }
        // The leader proposes its own commands again as soon as they are refused. Without the pause, one step would
        // never end, and no tick could abort a transfer to a dead server.
        let pauses = self.refused_at == Some(self.ticks);
        if self.queue.is_empty() || pauses || self.in_flight.len() >= PERSISTS_BEFORE_WAITING {
            return;
        }
        let stamp = self.stamp_now(wall);
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgPropose);
        message.from = self.config.id.0;
        let mut tokens = Vec::new();
        let mut bytes = 0;
        while let Some(waiting) = self.queue.pop_front() {
            let data = holdfast_wire::codec::encode(&Proposal { stamp, command: waiting.command });
            bytes += data.len() as u64;
            message.entries.push(Entry { data, ..Entry::default() });
            tokens.push(waiting.token);
            if bytes > APPEND_BYTES_MAX {
                break;
            }
        }
        let term = self.node.raft.term;
        let mut index = self.node.raft.raft_log.last_index();
        match self.node.raft.step(message) {
            Ok(()) => {
                counters.proposals += tokens.len() as u64;
                for token in tokens {
                    index += 1;
                    self.pending.insert(index, (term, token));
                }
            }
            // Too much is uncommitted, or a leadership is being handed over: the callers come back.
            Err(_) => {
                self.refused_at = Some(self.ticks);
                events.extend(tokens.into_iter().map(|token| Event::Proposed(token, Outcome::Lost)));
            }
        }
    }

    /// The stamp for a new proposal. If the clock is less than a second behind the last applied stamp, reuses that
    /// stamp so that time does not go back. A clock that is further behind is trusted.
    fn stamp_now(&self, wall: Timestamp) -> Timestamp {
        const BEHIND_MAX: i128 = 1_000_000_000;
        let behind = self.applied.stamp.as_nanos() - wall.as_nanos();
        if (1..BEHIND_MAX).contains(&behind) { self.applied.stamp } else { wall }
    }
}

/// What a shard starts from.
struct Recovery {
    log: LogStore,
    applied: AppliedRow,
    /// To be written before anything else.
    first_records: Vec<LogRecord>,
    table: Arc<dyn Table>,
}

/// Checks the recovered log against the table, and restarts the log if it does not contain the applied entry.
fn recover(shard: ShardId, config: &Config, recovered: RecoveredShard) -> Result<Recovery, StartError> {
    let damaged = |reason: String| StartError::Damaged { shard, reason, kind: FaultKind::Other };
    let RecoveredShard { mut hard_state, base, entries, table } = recovered;
    let applied = match table.get(&applied::key())? {
        Some(bytes) => {
            AppliedRow::decode(&bytes).map_err(|error| damaged(format!("cannot read the applied index: {error}")))?
        }
        None => AppliedRow::default(),
    };
    if applied.index < base.index {
        return Err(damaged(format!(
            "the table ends at index {}, but the log begins after {}",
            applied.index.0, base.index.0
        )));
    }
    let mut log = LogStore::new(base, hard_state, members_of(shard, &*table, config)?);
    for record in &entries {
        let entry = log::from_record(record).ok_or_else(|| damaged(format!("unknown entry kind {}", record.kind)))?;
        if record.at.index.0 != log.last().index.0 + 1 {
            return Err(damaged(format!(
                "the log has a gap: entry {} follows {}",
                record.at.index.0,
                log.last().index.0
            )));
        }
        log.append(&[entry]);
    }
    let mut first_records = Vec::new();
    if raft::Storage::term(&log, applied.index.0).ok() != Some(applied.term.0) {
        // Either the server crashed after installing a snapshot into the table and before updating the log, or only the
        // log was rolled back. In the second case the table may hold rows that are not durable yet, and the log is
        // about to begin after them.
        table.persist()?;
        log.restart(applied.at());
        first_records.push(LogRecord::Restart { base: applied.at() });
    }
    hard_state.commit = hard_state.commit.max(applied.index);
    if hard_state.commit > log.last().index {
        return Err(damaged(format!(
            "index {} is committed, but the log ends at {}",
            hard_state.commit.0,
            log.last().index.0
        )));
    }
    if applied.term > hard_state.term {
        hard_state = HardState { term: applied.term, vote: ServerId(0), ..hard_state };
    }
    if !first_records.is_empty() {
        first_records.push(LogRecord::HardState(hard_state));
    }
    log.set_hard_state(hard_state);
    log.set_applied(applied.at());
    Ok(Recovery { log, applied, first_records, table })
}

/// The Raft configuration at the table's applied position.
fn members_of(shard: ShardId, table: &dyn Table, config: &Config) -> Result<ConfState, StartError> {
    match table.get(&crate::tables::members::key())? {
        Some(bytes) => match MembersRow::decode(&bytes) {
            Ok(row) => Ok(row.to_state()),
            Err(error) => Err(StartError::Config(format!("cannot read the table's membership row: {error}"))),
        },
        // The founder of a further shard joins shard 0 as any new server does.
        None if shard != config.shard && config.shard != ShardId::VOLUMES => Ok(ConfState::default()),
        None => {
            let voters = config.voters.iter().map(|voter| voter.0).collect();
            Ok(ConfState { voters, ..ConfState::default() })
        }
    }
}

fn raft_config(shard: ShardId, config: &Config, applied: LogIndex) -> raft::Config {
    raft::Config {
        id: config.id.0,
        election_tick: ELECTION_TICKS_MIN,
        heartbeat_tick: HEARTBEAT_TICKS,
        min_election_tick: ELECTION_TICKS_MIN,
        max_election_tick: ELECTION_TICKS_MAX,
        applied: applied.0,
        max_size_per_msg: APPEND_BYTES_MAX,
        max_inflight_msgs: INFLIGHT_MESSAGES_MAX,
        check_quorum: true,
        pre_vote: true,
        batch_append: true,
        // Followers learn the commit index with the next entries or heartbeat. They serve no clients, and a separate
        // message to each would double the cost of a single command. In shard 0 they learn it at once, because
        // shard 1's leader admits a new session only when its own replica of shard 0 has it.
        skip_bcast_commit: shard != ShardId::CLUSTER,
        max_uncommitted_size: UNCOMMITTED_BYTES_MAX,
        max_committed_size_per_ready: COMMITTED_BYTES_MAX,
        ..raft::Config::default()
    }
}

/// Describes a failure that is not a reply to any request.
pub(crate) fn describe(fail: &Fail) -> String {
    match fail {
        Fail::Broken(reason) => reason.clone(),
        Fail::Disk(fault) => fault.reason.clone(),
        Fail::Refused(error) | Fail::Unkept(error) => error.to_string(),
        Fail::Wait => "waits".into(),
    }
}
