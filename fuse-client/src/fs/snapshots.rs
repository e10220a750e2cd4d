//! Serves the requests on `.snapshots` and on all that is in it, from the volume of `crate::browse`.
//!
//! Invariants:
//! * The mount's `cache` never learns of these inodes. A snapshot does not change, so the kernel gets fixed timeouts.
//! * `.snapshots` is found only where the live volume has no such name, and for no longer than that absence is leased.
//! * No state lasts from one request to the next, so a new worker has nothing to take over.

use super::calls::{Calls, unexpected};
use super::common::Common;
use super::directories::{AFTER_PARENT, DirectoryRead, ENTRIES_MAX, add_dots};
use super::files::{answer_position, seek_call};
use super::names::place_of;
use super::open_flags::open_mode;
use super::replies::Replies;
use super::view::MountView;
use super::xattrs::Xattrs;
use crate::browse::nodes::{TOP, is_browsed};
use crate::browse::{LISTING_AGE_MAX, SnapshotVolume};
use crate::cache::Place;
use crate::device::{Answer, DirectoryBuffer, Entry, Listed, OpenHints, Operation, Reply, Request, Sink};
use crate::errno;
use crate::volume::Volume;
use holdfast_client::{Call, ClientError, HandleId, Reply as Answered};
use holdfast_types::InodeId;
use holdfast_wire::browsing::DIRECTORY;
use holdfast_wire::namespace::{Attributes, NamespaceError};
use parking_lot::Mutex;
use rustix::io::Errno;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// How long the kernel may cache what is in a snapshot. A process that is inside a deleted one can `stat` for so long.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The part of the file system that shows snapshots.
pub(super) struct Snapshots {
    volume: Arc<SnapshotVolume>,
    view: Arc<MountView>,
    calls: Arc<Calls>,
    xattrs: Arc<Xattrs>,
    live_replies: Arc<Replies>,
    /// The renames onto `.snapshots`. Each makes the kernel mark its inode as dead, so it needs a new generation.
    replacements: AtomicU32,
}

impl Snapshots {
    pub fn new(live: &Common, volume: Arc<SnapshotVolume>) -> Arc<Self> {
        let own = Common::with_view(volume.clone(), live.view.clone());
        let xattrs = Xattrs::new(&own);
        Arc::new(Self {
            volume,
            view: own.view,
            calls: own.calls,
            xattrs,
            live_replies: Replies::new(live),
            replacements: AtomicU32::new(0),
        })
    }

    /// The calls in flight, which signals and sweeps must reach.
    pub fn calls(&self) -> &Arc<Calls> {
        &self.calls
    }

    /// Whether a request is for this part: one of its inodes is in `.snapshots`.
    pub fn serves(request: &Request<'_>) -> bool {
        match request.operation {
            Operation::StatFs | Operation::SyncAll => false,
            Operation::Link { inode: other, .. } | Operation::Rename { to_parent: other, .. } => {
                is_browsed(request.inode) || is_browsed(other)
            }
            _ => is_browsed(request.inode),
        }
    }

    /// Whether a name in a node is the one under which the snapshots appear.
    pub fn is_entrance(node: InodeId, name: &[u8]) -> bool {
        node == InodeId::ROOT && name == DIRECTORY.as_bytes()
    }

    /// Answers a lookup of that name which the live volume has not found. The kernel never caches its absence, so that
    /// switching on takes effect at once.
    pub fn enter(self: &Arc<Self>, reply: Reply, place: Place) {
        let this = self.clone();
        self.calls.ask_all(reply, Call::GetAttributes { inode: TOP }, move |reply, result| match result {
            Ok(Answered::Attributes(top)) => {
                this.live_replies.answer_in_place_of_absent(reply, &place, Some(this.entry(top, LISTING_AGE_MAX)));
            }
            Ok(_) => unexpected(reply),
            Err(ClientError::Stale) => this.live_replies.answer_in_place_of_absent(reply, &place, None),
            Err(error) => reply.error(errno::of_client(&error)),
        });
    }

    /// The reply to a removal or a rename of that name. The kernel has found it, so if the live volume does not, it is
    /// the snapshots' directory.
    pub fn read_only_if_absent(reply: Reply) -> Reply {
        Reply::new(reply.unique(), reply.pid(), Arc::new(ReadOnlyIfAbsent(Mutex::new(Some(reply)))))
    }

