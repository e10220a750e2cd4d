//! Passes one request to the [`Service`].

use super::Service;
use super::buffer::Received;
use super::decode;
use super::protocol::{Operation, Request};
use super::reply::{Reply, Sink};
use bytes::Bytes;
use rustix::io::Errno;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

/// Copies a write's data out of the request buffer into reference-counted memory.
pub type Keep = Arc<dyn Fn(&[u8]) -> Bytes + Send + Sync>;

/// The service, and what decoding needs.
#[derive(Clone)]
pub(super) struct Dispatcher {
    pub service: Arc<dyn Service>,
    pub keep: Keep,
    /// `SETXATTR_EXT` was negotiated.
    pub long_xattrs: bool,
}

impl Dispatcher {
    /// Serves a whole request. Returns its data if it is a write.
    pub fn serve(&self, Received { bytes, data }: Received<'_>, sink: Arc<dyn Sink>) -> Option<Bytes> {
        let Some(header) = decode::header(bytes) else {
            tracing::error!(length = bytes.len(), "request without a header");
            return None;
        };
        let mut written = data.clone();
        let mut payload = |data: &[u8]| written.insert((self.keep)(data)).clone();
        let reply = Reply::new(header.unique, header.caller.pid, sink);
        let decode = || match data {
            Some(data) => decode::write(bytes, data),
            None => decode::request(bytes, self.long_xattrs, &mut payload),
        };
        let serve = || match decode() {
            Err(malformed) => {
                tracing::error!(%malformed, "malformed request");
                reply.error(Errno::IO);
            }
            Ok(Request { operation: Operation::Unknown(opcode), .. }) => {
                tracing::debug!(opcode, "unsupported FUSE operation");
                reply.error(Errno::NOSYS);
            }
            Ok(request) => self.service.serve(request, reply),
        };
        // A panic drops the reply, which sends EIO. Other requests go on, because the shared service's locks guard
        // counters and tables that are valid at every step.
        if catch_unwind(AssertUnwindSafe(serve)).is_err() {
            tracing::error!(unique = header.unique, opcode = header.opcode, "a request panicked and was answered EIO");
        }
        written
    }
}
