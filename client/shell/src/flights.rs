//! Links the messages that the core sends to the calls that wait for them, for traces and the slow-operation log.
//!
//! The core says which call waits for a message. If none does, the message belongs to the call whose step sends it. The
//! rest, such as write-back, begin traces of their own. A batch of asynchronous directory operations belongs to the
//! first traced call in it.

use crate::message::{Cause, Message, Purpose, Trouble};
use holdfast_client_core::CallId;
use holdfast_telemetry::trace::{Kind, Span, TraceContext};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// A message in flight.
pub(crate) struct Flight {
    pub message: Message,
    owner: Option<CallId>,
    span: Span,
}

impl Flight {
    /// The trace fields for its frame.
    pub fn trace(&self) -> TraceContext {
        self.span.context()
    }

    /// Ends the message's span.
    pub fn end(mut self, cause: Cause, trouble: Option<&Trouble>) -> Ended {
        self.span.text("holdfast.cause.server", cause.server).text("holdfast.cause.stage", cause.stage);
        if let Some(trouble) = trouble {
            self.span.fail(format_args!("{} {trouble}", self.message.to));
        }
        Ended { message: self.message, owner: self.owner, trace: self.trace(), cause, failed: trouble.is_some() }
    }
}

/// A message that was answered, or has failed.
#[derive(Clone, Copy)]
pub(crate) struct Ended {
    message: Message,
    owner: Option<CallId>,
    trace: TraceContext,
    cause: Cause,
    failed: bool,
}

/// What a call has waited for.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Blame {
    longest: Option<Cause>,
    failure: Option<Cause>,
}

impl Blame {
    fn add(&mut self, cause: Cause, failed: bool) {
        if self.longest.is_none_or(|longest| cause.took > longest.took) {
            self.longest = Some(cause);
        }
        // Later failures usually follow from the first, until the map shows what is really down.
        if failed && (self.failure.is_none() || cause.stage == Cause::DOWN) {
            self.failure = Some(cause);
        }
    }

    /// The cause of a call that took `total`. If no message accounts for half of that, the time went into retries.
    pub fn verdict(&self, total: Duration) -> Option<Cause> {
        self.longest.filter(|longest| longest.took * 2 >= total).or(self.failure).or(self.longest)
    }
}

struct Waiter {
    trace: TraceContext,
    begun: Instant,
    blame: Blame,
    /// It has been charged for the message that ended in this step.
    charged_in: u64,
}

/// The call that a step starts.
struct Calling {
    id: CallId,
    waiter: Waiter,
    is_completed: bool,
}

/// The calls that wait, and the step that is running.
#[derive(Default)]
pub(crate) struct Flights {
    calls: BTreeMap<CallId, Waiter>,
    /// The call of this step. Most calls end in their first step and never enter `calls`.
    calling: Option<Calling>,
    /// The message that ended in this step.
    ended: Option<Ended>,
    /// The trace of the first traced call in the next batch.
    batch_trace: Option<TraceContext>,
    step: u64,
}

impl Flights {
    /// The next step starts a call.
    pub fn calling(&mut self, id: CallId, begun: Instant, trace: TraceContext) {
        let waiter = Waiter { trace, begun, blame: Blame::default(), charged_in: 0 };
        self.calling = Some(Calling { id, waiter, is_completed: false });
    }

    /// The next step takes a message's outcome.
    pub fn answered(&mut self, ended: Ended) {
        if matches!(ended.message.purpose, Purpose::Upkeep(_) | Purpose::Map) {
            return;
        }
        self.step += 1;
        self.ended = Some(ended);
        if let Some(owner) = ended.owner {
            self.charge(owner);
        }
    }

    /// Charges a call for the message that ended in this step: its own, or one that let it go on.
    fn charge(&mut self, id: CallId) {
        let Some(ended) = &self.ended else { return };
        let Some(waiter) = self.calls.get_mut(&id).filter(|waiter| waiter.charged_in != self.step) else { return };
        waiter.charged_in = self.step;
        let now = Instant::now();
        let waited = ended.message.sent.max(waiter.begun)..now;
        let took = ended.cause.took.min(now.saturating_duration_since(waited.start));
        waiter.blame.add(Cause { took, ..ended.cause }, ended.failed);
        if ended.owner != Some(id) {
            let mut span = Span::child(waiter.trace, Kind::Internal, format_args!("wait.{}", ended.message.name));
            span.during(waited).link(ended.trace);
            span.text("holdfast.cause.server", ended.cause.server).text("holdfast.cause.stage", ended.cause.stage);
        }
    }

