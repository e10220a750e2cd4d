//! The state of a mounted file system, and what all operations share: starting a call, and replying with attributes.

use super::lockers::Lockers;
use super::retries::Retries;
use super::split::SplitCalls;
use super::waiting::{Patience, Waiting};
use crate::cache::{Cache, Name, Pass};
use crate::device::{Answer, Entry, KernelCache, Reply};
use crate::errno;
use crate::handles::Handles;
use crate::listings::Listings;
use crate::volume::Volume;
use bytes::Bytes;
use holdfast_client::{Call, ClientError, Expired, Reply as Answered};
use holdfast_types::{FileName, InodeId};
use holdfast_wire::namespace::{Attributes, FileKind};
use parking_lot::Mutex;
use rustix::io::Errno;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// How a volume is mounted, as far as the operations depend on it.
#[derive(Clone, Copy, Debug)]
pub struct View {
    /// The directory that the kernel knows as node 1.
    pub root: InodeId,
    /// The mount's device number.
    pub device: Option<rustix::fs::Dev>,
    /// Every file is opened as with `O_SYNC`.
    pub synchronous: bool,
    /// Root counts as `nobody`.
    pub root_squash: bool,
}

/// The file system of one mounted volume.
pub struct FileSystem<V> {
    pub(super) volume: V,
    view: OnceLock<View>,
    pub(super) mount_point: OnceLock<PathBuf>,
    pub(super) cache: Arc<Cache>,
    pub(super) handles: Handles,
    pub(super) listings: Listings,
    pub(super) waiting: Waiting,
    pub(super) lockers: Lockers,
    pub(super) retries: Retries,
    pub(super) split_calls: SplitCalls,
    /// Pages, with offsets, that the kernel wrote back after the session ended. `None` once taken for the quarantine.
    pub(super) late: Mutex<Option<Vec<(InodeId, u64, Bytes)>>>,
    /// A forced unmount is imminent.
    pub(super) cut_off: AtomicBool,
}

/// A reference-counted file system, as call completions need it.
pub type Shared<V> = Arc<FileSystem<V>>;

impl<V: Volume> FileSystem<V> {
    /// The file system of a volume.
    pub fn new(volume: V) -> Shared<V> {
        Arc::new(Self {
            volume,
            view: OnceLock::new(),
            mount_point: OnceLock::new(),
            cache: Arc::default(),
            handles: Handles::default(),
            listings: Listings::default(),
            waiting: Waiting::default(),
            lockers: Lockers::default(),
            retries: Retries::default(),
            split_calls: SplitCalls::default(),
            late: Mutex::new(Some(Vec::new())),
            cut_off: AtomicBool::new(false),
        })
    }

    /// The volume.
    pub fn volume(&self) -> &V {
        &self.volume
    }

    /// Says how the volume is mounted. Call this once, before serving. Tests may run without it.
    pub fn set_view(&self, view: View) {
        self.cache.known().mounted(self.view.get_or_init(|| view).root);
    }

    /// Says where the volume is mounted, so that the mount can look up a directory that has moved.
    pub fn set_mount_point(&self, point: &Path) {
        self.mount_point.get_or_init(|| point.to_path_buf());
    }

    /// Forgets which inodes were deleted, after directory operations were dropped with a session.
    pub fn forget_deletions(&self) {
        self.cache.known().forget_deletions();
    }

    pub(super) fn view(&self) -> View {
        self.view.get().copied().unwrap_or(View {
            root: InodeId::ROOT,
            device: None,
            synchronous: false,
            root_squash: false,
        })
    }

    /// The inode that the kernel means by a node id.
    pub(super) fn inode_of(&self, node: InodeId) -> InodeId {
        if node == InodeId::ROOT { self.view().root } else { node }
    }

    /// Sets the kernel cache to invalidate. Tests may run without one.
    ///
    /// # Errors
    /// If a thread cannot be started.
    pub fn set_kernel(&self, kernel: impl KernelCache) -> std::io::Result<()> {
        self.cache.set_kernel(kernel)
    }

    pub(super) fn forgotten(&self, inode: InodeId, count: u64) {
        self.cache.forgotten(inode, count, || self.handles.is_open(inode));
    }

    /// Stops caching under the volume lease. Returns the inodes and names that the caller must invalidate.
    pub fn stop_caching(&self) -> (Vec<InodeId>, Vec<Name>) {
        self.cache.stop()
    }

