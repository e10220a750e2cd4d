//! The pending work of one connection: queued frames, our unanswered calls, and the peer's unanswered requests. Plain
//! data under the lock of [`crate::shared::Shared`].
//!
//! Invariants:
//! * A call is marked as sent before its first byte is handed to the transport.
//! * `deadlines` holds exactly the calls of `calls`.

use crate::delay::Delay;
use crate::error::{ConnectError, RpcError};
use crate::writer::{Out, Payload, Writer};
use bytes::Bytes;
use holdfast_wire::frame::{Header, TraceContext};
use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{OwnedSemaphorePermit, oneshot};

/// The unit in which `Bounds::bytes_max` is counted. Each frame costs one extra unit, which also limits empty frames.
pub(crate) const UNIT_BYTES: u64 = 1024;
/// The longest timeout of a call.
pub(crate) const DEADLINE_MAX: Duration = Duration::from_hours(1);
/// Limits of one batch for the writer: enough to fill a socket, yet small enough that cancelled calls stay unsent.
const BATCH_BYTES: u64 = 1 << 20;
const BATCH_FRAMES: usize = 256;

/// An answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response {
    pub message: Bytes,
    pub payload: Bytes,
    /// Where the request spent most of its time, if the server reports it.
    pub delay: Option<Delay>,
}

/// A call about to be made.
pub(crate) struct Draft {
    pub kind: u16,
    pub message: Bytes,
    pub payload: Payload,
    pub deadline: Instant,
    pub waited: Duration,
    pub trace: TraceContext,
}

impl Draft {
    pub fn new(kind: u16, message: Bytes, payload: Bytes, deadline: Duration) -> Self {
        let payload = payload.into();
        let waited = deadline.min(DEADLINE_MAX);
        Self { kind, message, payload, deadline: Instant::now() + waited, waited, trace: TraceContext::default() }
    }

    pub fn units(&self) -> u32 {
        // A frame's bodies fit into 32 bits; larger ones are refused before they get here.
        units(self.message.len() as u64 + self.payload.len() as u64) as u32
    }
}

pub(crate) fn units(bytes: u64) -> u64 {
    1 + bytes / UNIT_BYTES
}

/// The receiver of a call's result.
pub(crate) enum Completion {
    Channel(oneshot::Sender<Result<Response, RpcError>>),
    Callback(Box<dyn FnOnce(Result<Response, RpcError>) + Send>),
}

impl Completion {
    pub fn run(self, result: Result<Response, RpcError>) {
        match self {
            // A dropped receiver has cancelled the call.
            Self::Channel(sender) => drop(sender.send(result)),
            Self::Callback(then) => then(result),
        }
    }
}

/// A call that could not be queued, and why.
pub(crate) type Returned = Box<(RpcError, Draft, Completion, OwnedSemaphorePermit)>;

/// A call that waits for its answer.
pub(crate) struct Call {
    completion: Completion,
    pub deadline: Instant,
    pub waited: Duration,
    pub sent: bool,
    /// The call's share of the in-flight limit, released when it completes.
    permit: OwnedSemaphorePermit,
}

impl Call {
    /// Releases the call's share first, so that the caller's next call finds the lane free.
    pub fn complete(self, result: Result<Response, RpcError>) {
        drop(self.permit);
        self.completion.run(result);
    }
}

/// Why a connection is over.
#[derive(Clone, Debug)]
pub(crate) enum End {
    Unreachable(Arc<ConnectError>),
    Closed(Arc<str>),
}

/// See the picture in [`crate::shared`].
pub(crate) enum Phase {
    Waiting,
    Up,
    Closed(End),
}

/// The pending work of a connection.
pub(crate) struct Table {
    pub phase: Phase,
    pub queue: VecDeque<Out>,
    pub queued_bytes: u64,
    /// The writer, while no thread uses it. The thread that puts it back must look at the queue.
    pub writer: Option<Box<Writer>>,
    request_last: u64,
    calls: HashMap<u64, Call>,
    deadlines: BTreeSet<(Instant, u64)>,
    /// When the timers wake next.
    armed: Option<Instant>,
    /// The peer's requests that we have not answered yet.
    pub serving: BTreeSet<u64>,
    pub draining: bool,
    /// When the connection came up, one of our calls ended, or we queued a one-way message.
    pub used: Instant,
}

