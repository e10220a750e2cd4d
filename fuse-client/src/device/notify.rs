//! Notifications that invalidate the kernel's cached attributes, pages and names.
//!
//! Most of these calls may block in the kernel on a directory's lock or on a page that is being read. Both may in turn
//! wait for one of our replies, so only threads that serve no request make these calls (see `cache`).

use super::Channel;
use super::abi::{self, NOTIFY_INVAL_ENTRY, NOTIFY_INVAL_INODE, NOTIFY_PRUNE, NOTIFY_STORE};
use super::encode;
use super::session::{Negotiated, Session};
use super::transport::Transport;
use holdfast_types::InodeId;
use rustix::io::Errno;
use std::sync::Arc;

/// The kernel's caches of this mount.
pub trait KernelCache: Send + Sync + 'static {
    /// Invalidates the attributes and pages of an inode, after writing back dirty mapped pages. May block.
    fn forget_inode(&self, inode: InodeId);
    /// Invalidates the attributes of an inode. Waits for no request, so any thread may call it. Returns false if the kernel
    /// does not have the inode.
    fn forget_attributes(&self, inode: InodeId) -> bool;
    /// Raises the kernel's size of a file to at least `size`. May block on its last page.
    fn raise_size(&self, _inode: InodeId, _size: u64) {}
    /// Waits until the system calls that are writing to a file, or changing a directory, have returned. May block.
    fn await_write_calls(&self, _inode: InodeId) {}
    /// Whether the write-back cache is on. The kernel then owns file sizes and times, and ignores those in replies.
    fn writes_back(&self) -> bool {
        false
    }
    /// Like [`Self::forget_inode`], for the pages that overlap `length` bytes at `offset`. Without a length, for all
    /// pages from `offset` on.
    fn forget_pages(&self, inode: InodeId, _offset: u64, _length: Option<u64>) {
        self.forget_inode(inode);
    }
    /// Whether each write and truncation says if its caller lacks `CAP_FSETID` (Linux 5.11).
    fn reports_unprivileged(&self) -> bool {
        true
    }
    /// Whether a file that was opened for direct I/O can be mapped shared (Linux 6.6).
    fn maps_direct_files(&self) -> bool {
        true
    }
    /// Whether it can expire a name and keep what is mounted there (Linux 6.2).
    fn expires_names(&self) -> bool {
        true
    }
    /// Forces a new lookup before the next use of a name, if [`Self::expires_names`]. May block.
    fn forget_name(&self, parent: InodeId, name: &[u8]);
    /// Removes a name at once, and detaches what is mounted there. May block.
    fn drop_name(&self, _parent: InodeId, _name: &[u8]) {}
    /// Drops those names of the inodes that nothing uses, and then the inodes unless they are watched (Linux 6.18).
    /// Returns false if the kernel cannot.
    fn prune(&self, _inodes: &[InodeId]) -> bool {
        false
    }
    /// Like [`Self::forget_name`]. Returns false if the kernel is sure not to have the name.
    fn may_have_name(&self, _parent: InodeId, _name: &[u8]) -> bool {
        true
    }
}

/// The kernel behind a mount.
#[derive(Debug)]
pub struct Notifier<T = Channel> {
    channel: Arc<T>,
    negotiated: Negotiated,
    /// The directory that the kernel knows as node 1.
    root: InodeId,
}

// Not derived, because a derive would require `T: Clone`, and clones share the transport.
impl<T> Clone for Notifier<T> {
    fn clone(&self) -> Self {
        Self { channel: self.channel.clone(), negotiated: self.negotiated, root: self.root }
    }
}

impl<T: Transport> Notifier<T> {
    /// For a session's mount.
    pub fn new(session: &Session<T>, root: InodeId) -> Self {
        Self { channel: session.channel(), negotiated: session.negotiated(), root }
    }

    fn node(&self, inode: InodeId) -> u64 {
        if inode == self.root { InodeId::ROOT.0 } else { inode.0 }
    }

