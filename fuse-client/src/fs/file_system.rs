//! The file system of a mount: builds its parts, and routes to them what concerns the whole mount. That is the
//! client's notices, the periodic sweeps, and the takeover from a previous worker.

use super::appends::Appends;
use super::calls::Calls;
use super::common::Common;
use super::directory_locks::DirectoryLocks;
use super::dispatch::Server;
use super::hand_overs::HandOvers;
use super::kernel_view::KernelView;
use super::locks::Locks;
use super::mappings::Mappings;
use super::remote_renames::RemoteRenames;
use super::snapshots::Snapshots;
use super::view::View;
use super::write_back::WriteBack;
use crate::browse::SnapshotVolume;
use crate::browse::nodes::TOP;
use crate::cache::Name;
use crate::device::KernelCache;
use crate::generations::Generations;
use crate::journal::Store;
use crate::volume::Volume;
use holdfast_client::{Expired, GrownFile, HandleId};
use holdfast_types::{FileName, InodeId};
use holdfast_wire::browsing::DIRECTORY;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

/// The file system of one mounted volume.
pub struct FileSystem<V> {
    volume: Arc<V>,
    common: Common,
    locks: Arc<Locks>,
    directory_locks: Arc<DirectoryLocks>,
    appends: Arc<Appends>,
    hand_overs: Arc<HandOvers>,
    write_back: Arc<WriteBack>,
    mappings: Arc<Mappings>,
    remote_renames: Arc<RemoteRenames>,
    snapshots: OnceLock<Arc<Snapshots>>,
}

/// A file system that several tasks use.
pub type Shared<V> = Arc<FileSystem<V>>;

impl<V: Volume> FileSystem<V> {
    /// The file system of a volume.
    pub fn new(volume: V) -> Shared<V> {
        let volume = Arc::new(volume);
        let common = Common::new(volume.clone());
        Arc::new(Self {
            volume,
            locks: Locks::new(&common),
            directory_locks: DirectoryLocks::new(&common),
            appends: Appends::new(&common),
            hand_overs: HandOvers::new(&common),
            write_back: WriteBack::new(&common),
            mappings: Mappings::new(&common),
            remote_renames: RemoteRenames::new(&common),
            snapshots: OnceLock::new(),
            common,
        })
    }

    /// Builds the service for the kernel's requests. A mount has one.
    pub fn server(&self) -> Server {
        let Self { common, locks, directory_locks, appends, hand_overs, write_back, .. } = self;
        Server::new(common, locks, directory_locks, appends, hand_overs, write_back, self.snapshots.get().cloned())
    }

    pub fn volume(&self) -> &V {
        &self.volume
    }

    /// What the echoes of the option `notify` may read.
    pub(crate) fn kernel_view(&self) -> KernelView {
        KernelView::new(&self.common)
    }

    /// The kernel's dirty pages.
    pub(crate) fn write_back(&self) -> &WriteBack {
        &self.write_back
    }

    /// Says how and where the volume is mounted. Call this once, before serving. Tests may run without it.
    pub fn set_view(&self, view: View, point: &Path) {
        self.common.view.set(view, point);
        self.common.cache.known().mounted(view.root);
    }

    /// Sets the generations in file handles. Call this once, before serving. Tests may run without it.
    pub(crate) fn set_generations(&self, generations: Generations) {
        self.common.view.set_generations(generations);
    }

    /// Lets `flock` on a directory exclude other hosts. Call this once, before serving. Tests may run without it.
    pub(crate) fn set_stand_ins(&self, setup: crate::stand_ins::Setup) {
        self.directory_locks.connect(setup);
    }

    /// Sets what `.snapshots` shows. Call this once, before [`Self::server`]. Tests may run without it.
    pub(crate) fn set_snapshots(&self, snapshots: SnapshotVolume) {
        self.snapshots.get_or_init(|| Snapshots::new(&self.common, Arc::new(snapshots)));
    }

    /// Makes the kernel look `.snapshots` and a name in it up again. May block.
    pub(crate) fn expire_snapshot(&self, name: &FileName) {
        if let Some(kernel) = self.common.cache.kernel().filter(|kernel| kernel.expires_names()) {
            kernel.forget_name(TOP, name.as_bytes());
            kernel.forget_name(self.common.view.get().root, DIRECTORY.as_bytes());
        }
    }

    /// The calls to the volume, and those to its snapshots.
    fn all_calls(&self) -> impl Iterator<Item = &Arc<Calls>> {
        std::iter::once(&self.common.calls).chain(self.snapshots.get().map(|snapshots| snapshots.calls()))
    }

    /// Sets the kernel cache to invalidate. Tests may run without one.
    ///
    /// # Errors
    /// If a thread cannot be started.
    pub fn set_kernel(&self, kernel: impl KernelCache) -> std::io::Result<()> {
        self.common.cache.set_kernel(kernel)
    }

    /// Inodes that the kernel knows, and open files: for metrics.
    pub fn counts(&self) -> (usize, usize) {
        (self.common.cache.known().inode_count(), self.common.handles.count())
    }