    /// Allows caching under the volume lease again.
    pub fn start_caching(&self) {
        self.cache.start();
    }

    /// Invalidates what has expired in the kernel, including any in replies that are being sent concurrently.
    pub fn expire(&self, expired: &Expired) {
        self.cache.expire(&self.volume, expired);
    }

    /// Gives the kernel the sizes that other hosts have committed, and then answers the notice with this event.
    pub fn raise_sizes(self: &Arc<Self>, event: u64, files: Vec<holdfast_client::GrownFile>) {
        let fs = self.clone();
        let announced = move || {
            fs.volume.raised(event);
            if fs.cache.needs_sweep() {
                fs.cache.gone_stale.notify_one();
            }
        };
        self.cache.with_raiser(move |raiser| raiser.announce(&files), announced);
    }

    /// Drops the stale pages, names and pins that are due, and checks places. Call this a few times a second.
    pub fn sweep_cache(self: &Arc<Self>) {
        self.cache.sweep(&self.volume);
        self.sweep_places();
        self.retries.sweep(Instant::now()).into_iter().for_each(|handle| self.release_handle(handle));
    }

    /// Cancels waiting calls that are overdue: the caller is being killed, was asked to terminate or was interrupted
    /// long ago, or the call has a short deadline. Call this a few times a second.
    pub fn sweep_interrupted(&self) {
        for call in self.waiting.overdue() {
            self.volume.cancel(call);
        }
    }

    /// Whether the two sweeps have something urgent to watch.
    pub fn needs_sweep(&self) -> bool {
        self.waiting.is_watching() || self.cache.needs_sweep() || self.retries.is_used()
    }

    /// Waits until [`Self::needs_sweep`] may have become true.
    pub async fn sweep_requested(&self) {
        tokio::select! {
            () = self.waiting.watch_begun.notified() => {}
            () = self.cache.gone_stale.notified() => {}
        }
    }

    /// Inodes that the kernel knows, and open files: for metrics.
    pub fn counts(&self) -> (usize, usize) {
        (self.cache.known().inode_count(), self.handles.count())
    }

    /// The number of requests that are waiting for a call.
    pub fn waiting_count(&self) -> usize {
        self.waiting.count()
    }

    /// Starts a call for a request. An error becomes the reply; a success goes to `then`, which may make more calls.
    pub(super) fn ask(
        self: &Arc<Self>,
        reply: Reply,
        call: Call,
        then: impl FnOnce(&Arc<Self>, Reply, Answered) + Send + 'static,
    ) {
        self.ask_within(reply, call, Patience::Long, then);
    }

    /// Like `ask`, with a different cancellation policy.
    pub(super) fn ask_within(
        self: &Arc<Self>,
        reply: Reply,
        call: Call,
        patience: Patience,
        then: impl FnOnce(&Arc<Self>, Reply, Answered) + Send + 'static,
    ) {
        self.ask_patiently(reply, call, patience, |fs, reply, result| match result {
            Ok(answered) => then(fs, reply, answered),
            Err(error) => reply.error(errno::of_client(&error)),
        });
    }

    /// Like `ask`, but errors also go to `then`.
    pub(super) fn ask_all(
        self: &Arc<Self>,
        reply: Reply,
        call: Call,
        then: impl FnOnce(&Arc<Self>, Reply, Result<Answered, ClientError>) + Send + 'static,
    ) {
        self.ask_patiently(reply, call, Patience::Long, then);
    }

    /// Like `ask_all`, with a different cancellation policy.
    pub(super) fn ask_patiently(
        self: &Arc<Self>,
        reply: Reply,
        call: Call,
        patience: Patience,
        then: impl FnOnce(&Arc<Self>, Reply, Result<Answered, ClientError>) + Send + 'static,
    ) {
        if self.view().root_squash {
            return self.ask_squashed(reply, call, patience, Box::new(then));
        }
        self.start(reply, call, patience, then);
    }

    /// Starts a call that needs no further check.
    pub(super) fn start(
        self: &Arc<Self>,
        reply: Reply,
        call: Call,
        patience: Patience,
        then: impl FnOnce(&Arc<Self>, Reply, Result<Answered, ClientError>) + Send + 'static,
    ) {
        let unique = reply.unique();
        let killed = self.waiting.begin(unique, reply.pid(), patience);
        // The guard drops after `then`, or on a panic, so a follow-up call still sees an earlier signal.
        let ended = Ended { fs: self.clone(), unique };
        let if_gone = self.if_gone(&call, reply.pid());
        let done = move |result| {
            let result = ended.fs.unless_gone(if_gone, reply.pid(), result);
            then(&ended.fs, reply, result);
        };
        let id = self.volume.call_for(unique, call, Box::new(done));
        self.waiting.started(unique, id);
        if killed {
            self.volume.cancel(id);
        }
    }