    /// Returns false if the kernel does not have the inode or name.
    fn notify(&self, code: i32, body: &[u8]) -> Result<bool, Errno> {
        match self.channel.send_message(0, code, body, &[]) {
            Err(Errno::NOENT) => Ok(false),
            // The connection is closed.
            Err(Errno::NODEV | Errno::CONNABORTED | Errno::NOTCONN) => Ok(true),
            // Newer kernels return this as soon as the connection ends, shortly before `poll` shows it.
            Err(Errno::INVAL) => {
                tracing::debug!(code, "cannot notify the kernel: the FUSE connection is closed");
                Ok(true)
            }
            result => result.map(|()| true),
        }
    }
}

impl<T: Transport> KernelCache for Notifier<T> {
    fn forget_inode(&self, inode: InodeId) {
        self.forget_pages(inode, 0, None);
    }

    fn forget_pages(&self, inode: InodeId, offset: u64, length: Option<u64>) {
        let body = encode::inval_inode(self.node(inode), offset.cast_signed(), length.unwrap_or(0));
        if let Err(errno) = self.notify(NOTIFY_INVAL_INODE, &body) {
            tracing::warn!(%inode, %errno, "kernel did not invalidate an inode");
        }
    }

    fn forget_attributes(&self, inode: InodeId) -> bool {
        self.notify(NOTIFY_INVAL_INODE, &encode::inval_inode(self.node(inode), -1, 0)).unwrap_or_else(|errno| {
            tracing::warn!(%inode, %errno, "kernel did not invalidate attributes");
            true
        })
    }

    // The kernel raises the size to the end of the stored data before it copies them, but skips an empty store. We do not
    // know the last byte, so we store one that cannot be read. The copy fails and changes no page.
    fn raise_size(&self, inode: InodeId, size: u64) {
        let Some(last) = size.checked_sub(1) else { return };
        let body = encode::store_byte(self.node(inode), last);
        let message = [&encode::header(0, NOTIFY_STORE, body.len() + 1)[..], &body].concat();
        match self.channel.send_with_unreadable_byte(&message) {
            Ok(()) | Err(Errno::FAULT) => {}
            Err(errno) => tracing::debug!(%inode, %errno, "kernel did not raise a file's size"),
        }
    }

    // A call holds the inode's lock across all its requests. The kernel takes that lock to expire a name, and only then
    // finds that the inode is no directory (`fuse_reverse_inval_entry`).
    fn await_write_calls(&self, inode: InodeId) {
        match self.notify(NOTIFY_INVAL_ENTRY, &encode::expire_entry(self.node(inode), b"-")) {
            Ok(_) | Err(Errno::NOTDIR) => {}
            Err(errno) => tracing::warn!(%inode, %errno, "cannot wait for the writes to a file"),
        }
    }

    fn writes_back(&self) -> bool {
        self.negotiated.has(abi::init::WRITEBACK_CACHE)
    }

    fn reports_unprivileged(&self) -> bool {
        self.negotiated.has(abi::init::HANDLE_KILLPRIV_V2)
    }

    fn maps_direct_files(&self) -> bool {
        self.negotiated.has(abi::init::DIRECT_IO_ALLOW_MMAP)
    }

    fn expires_names(&self) -> bool {
        self.negotiated.has(abi::init::HAS_EXPIRE_ONLY)
    }

    fn forget_name(&self, parent: InodeId, name: &[u8]) {
        if let Err(errno) = self.notify(NOTIFY_INVAL_ENTRY, &encode::expire_entry(self.node(parent), name)) {
            tracing::warn!(%parent, %errno, "kernel did not invalidate a name");
        }
    }

    fn prune(&self, inodes: &[InodeId]) -> bool {
        let nodes: Vec<u64> = inodes.iter().map(|inode| self.node(*inode)).collect();
        self.channel.send_message(0, NOTIFY_PRUNE, &encode::prune(&nodes), &[]).is_ok()
    }

    fn may_have_name(&self, parent: InodeId, name: &[u8]) -> bool {
        !self.expires_names()
            || self.notify(NOTIFY_INVAL_ENTRY, &encode::expire_entry(self.node(parent), name)) != Ok(false)
    }

    fn drop_name(&self, parent: InodeId, name: &[u8]) {
        if let Err(errno) = self.notify(NOTIFY_INVAL_ENTRY, &encode::invalidate_entry(self.node(parent), name, 0)) {
            tracing::warn!(%parent, %errno, "kernel did not drop a name");
        }
    }
}
