//! A write request, while the mount serves it.

use super::pending_writes::PendingWrite;
use super::split::{AppendGuard, Origin};
use crate::cache::Busy;
use crate::device::Caller;
use bytes::Bytes;
use holdfast_client::Durability;
use holdfast_types::InodeId;

/// A write on its way to the volume. Dropping it ends its guards, so it is dropped only after the reply.
pub(super) struct Write {
    /// The request id.
    pub unique: u64,
    pub inode: InodeId,
    pub caller: Caller,
    pub handle: u64,
    /// Where the kernel believes the data to go.
    pub offset: u64,
    /// The bytes in the request.
    pub length: u32,
    /// What to store. For a piece of an append that can be more or less than the request has (see `appends`).
    pub data: Bytes,
    /// The descriptor has `O_APPEND`.
    pub has_append_flag: bool,
    /// The descriptor has `O_DIRECT`.
    pub has_direct_flag: bool,
    /// What a sync after the write must make durable.
    pub sync: Durability,
    /// The kernel is writing back cached pages. No program waits for that.
    pub from_cache: bool,
    /// The caller lacks the privilege to keep set-id bits.
    pub clears_set_ids: bool,
    /// Set if the kernel has also copied the data into the page cache.
    pub fill: Option<Busy>,
    /// Set for a program's write until the client has taken its data.
    pub pending: Option<PendingWrite>,
    /// Set if later appends to the file wait for this one.
    pub append_guard: Option<AppendGuard>,
}

impl Write {
    /// Whether the write bypasses the kernel's page cache.
    pub fn is_direct(&self) -> bool {
        !self.from_cache && self.fill.is_none()
    }

    pub fn origin(&self) -> Origin {
        Origin { handle: self.handle, thread: self.caller.pid, offset: self.offset }
    }

    /// The end that the kernel assumes.
    pub fn end(&self) -> u64 {
        self.offset.saturating_add(self.length.into())
    }
}
