//! The file system's operations: translates each request into calls to the volume, and decides what the kernel may
//! cache.
//!
//! It can be tested without FUSE: requests and replies are values (`device::protocol`), and [`Volume`] is a trait.
//!
//! Invariants:
//! * No operation blocks. It is answered from memory before `serve` returns, or when a call completes.
//! * A reply with a cache timeout is recorded (`inodes`) and sent while holding the *gate*.
//!   [`FileSystem::stop_caching`] closes the gate, so no such reply is sent after the invalidation has begun.
//! * On a shared volume, names have timeout 0, attributes and pages are cached as long as they are leased
//!   (`kernel_cache`, `page_cache`), and a file that may be written is opened for direct I/O.
//! * A signal cancels a waiting call: at once if the caller is being killed or waits for a lock, soon if the signal
//!   asks it to terminate, and otherwise after [`INTERRUPT_PATIENCE`]. A program that merely runs a timer does not
//!   expect `EINTR` from `mkdir`.
//!
//! Known limit: mapped pages show another host's writes within a second, not immediately.

mod access_time;
mod attributes;
mod directories;
mod files;
mod kernel_cache;
mod locks;
mod names;
mod page_cache;
mod privileges;
mod survival;
mod volume;
mod waiting;
mod wal_index;
mod write_back;

pub use kernel_cache::KernelInvalidator;
pub use volume::{Done, Volume};
pub use waiting::INTERRUPT_PATIENCE;
pub(crate) use waiting::is_being_killed;

use crate::device::{Answer, Entry, KernelCache, NewAttributes, Operation, Reply, Request, Service};
use crate::errno;
use crate::handles::Handles;
use crate::inodes::{Known, Name};
use crate::invalidate::{Invalidator, UNEXPIRABLE_NAME_TIMEOUT};
use crate::listings::Listings;
use crate::pages::Pages;
use crate::sync::{read, write};
use bytes::Bytes;
use holdfast_client::{Call, ClientError, Reply as Answered};
use holdfast_types::{FileName, InodeId};
use holdfast_wire::acl::{ACCESS, DEFAULT};
use holdfast_wire::namespace::{Attributes, FileKind};
use locks::Lockers;
use rustix::io::Errno;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, RwLock, RwLockReadGuard};
use std::time::{Duration, Instant};
use waiting::{Patience, Waiting};

/// The longest cache timeout given to the kernel, regardless of the lease. It bounds staleness if the worker stops.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(10);

/// Whether the kernel may cache.
#[derive(Clone, Copy, Debug)]
struct Gate {
    open: bool,
}

/// How a volume is mounted, as far as the operations depend on it.
#[derive(Clone, Copy, Debug)]
pub struct View {
    /// The directory that the kernel knows as node 1.
    pub root: InodeId,
    /// The mount's device number.
    pub device: Option<rustix::fs::Dev>,
    /// Every file is opened as with `O_SYNC`.
    pub synchronous: bool,
}

/// The file system of one mounted volume.
pub struct FileSystem<V> {
    volume: V,
    view: OnceLock<View>,
    known: Known,
    handles: Handles,
    listings: Listings,
    waiting: Waiting,
    lockers: Lockers,
    gate: RwLock<Gate>,
    pages: Pages,
    /// The kernel's cache, and the threads that may block while invalidating it.
    invalidator: OnceLock<Invalidator>,
    /// Pages, with offsets, that the kernel wrote back after the session ended. `None` once taken for the quarantine.
    late: Mutex<Option<Vec<(InodeId, u64, Bytes)>>>,
    /// A forced unmount is imminent.
    cut_off: AtomicBool,
    /// Until then the kernel may cache replies of the previous worker, of which this worker has no record.
    told_before: OnceLock<Instant>,
}

/// A reference-counted file system, as call completions need it.
pub type Shared<V> = Arc<FileSystem<V>>;

/// Holds the gate while a reply is built and sent, and carries that reply's cache timeout.
struct Pass<'a> {
    _gate: RwLockReadGuard<'a, Gate>,
    valid: Duration,
}

impl<V: Volume> FileSystem<V> {
    /// The file system of a volume.
    pub fn new(volume: V) -> Shared<V> {
        Arc::new(Self {
            volume,
            view: OnceLock::new(),
            known: Known::default(),
            handles: Handles::default(),
            listings: Listings::default(),
            waiting: Waiting::default(),
            lockers: Lockers::default(),
            gate: RwLock::new(Gate { open: true }),
            pages: Pages::default(),
            invalidator: OnceLock::new(),
            late: Mutex::new(Some(Vec::new())),
            cut_off: AtomicBool::new(false),
            told_before: OnceLock::new(),
        })
    }