    /// Records a rename onto that name.
    pub fn replaced(&self) {
        self.replacements.fetch_add(1, Ordering::Relaxed);
    }

    pub fn serve(self: &Arc<Self>, request: Request<'_>, reply: Reply) {
        let inode = request.inode;
        // A snapshot's files have no other state, so the volume knows each by its node.
        let handle = HandleId(inode.0);
        match request.operation {
            Operation::Forget { .. } => reply.unneeded(),
            // A slot means nothing to another mount, so a file handle lasts only while the kernel has the inode.
            Operation::Lookup { name: b"." | b".." } => reply.error(Errno::STALE),
            Operation::Lookup { name } => self.look_up(reply, inode, name),
            Operation::GetAttributes { .. } => self.get_attributes(reply, inode, Answer::Attributes),
            Operation::GetAllAttributes => self.get_attributes(reply, inode, Answer::AllAttributes),
            Operation::ReadLink => self.read(reply, Call::ReadLink { inode }),
            Operation::GetXattr { name, size } => self.xattrs.get(reply, inode, name, size),
            Operation::ListXattrs { size } => self.xattrs.list(reply, request.caller, inode, size),

            Operation::Open { flags } => self.open(reply, inode, flags),
            Operation::Read { offset, size, .. } => self.read(reply, Call::read(handle, offset, size)),
            Operation::Seek { offset, whence, .. } => match seek_call(handle, offset, whence) {
                Some(call) => self.calls.ask(reply, call, answer_position),
                None => reply.error(Errno::INVAL),
            },
            // The kernel then reads and writes the bytes itself.
            Operation::Copy(_) => reply.error(Errno::OPNOTSUPP),
            Operation::Release { .. } => {
                self.volume.release_handle(handle);
                reply.done();
            }
            Operation::OpenDirectory { .. } => self.open_directory(reply, inode),
            Operation::ReadDirectory { handle, offset, size, plus } => {
                self.list(reply, DirectoryRead { inode, handle, offset, size, plus });
            }
            // Nothing can change, so there is nothing to flush, and no writer for a lock to keep out.
            Operation::Flush { .. }
            | Operation::Fsync { .. }
            | Operation::FsyncDirectory { .. }
            | Operation::ReleaseDirectory { .. }
            | Operation::SetLock { .. } => reply.done(),
            Operation::TestLock { .. } => reply.finish(Ok(Answer::Lock(None))),

            Operation::Link { .. } if !is_browsed(inode) => reply.error(Errno::XDEV),
            // `mv` would answer `EXDEV` with a copy, and then fail to remove the source.
            Operation::Rename { .. }
            | Operation::Link { .. }
            | Operation::SetAttributes(_)
            | Operation::Symlink { .. }
            | Operation::MakeNode { .. }
            | Operation::MakeDirectory { .. }
            | Operation::Unlink { .. }
            | Operation::RemoveDirectory { .. }
            | Operation::Create { .. }
            | Operation::CreateUnnamed { .. }
            | Operation::Write { .. }
            | Operation::Allocate { .. }
            | Operation::SetXattr { .. }
            | Operation::RemoveXattr { .. } => reply.error(Errno::ROFS),
            Operation::BatchForget(_)
            | Operation::Interrupt { .. }
            | Operation::StatFs
            | Operation::SyncAll
            | Operation::Destroy
            | Operation::Access { .. }
            | Operation::Unknown(_) => reply.error(Errno::NOSYS),
        }
    }

    fn entry(&self, attributes: Attributes, name_valid: Duration) -> Entry {
        let node = attributes.inode;
        let version =
            if node == TOP { self.replacements.load(Ordering::Relaxed) } else { attributes.generation.0 as u32 };
        let generation = self.view.generation_of(node) ^ version;
        Entry { node, generation, attributes: self.shown(attributes), name_valid, attributes_valid: timeout(node) }
    }

    /// A node's attributes as programs see them.
    fn shown(&self, attributes: Attributes) -> Attributes {
        Attributes { inode: self.volume.number_of(attributes.inode), ..attributes }
    }

