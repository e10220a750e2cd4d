//! Links the messages that the core sends to the calls that wait for them, for traces and the slow-operation log.
//!
//! A message belongs to the call that the core names. It names none for a file's flushes, fetches and commits, for
//! listings and for batches, because any number of calls may wait for those. Such a message belongs to the call whose
//! step sends it, or else to one that waits for the same inode, or to a waiting sync. The rest, such as write-back,
//! begin traces of their own. A batch of asynchronous directory operations belongs to the first traced call in it.

use crate::message::{Cause, Message, Purpose, Trouble};
use holdfast_client_core::{Call, CallId, HandleId, Reopened, Reply};
use holdfast_telemetry::trace::{Kind, Span, TraceContext};
use holdfast_types::InodeId;
use std::collections::{BTreeMap, BTreeSet};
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

/// The messages that a call waits for although it has not sent them.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Interest {
    None,
    Inode(InodeId),
    /// Those of the inode, and the batches of namespace changes.
    Sync(InodeId),
    All,
}

struct Waiter {
    interest: Interest,
    /// If it ends in its first step, it is an asynchronous directory operation.
    may_be_batched: bool,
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
    handles: BTreeMap<HandleId, InodeId>,
    calls: BTreeMap<CallId, Waiter>,
    by_inode: BTreeSet<(InodeId, CallId)>,
    syncs: BTreeSet<CallId>,
    /// The call of this step. Most calls end in their first step and are never indexed.
    calling: Option<Calling>,
    /// The message that ended in this step.
    ended: Option<Ended>,
    /// The trace of the first traced call in the next batch.
    batch_trace: Option<TraceContext>,
    step: u64,
}

impl Flights {
    /// Begins with the handles that a previous worker has opened.
    pub fn new(handles: &[Reopened]) -> Self {
        Self { handles: handles.iter().map(|open| (open.handle, open.inode)).collect(), ..Self::default() }
    }