    /// The volume.
    pub fn volume(&self) -> &V {
        &self.volume
    }

    /// Says how the volume is mounted. Call this once, before serving. Tests may run without it.
    pub fn set_view(&self, view: View) {
        self.known.mounted(self.view.get_or_init(|| view).root);
    }

    fn view(&self) -> View {
        self.view.get().copied().unwrap_or(View { root: InodeId::ROOT, device: None, synchronous: false })
    }

    /// The inode that the kernel means by a node id.
    fn inode_of(&self, node: InodeId) -> InodeId {
        if node == InodeId::ROOT { self.view().root } else { node }
    }

    /// Sets the kernel cache to invalidate. Tests may run without one.
    ///
    /// # Errors
    /// If a thread cannot be started.
    pub fn set_kernel(&self, kernel: impl KernelCache) -> std::io::Result<()> {
        if self.invalidator.set(Invalidator::new(kernel)?).is_err() {
            tracing::error!("a file system serves one mount");
        }
        Ok(())
    }

    fn kernel(&self) -> Option<&dyn KernelCache> {
        self.invalidator.get().map(Invalidator::kernel)
    }

    fn forgotten(&self, inode: InodeId, count: u64) {
        // Lookup counts miss the previous worker's replies, so an open file may have pages even at zero.
        if self.known.forgotten(inode, count) && !self.handles.is_open(inode) {
            self.pages.forgotten(inode);
        }
    }

    /// Closes the gate, so that replies carry timeout 0. Returns the inodes and names that the caller must invalidate.
    pub fn stop_caching(&self) -> (Vec<InodeId>, Vec<Name>) {
        let mut gate = write(&self.gate);
        gate.open = false;
        let (mut inodes, names) = self.known.take_cached();
        inodes.extend(self.pages.take_all());
        inodes.sort_unstable();
        inodes.dedup();
        (inodes, names)
    }

    /// Opens the gate.
    pub fn start_caching(&self) {
        write(&self.gate).open = true;
    }

    /// Forgets which inodes were deleted, after directory operations were dropped with a session.
    pub fn forget_deletions(&self) {
        self.known.forget_deletions();
    }

    /// Cancels waiting calls that are overdue: the caller is being killed, was asked to terminate or was interrupted
    /// long ago, or the call has a short deadline. Call this a few times a second.
    pub fn sweep_interrupted(&self) {
        for call in self.waiting.overdue() {
            self.volume.cancel(call);
        }
    }

    /// Inodes that the kernel knows, and open files: for metrics.
    pub fn counts(&self) -> (usize, usize) {
        (self.known.inode_count(), self.handles.count())
    }

    /// The number of requests that are waiting for a call.
    pub fn waiting_count(&self) -> usize {
        self.waiting.count()
    }

    /// Starts a call for a request. An error becomes the reply; a success goes to `then`, which may make more calls.
    fn ask(
        self: &Arc<Self>,
        reply: Reply,
        call: Call,
        then: impl FnOnce(&Arc<Self>, Reply, Answered) + Send + 'static,
    ) {
        self.ask_within(reply, call, Patience::Long, then);
    }

    /// Like `ask`, with a different cancellation policy.
    fn ask_within(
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
    fn ask_all(
        self: &Arc<Self>,
        reply: Reply,
        call: Call,
        then: impl FnOnce(&Arc<Self>, Reply, Result<Answered, ClientError>) + Send + 'static,
    ) {
        self.ask_patiently(reply, call, Patience::Long, then);
    }

    /// Like `ask_all`, with a different cancellation policy.
    fn ask_patiently(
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
        let id = self.volume.call_for(unique, call, Box::new(move |result| then(&ended.fs, reply, result)));
        self.waiting.started(unique, id);
        if killed {
            self.volume.cancel(id);
        }
    }

    /// Makes a call whose reply has no value.
    fn ask_done(self: &Arc<Self>, reply: Reply, call: Call) {
        self.ask(reply, call, |_, reply, _| reply.done());
    }

    fn pass(&self) -> Pass<'_> {
        let gate = read(&self.gate);
        let valid = if gate.open { self.volume.cache_ttl().min(TIMEOUT_MAX) } else { Duration::ZERO };
        Pass { _gate: gate, valid }
    }

