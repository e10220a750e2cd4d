//! The trait that carries FUSE messages: `/dev/fuse` ([`super::Channel`]) in production, a socket in tests.

use super::encode::{self, Answer, Encoded};
use super::reply::Sink;
use rustix::io::Errno;
use std::fmt::Debug;
use std::io::{IoSlice, IoSliceMut};

/// A two-way connection to the kernel. A reply must use the transport that its request arrived on.
pub trait Transport: Debug + Send + Sync + Sized + 'static {
    /// Waits for the next request and returns its length, or `None` after the unmount.
    ///
    /// # Errors
    /// Any failure other than an interruption or the end of the mount.
    fn receive(&self, buffer: &mut [IoSliceMut<'_>]) -> Result<Option<usize>, Errno>;

    /// Sends one message, given in pieces with the header first. Never blocks.
    ///
    /// # Errors
    /// `ENOENT` if the request was aborted meanwhile, or another error of the transport.
    fn send(&self, pieces: &[IoSlice<'_>]) -> Result<(), Errno>;

    /// Sends a message that is followed by one byte at an invalid address.
    ///
    /// # Errors
    /// `EFAULT` once the kernel reaches that byte, or `ENOSYS` if the transport cannot do this.
    fn send_with_unreadable_byte(&self, _message: &[u8]) -> Result<(), Errno> {
        Err(Errno::NOSYS)
    }

    /// Opens another transport to the same mount, so that two threads do not contend.
    ///
    /// # Errors
    /// Any error of the transport.
    fn duplicate(&self) -> Result<Self, Errno>;

    /// Sends one message: the header, the body, and the data, normally without copying it.
    ///
    /// # Errors
    /// As [`Transport::send`].
    fn send_message(&self, unique: u64, error: i32, body: &[u8], data: &[bytes::Bytes]) -> Result<(), Errno> {
        let data_bytes: usize = data.iter().map(bytes::Bytes::len).sum();
        let header = encode::header(unique, error, body.len() + data_bytes);
        let header = IoSlice::new(&header);
        let body = IoSlice::new(body);
        if data.is_empty() {
            return self.send(&[header, body]);
        }
        let joined;
        let mut pieces = vec![header, body];
        if data.len() <= PIECES_MAX {
            pieces.extend(data.iter().map(|piece| IoSlice::new(piece)));
        } else {
            joined = data.concat();
            pieces.push(IoSlice::new(&joined));
        }
        self.send(&pieces)
    }
}

/// The most data pieces sent without concatenation. The kernel's limit is 1024 (`IOV_MAX`), including header and body.
const PIECES_MAX: usize = 512;

impl<T: Transport> Sink for T {
    fn send(&self, unique: u64, result: Result<Answer, Errno>) {
        let (error, Encoded { body, data }) = match result {
            Ok(answer) => (0, encode::answer(answer)),
            Err(errno) => (-errno.raw_os_error(), Encoded::default()),
        };
        match self.send_message(unique, error, &body, &data) {
            Ok(()) => {}
            // The caller was killed or the mount is gone, so the reply is not needed.
            Err(Errno::NOENT | Errno::NODEV | Errno::CONNABORTED) => {}
            Err(errno) => {
                tracing::error!(unique, %errno, bytes = body.len(), "the kernel rejected a reply");
                // The kernel keeps a request waiting if it rejects the reply as malformed. Fail it instead.
                let _ = self.send_message(unique, -Errno::IO.raw_os_error(), &[], &[]);
            }
        }
    }
}
