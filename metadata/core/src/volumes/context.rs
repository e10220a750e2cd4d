//! Everything that shard 1's leader may use during one input, borrowed from the core.

use super::Volumes;
use super::leases::{Change, MutationId, MutationRequest};
use super::liveness::Liveness;
use super::pending::{Pending, Purpose, ReadFor, Work};
use super::reply_cache::live;
use crate::api::{Config, Counters, Effect, ticks};
use crate::cluster::Cluster;
use crate::cluster::nodes::space::PoolGauge;
use crate::cluster::timeline::doubts::Doubts;
use crate::command::{Command, VolumesCommand};
use crate::error::{Applied, Fail};
use crate::forwards::{Forwards, ShardRequest};
use crate::replica::{Replica, Token, describe};
use crate::replies::{self, Asker, Replies, Waiter};
use crate::tables::session::SessionRow;
use crate::txn::Txn;
use holdfast_store::Batch;
use holdfast_types::limits::DRIFT_MARGIN;
use holdfast_types::{InjectedBug, Instant, LogIndex, SessionId, Term, Timestamp};
use holdfast_wire::lease::{FileUse, TurnTerms};
use holdfast_wire::level::{Feature, Level};
use holdfast_wire::metadata::{Answer, MetadataError, Response};
use holdfast_wire::namespace::{Mutation, Outcome, SetAttributes};

/// Whether a mutation can change the size of a file that other sessions have open. A batch of size commits cannot,
/// because it needs write leases. A turn that buffers overwrites counts, because its readers must drop their pages too.
fn may_resize(mutation: &Mutation) -> bool {
    matches!(
        mutation,
        Mutation::CommitSize { .. }
            | Mutation::TakeTurn { end: None, .. }
            | Mutation::TakeFile { terms: TurnTerms { usage: FileUse::Buffer, .. }, .. }
            | Mutation::Resize { .. }
            | Mutation::SetAttributes { set: SetAttributes { size: Some(_), .. }, .. }
    )
}

/// The context of shard 1's leader.
pub(crate) struct VolumesContext<'a> {
    pub(crate) config: &'a Config,
    pub(crate) volumes: &'a mut Replica<Volumes>,
    pub(crate) pending: &'a mut Pending,
    pub(crate) liveness: &'a mut Liveness,
    /// This server's replica of shard 0, which may be stale.
    pub(crate) cluster: &'a Replica<Cluster>,
    pub(crate) doubts: &'a Doubts,
    pub(crate) pool: PoolGauge<'a>,
    pub(crate) now: Instant,
    pub(crate) ticks: u64,
    pub(crate) wall: Timestamp,
    pub(crate) tokens: &'a mut Token,
    pub(crate) replies: &'a mut Replies,
    pub(crate) forwards: &'a mut Forwards,
    pub(crate) counters: &'a mut Counters,
    pub(crate) out: &'a mut Vec<Effect>,
}