    /// Builds and records a lookup reply. The caller sends it.
    fn entry(&self, pass: &Pass<'_>, parent: InodeId, name: &[u8], attributes: Attributes) -> Entry {
        let attributes_valid = self.attributes_valid(pass, &attributes);
        self.known.looked_up(&attributes, attributes_valid, pass.valid.is_zero());
        if attributes.kind == FileKind::File && wal_index::is_wal_index(name) {
            self.known.set_wal_index(attributes.inode);
        }
        let name_valid = self.tell_name(pass, parent, name);
        Entry { attributes: self.by_kernel_clock(attributes), name_valid, attributes_valid }
    }

    /// Records a name, present or absent, that is about to be sent. Returns its cache timeout.
    fn tell_name(&self, pass: &Pass<'_>, parent: InodeId, name: &[u8]) -> Duration {
        let expires = self.kernel().is_none_or(|kernel| kernel.expires_names());
        let valid = if expires { pass.valid } else { pass.valid.min(UNEXPIRABLE_NAME_TIMEOUT) };
        if self.known.told_name(parent, name, valid) { valid } else { Duration::ZERO }
    }

    fn answer_entry(&self, reply: Reply, parent: InodeId, name: &FileName, attributes: Attributes) {
        let pass = self.pass();
        let entry = self.entry(&pass, parent, name.as_bytes(), attributes);
        reply.finish(Ok(Answer::Entry(entry)));
    }

    /// Records attributes that are about to be sent. Returns their cache timeout.
    fn tell_attributes(&self, pass: &Pass<'_>, attributes: &Attributes) -> Duration {
        let valid = self.attributes_valid(pass, attributes);
        self.known.told_attributes(attributes, valid, pass.valid.is_zero());
        valid
    }

    fn answer_attributes(&self, reply: Reply, attributes: Attributes) {
        let pass = self.pass();
        let valid = self.tell_attributes(&pass, &attributes);
        reply.finish(Ok(Answer::Attributes(attributes, valid)));
    }

    /// Invalidates the attributes after a write cleared the set-id bits, because a WRITE reply carries no mode.
    fn set_ids_cleared(&self, inode: InodeId) {
        if self.known.set_ids_cleared(inode)
            && let Some(kernel) = self.kernel()
        {
            kernel.forget_attributes(inode);
        }
    }

    fn interrupted(&self, unique: u64) {
        if let Some(call) = self.waiting.interrupted(unique) {
            self.volume.cancel(call);
        }
    }
}

/// Marks the end of a request's call when dropped.
struct Ended<V: Volume> {
    fs: Shared<V>,
    unique: u64,
}

impl<V: Volume> Drop for Ended<V> {
    fn drop(&mut self) {
        self.fs.waiting.end(self.unique);
    }
}

/// Fails a request for which the client returned the wrong kind of reply.
fn unexpected(reply: Reply) {
    tracing::error!(unique = reply.unique(), "the client's reply does not match the request");
    reply.error(Errno::IO);
}

/// Validates a name from the kernel, and fails the request if it is invalid.
fn name_of(bytes: &[u8], reply: Reply) -> Option<(FileName, Reply)> {
    match FileName::new(bytes) {
        Ok(name) => Some((name, reply)),
        Err(error) => {
            reply.error(errno::of_name(error));
            None
        }
    }
}

/// Adapts a shared file system to [`Service`].
pub struct Server<V>(pub Shared<V>);

