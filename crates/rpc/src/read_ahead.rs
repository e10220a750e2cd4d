//! A read buffer for a socket, which an idle connection gives back to the pool.
//!
//! rustls reads 4 KiB at a time, which would take 256 system calls for each MiB. Tokio's `BufReader` keeps its buffer,
//! and a storage node has thousands of idle connections.

use crate::buffers::POOL;
use holdfast_buffers::Buffer;
use std::io;
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, ReadBuf};

/// Bytes in one system call: few calls per MiB, and still within a core's second-level cache.
pub(crate) const BUFFER_BYTES: usize = 256 << 10;

pub(crate) struct ReadAhead<R> {
    io: R,
    buffer: Option<Buffer>,
    /// The part of `buffer` that the caller has not read yet.
    unread: Range<usize>,
}

impl<R> ReadAhead<R> {
    pub fn new(io: R) -> Self {
        Self { io, buffer: None, unread: 0..0 }
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for ReadAhead<R> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut buffer = self.buffer.take().unwrap_or_else(|| POOL.take(BUFFER_BYTES));
        if self.unread.is_empty() {
            let mut free = ReadBuf::new(&mut buffer);
            // If the socket has nothing, this returns the buffer to the pool.
            ready!(Pin::new(&mut self.io).poll_read(context, &mut free))?;
            self.unread = 0..free.filled().len();
        }
        let length = self.unread.len().min(out.remaining());
        out.put_slice(&buffer[self.unread.start..][..length]);
        self.unread.start += length;
        self.buffer = Some(buffer);
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::task::Waker;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    #[tokio::test]
    async fn small_reads_share_one_read_of_the_socket_and_keep_the_order() {
        let sent: Vec<u8> = (0..=250).cycle().take(BUFFER_BYTES + 1000).collect();
        let mut reader = ReadAhead::new(&sent[..]);
        let mut received = vec![reader.read_u8().await.expect("a byte")];
        assert_eq!(reader.io.len(), 1000);
        reader.read_to_end(&mut received).await.expect("the rest");
        assert_eq!(received, sent);
    }

    #[tokio::test]
    async fn an_idle_connection_holds_no_buffer() {
        let (ours, mut theirs) = tokio::io::duplex(1);
        let mut reader = ReadAhead::new(ours);
        theirs.write_u8(7).await.expect("it has room");
        assert_eq!(reader.read_u8().await.expect("a byte"), 7);
        assert!(std::pin::pin!(reader.read_u8()).poll(&mut Context::from_waker(Waker::noop())).is_pending());
        assert!(reader.buffer.is_none());
    }
}