impl VolumesContext<'_> {
    /// The current wall-clock time.
    pub(super) fn stamp(&self) -> Timestamp {
        self.wall
    }

    /// The feature level as applied in this server's replica of shard 0.
    pub(super) fn level(&self) -> Level {
        self.cluster.machine.level()
    }

    /// Proposes shard 0's feature level, if this server leads a shard that has a lower one.
    pub(crate) fn follow_level(&mut self) {
        if self.volumes.machine.level() < self.level() && self.volumes.is_ready_to_lead() {
            self.propose_own(Work::Level, VolumesCommand::RaiseLevel { to: self.level() });
        }
    }

    /// Checks that this shard has a feature that a mount uses. The mount must try again otherwise: it has seen the level
    /// in a map, and this server's replicas of both shards may be behind. A final refusal would lose its writes.
    pub(super) fn require_for_mount(&self, feature: Feature) -> Result<(), MetadataError> {
        let level = self.volumes.machine.level();
        level.require(feature).map_err(|error| MetadataError::Unavailable { reason: error.to_string() })
    }

    /// A new token, which identifies a proposal or read until it completes.
    fn token(&mut self) -> Token {
        *self.tokens += 1;
        *self.tokens
    }

    /// Whether a request is still waiting for a reply.
    pub(super) fn is_open(&self, asker: Asker) -> bool {
        self.replies.is_open(asker)
    }

    /// Answers with an error, at the current applied index.
    pub(super) fn refuse(&mut self, asker: Asker, error: MetadataError) {
        self.replies.refuse(self.volumes, asker, error, self.out);
    }

    /// Answers a request. `at` is the index at which the answer holds, by default the applied index.
    pub(super) fn answer(&mut self, asker: Asker, at: Option<LogIndex>, result: Result<Response, MetadataError>) {
        self.send(asker, replies::answer(self.volumes, at, result));
    }

    pub(super) fn send(&mut self, asker: Asker, answer: Answer) {
        self.replies.send(asker, answer, self.out);
    }

    /// Sends one answer to all the requests that wait for a mutation.
    pub(super) fn answer_all(&mut self, waiters: &[Waiter], answer: &Answer) {
        for waiter in waiters {
            self.replies.send(waiter.asker, answer.clone(), self.out);
        }
    }

    /// Asks shard 0 to fence a session. Retries until it succeeds.
    pub(super) fn forward_fence(&mut self, session: SessionId) {
        self.forwards.ask(ShardRequest::Fence(session), self.cluster, self.ticks, self.out);
    }

    /// Asks shard 0 to tell the storage nodes the term of shard 1's leader. Retries until it succeeds.
    pub(super) fn forward_lead(&mut self, term: Term) {
        self.forwards.ask(ShardRequest::Lead(term), self.cluster, self.ticks, self.out);
    }

    pub(super) fn read(&mut self, read: ReadFor) {
        let token = self.token();
        self.pending.begin_read(token, read);
        self.volumes.read(token);
    }

    pub(super) fn propose(&mut self, purpose: Purpose, command: VolumesCommand) {
        let token = self.token();
        self.pending.begin_command(token, purpose);
        self.volumes.propose(token, Command::Volumes(command));
    }

    /// Proposes the leader's own work, unless a command of this kind is in flight.
    pub(crate) fn propose_own(&mut self, work: Work, command: VolumesCommand) {
        if !self.pending.is_busy(work) {
            self.propose(Purpose::Own(work), command);
        }
    }

    /// Proposes a mutation. No other session may still cache what it changes.
    pub(super) fn propose_mutation(&mut self, request: MutationRequest, change: Option<Change>) {
        let again = (!request.needs_ends_of().is_empty()).then(|| Box::new(request.clone()));
        self.end_hold(request.key());
        let MutationRequest { session, sequence, command, .. } = request;
        if self.config.bugs.has(InjectedBug::ReplyBeforeCommit) {
            self.answer_too_early(MutationId { session, sequence }, &command);
        }
        let change = change.map(Box::new);
        let may_resize = matches!(&command, VolumesCommand::Mutate { mutation, .. } if may_resize(mutation));
        self.propose(Purpose::Mutation { session, sequence, again, change, may_resize }, command);
    }

    /// Records that the requests for a mutation wait for other sessions no longer.
    pub(super) fn end_hold(&mut self, key: MutationId) {
        for waiter in self.pending.waiters(key) {
            self.replies.end_hold(waiter.asker, self.now);
        }
    }

    /// Injected bug: answers with the predicted result.
    fn answer_too_early(&mut self, key: MutationId, command: &VolumesCommand) {
        if let Some(output) = self.volumes.predict(&Command::Volumes(command.clone()), self.counters) {
            for waiter in self.pending.waiters(key).to_vec() {
                self.answer(waiter.asker, Some(output.at), output.result.clone());
            }
        }
    }

    /// Aborts a mutation that has waited for other sessions until its caller's deadline. It must not stay pending: a
    /// caller such as a recovering mount worker may have to finish it before doing what the other sessions wait for. An
    /// earlier leader may have proposed it, so the log decides the outcome.
    pub(super) fn abort(&mut self, command: VolumesCommand) {
        let VolumesCommand::Mutate { session, sequence, answered_below, .. } = command else { return };
        self.counters.aborts += 1;
        self.end_hold(MutationId { session, sequence });
        let purpose = Purpose::Mutation { session, sequence, again: None, change: None, may_resize: false };
        self.propose(purpose, VolumesCommand::Abort { session, sequence, answered_below });
    }

    /// Whether a mutation has no waiter left, or one whose deadline is due.
    pub(super) fn is_due(&self, key: MutationId) -> bool {
        let waiters = self.pending.waiters(key);
        waiters.is_empty() || waiters.iter().any(|waiter| waiter.is_due(self.now))
    }

    /// Answers a read with `Done`.
    pub(super) fn answer_done(&mut self, waiter: Waiter) {
        self.answer(waiter.asker, None, Ok(Response::Outcome(Outcome::Done)));
    }

    /// Whether a session is live, as applied here.
    pub(super) fn session_state(&self, session: SessionId) -> Result<(), MetadataError> {
        self.look(|txn| live(txn, session).map(|_| ()))
    }

    /// Reads the table as applied on this server. A read error becomes `Unavailable`.
    pub(super) fn look<T>(&self, look: impl FnOnce(&Txn<'_>) -> Applied<T>) -> Result<T, MetadataError> {
        let nothing = Batch::new();
        let txn = Txn::new(&**self.volumes.table(), self.volumes.hot(), &nothing);
        match look(&txn) {
            Ok(found) => Ok(found),
            Err(Fail::Refused(error) | Fail::Unkept(error)) => Err(error),
            Err(fail) => Err(MetadataError::Unavailable { reason: describe(&fail) }),
        }
    }

    /// Whether a session was silent for so long that its lease has run out by any clock.
    pub(super) fn is_session_silent(&self, session: SessionId, row: &SessionRow) -> bool {
        self.liveness.is_silent(session, row, self.ticks, self.hasty_ticks())
    }

    /// Injected bug: the ticks missing from the drift margin.
    pub(super) fn hasty_ticks(&self) -> u64 {
        if self.config.bugs.has(InjectedBug::MarginForgotten) { ticks(DRIFT_MARGIN) } else { 0 }
    }
}
