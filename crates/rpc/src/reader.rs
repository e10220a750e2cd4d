//! Reads frames from a byte stream. A large body is read directly into its own buffer; small ones share a buffer.

use crate::buffers::POOL;
use crate::cork::Cork;
use bytes::{Bytes, BytesMut};
use holdfast_wire::frame::{FrameError, HEADER_BYTES, Header};
use std::io;
use tokio::io::{AsyncRead, AsyncReadExt};

/// Bytes asked for at a time while frames are small.
const BUFFER_BYTES: usize = 64 << 10;
/// A body larger than this gets its own buffer.
const SHARED_BODY_BYTES: usize = 16 << 10;

/// Why reading ended.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReadError {
    #[error("closed by the other side")]
    End,
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Frame(#[from] FrameError),
}

pub(crate) struct Reader<R> {
    io: R,
    buffer: BytesMut,
}

impl<R: AsyncRead + Unpin> Reader<R> {
    pub fn new(io: R) -> Self {
        Self { io, buffer: BytesMut::new() }
    }

    /// Reads the next header. Calls `progress` whenever bytes arrive.
    pub async fn header(&mut self, progress: impl Fn()) -> Result<Header, ReadError> {
        if let Err(error) = self.fill(HEADER_BYTES, progress).await {
            // EOF between frames is a clean close. Within a frame it is an error.
            return Err(match error {
                ReadError::End if !self.buffer.is_empty() => io::Error::from(io::ErrorKind::UnexpectedEof).into(),
                other => other,
            });
        }
        let bytes = self.buffer.split_to(HEADER_BYTES);
        Ok(Header::decode(bytes[..].try_into().expect("split at its length"))?)
    }

    /// Reads the message and the payload that follow `header`, and verifies the message.
    pub async fn bodies(&mut self, header: &Header, progress: impl Fn()) -> Result<(Bytes, Bytes), ReadError> {
        let message = self.body(header.message_length as usize, &progress).await.map_err(cut)?;
        let payload = self.body(header.payload_length as usize, &progress).await.map_err(cut)?;
        header.check(&message)?;
        Ok((message, payload))
    }

    async fn body(&mut self, length: usize, progress: &impl Fn()) -> Result<Bytes, ReadError> {
        if length <= SHARED_BODY_BYTES || length <= self.buffer.len() {
            self.fill(length, progress).await?;
            return Ok(self.buffer.split_to(length).freeze());
        }
        // Delayed frames must not wait for a long read.
        Cork::flush();
        let mut body = POOL.take(length);
        let mut filled = self.buffer.len();
        body[..filled].copy_from_slice(&self.buffer);
        self.buffer.clear();
        while filled < length {
            match self.io.read(&mut body[filled..]).await? {
                0 => return Err(ReadError::End),
                read => filled += read,
            }
            progress();
        }
        Ok(Bytes::from_owner(body))
    }

    async fn fill(&mut self, length: usize, progress: impl Fn()) -> Result<(), ReadError> {
        while self.buffer.len() < length {
            if self.buffer.capacity() - self.buffer.len() < length.max(BUFFER_BYTES / 4) {
                self.buffer.reserve(BUFFER_BYTES);
            }
            if self.io.read_buf(&mut self.buffer).await? == 0 {
                return Err(ReadError::End);
            }
            progress();
        }
        Ok(())
    }
}

/// Turns EOF within a frame into an error.
fn cut(error: ReadError) -> ReadError {
    match error {
        ReadError::End => io::Error::from(io::ErrorKind::UnexpectedEof).into(),
        other => other,
    }
}
