//! Creates and opens files. A create takes these steps, in the order of this file:
//!
//! 1. The client creates and opens the file. Under a write lease on the directory it answers from memory.
//! 2. If another host has taken the name meanwhile, `replaced` opens that file, or has the kernel repeat the call.
//! 3. Below feature level 6, a WAL index gets its open policy.
//! 4. The mount records the name, the attributes and the handle, and replies, all under one pass.

use super::access_time::AccessTimes;
use super::calls::{Calls, Outcome, unexpected};
use super::common::Common;
use super::compat::{WalIndexes, is_wal_index};
use super::names::{Creation, Names, permissions, place_of};
use super::open_flags::{O_EXCL, access_mode, open_mode_on};
use super::replaced::{OpenOrCreate, ReplacedNames};
use super::replies::{Naming, Replies};
use super::retries::Retries;
use super::view::MountView;
use crate::cache::{Cache, Pass, Place};
use crate::device::{Answer, OpenHints, Reply};
use crate::errno;
use crate::handles::Handles;
use crate::volume::Volume;
use holdfast_client::{Call, ClientError, GrownFile, HandleId, OpenMode, Reply as Answered};
use holdfast_types::InodeId;
use holdfast_wire::namespace::{Attributes, FileKind, NamespaceError, NewNode};
use std::sync::Arc;

/// The kernel's `__FMODE_EXEC`, which `execve` adds to the flags of its open. `open(2)` cannot pass it.
pub(crate) const FMODE_EXEC: u32 = 0x20;

/// A file that the client has opened for a request.
struct Opened {
    handle: HandleId,
    /// The flags of the `open(2)`.
    flags: u32,
    /// The client knows that the kernel's pages of the file are still valid.
    keep_cache: bool,
}

/// Serves CREATE, TMPFILE and OPEN.
pub(super) struct Opens {
    volume: Arc<dyn Volume>,
    view: Arc<MountView>,
    cache: Arc<Cache>,
    handles: Arc<Handles>,
    retries: Arc<Retries>,
    calls: Arc<Calls>,
    names: Arc<Names>,
    replies: Arc<Replies>,
    replaced: Arc<ReplacedNames>,
    wal_indexes: Arc<WalIndexes>,
    access_times: Arc<AccessTimes>,
}

impl Opens {
    pub fn new(common: &Common) -> Arc<Self> {
        Arc::new(Self {
            volume: common.volume.clone(),
            view: common.view.clone(),
            cache: common.cache.clone(),
            handles: common.handles.clone(),
            retries: common.retries.clone(),
            calls: common.calls.clone(),
            names: Names::new(common),
            replies: Replies::new(common),
            replaced: ReplacedNames::new(common),
            wal_indexes: WalIndexes::new(common),
            access_times: AccessTimes::new(common),
        })
    }

    /// `open(2)` of a name that the kernel looked up and did not find.
    pub fn create(self: &Arc<Self>, reply: Reply, creation: Creation, name: &[u8], flags: u32) {
        let Some((place, reply)) = place_of(creation.parent, name, reply) else { return };
        let mode = self.mode(flags);
        let create =
            creation.call(place.name.clone(), NewNode::File, Some(OpenMode { may_exist: flags & O_EXCL == 0, ..mode }));
        let this = self.clone();
        self.names.ask_to_add(reply, place, create.clone(), move |reply, place, result| match result {
            Err(ClientError::Namespace(NamespaceError::Exists)) if flags & O_EXCL == 0 => {
                this.open_instead(reply, OpenOrCreate { caller: creation.caller, place, create, flags, mode });
            }
            result => this.created(reply, place, flags, result),
        });
    }

    /// Continues a create whose name another host has taken.
    fn open_instead(self: &Arc<Self>, reply: Reply, open: OpenOrCreate) {
        let place = open.place.clone();
        let flags = open.flags;
        let this = self.clone();
        self.replaced.open_existing(
            reply,
            open,
            Box::new(move |reply, result| this.created(reply, place, flags, result)),
        );
    }

    fn created(self: &Arc<Self>, reply: Reply, place: Place, flags: u32, result: Outcome) {
        let (file, handle) = match result {
            Ok(Answered::Created { attributes, handle: Some(handle), .. }) if attributes.kind == FileKind::File => {
                (attributes, handle)
            }
            Ok(_) => return unexpected(reply),
            Err(error) => return reply.error(errno::of_client(&error)),
        };
        let opened = Opened { handle, flags, keep_cache: false };
        if !is_wal_index(&place.name) || !self.wal_indexes.are_guarded() {
            return self.answer_created(reply, Some(&place), file, &opened);
        }
        let this = self.clone();
        self.wal_indexes.guard_new(reply, file.inode, handle, move |reply| {
            this.answer_created(reply, Some(&place), file, &opened);
        });
    }