impl Table {
    pub fn new() -> Self {
        Self {
            phase: Phase::Waiting,
            queue: VecDeque::new(),
            queued_bytes: 0,
            writer: None,
            request_last: 0,
            calls: HashMap::new(),
            deadlines: BTreeSet::new(),
            armed: None,
            serving: BTreeSet::new(),
            draining: false,
            used: Instant::now(),
        }
    }

    /// Registers a call. Returns its request id, and whether it expires before the timers next wake.
    pub fn register(
        &mut self,
        completion: Completion,
        deadline: Instant,
        waited: Duration,
        permit: OwnedSemaphorePermit,
    ) -> (u64, bool) {
        self.request_last += 1;
        let request = self.request_last;
        self.calls.insert(request, Call { completion, deadline, waited, sent: false, permit });
        self.deadlines.insert((deadline, request));
        (request, self.armed.is_none_or(|armed| deadline < armed))
    }

    /// Closes the table. Returns the calls to fail and the frames to drop.
    pub fn close(&mut self, end: &End) -> (Vec<Call>, VecDeque<Out>) {
        self.phase = Phase::Closed(end.clone());
        self.deadlines.clear();
        self.serving.clear();
        self.queued_bytes = 0;
        // In the order in which they were made.
        let mut calls: Vec<_> = std::mem::take(&mut self.calls).into_iter().collect();
        calls.sort_unstable_by_key(|(request, _)| *request);
        (calls.into_iter().map(|(_, call)| call).collect(), std::mem::take(&mut self.queue))
    }

    /// Queues a frame; true if it is the only one.
    pub fn push(&mut self, out: Out) -> bool {
        if matches!(self.phase, Phase::Closed(_)) {
            return false;
        }
        let idle = self.queue.is_empty();
        self.queued_bytes += out.bytes();
        self.queue.push_back(out);
        idle
    }

    /// When the next call expires.
    pub fn first_deadline(&self) -> Option<Instant> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }

    /// Whether the connection is shutting down and has no request left to answer.
    pub fn is_drained(&self) -> bool {
        self.draining && self.serving.is_empty()
    }

    /// Whether the writer has something to do, and no thread uses it.
    pub fn needs_writing(&self) -> bool {
        self.writer.as_ref().is_some_and(|writer| !writer.is_idle() || !self.queue.is_empty() || self.is_drained())
    }

    /// Since when the connection has carried only heartbeats. `None` while a call is in flight or a frame is unsent.
    pub fn unused_since(&self) -> Option<Instant> {
        let is_sent = self.queue.is_empty() && self.writer.as_ref().is_some_and(|writer| writer.is_idle());
        (self.calls.is_empty() && is_sent).then_some(self.used)
    }

    pub fn remove(&mut self, request: u64) -> Option<Call> {
        let call = self.calls.remove(&request)?;
        let listed = self.deadlines.remove(&(call.deadline, request));
        assert!(listed, "call {request} has no deadline");
        self.used = Instant::now();
        Some(call)
    }

    pub fn take(&mut self, now: Instant, batch: &mut Vec<Out>) {
        let mut bytes = 0;
        while bytes < BATCH_BYTES && batch.len() < BATCH_FRAMES {
            let Some(mut out) = self.queue.pop_front() else { break };
            self.queued_bytes -= out.bytes();
            if let Some(deadline) = out.deadline {
                let left = deadline.saturating_duration_since(now);
                // Skip a call that was cancelled or is about to expire. The timers fail the latter as never sent.
                let Some(call) = self.calls.get_mut(&out.header.request).filter(|_| !left.is_zero()) else { continue };
                call.sent = true;
                out.header.deadline_us = left.as_micros().max(1) as u64;
            }
            bytes += out.bytes();
            batch.push(out);
        }
    }

    /// Removes expired calls and queues their cancellations. Returns them, and the next deadline.
    pub fn expire(&mut self, now: Instant, cancel: impl Fn(u64) -> Header) -> (Vec<Call>, Option<Instant>) {
        let mut expired = Vec::new();
        self.armed = loop {
            let Some(&(deadline, request)) = self.deadlines.first() else { break None };
            if deadline > now {
                break Some(deadline);
            }
            let call = self.remove(request).expect("every deadline has its call");
            if call.sent {
                self.push(Out::bare(cancel(request)));
            }
            expired.push(call);
        };
        (expired, self.armed)
    }
}
