//! Bytes that wait for a socket, in pieces that leave through vectored writes.

use bytes::{Buf, Bytes};
use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::AsyncWrite;

/// Slices in one write.
const SLICES: usize = 64;

#[derive(Default)]
pub(crate) struct Segments(VecDeque<Bytes>);

impl Segments {
    pub fn push(&mut self, segment: Bytes) {
        self.0.push_back(segment);
    }

    /// Writes until no segment is left. Calls `progress` whenever `io` accepts bytes.
    pub fn poll_send(
        &mut self,
        io: &mut (impl AsyncWrite + Unpin),
        context: &mut Context<'_>,
        progress: impl Fn(),
    ) -> Poll<io::Result<()>> {
        while !self.0.is_empty() {
            let mut slices = [IoSlice::new(&[]); SLICES];
            for (slice, segment) in slices.iter_mut().zip(&self.0) {
                *slice = IoSlice::new(segment);
            }
            let slices = &slices[..self.0.len().min(SLICES)];
            match ready!(Pin::new(&mut *io).poll_write_vectored(context, slices))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.advance(written),
            }
            progress();
        }
        Poll::Ready(Ok(()))
    }

    fn advance(&mut self, mut written: usize) {
        while let Some(first) = self.0.front_mut() {
            if written < first.len() {
                first.advance(written);
                return;
            }
            written -= first.len();
            self.0.pop_front();
        }
    }
}
