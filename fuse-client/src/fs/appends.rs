//! Decides whether a write goes to its offset or to the end of the file, on a volume that other hosts can join.
//!
//! The kernel starts an append at its own size of the file, which another host may have outdated. A request has the
//! descriptor's `O_APPEND`, but neither `RWF_APPEND` nor `RWF_NOAPPEND` (`fuse_write_flags`). So only a write that cannot
//! start at the kernel's size is surely no append.
//!
//! Invariant: a write without `O_APPEND` is stored at its offset. If an append would go elsewhere, `former_ends` refuses it.

use super::append_queue::AppendQueues;
use super::common::Common;
use super::compat::JoinedAppends;
use super::write_request::{Placement, Write};
use crate::cache::{Cache, KernelSize};
use crate::handles::Handles;
use crate::volume::Volume;
use foldhash::HashSet;
use holdfast_client::recovery_journal::{JournalRecords, Kind};
use std::sync::{Arc, OnceLock};

/// The last part of the key under which the client records a request's write.
const WRITE_SLOT: u64 = u64::MAX;

/// Places writes.
pub(super) struct Appends {
    volume: Arc<dyn Volume>,
    cache: Arc<Cache>,
    handles: Arc<Handles>,
    queues: AppendQueues,
    joined: Arc<JoinedAppends>,
    /// The unanswered requests whose data the previous worker has taken.
    taken: OnceLock<HashSet<u64>>,
}

impl Appends {
    pub fn new(common: &Common) -> Arc<Self> {
        Arc::new(Self {
            volume: common.volume.clone(),
            cache: common.cache.clone(),
            handles: common.handles.clone(),
            queues: AppendQueues::default(),
            joined: JoinedAppends::new(common),
            taken: OnceLock::new(),
        })
    }

    /// What places writes below feature level 6.
    pub fn joined(&self) -> &Arc<JoinedAppends> {
        &self.joined
    }

    /// Finds the writes that the previous worker has made. The client answers them from its journal, so refusing one would
    /// have the program append its data twice.
    pub fn take_over(&self, memory: &JournalRecords) {
        let writes = memory.of(Kind::Request).filter(|(key, _)| key.2 == WRITE_SLOT);
        self.taken.get_or_init(|| writes.map(|(key, _)| key.1).collect());
    }

    /// Calls `then` with the place of a write.
    pub fn place(self: &Arc<Self>, write: Write, then: impl FnOnce(Write, Placement) + Send + 'static) {
        if write.from_cache || self.volume.is_exclusive() {
            // The kernel's offsets are exact. The pieces of a direct append arrive in any order.
            let placement = if write.is_direct() { Placement::AtOffset } else { Placement::by_flag(&write) };
            then(write, placement);
        } else if write.has_append_flag {
            let this = self.clone();
            self.queues.one_at_a_time(write.inode, move |append_guard| {
                this.place_shared(Write { append_guard: Some(append_guard), ..write }, then)
            });
        } else {
            self.place_shared(write, then);
        }
    }

    /// Places a program's write on a volume that other hosts can join.
    fn place_shared(self: &Arc<Self>, write: Write, then: impl FnOnce(Write, Placement) + Send + 'static) {
        if self.joined.is_needed_for(&write) {
            return self.joined.place(write, then);
        }
        // The kernel sends all pieces of a direct `RWF_APPEND` at once, and they must fail if the first one does.
        let may_be_piece = write.is_direct() && self.cache.known().kernel_size(write.inode).least() <= write.offset;
        if may_be_piece && write.append_guard.is_none() {
            let this = self.clone();
            return self.queues.one_at_a_time(write.inode, move |append_guard| {
                this.place_in_order(Write { append_guard: Some(append_guard), ..write }, then)
            });
        }
        self.place_in_order(write, then);
    }

    fn place_in_order(&self, mut write: Write, then: impl FnOnce(Write, Placement) + Send + 'static) {
        let placement = if self.taken.get().is_some_and(|taken| taken.contains(&write.unique)) {
            Placement::by_flag(&write)
        } else if write.has_append_flag {
            self.place_with_flag(&write)
        } else {
            self.place_without_flag(&write)
        };
        // No later write depends on one that goes to its offset.
        let ended = write.append_guard.take_if(|_| matches!(placement, Placement::AtOffset));
        then(write, placement);
        drop(ended);
    }

    /// Whether a request continues a call whose previous piece has failed.
    fn follows_failed_piece(&self, write: &Write, size: KernelSize) -> bool {
        size.least() < write.offset
            && self.handles.failed_write(write.handle).is_some_and(|failed| failed.end == write.offset)
    }

    /// Looks for `RWF_NOAPPEND`. Appends are far more common, so any offset that may be the kernel's size counts as one.
    fn place_with_flag(&self, write: &Write) -> Placement {
        let Write { inode, offset, .. } = *write;
        let size = self.cache.known().kernel_size(inode);
        if size.may_be_exactly(offset) {
            Placement::AtEnd
        } else if self.follows_failed_piece(write, size) {
            Placement::AfterFailedPiece
        } else if size.rules_out(offset) || self.volume.buffered_length(inode).is_some_and(|length| length < offset) {
            Placement::AtOffset
        } else if size.may_be(offset) {
            Placement::AtEnd
        } else {
            Placement::BelowAnnouncedSize(size.least())
        }
    }

    /// Looks for `RWF_APPEND`, and for a call whose next piece would look like one.
    fn place_without_flag(&self, write: &Write) -> Placement {
        let Write { inode, offset, .. } = *write;
        let size = self.cache.known().kernel_size(inode);
        // A direct write that ends at the size needs no turn, and the later pieces of one have it already.
        let reaches_size =
            if write.is_direct() { (offset..write.end()).contains(&size.least()) } else { size.least() <= write.end() };
        if write.is_direct() && self.follows_failed_piece(write, size) {
            Placement::AfterFailedPiece
        } else if (size.may_be_exactly(offset) || reaches_size) && self.volume.buffered_length(inode) != Some(offset) {
            Placement::NearEnd
        } else {
            Placement::AtOffset
        }
    }

    /// Records a write that is about to fail.
    pub fn failed(&self, write: &Write) {
        if !write.from_cache && !self.volume.is_exclusive() {
            self.joined.end_call(write.inode, write.handle);
            self.handles.set_failed_write(write.handle, write.caller.pid, write.end());
        }
    }
}
