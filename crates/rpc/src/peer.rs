//! The calling side: a [`Peer`] holds a few connections ([`crate::lane`]), opened on demand and reopened when lost.

use crate::bounds::Bounds;
use crate::error::{CastError, RpcError};
use crate::handler::Link;
use crate::identity::Identity;
use crate::lane::{Lane, Names, Target};
use crate::options::{PeerOptions, beat_of};
use crate::role::{Expect, PeerIdentity};
use crate::stream::{Address, Transport};
use crate::table::{Completion, Draft, Response};
use bytes::Bytes;
use holdfast_wire::build::Build;
use holdfast_wire::frame::TraceContext;
use std::cmp::Reverse;
use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::oneshot;

/// A lane takes further transfers until it has this many bytes in flight, which are 0.1 ms at 10 Gbit/s. The small reads
/// of several threads then share packets, system calls and wake-ups.
const SHARED_LANE_BYTES: u64 = 128 << 10;

/// The bytes that one call moves in both directions. They weigh on its lane until this is dropped.
pub(crate) struct Transfer {
    /// The number of the lane.
    pub number: usize,
    lane: Arc<Lane>,
    bytes: u64,
}

impl Drop for Transfer {
    fn drop(&mut self) {
        self.lane.transfer_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// A call with all its options.
#[derive(Clone, Debug)]
pub struct Request {
    /// The message type.
    pub kind: u16,
    pub message: Bytes,
    /// The payload, never copied before it reaches the socket (or TLS).
    pub payload: Bytes,
    /// How long the caller waits, at most an hour.
    pub deadline: Duration,
    /// The trace that it belongs to.
    pub trace: TraceContext,
    /// The lane to use. `None` picks the least loaded one, and an open one if it can.
    pub lane: Option<usize>,
}

/// A remote process to call. Cheap to clone; dropping the last clone closes its connections.
#[derive(Clone)]
pub struct Peer {
    inner: Arc<Inner>,
}

struct Inner {
    lanes: Vec<Arc<Lane>>,
    dropped_casts: Arc<AtomicU64>,
}

impl Drop for Inner {
    fn drop(&mut self) {
        for lane in &self.lanes {
            lane.stop("the peer was dropped");
        }
    }
}

impl fmt::Debug for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Peer({})", self.inner.lanes[0].target.name)
    }
}

impl Peer {
    /// Prepares to call the process at one of `addresses`; connects when there is something to send.
    ///
    /// # Panics
    /// Outside of a tokio runtime, when `addresses` is empty or `options.lanes` is 0, and when `options` has
    /// `close_unused_after` together with `keep_connected` or `handler`.
    pub fn new(
        identity: Identity,
        transport: Transport,
        addresses: Vec<Address>,
        expected: impl Into<Expect>,
        options: PeerOptions,
    ) -> Self {
        Self::found_by(Names::Host, identity, transport, addresses, expected.into(), options)
    }

    /// Like [`Self::new`], with a custom resolver.
    pub(crate) fn found_by(
        names: Names,
        identity: Identity,
        transport: Transport,
        addresses: Vec<Address>,
        expected: Expect,
        options: PeerOptions,
    ) -> Self {
        assert!(!addresses.is_empty(), "a peer without an address");
        assert!(options.lanes > 0, "a peer without lanes");
        let is_called_back = options.keep_connected || options.handler.is_some();
        assert!(options.close_unused_after.is_none() || !is_called_back, "a peer that must stay connected would close");
        let name = match expected {
            Expect::Exactly(peer) => peer.to_string(),
            Expect::Role(_) | Expect::Anyone => format!("{expected} at {}", addresses[0]),
        };
        let seed = options.seed.unwrap_or_else(|| {
            // Many mounts share one certificate, and must not retry in step.
            RandomState::new().hash_one(&name)
        });
        let bounds = Bounds {
            bytes_max: options.bytes_max,
            heartbeat: options.heartbeat,
            beat: options.beat.unwrap_or(beat_of(options.heartbeat)),
            idle_timeout: options.idle_timeout,
        };
        let lanes = options.lanes;
        let dropped_casts = Arc::new(AtomicU64::new(0));
        let name = name.into();
        let target = Arc::new(Target { identity, transport, addresses, names, expected, name, options, bounds });
        let lanes = (0..lanes).map(|n| Lane::start(target.clone(), seed + n as u64, dropped_casts.clone())).collect();
        Self { inner: Arc::new(Inner { lanes, dropped_casts }) }
    }

    /// Waits up to 15 s for the first lookup of each of the peer's names. A caller that takes a missed deadline for a
    /// stopped server does this first, because a slow name server would use up that deadline.
    pub async fn until_looked_up(&self) {
        crate::resolver::look_up(&self.inner.lanes[0].target.addresses).await;
    }

    /// Calls and waits for the answer. Dropping the future cancels the call.
    ///
    /// # Errors
    /// [`RpcError`], which says whether the request may have been executed.
    pub async fn call(
        &self,
        kind: u16,
        message: Bytes,
        payload: Bytes,
        deadline: Duration,
    ) -> Result<Response, RpcError> {
        self.call_request(Request { kind, message, payload, deadline, trace: TraceContext::default(), lane: None })
            .await
    }

    /// Like [`Self::call`] on one lane: calls on the same lane arrive in the order in which they were made.
    ///
    /// # Errors
    /// [`RpcError`].
    pub async fn call_on(
        &self,
        lane: usize,
        kind: u16,
        message: Bytes,
        payload: Bytes,
        deadline: Duration,
    ) -> Result<Response, RpcError> {
        let trace = TraceContext::default();
        self.call_request(Request { kind, message, payload, deadline, trace, lane: Some(lane) }).await
    }

