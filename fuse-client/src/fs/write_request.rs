//! A write request, while the mount serves it.

use super::append_queue::AppendGuard;
use super::pending_writes::PendingWrite;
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
    /// What to store. Below feature level 6, that can be more or less than the request has (see `compat`).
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

    /// The end that the kernel assumes.
    pub fn end(&self) -> u64 {
        self.offset.saturating_add(self.length.into())
    }
}

/// Where the data of a write goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Placement {
    /// To the offset in the request.
    AtOffset,
    /// To the end of the file.
    AtEnd,
    /// To the offset, unless `former_ends` refuses it. It has no `O_APPEND`, and may reach the kernel's size.
    NearEnd,
    /// Nowhere yet. It has `O_APPEND`, and is an append only if the kernel has missed the notification of this size.
    BelowAnnouncedSize(u64),
    /// Nowhere: the previous piece of this asynchronous append has failed.
    AfterFailedPiece,
    /// Nowhere: below feature level 6, an earlier piece has taken it along.
    AlreadyWritten,
}

impl Placement {
    pub fn by_flag(write: &Write) -> Self {
        if write.has_append_flag { Self::AtEnd } else { Self::AtOffset }
    }
}
