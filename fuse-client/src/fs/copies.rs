//! `copy_file_range(2)`. The storage nodes make a large copy, one part after another.
//!
//! After `EOPNOTSUPP` the kernel reads and writes the bytes itself, and asks again for the next call. That is the answer
//! to a small copy, and to one that the client declines.

use super::calls::Calls;
use super::common::Common;
use super::privileges::PrivilegeRemover;
use crate::cache::Cache;
use crate::device::protocol::CopyRange;
use crate::device::{Answer, Caller, Reply};
use crate::errno;
use crate::handles::Handles;
use holdfast_client::{Call, HandleId, Reply as Answered};
use holdfast_types::InodeId;
use holdfast_types::size::MIB;
use rustix::io::Errno;
use std::sync::Arc;

/// Up to this size, neither the writes nor the `close` of a new file wait for the cluster.
const SMALL_BYTES_MAX: u64 = MIB;
/// The most that one request copies, as for any read or write in Linux.
const COPIED_BYTES_MAX: u64 = 0x7fff_f000;
/// The largest page size of the supported machines.
const PAGE_BYTES_MAX: u64 = 64 * 1024;

/// The arguments of COPY_FILE_RANGE.
#[derive(Clone, Copy)]
pub(super) struct CopyRequest {
    pub caller: Caller,
    pub source: InodeId,
    pub target: InodeId,
    pub range: CopyRange,
}

/// Serves COPY_FILE_RANGE.
pub(super) struct Copies {
    cache: Arc<Cache>,
    calls: Arc<Calls>,
    handles: Arc<Handles>,
    privileges: Arc<PrivilegeRemover>,
}

impl Copies {
    pub fn new(common: &Common) -> Arc<Self> {
        Arc::new(Self {
            cache: common.cache.clone(),
            calls: common.calls.clone(),
            handles: common.handles.clone(),
            privileges: PrivilegeRemover::new(common),
        })
    }

    pub fn copy(self: &Arc<Self>, reply: Reply, request: CopyRequest) {
        // After the copy, the kernel discards its first page whole, with any store that a mapping has made meanwhile.
        let shares_page =
            !request.range.offset.is_multiple_of(PAGE_BYTES_MAX) && self.handles.may_be_mapped(request.target);
        if request.range.length <= SMALL_BYTES_MAX || shares_page {
            return reply.error(Errno::OPNOTSUPP);
        }
        let changer = self.privileges.changer(request.caller, None);
        let this = self.clone();
        self.privileges.drop_privileges(reply, request.target, changer, move |reply| this.lease(reply, request, 0));
    }

    /// Gets a lease on the source, unless the client has one. `done` bytes are copied.
    fn lease(self: &Arc<Self>, reply: Reply, request: CopyRequest, done: u64) {
        let this = self.clone();
        self.calls.ask_all(reply, Call::GetAttributes { inode: request.source }, move |reply, result| match result {
            Ok(_) => this.copy_part(reply, request, done),
            Err(error) => this.finish(reply, request, done, errno::of_client(&error)),
        });
    }

    fn copy_part(self: &Arc<Self>, reply: Reply, request: CopyRequest, done: u64) {
        let CopyRange { source_handle, source_offset, handle, offset, length, .. } = request.range;
        let length = length.min(COPIED_BYTES_MAX);
        let call = Call::Copy {
            source: HandleId(source_handle),
            source_offset: source_offset.saturating_add(done),
            handle: HandleId(handle),
            offset: offset.saturating_add(done),
            length: length - done,
        };
        self.cache.files().writes(request.target, 0);
        let this = self.clone();
        self.calls.ask_all(reply, call, move |reply, result| match result {
            Ok(Answered::Written { length: copied, .. }) if done + u64::from(copied) < length => {
                this.lease(reply, request, done + u64::from(copied));
            }
            Ok(Answered::Written { .. }) => this.acknowledge(reply, request, length),
            Ok(_) => this.finish(reply, request, done, Errno::OPNOTSUPP),
            Err(error) => this.finish(reply, request, done, errno::of_client(&error)),
        });
    }

    /// Ends a request early. `errno` is the reply if nothing is copied.
    fn finish(&self, reply: Reply, request: CopyRequest, done: u64, errno: Errno) {
        if errno != Errno::OPNOTSUPP {
            // An interrupted part may be committed all the same.
            self.cache.attributes().invalidate(request.target);
        }
        if done == 0 { reply.error(errno) } else { self.acknowledge(reply, request, done) }
    }

    /// The kernel then drops the target's pages in the range, raises its size, and asks for its times again.
    fn acknowledge(&self, reply: Reply, request: CopyRequest, done: u64) {
        let end = request.range.offset + done;
        self.cache.files().writes(request.target, end);
        self.cache.known().written_to(request.target, end);
        // The kernel does not know that the source's access time may have changed.
        self.cache.attributes().invalidate(request.source);
        reply.finish(Ok(Answer::Written(done as u32)));
    }
}