    /// Replies with a new file, which has no place after `O_TMPFILE`.
    fn answer_created(&self, reply: Reply, place: Option<&Place>, file: Attributes, opened: &Opened) {
        let pass = self.replies.pass();
        let entry = match place {
            Some(place) => self.replies.entry(&pass, &reply, Naming::UnderLock, place, file),
            None => self.replies.unnamed_entry(&pass, &reply, file),
        };
        self.cache.known().created_here(entry.attributes.inode);
        let (number, hints) = self.record(&pass, &reply, &entry.attributes, opened);
        reply.finish(Ok(Answer::Created(entry, number, hints)));
    }

    /// Records an open file. Returns its kernel handle and the caching hints for the kernel.
    fn record(&self, pass: &Pass<'_>, reply: &Reply, file: &Attributes, opened: &Opened) -> (u64, OpenHints) {
        let Opened { handle, flags, keep_cache } = *opened;
        let access = access_mode(flags);
        let writes_back = self.cache.writes_back();
        let may_get_dirty_pages = access == libc::O_RDWR || (access == libc::O_WRONLY && writes_back);
        let number = self.handles.opened(handle, file.inode, self.mode(flags), may_get_dirty_pages, reply.unique());
        // With the write-back cache, the mount does not learn who writes.
        if access != libc::O_RDONLY && !writes_back {
            self.handles.set_opener(number, reply.pid());
        }
        let hints = pass.open(number, file, flags, keep_cache, reply.pid());
        if access != libc::O_RDONLY && !hints.direct && flags.cast_signed() & libc::O_DIRECT == 0 {
            self.handles.set_cached(number);
        }
        (number, self.access_times.watch_reads(number, file, flags, hints))
    }

    /// `open(2)` with `O_TMPFILE`.
    pub fn create_unnamed(self: &Arc<Self>, reply: Reply, creation: Creation, flags: u32) {
        let call = Call::CreateUnnamed {
            parent: creation.parent,
            mode: permissions(creation.mode),
            umask: permissions(creation.umask),
            uid: creation.caller.uid,
            gid: creation.caller.gid,
            open: self.mode(flags),
        };
        let this = self.clone();
        self.calls.ask(reply, call, move |reply, answered| match answered {
            Answered::Created { attributes, handle: Some(handle), .. } => {
                this.answer_created(reply, None, attributes, &Opened { handle, flags, keep_cache: false });
            }
            _ => unexpected(reply),
        });
    }

    /// `open(2)` of a file that the kernel has looked up.
    pub fn open(self: &Arc<Self>, reply: Reply, inode: InodeId, flags: u32) {
        if self.mode(flags).write
            && self.cache.known().is_wal_index(inode)
            && self.wal_indexes.are_guarded()
            && !self.volume.is_exclusive()
        {
            let this = self.clone();
            self.wal_indexes.guard_existing(reply, inode, move |reply| this.open_handle(reply, inode, flags));
        } else {
            self.open_handle(reply, inode, flags);
        }
    }

    fn open_handle(self: &Arc<Self>, reply: Reply, inode: InodeId, flags: u32) {
        let this = self.clone();
        self.calls.ask(reply, Call::Open { inode, mode: self.mode(flags) }, move |reply, answered| {
            let Answered::Opened { handle, keep_cache, attributes } = answered else { return unexpected(reply) };
            let opened = Opened { handle, flags, keep_cache };
            if flags & FMODE_EXEC == 0 {
                let file = GrownFile { inode, size: attributes.size };
                let opens = this.clone();
                this.cache
                    .files()
                    .after_open(&*this.volume, file, move || opens.answer_opened(reply, &attributes, &opened));
            } else {
                this.guard_program(reply, attributes, opened);
            }
        });
    }

    /// Answers the open of an `execve` once other hosts can no longer write to the file.
    fn guard_program(self: &Arc<Self>, reply: Reply, file: Attributes, opened: Opened) {
        let this = self.clone();
        self.calls.ask_all(reply, Call::Execute { handle: opened.handle }, move |reply, result| match result {
            Ok(Answered::Done) => this.answer_opened(reply, &file, &opened),
            Ok(_) => {
                this.volume.release_handle(opened.handle);
                unexpected(reply);
            }
            Err(error) => {
                this.volume.release_handle(opened.handle);
                reply.error(errno::of_client(&error));
            }
        });
    }

    fn answer_opened(&self, reply: Reply, file: &Attributes, opened: &Opened) {
        let pass = self.replies.pass();
        let (number, hints) = self.record(&pass, &reply, file, opened);
        let pinned = self.retries.end_without_release(reply.pid());
        reply.finish(Ok(Answer::Opened(number, hints)));
        drop(pass);
        self.retries.release(pinned);
    }

    fn mode(&self, flags: u32) -> OpenMode {
        open_mode_on(self.view.get(), self.cache.writes_back(), flags)
    }
}
