//! Directory listings.
//!
//! A position is the cookie of the preceding entry: 1 follows `.`, 2 follows `..`, and higher ones come from the
//! metadata service. Positions stay valid as entries are added and removed, and no listed entry is older than its
//! pass. The only state between requests is the bound on the pass (`listings`).

use super::calls::{Calls, unexpected};
use super::common::Common;
use super::directory_locks::DirectoryLocks;
use super::replies::{Naming, Replies};
use crate::cache::{Cache, Place};
use crate::callers::{Callers, SystemCall};
use crate::device::{Answer, DirectoryBuffer, Listed, OpenHints, Reply};
use crate::listings::{Listing, Listings};
use crate::{errno, pool};
use holdfast_client::{Call, ClientError, Reply as Answered};
use holdfast_types::InodeId;
use holdfast_wire::namespace::{DirectoryEntry, FileKind};
use rustix::io::Errno;
use std::sync::Arc;

/// Position after `.`.
const AFTER_SELF: u64 = 1;
/// Position after `..`.
pub(super) const AFTER_PARENT: u64 = 2;
/// The most entries fetched by one call.
pub(super) const ENTRIES_MAX: u32 = 10_000;

/// Marks the handles through which the kernel caches entries. Handles are request ids, which are even.
const CACHES: u64 = 1;

/// The arguments of READDIR and READDIRPLUS.
#[derive(Clone, Copy)]
pub(super) struct DirectoryRead {
    pub inode: InodeId,
    pub handle: u64,
    pub offset: u64,
    pub size: u32,
    pub plus: bool,
}

/// Serves the requests on open directories.
pub(super) struct Directories {
    cache: Arc<Cache>,
    calls: Arc<Calls>,
    replies: Arc<Replies>,
    locks: Arc<DirectoryLocks>,
    listings: Listings,
}

impl Directories {
    pub fn new(common: &Common, locks: &Arc<DirectoryLocks>) -> Arc<Self> {
        Arc::new(Self {
            cache: common.cache.clone(),
            calls: common.calls.clone(),
            replies: Replies::new(common),
            locks: locks.clone(),
            listings: Listings::default(),
        })
    }

    /// A removed directory can still be opened as `.`, but not by its file handle. The kernel resolves that without a
    /// lookup while it has the inode, and has just refreshed the attributes.
    pub fn open(self: &Arc<Self>, reply: Reply, inode: InodeId, flags: u32) {
        if self.locks.is_own(flags, reply.pid()) {
            let handle = reply.unique();
            return reply.finish(Ok(Answer::Opened(handle, OpenHints { keep_pages: true, ..OpenHints::default() })));
        }
        if self.cache.known().last_of(inode).is_none() {
            let this = self.clone();
            let is_cached = self.cache.listings().open(inode).keep_pages;
            let admit = move |reply, is_observed| this.answer_opened(reply, inode, is_observed);
            return self.locks.open(reply, inode, flags, is_cached, Box::new(admit));
        }
        let this = self.clone();
        pool::run(move || {
            if Callers::host().is_in(reply.pid(), SystemCall::OpenByHandle) == Ok(true) {
                reply.error(Errno::STALE)
            } else {
                this.answer_opened(reply, inode, false)
            }
        });
    }

    fn answer_opened(&self, reply: Reply, inode: InodeId, is_observed: bool) {
        let mut hints = self.cache.listings().open(inode);
        hints.cache_listing &= !is_observed;
        // Request ids are never reused, even across a worker restart.
        let handle = if hints.cache_listing { reply.unique() | CACHES } else { reply.unique() };
        reply.finish(Ok(Answer::Opened(handle, hints)));
    }

    pub fn release(&self, reply: Reply, inode: InodeId, handle: u64) {
        self.listings.remove(handle);
        self.locks.release(inode, handle & !CACHES);
        reply.done();
    }

    pub fn fsync(&self, reply: Reply, inode: InodeId, handle: u64, data_only: bool) {
        self.locks.used(inode, handle & !CACHES);
        self.calls.ask_done(reply, Call::Fsync { inode, handle: None, data_only });
    }