    /// The next step starts a call.
    pub fn calling(&mut self, id: CallId, call: &Call, begun: Instant, trace: TraceContext) {
        let interest = match call {
            Call::Fsync { inode, .. } => Interest::Sync(*inode),
            Call::SyncAll | Call::Unmount => Interest::All,
            Call::Release { handle } => self.handles.remove(handle).map_or(Interest::None, Interest::Inode),
            Call::Flush { handle }
            | Call::Read { handle, .. }
            | Call::Write { handle, .. }
            | Call::Zero { handle, .. }
            | Call::Allocate { handle, .. }
            | Call::Seek { handle, .. } => self.handles.get(handle).map_or(Interest::None, |of| Interest::Inode(*of)),
            Call::Lookup { parent: inode, .. }
            | Call::ReadDirectory { inode, .. }
            | Call::SetAttributes { inode, .. }
            | Call::SetAcl { inode, .. }
            | Call::Open { inode, .. }
            | Call::SetLock { inode, wait: false, .. } => Interest::Inode(*inode),
            // The core names the others in their requests. One that waits for a lock must not adopt any writes.
            _ => Interest::None,
        };
        let may_be_batched = matches!(
            call,
            Call::Create { .. }
                | Call::Unlink { .. }
                | Call::RemoveDirectory { .. }
                | Call::Rename { .. }
                | Call::SetAttributes { .. }
        );
        let waiter = Waiter { interest, may_be_batched, trace, begun, blame: Blame::default(), charged_in: 0 };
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

    /// The step sends a message.
    pub fn sending(&mut self, message: Message) -> Flight {
        if matches!(message.purpose, Purpose::Upkeep(_) | Purpose::Map | Purpose::Attach) {
            return Flight { message, owner: None, span: Span::default() };
        }
        let batch_trace = self.batch_trace.take_if(|_| message.is_async_batch);
        let owner = match (message.call, &self.calling) {
            _ if batch_trace.is_some() => None,
            (Some(id), _) => self.trace_of(id).map(|trace| (id, trace)),
            (None, Some(Calling { id, waiter, .. })) => Some((*id, waiter.trace)),
            (None, None) => self.waiter_for(&message).map(|id| (id, self.calls[&id].trace)),
        };
        let name = format_args!("rpc.{}", message.name);
        let mut span = match batch_trace.or(owner.map(|(_, trace)| trace)) {
            Some(trace) => Span::child(trace, Kind::Client, name),
            None => Span::root(Kind::Client, name),
        };
        span.text("holdfast.peer", message.to);
        if let Some(inode) = message.inode {
            span.number("holdfast.inode", inode.0);
        }
        let owner = owner.map(|(id, _)| id);
        if let Some(owner) = owner {
            self.charge(owner);
        }
        Flight { message, owner, span }
    }

    /// `None`: the call has ended, and its request goes on without it.
    fn trace_of(&self, id: CallId) -> Option<TraceContext> {
        let calling = self.calling.as_ref().filter(|calling| calling.id == id);
        calling.map(|calling| &calling.waiter).or(self.calls.get(&id)).map(|waiter| waiter.trace)
    }

    /// The waiting call that adopts a message which the core has sent for no single one.
    fn waiter_for(&self, message: &Message) -> Option<CallId> {
        let previous = self.ended.as_ref().and_then(|ended| ended.owner).filter(|id| self.calls.contains_key(id));
        let Some(inode) = message.inode else { return previous.or(self.syncs.first().copied()) };
        let is_about =
            |id: &CallId| matches!(self.calls[id].interest, Interest::Inode(of) | Interest::Sync(of) if of == inode);
        let oldest = || self.by_inode.range((inode, CallId(0))..=(inode, CallId(u64::MAX))).next().map(|(_, id)| *id);
        let syncs_all = || self.syncs.iter().copied().find(|id| self.calls[id].interest == Interest::All);
        let is_read = matches!(message.purpose, Purpose::Read(_));
        previous.filter(is_about).or_else(oldest).or_else(|| syncs_all().filter(|_| !is_read))
    }

    /// The step completes a call. Returns what the call has waited for.
    pub fn completed(&mut self, id: CallId, reply: Option<&Reply>) -> Blame {
        if let Some(
            Reply::Opened { handle, attributes, .. } | Reply::Created { handle: Some(handle), attributes, .. },
        ) = reply
        {
            self.handles.insert(*handle, attributes.inode);
        }
        if let Some(Calling { waiter, is_completed, .. }) = self.calling.as_mut().filter(|calling| calling.id == id) {
            *is_completed = true;
            if waiter.may_be_batched && reply.is_some() && waiter.trace != TraceContext::default() {
                self.batch_trace.get_or_insert(waiter.trace);
            }
            return Blame::default();
        }
        self.charge(id);
        let Some(waiter) = self.calls.remove(&id) else { return Blame::default() };
        if let Interest::Inode(inode) | Interest::Sync(inode) = waiter.interest {
            self.by_inode.remove(&(inode, id));
        }
        self.syncs.remove(&id);
        waiter.blame
    }

    /// The step is over.
    pub fn stepped(&mut self) {
        self.ended = None;
        let Some(Calling { id, waiter, is_completed: false }) = self.calling.take() else { return };
        if let Interest::Inode(inode) | Interest::Sync(inode) = waiter.interest {
            self.by_inode.insert((inode, id));
        }
        if matches!(waiter.interest, Interest::Sync(_) | Interest::All) {
            self.syncs.insert(id);
        }
        self.calls.insert(id, waiter);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_rpc::{PeerIdentity, Role};
    use holdfast_types::GroupId;

    const SECOND: Duration = Duration::from_secs(1);
    const TRACE: TraceContext = TraceContext { trace: 3, span: 4 };

    fn node(id: u64) -> PeerIdentity {
        PeerIdentity { role: Role::Storage, id }
    }

    fn write(inode: Option<u64>) -> Message {
        let purpose = Purpose::Change(GroupId(0));
        let inode = inode.map(InodeId);
        let sent = Instant::now() - 9 * SECOND;
        Message { to: node(1), name: "write", purpose, call: None, inode, is_held: false, is_async_batch: false, sent }
    }

    fn begin_fsync(flights: &mut Flights) {
        let fsync = Call::Fsync { inode: InodeId(7), handle: None, data_only: false };
        flights.calling(CallId(1), &fsync, Instant::now() - 9 * SECOND, TRACE);
        flights.stepped();
    }

    #[test]
    fn a_waiting_fsync_adopts_only_the_messages_that_it_needs() {
        let mut flights = Flights::default();
        begin_fsync(&mut flights);
        let traced = [Some(7), Some(8), None].map(|inode| flights.sending(write(inode)).trace() == TRACE);
        assert_eq!(traced, [true, false, true]);
        flights.completed(CallId(1), None);
        assert!(!flights.sending(write(Some(7))).span.is_sampled());
        assert!(flights.calls.is_empty() && flights.by_inode.is_empty() && flights.syncs.is_empty());
    }

    #[test]
    fn a_message_for_one_call_is_not_adopted_by_another() {
        let mut flights = Flights::default();
        begin_fsync(&mut flights);
        flights.calling(CallId(2), &Call::GetAttributes { inode: InodeId(7) }, Instant::now(), TraceContext::default());
        flights.stepped();
        let owners = [2, 3].map(|id| flights.sending(Message { call: Some(CallId(id)), ..write(Some(7)) }).owner);
        assert_eq!(owners, [Some(CallId(2)), None]);
    }

    #[test]
    fn a_call_is_charged_for_write_back_that_began_before_it() {
        let mut flights = Flights::default();
        let earlier = flights.sending(write(Some(7)));
        begin_fsync(&mut flights);
        let slow = Cause { server: node(3), stage: "disk", took: 8 * SECOND };
        flights.answered(earlier.end(slow, None));
        let publish = flights.sending(write(Some(7)));
        flights.stepped();
        flights.answered(publish.end(Cause { server: node(1), stage: "log", took: SECOND }, None));
        assert_eq!(flights.completed(CallId(1), None).verdict(9 * SECOND), Some(slow));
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