    fn look_up(self: &Arc<Self>, reply: Reply, parent: InodeId, name: &[u8]) {
        let Some((place, reply)) = place_of(parent, name, reply) else { return };
        let this = self.clone();
        self.calls.ask_all(reply, place.lookup(), move |reply, result| match result {
            Ok(Answered::Attributes(found)) => reply.finish(Ok(Answer::Entry(this.entry(found, timeout(parent))))),
            Ok(_) => unexpected(reply),
            Err(ClientError::Namespace(NamespaceError::NotFound)) if parent != TOP => {
                reply.finish(Ok(Answer::Absent(TIMEOUT)));
            }
            Err(ClientError::Namespace(NamespaceError::TooLarge)) => reply.error(Errno::OVERFLOW),
            Err(error) => reply.error(errno::of_client(&error)),
        });
    }

    fn get_attributes(self: &Arc<Self>, reply: Reply, inode: InodeId, answer: fn(Attributes, Duration) -> Answer) {
        let this = self.clone();
        self.calls.ask_attributes(reply, inode, move |reply, found| {
            reply.finish(Ok(answer(this.shown(found), timeout(inode))));
        });
    }

    fn open(&self, reply: Reply, inode: InodeId, flags: u32) {
        let mode = open_mode(flags);
        if mode.write {
            return reply.error(Errno::ROFS);
        }
        self.calls.ask(reply, Call::Open { inode, mode }, move |reply, _| {
            reply.finish(Ok(Answer::Opened(inode.0, OpenHints { keep_pages: true, ..OpenHints::default() })));
        });
    }

    fn read(&self, reply: Reply, call: Call) {
        self.calls.ask(reply, call, |reply, answered| match answered {
            Answered::Data(data) => reply.finish(Ok(Answer::Data(data.pieces))),
            Answered::Bytes(target) => reply.finish(Ok(Answer::Data(vec![target]))),
            _ => unexpected(reply),
        });
    }

    /// Fails if the snapshot is gone, so that the kernel looks its name up again.
    fn open_directory(&self, reply: Reply, inode: InodeId) {
        // Root squash checks each listing.
        let is_cached = inode != TOP && !self.view.get().root_squash;
        let hints = OpenHints { keep_pages: is_cached, cache_listing: is_cached, ..OpenHints::default() };
        self.calls.ask_attributes(reply, inode, move |reply, _| reply.finish(Ok(Answer::Opened(inode.0, hints))));
    }

    fn list(self: &Arc<Self>, reply: Reply, read: DirectoryRead) {
        let DirectoryRead { inode, offset, size, plus, .. } = read;
        let mut buffer = DirectoryBuffer::new(size, plus);
        let after = if offset <= AFTER_PARENT { 0 } else { offset };
        let this = self.clone();
        let call = Call::ReadDirectory { inode, after, limit: buffer.capacity().min(ENTRIES_MAX), plus };
        self.calls.ask(reply, call, move |reply, answered| {
            let Answered::Directory { entries, parent, .. } = answered else { return unexpected(reply) };
            let [own, parent] = [inode, parent].map(|node| this.volume.number_of(node));
            if add_dots(&mut buffer, DirectoryRead { inode: own, ..read }, parent) {
                for listed in entries {
                    let entry = listed.attributes.map(|found| this.entry(*found, timeout(inode)));
                    let (name, entry) = (listed.name.as_bytes(), entry.as_ref());
                    if !buffer.add(&Listed {
                        name,
                        inode: this.volume.number_of(listed.inode),
                        kind: listed.kind,
                        cookie: listed.cookie,
                        entry,
                    }) {
                        break;
                    }
                }
            }
            reply.finish(Ok(Answer::Directory(buffer)));
        });
    }
}

struct ReadOnlyIfAbsent(Mutex<Option<Reply>>);

impl Sink for ReadOnlyIfAbsent {
    fn send(&self, _: u64, result: Result<Answer, Errno>) {
        if let Some(reply) = self.0.lock().take() {
            reply.finish(result.map_err(|errno| if errno == Errno::NOENT { Errno::ROFS } else { errno }));
        }
    }
}

/// How long the kernel may cache a node's attributes, and the names in it.
fn timeout(node: InodeId) -> Duration {
    if node == TOP { LISTING_AGE_MAX } else { TIMEOUT }
}
