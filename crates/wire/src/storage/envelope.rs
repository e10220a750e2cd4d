//! Envelopes: several small changes of one group in one call, which is answered once. Feature level 2.
//! From level 3, an envelope may instead hold small reads.
//!
//! ```text
//! call     message: request, payload length, trace │ …     payload: the requests' payloads, in order
//! reply    message: answer │ …, in the same order           no payload
//! to reads message: answer, payload length │ …              payload: the answers' payloads, in order
//! ```
//!
//! * An envelope only saves frames. The node checks, applies and answers each request as if it had come alone, so some
//!   may succeed while others are refused.
//! * The requests share the frame's deadline, and one that waits delays the reply to all, by 3 s at most. So all changes
//!   are for one group, and a stuck group delays no other. Reads may be for any of the node's groups, because a mount
//!   encloses only prefetches, which it gives up after a second.
//! * A node refuses an invalid envelope as unsupported, and so does one that does not know envelopes. No request has
//!   then had an effect, and the sender sends each alone.

use crate::chunk::{ChunkAnswer, ChunkOp, ChunkRequest};
use crate::codec::{self, CodecError};
use crate::frame::TraceContext;
use bytes::{Bytes, BytesMut};
use holdfast_types::GroupId;
use holdfast_types::limits::PAYLOAD_BYTES_MAX;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The most requests in an envelope: an eighth of the operations that a group has in flight.
pub const REQUESTS_MAX: usize = 64;
/// The largest payload of a request or its answer in an envelope. Chosen by eye: above it, the bytes cost far more
/// than the frame.
pub const REQUEST_BYTES_MAX: usize = 64 << 10;
/// The largest payload of an envelope or its reply.
pub const ENVELOPE_BYTES_MAX: usize = 1 << 20;
/// The largest message of an envelope. A request with all its checksums takes less than 400 bytes.
const MESSAGE_BYTES_MAX: usize = REQUESTS_MAX * 512;
/// The most ranges of a patch in an envelope. Each adds up to 18 bytes to its request.
const ENCLOSED_RUNS_MAX: usize = 6;

const _: () = assert!(REQUEST_BYTES_MAX <= ENVELOPE_BYTES_MAX && ENVELOPE_BYTES_MAX as u64 <= PAYLOAD_BYTES_MAX);

/// The message of a [`crate::kind::Kind::ChunkEnvelope`] call.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkEnvelope {
    /// The requests, in the order of their payloads.
    pub requests: Vec<Enclosed>,
}

/// A request in an envelope, with what its own frame would have said.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Enclosed {
    pub request: ChunkRequest,
    payload_bytes: u32,
    trace: (u128, u64),
}

/// The reply to a [`ChunkEnvelope`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EnvelopeAnswer {
    /// One answer for each request, in order.
    pub answers: Vec<ChunkAnswer>,
}

/// The reply to a [`ChunkEnvelope`] of reads.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadAnswers {
    /// One answer for each request, in order, with the length of its payload.
    pub answers: Vec<(ChunkAnswer, u32)>,
}

