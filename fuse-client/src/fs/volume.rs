//! What the file system needs of the cluster: calls with answers, and for how long answers hold.
//!
//! The one implementation that counts is [`holdfast_client::Client`]; tests bring a volume in memory.

use holdfast_client::{Call, CallId, Client, ClientError, PageLease, Privileges, Reply};
use holdfast_types::{InodeId, SessionId};
use holdfast_wire::namespace::Attributes;
use std::time::Duration;

/// Takes the answer to a call.
pub type Done = Box<dyn FnOnce(Result<Reply, ClientError>) + Send>;

/// A mounted volume.
pub trait Volume: Send + Sync + 'static {
    /// Starts a call. `done` is called exactly once: before this returns if the answer lay in memory, else later on another thread.
    /// `done` may start further calls. Ids rise.
    fn call(&self, call: Call, done: Done) -> CallId;
    /// As [`Volume::call`], for a request of the kernel's: another process may go on with it, and makes its calls again under this number.
    fn call_for(&self, _request: u64, call: Call, done: Done) -> CallId {
        self.call(call, done)
    }
    /// Gives a call up: it completes now, as interrupted, unless it has completed already.
    fn cancel(&self, id: CallId);
    /// Whose mount this is.
    fn session(&self) -> Option<SessionId>;
    /// For how long an answer given now may be cached by the kernel; zero: not at all.
    fn cache_ttl(&self) -> Duration;
    /// While that is zero, since other hosts have the volume, too: for how long the kernel may believe these attributes.
    fn leased_for(&self, _attributes: &Attributes) -> Duration {
        Duration::ZERO
    }
    /// Why the kernel may keep pages of a file that are filled now.
    fn page_lease(&self, _inode: InodeId) -> PageLease {
        if self.cache_ttl().is_zero() { PageLease::None } else { PageLease::Exclusive }
    }
    /// The privileges of a file that is in use here, from memory.
    fn privileges(&self, _inode: InodeId) -> Option<Privileges> {
        None
    }
    /// Whether the next read of a file that shows these attributes moves its access time.
    fn awaits_read(&self, _attributes: &Attributes) -> bool {
        false
    }
    /// Whether no other host can mount the volume.
    fn is_exclusive(&self) -> bool {
        false
    }
    /// Whether the session is over, for ever.
    fn is_over(&self) -> bool {
        false
    }
    /// The kernel caches nothing any more, as `Notice::StopCaching` with this event asked.
    fn invalidated(&self, event: u64);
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

    fn session(&self) -> Option<SessionId> {
        Client::session(self)
    }

    fn cache_ttl(&self) -> Duration {
        Client::cache_ttl(self)
    }

    fn leased_for(&self, attributes: &Attributes) -> Duration {
        Client::leased_for(self, attributes)
    }

    fn page_lease(&self, inode: InodeId) -> PageLease {
        Client::page_lease(self, inode)
    }

    fn privileges(&self, inode: InodeId) -> Option<Privileges> {
        Client::privileges(self, inode)
    }

    fn awaits_read(&self, attributes: &Attributes) -> bool {
        Client::awaits_read(self, attributes)
    }

    fn is_exclusive(&self) -> bool {
        Client::is_exclusive(self)
    }

    fn is_over(&self) -> bool {
        Client::is_over(self)
    }

    fn invalidated(&self, event: u64) {
        Client::invalidated(self, event);
    }
}