    /// Makes a call whose reply has no value.
    pub(super) fn ask_done(self: &Arc<Self>, reply: Reply, call: Call) {
        self.ask(reply, call, |_, reply, _| reply.done());
    }

    pub(super) fn pass(&self) -> Pass<'_> {
        self.cache.pass(&self.volume)
    }

    /// Builds and records a reply that names an inode, for `thread`. The caller sends it. `may_revalidate`: the thread
    /// may not hold the directory's lock.
    pub(super) fn entry(
        &self,
        pass: &Pass<'_>,
        (thread, may_revalidate): (u32, bool),
        (parent, name): (InodeId, &FileName),
        attributes: Attributes,
    ) -> Entry {
        let revalidated_by = (may_revalidate && self.cache.known().is_known(attributes.inode)).then_some(thread);
        if !may_revalidate {
            self.cache.aliases().put(attributes.inode, parent, name);
        }
        let is_directory = attributes.kind == FileKind::Directory;
        if is_directory {
            self.cache.places().put(attributes.inode, parent, name);
        } else {
            self.cache.places().holds_no_directory(parent, name);
        }
        let attributes_valid = pass.attributes(&attributes, !self.awaits_cached_read(&attributes), Some(thread));
        if attributes.kind == FileKind::File && is_wal_index(name.as_bytes()) {
            self.cache.known().set_wal_index(attributes.inode);
        }
        let name_valid = pass.name(parent, name, Some(attributes.inode), revalidated_by);
        if is_directory && name_valid.is_zero() {
            self.cache.doubt_places();
        }
        Entry { attributes: self.by_kernel_clock(attributes), name_valid, attributes_valid }
    }

    pub(super) fn answer_entry(
        &self,
        reply: Reply,
        may_revalidate: bool,
        name: (InodeId, &FileName),
        attributes: Attributes,
    ) {
        let pass = self.pass();
        let entry = self.entry(&pass, (reply.pid(), may_revalidate), name, attributes);
        reply.finish(Ok(Answer::Entry(entry)));
    }

    /// Records attributes that are about to be sent. Returns their cache timeout.
    pub(super) fn tell_attributes(&self, pass: &Pass<'_>, attributes: &Attributes) -> Duration {
        pass.attributes(attributes, !self.awaits_cached_read(attributes), None)
    }

    pub(super) fn answer_attributes(&self, reply: Reply, attributes: Attributes) {
        let pass = self.pass();
        let valid = self.tell_attributes(&pass, &attributes);
        reply.finish(Ok(Answer::Attributes(attributes, valid)));
    }

    /// Invalidates the attributes after a write cleared the set-id bits, because a WRITE reply carries no mode.
    pub(super) fn set_ids_cleared(&self, inode: InodeId) {
        if self.cache.known().set_ids_cleared(inode) {
            self.cache.invalidate_attributes(inode);
        }
    }

    pub(super) fn interrupted(&self, unique: u64) {
        if let Some(call) = self.waiting.interrupted(unique) {
            self.volume.cancel(call);
        }
    }
}

/// Marks the end of a request's call when dropped.
pub(super) struct Ended<V: Volume> {
    pub(super) fs: Shared<V>,
    pub(super) unique: u64,
}

impl<V: Volume> Drop for Ended<V> {
    fn drop(&mut self) {
        self.fs.waiting.end(self.unique);
    }
}

/// Fails a request for which the client returned the wrong kind of reply.
pub(super) fn unexpected(reply: Reply) {
    tracing::error!(unique = reply.unique(), "the client's reply does not match the request");
    reply.error(Errno::IO);
}

/// Validates a name from the kernel, and fails the request if it is invalid.
pub(super) fn name_of(bytes: &[u8], reply: Reply) -> Option<(FileName, Reply)> {
    match FileName::new(bytes) {
        Ok(name) => Some((name, reply)),
        Err(error) => {
            reply.error(errno::of_name(error));
            None
        }
    }
}

/// Whether SQLite would use a file of this name as a WAL index.
pub(super) fn is_wal_index(name: &[u8]) -> bool {
    name.ends_with(b"-shm")
}