/// Why an envelope or its reply is invalid.
#[derive(Debug, thiserror::Error)]
pub enum EnvelopeError {
    /// The message cannot be decoded.
    #[error(transparent)]
    Codec(#[from] CodecError),
    /// It breaks this rule.
    #[error("invalid envelope: {0}")]
    Rule(&'static str),
}

impl Enclosed {
    /// A request whose payload has this length.
    pub fn new(request: ChunkRequest, payload_bytes: usize, trace: TraceContext) -> Self {
        let payload_bytes = u32::try_from(payload_bytes).unwrap_or(u32::MAX);
        Self { request, payload_bytes, trace: (trace.trace, trace.span) }
    }

    /// The length of its payload.
    pub fn payload_bytes(&self) -> usize {
        self.payload_bytes as usize
    }

    /// The trace that it belongs to.
    pub fn trace(&self) -> TraceContext {
        TraceContext { trace: self.trace.0, span: self.trace.1 }
    }

    /// Whether it reads a chunk's bytes.
    pub fn is_read(&self) -> bool {
        self.request.op.read_range().is_some()
    }

    /// Whether an envelope may hold it: it is small, and a change or a read.
    pub fn fits(&self) -> bool {
        let is_long = matches!(&self.request.op, ChunkOp::Patch { runs, .. } if runs.len() > ENCLOSED_RUNS_MAX);
        (self.request.op.is_change() || self.is_read()) && !is_long && self.moved_bytes() <= REQUEST_BYTES_MAX
    }

    /// The most bytes in its payload and that of its answer.
    fn moved_bytes(&self) -> usize {
        let read_bytes = self.request.op.read_range().map_or(0, |(.., length)| length as usize);
        self.payload_bytes().saturating_add(read_bytes)
    }

    /// What the requests of an envelope have in common: their group, or that they are reads.
    fn shared_group(&self) -> Option<GroupId> {
        (!self.is_read()).then_some(self.request.group)
    }
}

/// Divides items into calls, each within an envelope's limits. Items share a call if they have the same key, their
/// requests are reads or change the same group, and they fit. Each call keeps its items' order.
pub fn pack<T, K: Ord>(items: Vec<T>, describe: impl Fn(&T) -> (K, &Enclosed)) -> Vec<Vec<T>> {
    let mut calls: Vec<Vec<T>> = Vec::new();
    // The position and the bytes of each call that takes more items.
    let mut open = BTreeMap::new();
    for item in items {
        let (key, enclosed) = describe(&item);
        let key = (key, enclosed.shared_group());
        let bytes = enclosed.moved_bytes();
        if enclosed.fits() {
            if let Some((at, total)) = open.get_mut(&key)
                && let Some(call) = calls.get_mut::<usize>(*at)
                && call.len() < REQUESTS_MAX
                && *total + bytes <= ENVELOPE_BYTES_MAX
            {
                *total += bytes;
                call.push(item);
                continue;
            }
            open.insert(key, (calls.len(), bytes));
        }
        calls.push(vec![item]);
    }
    calls
}

/// Decodes and checks an envelope. Returns each request with its part of the payload, which is not copied.
///
/// # Errors
/// [`EnvelopeError`]. No input makes it panic.
pub fn open(message: &[u8], mut payload: Bytes) -> Result<Vec<(Enclosed, Bytes)>, EnvelopeError> {
    let require = |holds: bool, rule| if holds { Ok(()) } else { Err(EnvelopeError::Rule(rule)) };
    require(message.len() <= MESSAGE_BYTES_MAX && payload.len() <= ENVELOPE_BYTES_MAX, "it is too large")?;
    let ChunkEnvelope { requests } = codec::decode(message)?;
    require((1..=REQUESTS_MAX).contains(&requests.len()), "it has no requests, or too many")?;
    require(requests.iter().all(Enclosed::fits), "a request is too large, or neither a change nor a read")?;
    let is_like_first = |one: &Enclosed| one.shared_group() == requests[0].shared_group();
    require(requests.iter().all(is_like_first), "it changes several groups, or both reads and changes")?;
    require(requests.iter().map(Enclosed::moved_bytes).sum::<usize>() <= ENVELOPE_BYTES_MAX, "it reads too much")?;
    let claimed: usize = requests.iter().map(Enclosed::payload_bytes).sum();
    require(claimed == payload.len(), "the lengths do not add up to the payload")?;
    let with_payload = |enclosed: Enclosed| {
        let part = payload.split_to(enclosed.payload_bytes());
        (enclosed, part)
    };
    Ok(requests.into_iter().map(with_payload).collect())
}

/// Decodes the reply to an envelope of `count` requests.
///
/// # Errors
/// [`EnvelopeError`], also if the number of answers differs.
pub fn answers(message: &[u8], count: usize) -> Result<Vec<ChunkAnswer>, EnvelopeError> {
    let EnvelopeAnswer { answers } = codec::decode(message)?;
    if answers.len() == count { Ok(answers) } else { Err(EnvelopeError::Rule("the number of answers is wrong")) }
}

/// The message and the payload of the reply to an envelope of reads.
pub fn seal_read_answers(answered: Vec<(ChunkAnswer, Bytes)>) -> (Bytes, Bytes) {
    let mut payload = BytesMut::with_capacity(answered.iter().map(|(_, part)| part.len()).sum());
    let mut answers = Vec::with_capacity(answered.len());
    for (answer, part) in answered {
        payload.extend_from_slice(&part);
        answers.push((answer, part.len() as u32));
    }
    (codec::encode(&ReadAnswers { answers }), payload.freeze())
}

/// Decodes the reply to an envelope of `count` reads. Each answer gets a copy of its part of the payload, so that a
/// cache that keeps one part does not keep all.
///
/// # Errors
/// [`EnvelopeError`], also if the number of answers differs. No input makes it panic.
pub fn read_answers(message: &[u8], payload: &[u8], count: usize) -> Result<Vec<(ChunkAnswer, Bytes)>, EnvelopeError> {
    let ReadAnswers { answers } = codec::decode(message)?;
    if answers.len() != count {
        return Err(EnvelopeError::Rule("the number of answers is wrong"));
    }
    if answers.iter().map(|(_, length)| u64::from(*length)).sum::<u64>() != payload.len() as u64 {
        return Err(EnvelopeError::Rule("the lengths do not add up to the payload"));
    }
    let mut rest = payload;
    let with_payload = |(answer, length): (ChunkAnswer, u32)| {
        let (part, after) = rest.split_at(length as usize);
        rest = after;
        (answer, Bytes::copy_from_slice(part))
    };
    Ok(answers.into_iter().map(with_payload).collect())
}

#[cfg(test)]
mod tests;
