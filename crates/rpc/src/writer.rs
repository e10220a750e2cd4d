//! Writes frames to a byte stream, in as few writes as possible and without copying large bodies.
//!
//! Invariant: a write can stop at any byte, and the next one goes on from there, on any thread.

use crate::segments::Segments;
use bytes::{Bytes, BytesMut};
use holdfast_wire::frame::{HEADER_BYTES, Header};
use std::io;
use std::task::{Context, Poll, Waker};
use std::time::Instant;
use tokio::io::{AsyncWrite, AsyncWriteExt};

/// A body up to this size is copied next to its header: cheaper than one more slice in the system call.
const COPIED_BODY_BYTES: usize = 8 << 10;
/// The writer does not keep a copy buffer that a burst has grown beyond this size.
const SCRATCH_BYTES_MAX: usize = 64 << 10;

/// A frame that waits for the writer, which completes its header.
pub(crate) struct Out {
    pub header: Header,
    pub deadline: Option<Instant>,
    pub message: Bytes,
    pub payload: Payload,
}

impl Out {
    pub fn bare(header: Header) -> Self {
        Self { header, deadline: None, message: Bytes::new(), payload: Bytes::new().into() }
    }

    pub fn bytes(&self) -> u64 {
        (HEADER_BYTES + self.message.len() + self.payload.len()) as u64
    }
}

/// A payload in pieces, which arrives as one. Most have a single piece, and allocate no list.
pub(crate) struct Payload {
    first: Bytes,
    rest: Vec<Bytes>,
    length: usize,
}

impl From<Bytes> for Payload {
    fn from(first: Bytes) -> Self {
        Self { length: first.len(), first, rest: Vec::new() }
    }
}

impl Payload {
    pub fn len(&self) -> usize {
        self.length
    }

    pub fn append(&mut self, pieces: Vec<Bytes>) {
        self.length += pieces.iter().map(Bytes::len).sum::<usize>();
        let mut pieces = pieces.into_iter();
        if self.first.is_empty() && self.rest.is_empty() {
            self.first = pieces.next().unwrap_or_default();
        }
        self.rest.extend(pieces);
    }
}

pub(crate) struct Writer {
    io: Box<dyn AsyncWrite + Send + Unpin>,
    /// The frames that the next write sends.
    pub batch: Vec<Out>,
    scratch: BytesMut,
    segments: Segments,
    /// A write has begun and not succeeded yet. The transport may hold some of its bytes.
    unfinished: bool,
    /// The error of [`Self::write_now`], for the next [`Self::write`] to return.
    failure: Option<io::Error>,
}

impl Writer {
    pub fn new(io: Box<dyn AsyncWrite + Send + Unpin>) -> Box<Self> {
        Box::new(Self {
            io,
            batch: Vec::new(),
            scratch: BytesMut::new(),
            segments: Segments::default(),
            unfinished: false,
            failure: None,
        })
    }

    /// Whether every frame so far has been sent.
    pub fn is_idle(&self) -> bool {
        self.batch.is_empty() && !self.unfinished
    }

    /// Sends what an earlier write has left, then the batch. Calls `progress` whenever the transport accepts bytes.
    pub async fn write(&mut self, progress: impl Fn()) -> io::Result<()> {
        if let Some(error) = self.failure.take() {
            return Err(error);
        }
        self.unfinished = true;
        self.encode_batch()?;
        std::future::poll_fn(|context| self.segments.poll_send(&mut self.io, context, &progress)).await?;
        self.io.flush().await?;
        self.unfinished = false;
        Ok(())
    }

    /// Sends as much as the transport accepts at once. Unless the writer is idle afterwards, [`Self::write`] must follow.
    pub fn write_now(&mut self, progress: impl Fn()) {
        let result = std::pin::pin!(self.write(progress)).poll(&mut Context::from_waker(Waker::noop()));
        if let Poll::Ready(Err(error)) = result {
            self.failure = Some(error);
        }
    }

    /// Tells the other end that nothing follows.
    pub async fn shutdown(&mut self) -> io::Result<()> {
        self.io.shutdown().await
    }

    fn encode_batch(&mut self) -> io::Result<()> {
        let mut batch = std::mem::take(&mut self.batch);
        batch.drain(..).try_for_each(|out| self.encode(out))?;
        self.batch = batch;
        self.end_segment();
        Ok(())
    }

    fn encode(&mut self, Out { mut header, message, payload, .. }: Out) -> io::Result<()> {
        // Lengths were checked where the frame was queued.
        header.describe(&message, payload.length).map_err(io::Error::other)?;
        self.scratch.extend_from_slice(&header.encode());
        for body in [message, payload.first].into_iter().chain(payload.rest) {
            if body.len() <= COPIED_BODY_BYTES {
                self.scratch.extend_from_slice(&body);
            } else {
                self.end_segment();
                self.segments.push(body);
            }
        }
        Ok(())
    }

    fn end_segment(&mut self) {
        match self.scratch.len() {
            0 => {}
            1..=SCRATCH_BYTES_MAX => self.segments.push(self.scratch.split().freeze()),
            _ => self.segments.push(std::mem::take(&mut self.scratch).freeze()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_single_piece_needs_no_list_and_later_pieces_keep_their_order() {
        let mut payload = Payload::from(Bytes::new());
        payload.append(vec![Bytes::from_static(b"a")]);
        assert!(payload.rest.is_empty());
        payload.append(vec![Bytes::from_static(b"b"), Bytes::from_static(b"c")]);
        assert_eq!(payload.len(), 3);
        assert_eq!(payload.first, "a");
        assert_eq!(payload.rest, ["b", "c"]);
    }
}
