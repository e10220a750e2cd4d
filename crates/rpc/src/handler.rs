//! The receiving side: [`Handler`], and the types for replying to a peer and calling it back.

use crate::delay::Delay;
use crate::error::{CastError, Refusal, RpcError};
use crate::role::PeerIdentity;
use crate::shared::Shared;
use crate::table::{Completion, Draft, Response};
use bytes::Bytes;
use holdfast_wire::build::Build;
use holdfast_wire::frame::TraceContext;
use holdfast_wire::retirement::KeyId;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Receives requests and messages from peers. Methods run on the connection's task, one at a time, in order of arrival.
/// They must never block, because that stalls the whole connection. They run under a [`crate::Cork`], so what they
/// send leaves after the frames that have already arrived are handled, or at [`crate::Cork::flush`].
pub trait Handler: Send + Sync + 'static {
    /// Called when a peer has connected and identified itself, before any other method for that connection.
    fn connected(&self, from: &PeerIdentity, link: &Link) {
        let _ = (from, link);
    }

    /// Handles a request. `respond` may be completed later, from any thread, in any order.
    fn handle(&self, from: &PeerIdentity, request: Incoming, respond: Responder) {
        let _ = (from, request);
        respond.refuse(Refusal::Unsupported);
    }

    /// Handles a one-way message.
    ///
    /// Its bytes count against the connection's limit until `message` is dropped, so a handler that queues the whole
    /// value gets back-pressure for free.
    fn one_way(&self, from: &PeerIdentity, message: Incoming) {
        let _ = (from, message);
    }

    /// Called whenever the peer's port is found closed: its process has exited or never started.
    fn refused(&self) {}

    /// Called last when a connection ends, once per [`Self::connected`].
    fn disconnected(&self, from: &PeerIdentity, link: &Link) {
        let _ = (from, link);
    }
}

/// An incoming request or one-way message.
#[derive(Debug)]
pub struct Incoming {
    /// The message type; see [`holdfast_wire::kind::Kind`].
    pub kind: u16,
    /// The message. A small one shares the 64 KiB read buffer, so copy it before keeping it for long.
    pub message: Bytes,
    /// The payload, which may also share the read buffer.
    pub payload: Bytes,
    /// When the caller stops waiting. Meaningless for one-way messages.
    pub deadline: Instant,
    /// The trace that it belongs to, or a [`Delay`].
    pub trace: TraceContext,
    /// The connection it came over.
    pub link: Link,
    pub(crate) _held: HeldBytes,
}

/// Counts bytes against the connection's limit until it is dropped.
#[derive(Debug)]
pub(crate) struct HeldBytes {
    shared: Arc<Shared>,
    units: u64,
}

impl HeldBytes {
    pub fn new(shared: Arc<Shared>, units: u64) -> Self {
        shared.hold(units);
        Self { shared, units }
    }
}

impl Drop for HeldBytes {
    fn drop(&mut self) {
        self.shared.release(self.units);
    }
}

/// A handle for answering one request. Dropping it unanswered sends [`Refusal::Abandoned`].
#[derive(Debug)]
pub struct Responder {
    held: HeldBytes,
    request: u64,
    kind: u16,
    answered: bool,
}

impl Responder {
    pub(crate) fn new(shared: Arc<Shared>, request: u64, kind: u16, units: u64) -> Self {
        Self { held: HeldBytes::new(shared, units), request, kind, answered: false }
    }

    /// Sends the response without blocking. It is queued, or dropped if the caller no longer waits.
    pub fn send(self, message: impl Into<Bytes>, payload: Bytes) {
        self.send_timed(message, payload, None);
    }

    /// Like [`Self::send`], and tells the caller where the request spent most of its time.
    pub fn send_timed(mut self, message: impl Into<Bytes>, payload: Bytes, delay: Option<Delay>) {
        self.answered = true;
        let trace = delay.map(Delay::encode).unwrap_or_default();
        self.held.shared.answer(self.request, self.kind, message.into(), payload, trace);
    }

    /// Refuses the request at the RPC level. Use it only before any work has been done.
    pub fn refuse(mut self, refusal: Refusal) {
        self.answered = true;
        self.held.shared.refuse(self.request, refusal);
    }

    /// Whether the caller has cancelled the request or the connection has closed.
    pub fn cancelled(&self) -> bool {
        !self.held.shared.is_serving(self.request)
    }

    /// The connection that the request came over.
    pub fn link(&self) -> Link {
        Link { shared: self.held.shared.clone() }
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        if !self.answered {
            self.held.shared.refuse(self.request, Refusal::Abandoned);
        }
    }
}

/// A handle to one connection, from either end. It can call a peer that cannot be dialled, and does not reconnect.
#[derive(Clone)]
pub struct Link {
    pub(crate) shared: Arc<Shared>,
}

impl fmt::Debug for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Link({} {})", self.id(), self.shared.name())
    }
}

impl PartialEq for Link {
    fn eq(&self, other: &Self) -> bool {
        self.id() == other.id()
    }
}

impl Eq for Link {}

impl Link {
    /// Returns the connection's id, which is unique within this process and never reused.
    pub fn id(&self) -> u64 {
        self.shared.id()
    }

    /// Returns the identity of the other end.
    pub fn peer(&self) -> PeerIdentity {
        self.shared.peer().expect("a link is handed out after the hello")
    }

    /// The key that the other end has proved to hold.
    pub fn peer_key(&self) -> Option<KeyId> {
        self.shared.peer_key()
    }

    /// For an accepted connection, the address of the other end.
    pub fn remote(&self) -> String {
        self.shared.target().to_owned()
    }

    /// The build at the other end.
    pub fn build(&self) -> Build {
        self.shared.peer_build().expect("a link is handed out after the hello")
    }

    /// Whether the connection is still open, as far as this end knows.
    pub fn is_open(&self) -> bool {
        !self.shared.is_closed()
    }

    /// Closes the connection and drops its queued frames.
    pub fn close(&self) {
        self.shared.stop();
    }

    /// Queues a one-way message.
    ///
    /// # Errors
    /// [`CastError`] if the message was dropped.
    pub fn cast(&self, kind: u16, message: Bytes, payload: Bytes) -> Result<(), CastError> {
        self.shared.cast(kind, message, payload, TraceContext::default())
    }

    /// Calls the other end; `then` runs once, on the connection's task or, when the call fails at once, on this thread.
    pub fn call_then(
        &self,
        kind: u16,
        message: Bytes,
        payload: Bytes,
        deadline: Duration,
        then: impl FnOnce(Result<Response, RpcError>) + Send + 'static,
    ) {
        self.shared.call(Draft::new(kind, message, payload, deadline), Completion::Callback(Box::new(then)));
    }
}
