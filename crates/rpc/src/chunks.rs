//! Calls to storage nodes: one chunk request, or several in an [envelope].
//!
//! Invariants:
//! * The caller of each request learns exactly one outcome.
//! * A request is sent again only after the node has refused its envelope as unsupported, which has no effect.
//! * No caller can cancel a call, because others may share it. It ends with its reply, deadline or connection.

use crate::delay::Delay;
use crate::error::{Refusal, RpcError};
use crate::peer::{Peer, Request};
use crate::table::Response;
use bytes::Bytes;
use holdfast_types::limits::BLOCK_BYTES;
use holdfast_wire::chunk::{ChunkAnswer, ChunkRequest};
use holdfast_wire::codec;
use holdfast_wire::envelope::{self, ChunkEnvelope, Enclosed, EnvelopeError};
use holdfast_wire::frame::TraceContext;
use holdfast_wire::kind::Kind;
use std::error::Error;
use std::time::{Duration, Instant};

/// A request to a storage node.
pub struct Outgoing<C> {
    /// The request, with its trace and the length of its payload.
    pub enclosed: Enclosed,
    /// The payload.
    pub pieces: Vec<Bytes>,
    /// How long the caller waits. An envelope has the shortest timeout of its requests.
    pub timeout: Duration,
    /// Takes the outcome.
    pub caller: C,
}

/// Takes the outcome of one request. Its methods run where the callback of [`Peer::call_then`] does, and must not block.
pub trait Caller: Sized + Send + 'static {
    /// The timeout of a request that is sent alone after its envelope, which had `timeout`, was refused after `elapsed`.
    fn timeout_single(timeout: Duration, elapsed: Duration) -> Duration {
        timeout.saturating_sub(elapsed)
    }

    /// The node has answered. The payload's checksums are not verified yet.
    fn answered(self, request: &ChunkRequest, answer: ChunkAnswer, payload: Bytes, delay: Option<Delay>);

    /// The reply cannot be decoded, or has the wrong number of answers. The request may have been executed.
    fn malformed(self, error: &dyn Error);

    /// The call that these callers shared has got no reply.
    fn failed(callers: Vec<Self>, error: RpcError);
}

/// Sends requests in one call. Several must be fit to share an envelope, as those that [`envelope::pack`] has grouped.
pub fn send<C: Caller>(peer: &Peer, requests: impl IntoIterator<Item = Outgoing<C>>) {
    let mut requests = requests.into_iter();
    let Some(first) = requests.next() else { return };
    match requests.next() {
        None => send_single(peer, first),
        Some(second) => send_together(peer, [first, second].into_iter().chain(requests).collect()),
    }
}

impl<C> Outgoing<C> {
    /// The bytes of its payload and of its answer's. A request counts as a block at least.
    fn bytes(&self) -> u64 {
        let read = self.enclosed.request.op.read_range().map_or(0, |(.., length)| u64::from(length));
        (read + self.pieces.iter().map(|piece| piece.len() as u64).sum::<u64>()).max(BLOCK_BYTES)
    }
}

/// Sends a frame on the lane that suits a transfer of `bytes`.
fn transfer(
    peer: &Peer,
    frame: Request,
    pieces: Vec<Bytes>,
    bytes: u64,
    then: impl FnOnce(Result<Response, RpcError>) + Send + 'static,
) {
    let transfer = peer.transfer(bytes);
    peer.request_pieces_then(Request { lane: Some(transfer.number), ..frame }, pieces, move |reply| {
        // First, because `then` may send the next request.
        drop(transfer);
        then(reply);
    });
}

fn send_single<C: Caller>(peer: &Peer, one: Outgoing<C>) {
    let bytes = one.bytes();
    let Outgoing { enclosed, pieces, timeout, caller } = one;
    let trace = enclosed.trace();
    let request = enclosed.request;
    let kind = Kind::Chunk as u16;
    let message = codec::encode(&request);
    let frame = Request { kind, message, payload: Bytes::new(), deadline: timeout, trace, lane: None };
    transfer(peer, frame, pieces, bytes, move |reply| match reply {
        Ok(reply) => match codec::decode(&reply.message) {
            Ok(answer) => caller.answered(&request, answer, reply.payload, reply.delay),
            Err(error) => caller.malformed(&error),
        },
        Err(error) => C::failed(vec![caller], error),
    });
}

fn send_together<C: Caller>(peer: &Peer, call: Vec<Outgoing<C>>) {
    let deadline = call.iter().map(|one| one.timeout).min().unwrap_or_default();
    let requests = call.iter().map(|one| one.enclosed.clone()).collect();
    let pieces = call.iter().flat_map(|one| one.pieces.iter().cloned()).collect();
    let kind = Kind::ChunkEnvelope as u16;
    let message = codec::encode(&ChunkEnvelope { requests });
    let frame = Request { kind, message, payload: Bytes::new(), deadline, trace: TraceContext::default(), lane: None };
    let again = peer.clone();
    let sent = Instant::now();
    transfer(peer, frame, pieces, call.iter().map(Outgoing::bytes).sum(), move |reply| match reply {
        Ok(reply) => match answers_in(&reply, &call) {
            Ok(answers) => {
                for (one, (answer, payload)) in call.into_iter().zip(answers) {
                    one.caller.answered(&one.enclosed.request, answer, payload, reply.delay);
                }
            }
            Err(error) => {
                for one in call {
                    one.caller.malformed(&error);
                }
            }
        },
        // The callers would fail the requests, although the node may well take each alone.
        Err(RpcError::Refused { refusal: Refusal::Unsupported, .. }) => {
            let timeout = C::timeout_single(deadline, sent.elapsed());
            for one in call {
                send_single(&again, Outgoing { timeout, ..one });
            }
        }
        Err(error) => C::failed(call.into_iter().map(|one| one.caller).collect(), error),
    });
}

/// The answers in the reply to an envelope, each with its payload.
fn answers_in<C>(reply: &Response, call: &[Outgoing<C>]) -> Result<Vec<(ChunkAnswer, Bytes)>, EnvelopeError> {
    if call.iter().all(|one| one.enclosed.is_read()) {
        return envelope::read_answers(&reply.message, &reply.payload, call.len());
    }
    Ok(envelope::answers(&reply.message, call.len())?.into_iter().map(|answer| (answer, Bytes::new())).collect())
}