    /// The step sends a message, for which the core has named `waiter`.
    pub fn sending(&mut self, message: Message, waiter: Option<CallId>) -> Flight {
        if matches!(message.purpose, Purpose::Upkeep(_) | Purpose::Map | Purpose::Attach) {
            return Flight { message, owner: None, span: Span::default() };
        }
        let batch_trace = self.batch_trace.take_if(|_| message.is_async_batch);
        let caller = self.calling.as_ref().map(|calling| calling.id);
        let owner = if batch_trace.is_some() { None } else { waiter.or(caller) };
        // A call may have ended, and its request goes on without it.
        let owner_trace = owner.and_then(|id| self.trace_of(id));
        let owner = owner.filter(|_| owner_trace.is_some());
        let name = format_args!("rpc.{}", message.name);
        let mut span = match batch_trace.or(owner_trace) {
            Some(trace) => Span::child(trace, Kind::Client, name),
            None => Span::root(Kind::Client, name),
        };
        span.text("holdfast.peer", message.to);
        if let Some(inode) = message.inode {
            span.number("holdfast.inode", inode.0);
        }
        if let Some(owner) = owner {
            self.charge(owner);
        }
        Flight { message, owner, span }
    }

    /// `None`: the call has ended.
    fn trace_of(&self, id: CallId) -> Option<TraceContext> {
        let calling = self.calling.as_ref().filter(|calling| calling.id == id);
        calling.map(|calling| &calling.waiter).or(self.calls.get(&id)).map(|waiter| waiter.trace)
    }

    /// The step completes a call. Returns what the call has waited for. Only a traced call costs `is_uncommitted`.
    pub fn completed(&mut self, id: CallId, is_uncommitted: impl FnOnce() -> bool) -> Blame {
        if let Some(Calling { waiter, is_completed, .. }) = self.calling.as_mut().filter(|calling| calling.id == id) {
            *is_completed = true;
            if self.batch_trace.is_none() && waiter.trace != TraceContext::default() && is_uncommitted() {
                self.batch_trace = Some(waiter.trace);
            }
            return Blame::default();
        }
        self.charge(id);
        self.calls.remove(&id).map(|waiter| waiter.blame).unwrap_or_default()
    }

    /// The step is over.
    pub fn stepped(&mut self) {
        self.ended = None;
        if let Some(Calling { id, waiter, is_completed: false }) = self.calling.take() {
            self.calls.insert(id, waiter);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_rpc::{PeerIdentity, Role};
    use holdfast_types::GroupId;

    const SECOND: Duration = Duration::from_secs(1);
    const FSYNC: CallId = CallId(1);
    const TRACE: TraceContext = TraceContext { trace: 3, span: 4 };

    fn node(id: u64) -> PeerIdentity {
        PeerIdentity { role: Role::Storage, id }
    }

    fn write() -> Message {
        let purpose = Purpose::Change(GroupId(0));
        let sent = Instant::now() - 9 * SECOND;
        Message { to: node(1), name: "write", purpose, inode: None, is_held: false, is_async_batch: false, sent }
    }

    fn begin_fsync(flights: &mut Flights) {
        flights.calling(FSYNC, Instant::now() - 9 * SECOND, TRACE);
        flights.stepped();
    }

    #[test]
    fn a_message_joins_the_trace_of_its_waiter_until_that_ends() {
        let mut flights = Flights::default();
        begin_fsync(&mut flights);
        let traced = [Some(FSYNC), None].map(|waiter| flights.sending(write(), waiter).trace() == TRACE);
        assert_eq!(traced, [true, false]);
        flights.completed(FSYNC, || false);
        assert!(!flights.sending(write(), Some(FSYNC)).span.is_sampled());
        assert!(flights.calls.is_empty());
    }

    #[test]
    fn only_a_message_without_a_waiter_belongs_to_the_call_of_its_step() {
        let mut flights = Flights::default();
        begin_fsync(&mut flights);
        flights.calling(CallId(2), Instant::now(), TraceContext::default());
        let owners = [Some(FSYNC), Some(CallId(3)), None].map(|waiter| flights.sending(write(), waiter).owner);
        assert_eq!(owners, [Some(FSYNC), None, Some(CallId(2))]);
    }

    #[test]
    fn a_call_is_charged_for_write_back_that_began_before_it() {
        let mut flights = Flights::default();
        let earlier = flights.sending(write(), None);
        begin_fsync(&mut flights);
        let slow = Cause { server: node(3), stage: "disk", took: 8 * SECOND };
        flights.answered(earlier.end(slow, None));
        let commit = flights.sending(write(), Some(FSYNC));
        flights.stepped();
        flights.answered(commit.end(Cause { server: node(1), stage: "log", took: SECOND }, None));
        assert_eq!(flights.completed(FSYNC, || false).verdict(9 * SECOND), Some(slow));
    }

    #[test]
    fn a_call_that_was_retried_names_the_failure() {
        let mut blame = Blame::default();
        let cause = |id, stage, took| Cause { server: node(id), stage, took };
        blame.add(cause(2, "unreachable", SECOND / 100), true);
        blame.add(cause(1, "refused", SECOND / 100), true);
        blame.add(cause(1, "disk", SECOND / 10), false);
        assert_eq!(blame.verdict(3 * SECOND).map(|cause| cause.stage), Some("unreachable"));
        assert_eq!(blame.verdict(SECOND / 8).map(|cause| cause.stage), Some("disk"));
    }
}
