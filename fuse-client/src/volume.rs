//! The file system's interface to the cluster: asynchronous calls, and how long their results may be cached.
//!
//! [`holdfast_client::Client`] is the production implementation. Tests use an in-memory volume.

use holdfast_client::{Call, CallId, Client, ClientError, HandleId, PageLease, Privileges, Reply};
use holdfast_types::{FileName, InodeId, SessionId};
use holdfast_wire::chunk::ByteRange;
use holdfast_wire::level::Feature;
use holdfast_wire::namespace::Attributes;
use std::time::Duration;

/// The completion callback of a call.
pub type Done = Box<dyn FnOnce(Result<Reply, ClientError>) + Send>;

/// A mounted volume.
pub trait Volume: Send + Sync + 'static {
    /// Starts a call. `done` runs exactly once: before this returns if the result is cached, otherwise later on another
    /// thread. `done` may start further calls. Call ids increase.
    fn call(&self, call: Call, done: Done) -> CallId;
    /// Like [`Volume::call`], for a kernel request. A worker that resumes the request repeats its calls under this id.
    fn call_for(&self, _request: u64, call: Call, done: Done) -> CallId {
        self.call(call, done)
    }
    /// Releases a handle in the background.
    fn release_handle(&self, handle: HandleId) {
        let done = |result: Result<Reply, ClientError>| {
            if let Err(error) = result {
                tracing::debug!(%error, "release failed");
            }
        };
        self.call(Call::Release { handle }, Box::new(done));
    }
    /// Cancels a call. Unless it has already completed, it completes now as interrupted.
    fn cancel(&self, id: CallId);
    /// Whether calls cannot finish until the cluster is repaired.
    fn has_outage(&self) -> bool;
    /// Whether a call waits until another program releases a lock or closes a file.
    fn awaits_program(&self, id: CallId) -> bool;
    /// Whether a write call to a file may be waiting for another host's turn at a second file.
    fn may_await_other_turn(&self, _inode: InodeId) -> bool {
        false
    }
    /// The mount's session.
    fn session(&self) -> Option<SessionId>;
    /// How long the kernel may cache a reply sent now. Zero forbids caching.
    fn cache_ttl(&self) -> Duration;
    /// How long the kernel may cache these attributes on a shared volume, where `cache_ttl` is zero.
    fn leased_for(&self, _attributes: &Attributes) -> Duration {
        Duration::ZERO
    }
    /// The inode that a name refers to under a lease, or its absence, and how long the kernel may cache that.
    fn leased_name(&self, _parent: InodeId, _name: &FileName) -> Option<(Option<InodeId>, Duration)> {
        None
    }
    /// The lease that covers pages of a file that are filled now.
    fn page_lease(&self, _inode: InodeId) -> PageLease {
        if self.cache_ttl().is_zero() { PageLease::None } else { PageLease::Exclusive }
    }
    /// Whether another host guards some of these pages, so that the kernel must not get what a read has just returned.
    fn is_guarded(&self, _inode: InodeId, _pages: ByteRange) -> bool {
        false
    }
    /// Reports that the kernel has put `length` bytes of a file at `offset` into its page cache.
    fn paged(&self, _inode: InodeId, _offset: u64, _length: u64) {}
    /// The cached privileges of a file that is in use on this mount.
    fn privileges(&self, _inode: InodeId) -> Option<Privileges> {
        None
    }
    /// The length of a file whose writes the mount may buffer, unless its lease is being recalled.
    fn buffered_length(&self, _inode: InodeId) -> Option<u64> {
        None
    }
    /// Whether the next read of a file with these attributes updates its access time.
    fn awaits_read(&self, _attributes: &Attributes) -> bool {
        false
    }
    /// Whether the cluster is known to have a feature's level.
    fn has_feature(&self, _feature: Feature) -> bool {
        false
    }
    /// Whether other hosts may mount the volume, and files that are open for writing are used only under a lease.
    fn takes_turns(&self) -> bool {
        self.has_feature(Feature::FileTurns) && !self.is_exclusive()
    }
    /// Whether no other host can mount the volume.
    fn is_exclusive(&self) -> bool {
        false
    }
    /// Whether its files never change. A call that finds one gone has then lost no race that a retry could win.
    fn is_immutable(&self) -> bool {
        false
    }
    /// Whether the session has ended permanently.
    fn is_over(&self) -> bool {
        false
    }
    /// Makes each later `close` and namespace change durable when it returns.
    fn flush_on_close(&self) {}
    /// Reports that the kernel's cache is empty, as `Notice::VolumeRecalled` with this event requested.
    fn invalidated(&self, event: u64);
    /// Reports that the kernel has written back its dirty pages, as `Notice::WriteBack` with this event requested.
    fn written_back(&self, _event: u64) {}
    /// Reports that the kernel has the sizes that `Notice::Grown` with this event named.
    fn raised(&self, _event: u64) {}
}

impl Volume for Client {
    fn call(&self, call: Call, done: Done) -> CallId {
        Client::call(self, call, done)
    }

    fn call_for(&self, request: u64, call: Call, done: Done) -> CallId {
        Client::call_for(self, request, call, done)
    }

    fn cancel(&self, id: CallId) {
        Client::cancel(self, id);
    }

    fn has_outage(&self) -> bool {
        Client::has_outage(self)
    }

    fn awaits_program(&self, id: CallId) -> bool {
        Client::awaits_program(self, id)
    }

    fn may_await_other_turn(&self, inode: InodeId) -> bool {
        Client::may_await_other_turn(self, inode)
    }

    fn session(&self) -> Option<SessionId> {
        Client::session(self)
    }

    fn cache_ttl(&self) -> Duration {
        Client::cache_ttl(self)
    }

    fn leased_for(&self, attributes: &Attributes) -> Duration {
        Client::leased_for(self, attributes)
    }

    fn leased_name(&self, parent: InodeId, name: &FileName) -> Option<(Option<InodeId>, Duration)> {
        Client::leased_name(self, parent, name)
    }

    fn page_lease(&self, inode: InodeId) -> PageLease {
        Client::page_lease(self, inode)
    }

    fn is_guarded(&self, inode: InodeId, pages: ByteRange) -> bool {
        Client::is_guarded(self, inode, pages)
    }

    fn paged(&self, inode: InodeId, offset: u64, length: u64) {
        Client::paged(self, inode, offset, length);
    }

    fn privileges(&self, inode: InodeId) -> Option<Privileges> {
        Client::privileges(self, inode)
    }

    fn buffered_length(&self, inode: InodeId) -> Option<u64> {
        Client::buffered_length(self, inode)
    }

    fn awaits_read(&self, attributes: &Attributes) -> bool {
        Client::awaits_read(self, attributes)
    }

    fn has_feature(&self, feature: Feature) -> bool {
        Client::has_feature(self, feature)
    }

    fn is_exclusive(&self) -> bool {
        Client::is_exclusive(self)
    }

    fn is_over(&self) -> bool {
        Client::is_over(self)
    }

    fn flush_on_close(&self) {
        Client::flush_on_close(self);
    }

    fn invalidated(&self, event: u64) {
        Client::invalidated(self, event);
    }

    fn written_back(&self, event: u64) {
        Client::written_back(self, event);
    }

    fn raised(&self, event: u64) {
        Client::raised(self, event);
    }
}