    pub fn read(self: &Arc<Self>, reply: Reply, read: DirectoryRead) {
        // Position 0 begins a new pass: rewinddir(3).
        if let Some(listing) = self.listings.get(read.handle).filter(|_| read.offset != 0) {
            return self.list(reply, read, listing);
        }
        self.locks.used(read.inode, read.handle & !CACHES);
        let this = self.clone();
        self.calls.ask_all(reply, Call::GetAttributes { inode: read.inode }, move |reply, result| match result {
            Ok(Answered::Attributes(directory)) => {
                if read.handle & CACHES != 0 && read.offset == 0 {
                    this.replies.pass().lists(&directory);
                }
                this.list(reply, read, Listing::new(read.offset, directory.size));
            }
            Ok(_) => unexpected(reply),
            Err(error) => reply.error(errno_of_listing(&error)),
        });
    }

    fn list(self: &Arc<Self>, reply: Reply, read: DirectoryRead, listing: Listing) {
        let DirectoryRead { inode, offset, size, plus, .. } = read;
        let buffer = DirectoryBuffer::new(size, plus);
        if offset >= AFTER_PARENT && listing.ends_at(offset) {
            return self.send_entries(reply, read, buffer, true);
        }
        let after = if offset <= AFTER_PARENT { 0 } else { offset };
        let limit = buffer.capacity().min(ENTRIES_MAX);
        let call = Call::ReadDirectory { inode, after, limit, plus };
        let this = self.clone();
        self.calls.ask_all(reply, call, move |reply, result| match result {
            Ok(Answered::Directory { entries, parent, .. }) => {
                this.answer_directory(reply, buffer, read, listing, parent, entries);
            }
            Ok(_) => unexpected(reply),
            Err(error) => reply.error(errno_of_listing(&error)),
        });
    }

    fn answer_directory(
        &self,
        reply: Reply,
        mut buffer: DirectoryBuffer,
        read: DirectoryRead,
        mut listing: Listing,
        parent: InodeId,
        entries: Vec<DirectoryEntry>,
    ) {
        let DirectoryRead { inode, handle, offset, .. } = read;
        if !add_dots(&mut buffer, read, parent) {
            self.listings.put(handle, listing);
            return self.send_entries(reply, read, buffer, false);
        }
        let pass = self.replies.pass();
        let mut is_end = offset >= AFTER_PARENT;
        for entry in entries {
            let Some(further) = listing.with(entry.cookie) else { break };
            let place = Place { parent: inode, name: entry.name };
            let name = place.name.as_bytes();
            let attributes =
                entry.attributes.filter(|file| buffer.is_plus() && self.cache.files().may_skip_pages(file));
            let looked_up = attributes.map(|file| self.replies.entry(&pass, &reply, Naming::UnderLock, &place, *file));
            let listed =
                Listed { name, inode: entry.inode, kind: entry.kind, cookie: entry.cookie, entry: looked_up.as_ref() };
            if !buffer.add(&listed) {
                if looked_up.is_some() {
                    self.replies.forgotten(entry.inode, 1);
                }
                break;
            }
            listing = further;
            is_end = false;
        }
        self.listings.put(handle, listing);
        self.send_entries(reply, read, buffer, is_end);
    }

    /// `is_end`: the buffer is empty, which tells the kernel that the listing is complete.
    fn send_entries(&self, reply: Reply, read: DirectoryRead, buffer: DirectoryBuffer, is_end: bool) {
        let answer = move || reply.finish(Ok(Answer::Directory(buffer)));
        if read.handle & CACHES == 0 {
            answer()
        } else {
            self.cache.listings().after_listing(read.inode, is_end, answer)
        }
    }
}

/// Adds `.` and `..`, unless the read begins after them. Returns whether they fit.
pub(super) fn add_dots(buffer: &mut DirectoryBuffer, read: DirectoryRead, parent: InodeId) -> bool {
    let dots = [(&b"."[..], read.inode, AFTER_SELF), (&b".."[..], parent, AFTER_PARENT)];
    let mut due = dots.into_iter().filter(|(_, _, cookie)| *cookie > read.offset);
    due.all(|(name, inode, cookie)| buffer.add(&Listed { name, inode, kind: FileKind::Directory, cookie, entry: None }))
}

/// A directory that another host removed after it was opened gives `ENOENT`, as after a local removal. readdir(3)
/// treats that as the end.
fn errno_of_listing(error: &ClientError) -> Errno {
    match errno::of_client(error) {
        Errno::STALE => Errno::NOENT,
        other => other,
    }
}