    /// The number of requests that are waiting for a call.
    pub fn waiting_count(&self) -> usize {
        self.all_calls().map(|calls| calls.count()).sum()
    }

    // ---- the client's notices ----

    /// Stops caching under the volume lease. Returns the inodes and names that the caller must invalidate.
    pub fn stop_caching(&self) -> (Vec<InodeId>, Vec<Name>) {
        self.common.cache.stop(self.volume())
    }

    /// Allows caching under the volume lease again.
    pub fn start_caching(&self) {
        self.common.cache.start();
    }

    /// Invalidates what has expired in the kernel, including any in replies that are being sent concurrently.
    pub fn expire(&self, expired: &Expired) {
        self.common.cache.expire(self.volume(), expired);
    }

    /// Below feature level 6, blocks until no system call is between two pieces of a write, before the volume lease is released.
    pub fn await_all_write_calls(&self) {
        self.appends.joined().await_all_write_calls();
    }

    /// Answers `Notice::WriteBackMappings`, once the file's write calls have returned. Blocks.
    pub fn write_back_mappings(&self, inode: InodeId) {
        self.appends.joined().await_write_calls(inode);
        self.mappings.write_back(inode);
    }

    /// Answers `Notice::HandOver`.
    pub fn hand_over(&self, inode: InodeId, number: u64) {
        self.hand_overs.begin(inode, number);
    }

    /// Gives the kernel the sizes that other hosts have committed, and then answers the notice with this event.
    pub fn raise_sizes(&self, event: u64, files: Vec<GrownFile>) {
        let volume = self.volume.clone();
        self.common.cache.files().announce_sizes(files, move || volume.raised(event));
    }

    /// Answers `Notice::TokenWanted`.
    pub fn yield_token(&self, directory: InodeId) {
        self.directory_locks.token_wanted(directory);
    }

    /// Forgets which inodes were deleted, after directory operations were dropped with a session.
    pub fn forget_deletions(&self) {
        self.common.cache.known().forget_deletions();
    }

    // ---- sweeps ----

    /// Drops the stale pages, names and pins that are due, and checks places. Call this ten times a second.
    pub fn sweep_cache(&self) {
        self.common.cache.sweep(self.volume());
        self.remote_renames.sweep();
        if self.common.retries.is_used() {
            self.common.retries.sweep(&self.common.calls.stalled_threads());
        }
    }

    /// Cancels waiting calls that are overdue: the caller is being killed, was asked to terminate or was interrupted
    /// long ago, or the call has a short deadline. Call this a few times a second.
    pub fn sweep_interrupted(&self) {
        self.all_calls().for_each(|calls| calls.cancel_overdue());
    }

    /// Whether the two sweeps have something urgent to watch.
    pub fn needs_sweep(&self) -> bool {
        self.all_calls().any(|calls| calls.is_watching())
            || self.common.cache.needs_sweep()
            || self.common.retries.is_used()
    }

    /// Waits until [`Self::needs_sweep`] may have become true.
    pub async fn sweep_requested(&self) {
        let of_snapshots = self.snapshots.get().map_or(&self.common.calls, |snapshots| snapshots.calls());
        tokio::select! {
            () = self.common.calls.watch_begun() => {}
            () = of_snapshots.watch_begun() => {}
            () = self.common.cache.gone_stale.notified() => {}
        }
    }

    // ---- worker restarts ----

    /// Starts recording open files, lock owners, split appends and cached names in the recovery journal.
    pub fn remember(&self, store: &Arc<Store>) {
        self.common.handles.remember(store.clone());
        self.locks.remember(store.clone());
        self.directory_locks.remember(store);
        self.appends.joined().remember(store);
        self.common.cache.names().remember(store);
    }

    /// Restores the state of the previous worker.
    pub fn take_over(&self, store: &Arc<Store>) {
        let memory = store.memory();
        let open = self.common.handles.restore(&memory);
        self.locks.restore(&memory);
        self.appends.take_over(&memory);
        // A second client handle of an open file has no number in the kernel.
        let files = open.iter().filter(|open| self.common.handles.mode(open.handle.0).is_some());
        self.common.cache.take_over(files.map(|open| (open.handle.0, open.inode)));
        self.remember(store);
        self.directory_locks.take_over(&memory);
        self.locks.unlock_orphans(|handle| open.iter().any(|open| open.handle == HandleId(handle)));
    }

    /// Blocks until the replayed writes have made their calls, or for a second.
    pub fn await_inspections(&self) {
        self.appends.joined().await_inspections();
    }

    /// When the previous worker's replies expire from the kernel's cache, or `None` if they already have.
    ///
    /// Under the volume lease, that worker let the kernel cache names and attributes without journalling them. Until
    /// they expire, this worker must not report the kernel's cache as empty. Pages need no such wait: they belong to
    /// open files, which are journalled.
    pub fn told_before(&self) -> Option<Instant> {
        self.common.cache.attributes().told_before()
    }
}