    /// Like [`Self::call`], with all options. Waits while the lane's in-flight limit is reached.
    ///
    /// # Errors
    /// [`RpcError`].
    pub async fn call_request(&self, request: Request) -> Result<Response, RpcError> {
        let lane = self.lane(request.lane).clone();
        let draft = request.draft();
        let permit = lane.room(&draft).await?;
        let (sender, receiver) = oneshot::channel();
        let mut guard = match lane.submit(draft, Completion::Channel(sender), permit) {
            Ok(guard) => guard,
            Err((error, _)) => return Err(error),
        };
        let result = receiver.await;
        guard.done = true;
        // The sender is dropped unused only when the runtime shuts down.
        result.unwrap_or_else(|_| Err(lane.stopped(true)))
    }

    /// Calls without waiting. `then` runs once and must not block. It runs on the connection's task, or on this thread
    /// if the call fails immediately. At the in-flight limit, the call fails with [`RpcError::Full`].
    pub fn call_then(
        &self,
        kind: u16,
        message: Bytes,
        payload: Bytes,
        deadline: Duration,
        then: impl FnOnce(Result<Response, RpcError>) + Send + 'static,
    ) {
        let trace = TraceContext::default();
        self.request_then(Request { kind, message, payload, deadline, trace, lane: None }, then);
    }

    /// Like [`Self::call_then`], with all options.
    pub fn request_then(&self, request: Request, then: impl FnOnce(Result<Response, RpcError>) + Send + 'static) {
        self.request_pieces_then(request, Vec::new(), then);
    }

    /// Like [`Self::request_then`], and appends `pieces` to the payload without joining them first.
    pub fn request_pieces_then(
        &self,
        request: Request,
        pieces: Vec<Bytes>,
        then: impl FnOnce(Result<Response, RpcError>) + Send + 'static,
    ) {
        let lane = self.lane(request.lane);
        let mut draft = request.draft();
        draft.payload.append(pieces);
        let completion = Completion::Callback(Box::new(then));
        let permit = match lane.shared().try_units(&draft) {
            Ok(permit) => permit,
            Err(error) => return completion.run(Err(error)),
        };
        match lane.submit(draft, completion, permit) {
            Ok(mut guard) => guard.done = true,
            Err((error, completion)) => completion.run(Err(error)),
        }
    }

    /// Queues a one-way message on lane 0, in order. It is lost if the connection or the connection attempt fails.
    /// [`crate::Handler`]'s `connected` and `disconnected` tell when to resend, and [`Self::dropped_casts`] counts the losses.
    ///
    /// # Errors
    /// [`CastError`] if the message was dropped immediately.
    pub fn cast(&self, kind: u16, message: Bytes, payload: Bytes) -> Result<(), CastError> {
        self.cast_traced(kind, message, payload, TraceContext::default())
    }

    /// Like [`Self::cast`], as part of a trace.
    ///
    /// # Errors
    /// [`CastError`].
    pub fn cast_traced(&self, kind: u16, message: Bytes, payload: Bytes, trace: TraceContext) -> Result<(), CastError> {
        let lane = &self.inner.lanes[0];
        loop {
            let shared = lane.shared();
            match shared.cast(kind, message.clone(), payload.clone(), trace) {
                Err(CastError::NotConnected) if lane.is_renewed(&shared) => {}
                result => return result,
            }
        }
    }

    /// One-way messages dropped since the start.
    pub fn dropped_casts(&self) -> u64 {
        self.inner.dropped_casts.load(Ordering::Relaxed)
    }

    /// Returns the peer's identity, while lane 0 is connected.
    pub fn connected_to(&self) -> Option<PeerIdentity> {
        self.link().map(|link| link.peer())
    }

    /// The build at the other end, while any lane is connected.
    pub fn build(&self) -> Option<Build> {
        self.inner.lanes.iter().find_map(|lane| lane.shared().peer_build())
    }

    /// Returns the connection of lane 0, while it is open.
    pub fn link(&self) -> Option<Link> {
        let shared = self.inner.lanes[0].shared();
        (shared.peer().is_some() && !shared.is_closed()).then_some(Link { shared })
    }

    /// Closes all connections, also for other clones, and waits for their tasks to end. Calls in flight fail.
    pub async fn close(&self) {
        for lane in &self.inner.lanes {
            lane.stop("the peer was closed");
            lane.ended().await;
        }
    }

    /// Chooses the lane for a call whose size is known: the first open one that carries little, or else the least loaded.
    pub(crate) fn transfer(&self, bytes: u64) -> Transfer {
        let rank = |(_, lane): &(usize, &Arc<Lane>)| {
            let in_flight = lane.transfer_bytes.load(Ordering::Relaxed);
            (if in_flight < SHARED_LANE_BYTES { 0 } else { in_flight }, !lane.is_up())
        };
        let (number, lane) = self.inner.lanes.iter().enumerate().min_by_key(rank).expect("a peer has lanes");
        lane.transfer_bytes.fetch_add(bytes, Ordering::Relaxed);
        Transfer { number, lane: lane.clone(), bytes }
    }

    /// Among equally loaded lanes, takes the first open one. So a further lane opens only when the open ones are busy,
    /// and falls out of use when the load drops.
    fn lane(&self, lane: Option<usize>) -> &Arc<Lane> {
        let lanes = &self.inner.lanes;
        match lane {
            Some(n) => &lanes[n % lanes.len()],
            None if lanes.len() == 1 => &lanes[0],
            None => {
                let best = lanes.iter().min_by_key(|lane| Reverse((lane.units.available_permits(), lane.is_up())));
                best.expect("a peer has lanes")
            }
        }
    }
}

impl Request {
    fn draft(self) -> Draft {
        let mut draft = Draft::new(self.kind, self.message, self.payload, self.deadline);
        draft.trace = self.trace;
        draft
    }
}