impl<V: Volume> Service for Server<V> {
    // tidy: long because it is one table, a line or two for each operation
    fn serve(&self, request: Request<'_>, reply: Reply) {
        let fs = &self.0;
        let (inode, caller) = (fs.inode_of(request.inode), request.caller);
        match request.operation {
            Operation::Forget { count } => {
                fs.forgotten(request.inode, count);
                reply.unneeded();
            }
            Operation::BatchForget(forgotten) => {
                for (inode, count) in forgotten {
                    fs.forgotten(inode, count);
                }
                reply.unneeded();
            }
            Operation::Interrupt { unique } => {
                fs.interrupted(unique);
                reply.unneeded();
            }
            Operation::Lookup { name } => fs.lookup(reply, inode, name),
            Operation::Symlink { name, target } => fs.symlink(reply, caller, inode, name, target),
            Operation::MakeNode { name, mode, umask, rdev } => {
                fs.make_node(reply, caller, inode, name, (mode, umask), rdev);
            }
            Operation::MakeDirectory { name, mode, umask } => {
                fs.make_directory(reply, caller, inode, name, (mode, umask));
            }
            Operation::Link { inode: existing, name } => fs.link(reply, existing, inode, name),
            Operation::Unlink { name } => fs.unlink(reply, inode, name),
            Operation::RemoveDirectory { name } => fs.remove_directory(reply, inode, name),
            Operation::Rename { name, to_parent, to_name, flags } => {
                fs.rename(reply, caller, (inode, name), (fs.inode_of(to_parent), to_name), flags);
            }
            Operation::ReadLink => fs.read_link(reply, inode),
            Operation::GetAttributes { handle: Some(_) } if fs.cut_off.load(Ordering::SeqCst) => {
                reply.error(Errno::NOTCONN)
            }
            Operation::GetAttributes { handle } => fs.get_attributes(reply, inode, handle),
            Operation::SetAttributes(new) => fs.set_attributes(reply, caller, inode, &new),
            Operation::StatFs => fs.stat_volume(reply),
            Operation::SyncAll => fs.sync_all(reply),
            Operation::SetXattr { name, value, flags, clear_set_group_id } => match acl_of(name) {
                Some(default) => fs.set_acl(reply, inode, default, Some(value), clear_set_group_id),
                None => fs.set_xattr(reply, inode, name, value, flags),
            },
            Operation::GetXattr { name, size } => fs.get_xattr(reply, inode, name, size),
            Operation::ListXattrs { size } => fs.list_xattrs(reply, caller, inode, size),
            Operation::RemoveXattr { name } => match acl_of(name) {
                Some(default) => fs.set_acl(reply, inode, default, None, false),
                None => fs.remove_xattr(reply, inode, name),
            },
            Operation::Open { flags } => fs.open(reply, inode, flags),
            Operation::Create { name, mode, umask, flags } => {
                fs.create(reply, caller, inode, name, (mode, umask), flags);
            }
            Operation::CreateUnnamed { mode, umask, flags } => {
                fs.create_unnamed(reply, caller, inode, (mode, umask), flags);
            }
            Operation::GetAllAttributes => fs.get_all_attributes(reply, inode),
            Operation::Read { handle, offset, size, fills, .. } => {
                fs.read(reply, handle, offset, size, fills.then(|| fs.fill(inode, offset, size.into())))
            }
            Operation::Write { handle, offset, data, flags, from_cache, kill_set_ids, fills } => {
                let fill = fills.then(|| fs.fill(inode, offset, data.len() as u64));
                let write = files::Write { inode, caller, offset, data, from_cache, kill_set_ids, fill };
                fs.write(reply, handle, flags, write);
            }
            Operation::Flush { handle, owner } => fs.flush(reply, inode, handle, owner),
            Operation::Release { handle } => fs.release(reply, inode, handle),
            Operation::TestLock { lock } => fs.test_lock(reply, inode, lock),
            Operation::SetLock { handle, lock, wait } => fs.set_lock(reply, inode, handle, lock, wait),
            Operation::Fsync { handle, data_only } => fs.fsync(reply, inode, handle, data_only),
            Operation::FsyncDirectory { data_only, .. } => {
                fs.ask_done(reply, Call::Fsync { inode, handle: None, data_only })
            }
            Operation::Seek { handle, offset, whence } => fs.seek(reply, inode, handle, offset, whence),
            Operation::Allocate { handle, offset, length, mode } => {
                fs.allocate(reply, caller, (inode, handle), (offset, length), mode);
            }
            Operation::OpenDirectory { .. } => fs.open_directory(reply),
            Operation::ReadDirectory { handle, offset, size, plus } => {
                fs.read_directory(reply, directories::DirectoryRead { inode, handle, offset, size, plus });
            }
            Operation::ReleaseDirectory { handle } => fs.release_directory(reply, handle),
            Operation::Destroy => reply.done(),
            // The kernel checks permissions itself, and stops sending an operation that gets `ENOSYS`.
            Operation::Access { .. } | Operation::Unknown(_) => reply.error(Errno::NOSYS),
        }
    }
}

/// `Some` if the name is that of an ACL: true for the default ACL, false for the access ACL.
fn acl_of(name: &[u8]) -> Option<bool> {
    if name == ACCESS { Some(false) } else { (name == DEFAULT).then_some(true) }
}

/// True if nothing is to be changed.
fn is_empty(new: &NewAttributes) -> bool {
    let NewAttributes { mode, uid, gid, size, atime, mtime, handle: _, kill_set_ids: _ } = new;
    mode.is_none() && uid.is_none() && gid.is_none() && size.is_none() && atime.is_none() && mtime.is_none()
}
