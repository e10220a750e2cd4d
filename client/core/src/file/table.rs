//! The files in use, their handles, their cached bytes and their reads in flight.
//!
//! Invariants:
//! * A handle keeps its file in the table. Cached bytes may outlive it.
//! * A new generation of a file drops its cached bytes, and outdates its fetches in flight.

use super::assembly::Content;
use super::closed::ClosedContent;
use super::confirmed::Confirmations;
use super::losses::MountLosses;
use super::pages::Pages;
use super::queue::{Sync, Then};
use super::reads::{Fetch, Read, ReadCall, Reads, UnsentFetch, View, WHOLE_BYTES};
use super::snapshot::Snapshots;
use super::state::File;
use super::streak::ClosedStreaks;
use super::stream::Stream;
use super::writeback::Flush;
use crate::call::{Call, CallId, HandleId, OpenMode, Reopened, Reply};
use crate::config::Config;
use crate::effect::Notice;
use crate::error::ClientError;
use crate::journal::{Journal, LostFile};
use crate::lease::{Cover, Leases};
use crate::sink::{Calls, Sink};
use bytes::Bytes;
use holdfast_types::size::KIB;
use holdfast_types::{InodeId, Instant, LogIndex};
use holdfast_wire::chunk::ByteRange;
use holdfast_wire::namespace::{Attributes, Staged};
use holdfast_wire::open::Access;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

/// The most files that one `fsync` flushes ahead, and the most dirty bytes of each. By eye.
const AHEAD_FILES_MAX: usize = 128;
const AHEAD_BYTES_MAX: u64 = 256 * KIB;
/// A smaller read from the kernel is taken for a random one. Its first read-ahead has this size.
const STREAMED_BYTES_MIN: u64 = 16 * KIB;

struct Handle {
    inode: InodeId,
    mode: OpenMode,
    stream: Stream,
    /// A descriptor of it was closed. A mapping may still use it.
    was_closed: bool,
}

pub(crate) struct Files {
    pub snapshots: Snapshots,
    pub confirmations: Confirmations,
    files: BTreeMap<InodeId, File>,
    handles: BTreeMap<HandleId, Handle>,
    pages: Pages,
    reads: Reads,
    /// Files that may have work to do before the step ends.
    touched: BTreeSet<InodeId>,
    /// The number of opens in flight, by inode. A close waits for them.
    opening: BTreeMap<InodeId, u32>,
    /// Files that were closed while creates were in flight. A create's answer may show an open that the close has
    /// ended.
    closed_during_create: BTreeSet<InodeId>,
    closed_streaks: ClosedStreaks,
    /// The file that [`Self::any_waits`] has found last.
    awaited: Cell<InodeId>,
    versions: u64,
    request_bytes: u64,
    /// The mount has its first map.
    counts_blocks: bool,
}

impl Files {
    pub fn new(config: &Config) -> Self {
        Self {
            snapshots: Snapshots::default(),
            confirmations: Confirmations::default(),
            files: BTreeMap::new(),
            handles: BTreeMap::new(),
            pages: Pages::new(config.read_cache_bytes),
            reads: Reads::new(config),
            touched: BTreeSet::new(),
            opening: BTreeMap::new(),
            closed_during_create: BTreeSet::new(),
            closed_streaks: ClosedStreaks::default(),
            awaited: Cell::new(InodeId(0)),
            versions: 0,
            request_bytes: config.request_bytes,
            counts_blocks: false,
        }
    }

    pub fn get(&self, inode: InodeId) -> Option<&File> {
        self.files.get(&inode)
    }

    pub fn get_mut(&mut self, inode: InodeId) -> Option<&mut File> {
        self.files.get_mut(&inode)
    }

    pub fn iter(&self) -> impl Iterator<Item = &File> + Clone {
        self.files.values()
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut File> {
        self.files.values_mut()
    }

    /// Whether any file holds up a drain. Each step of the drain asks, so the search begins where the last one has ended.
    pub fn any_waits(&self, waits: impl Fn(&File) -> bool) -> bool {
        let start = self.awaited.get();
        let mut files = self.files.range(start..).chain(self.files.range(..start));
        files.find(|(_, file)| waits(file)).inspect(|(inode, _)| self.awaited.set(**inode)).is_some()
    }

    pub fn is_open(&self, inode: InodeId) -> bool {
        self.get(inode).is_some_and(|file| file.open.is_open())
    }

    /// Whether a file is in use, and the rules of buffered writes are in force for it.
    pub fn buffers(&self, inode: InodeId) -> bool {
        self.get(inode).is_some_and(|file| !file.mode().is_through())
    }

    /// Has the modes of all files follow a change that concerns all leases.
    pub fn follow_all(&mut self, leases: &Leases) {
        for file in self.touch_all() {
            file.follow(leases.cover(file.inode()));
        }
    }

    /// Returns a file, and has the step look at it before it ends.
    pub fn touch(&mut self, inode: InodeId) -> Option<&mut File> {
        self.touched.insert(inode);
        self.files.get_mut(&inode)
    }

    pub fn touch_where(&mut self, matches: impl Fn(&File) -> bool) {
        self.touched.extend(self.files.values().filter(|file| matches(file)).map(File::inode));
    }

    pub fn touch_all(&mut self) -> impl Iterator<Item = &mut File> {
        self.touch_where(|_| true);
        self.iter_mut()
    }

    pub fn has_touched(&self) -> bool {
        !self.touched.is_empty()
    }

    pub fn next_touched(&mut self) -> Option<InodeId> {
        self.touched.pop_first().inspect(|inode| self.snapshots.mark(*inode))
    }

    /// Touches a file, and adds it if it is not in use yet.
    pub fn ensure(&mut self, base: &Attributes, at: LogIndex, cover: Cover, now: Instant) -> &mut File {
        self.touched.insert(base.inode);
        self.files.entry(base.inode).or_insert_with(|| {
            self.versions += 1;
            let mut file = File::new(base.clone(), at, self.versions, cover, self.request_bytes, now);
            file.streak = self.closed_streaks.take(base.inode, now);
            if self.counts_blocks {
                file.blocks.enable();
            }
            file
        })
    }

    /// A program that reopens a file to sync it is likely to do so with the files that it created next, as `initdb`
    /// does. Flushes the small ones now, so that they share round trips and disk syncs.
    pub fn flush_ahead_of_sync(&mut self, inode: InodeId) {
        let is_reopened =
            |file: &File| file.data.dirty().oldest().is_some_and(|(_, since, _)| since < file.open.opened_at());
        if !self.get(inode).is_some_and(is_reopened) {
            return;
        }
        let is_small =
            |file: &&mut File| !file.open.has_writers() && (1..=AHEAD_BYTES_MAX).contains(&file.data.dirty().bytes());
        let next = self.files.range_mut(inode..).skip(1).take(8 * AHEAD_FILES_MAX).map(|(_, file)| file);
        for file in next.filter(is_small).take(AHEAD_FILES_MAX) {
            file.data.hurry();
            self.touched.insert(file.inode());
        }
    }

    /// From now on, holes cost nothing.
    pub fn count_blocks(&mut self) {
        if !std::mem::replace(&mut self.counts_blocks, true) {
            for file in self.iter_mut() {
                file.blocks.enable();
            }
        }
    }

    pub fn remove(&mut self, inode: InodeId) {
        if let Some(file) = self.files.remove(&inode) {
            self.closed_streaks.put(inode, file.streak);
        }
    }

    /// Takes the service's attributes.
    pub fn update(&mut self, attributes: &Attributes, at: LogIndex) {
        let inode = attributes.inode;
        let Some(file) = self.files.get_mut(&inode) else { return };
        let Some(has_new_generation) = file.update(attributes, at, &mut self.versions) else { return };
        self.touched.insert(inode);
        if has_new_generation {
            self.pages.remove_file(inode);
            self.reads.overwritten(inode, 0, u64::MAX);
        }
    }

    /// Updates a file under a write lease from the name cache, which does not follow its reservations and trims on a
    /// shared volume. An outdated reservation would look like another host's truncate, and drop the uncommitted size.
    pub fn update_from_cache(&mut self, cached: Attributes, at: LogIndex) {
        if let Some(&Attributes { size_bound, trim_from, .. }) = self.get(cached.inode).map(File::base) {
            self.update(&Attributes { size_bound, trim_from, ..cached }, at);
        }
    }

    // ---- cached bytes ----

    /// Drops the cached bytes of a file, which need not be in use.
    pub fn uncache(&mut self, inode: InodeId) {
        self.pages.remove_file(inode);
    }

    /// The memory that cached bytes may take.
    #[cfg(test)]
    pub fn cached_bytes(&self) -> u64 {
        self.pages.weight()
    }

    pub fn uncache_all(&mut self) {
        self.pages.clear();
    }

    /// Drops the cached bytes that have not been used since the last call.
    pub fn uncache_unused(&mut self) {
        self.pages.trim();
    }

    /// The kernel has a range in its page cache, so the mount needs no copy. It keeps that of a small file, and of a
    /// file that is open for writing, whose pages the kernel may drop at each sync.
    pub fn on_paged(&mut self, inode: InodeId, start: u64, end: u64) {
        if !self.get(inode).is_some_and(|file| file.open.has_only_readers() && file.length() > WHOLE_BYTES) {
            return;
        }
        if end - start >= STREAMED_BYTES_MIN {
            self.pages.remove(inode, start, end);
        } else {
            // Each part of a cut segment would weigh as much as the whole.
            self.pages.remove_whole(inode, start, end);
        }
    }

    /// Keeps the cached bytes of an ended session: an injected bug.
    pub fn inherit_cache(&mut self, old: Self) {
        self.pages = old.pages;
    }

    /// Tells the reads in flight of a write. `number`: the write is acknowledged only once it is durable.
    pub fn on_written(&mut self, inode: InodeId, offset: u64, bytes: Bytes, number: Option<u64>) {
        let end = offset + bytes.len() as u64;
        self.reads.overwritten(inode, offset, end);
        if self.buffers(inode) {
            self.reads.replace(inode, offset, end, &Content::Bytes(offset, bytes), number);
        }
    }

    /// Drops the cached bytes of a zeroed range, and tells the reads in flight. `number` is as for a write.
    pub fn on_zeroed(&mut self, inode: InodeId, range: ByteRange, number: Option<u64>) {
        self.pages.remove(inode, range.start, range.end);
        self.reads.overwritten(inode, range.start, range.end);
        if self.buffers(inode) {
            self.reads.replace(inode, range.start, range.end, &Content::Zeros, number);
        }
    }

    /// Drops the cached bytes above a new size, and tells the reads in flight.
    pub fn on_truncated(&mut self, inode: InodeId, size: u64) {
        self.pages.remove(inode, size, u64::MAX);
        self.reads.overwritten(inode, size, u64::MAX);
        if self.buffers(inode) {
            self.reads.replace(inode, size, u64::MAX, &Content::Zeros, None);
        }
    }

    /// Storage has the bytes of a flush.
    pub fn on_flushed(&mut self, inode: InodeId, flush: Flush, is_cacheable: bool) {
        let Some(file) = self.files.get_mut(&inode) else { return };
        // A stream that has outgrown the cache would only evict everything else, and its own start too.
        let is_long_stream = flush.end - flush.start == self.request_bytes
            && flush.end > file.base().size
            && !self.pages.could_hold(flush.end);
        if is_long_stream && self.pages.could_hold(flush.start) {
            self.pages.remove_file(inode);
        }
        file.on_flushed(flush, is_cacheable && !is_long_stream, &mut self.pages);
    }

    /// Storage has refused a flush, of which it may have a part.
    pub fn on_flush_failed(&mut self, inode: InodeId, flush: &Flush) {
        self.pages.remove(inode, flush.start, flush.end);
    }

    /// An asynchronous operation has committed the staged content of a file.
    pub fn on_adopted(&mut self, inode: InodeId, staged: &Staged, content: &ClosedContent, is_cacheable: bool) {
        if let Some(file) = self.files.get_mut(&inode) {
            file.on_adopted(staged, content.number, &content.pieces, is_cacheable.then_some(&mut self.pages));
        }
    }

    // ---- reads ----

    /// Begins a read that ends at `end`, and reads ahead of it. Returns it if all its bytes are in memory.
    pub fn begin_read(&mut self, id: CallId, request: ReadCall, end: u64, view: View) -> Option<Read> {
        let open = self.handles.get_mut(&request.handle).expect("the caller has checked the handle");
        let file = self.files.get_mut(&open.inode).expect("a handle keeps its file");
        let done = self.reads.begin(id, request, end, file, view, &mut self.pages);
        if view.is_cached {
            let limits = self.reads.pace.on_read(request.handle, &open.stream);
            if open.stream.on_read(request.offset, end, done.is_none(), limits) {
                self.reads.read_ahead(file, view, &mut open.stream, &self.pages, end);
            }
        }
        done
    }

    /// Whether a file is not in use, its start is neither cached nor being fetched, and no damage of it is known.
    pub fn is_cold(&self, inode: InodeId) -> bool {
        !self.files.contains_key(&inode)
            && !self.pages.covers(inode, 0, 1)
            && !self.reads.is_fetching(inode)
            && !self.reads.may_be_damaged(inode, 0, u64::MAX)
    }

    /// Adds a fetch of all of a file that is not in use, and has this version in the name cache. Returns its number.
    pub fn prefetch(&mut self, file: &Attributes, view: View, version: u64) -> u64 {
        self.reads.prefetch(file, view, version)
    }

    /// The reads that wait for storage, and their fetches.
    pub fn reads(&self) -> &Reads {
        &self.reads
    }

    pub fn take_read(&mut self, number: u64) -> Option<Read> {
        self.reads.take(number)
    }

    /// Starts the waiting reads of some files again, so that none combines bytes from before and after this moment.
    pub fn restart_reads(&mut self, calls: &mut Calls, matches: impl Fn(InodeId) -> bool) {
        for read in self.reads.numbers_of(matches).into_iter().filter_map(|number| self.reads.take(number)) {
            self.touched.insert(read.inode);
            calls.restart(read.id, read.call());
        }
    }

    /// The fetches that the reads have added since the last call.
    pub fn take_unsent_fetches(&mut self) -> Vec<UnsentFetch> {
        self.reads.take_unsent()
    }

    pub fn fetch_mut(&mut self, number: u64) -> Option<&mut Fetch> {
        self.reads.fetch_mut(number)
    }

    /// A fetch has met a damaged block. The reads that want only a part of its range start again.
    pub fn on_fetch_damaged(&mut self, calls: &mut Calls, number: u64) {
        for read in self.reads.on_damaged(number) {
            calls.restart(read.id, read.call());
        }
    }

    /// Ends a fetch. Returns it with the reads that are now complete or, without `bytes`, have failed.
    pub fn end_fetch(&mut self, number: u64, bytes: Option<Bytes>, now: Instant) -> Option<(Fetch, Vec<u64>)> {
        self.reads.on_fetched(number, bytes, now)
    }

    /// Caches the bytes of an ended fetch that no write has outdated.
    pub fn cache_fetched(&mut self, fetch: Fetch) {
        fetch.cache(&mut self.pages);
    }

    // ---- handles ----

    pub fn handle(&self, handle: HandleId) -> Option<(InodeId, OpenMode)> {
        self.handles.get(&handle).map(|open| (open.inode, open.mode))
    }

    pub fn by_handle(&mut self, handle: HandleId) -> Option<(&mut File, OpenMode)> {
        let open = self.handles.get(&handle)?;
        Some((self.files.get_mut(&open.inode).expect("a handle keeps its file"), open.mode))
    }

    pub fn handles(&self) -> impl Iterator<Item = Reopened> {
        self.handles.iter().map(|(handle, open)| Reopened { handle: *handle, inode: open.inode, mode: open.mode })
    }

    /// Does nothing unless the file is in use.
    pub fn add_handle(&mut self, Reopened { handle, inode, mode }: Reopened, now: Instant) -> Option<&mut File> {
        let file = self.files.get_mut(&inode)?;
        if mode.write && !file.open.has_writers() {
            file.streak.on_first_writer(now);
        }
        file.open.add(mode.write, now);
        self.handles.insert(handle, Handle { inode, mode, stream: Stream::default(), was_closed: false });
        Some(file)
    }

    pub fn on_close(&mut self, handle: HandleId) {
        self.handles.entry(handle).and_modify(|open| open.was_closed = true);
    }

    /// Whether a call writes back what a program has stored to a mapping after its `close`. The program may never hear
    /// of a refusal, because `munmap` reports none, so these bytes count as acknowledged.
    pub fn is_store_after_close(&self, call: &Call) -> bool {
        let Call::Write { handle, from_cache: true, .. } = call else { return false };
        self.handles.get(handle).is_some_and(|open| open.was_closed)
    }

    pub fn remove_handle(&mut self, handle: HandleId, now: Instant) -> Result<(), ClientError> {
        let open = self.handles.remove(&handle).ok_or(ClientError::BadHandle)?;
        let file = self.touch(open.inode).expect("a handle keeps its file");
        file.open.remove(open.mode.write, now);
        if open.mode.write && !file.open.has_writers() {
            file.streak.on_last_writer_closed(now);
        }
        file.losses.forget(handle);
        Ok(())
    }

    pub fn begin_open(&mut self, inode: InodeId) {
        *self.opening.entry(inode).or_default() += 1;
    }

    pub fn end_open(&mut self, inode: InodeId) {
        let left = self.opening.remove(&inode).map_or(0, |count| count - 1);
        self.opening.extend((left > 0).then_some((inode, left)));
        self.touch(inode);
    }

    pub fn is_opening(&self, inode: InodeId) -> bool {
        self.opening.contains_key(&inode)
    }

    pub fn is_opening_any(&self) -> bool {
        !self.opening.is_empty()
    }

    pub fn on_close_during_create(&mut self, inode: InodeId) {
        self.closed_during_create.insert(inode);
    }

    pub fn take_close_during_create(&mut self, inode: InodeId) -> bool {
        self.closed_during_create.remove(&inode)
    }

    pub fn on_creates_done(&mut self) {
        self.closed_during_create.clear();
    }

    // ---- losses ----

    /// The writes from `number` on cannot be stored. Notes who must be told, and returns the syncs that fail now.
    pub fn lose(
        &mut self,
        inode: InodeId,
        number: u64,
        error: &ClientError,
        losses: &mut MountLosses,
        sink: &mut Sink,
    ) -> Option<Vec<Sync>> {
        let file = self.files.get_mut(&inode)?;
        let failed = file.take_syncs(|sync| sync.target >= number);
        // An interrupted caller hears nothing, and the caller of a sync of the mount need not be a user of this file.
        let pending = || failed.iter().filter(|sync| sink.calls.is_pending(sync.caller));
        // A read starts again, and reports nothing.
        let reporting = pending().filter(|sync| !matches!(sync.then, Then::Reply(Reply::Data(_))));
        let heard: Vec<&Sync> = reporting.filter(|sync| matches!(sync.then, Then::Reply(_) | Then::Grown)).collect();
        let is_synced = pending().any(|sync| matches!(sync.then, Then::SyncAll));
        let is_acknowledged = file.losses.is_acknowledged(number.max(file.data.synced_below()));
        let writers = self.handles.iter().filter(|(_, open)| is_acknowledged && open.inode == inode && open.mode.write);
        file.losses.add(error.clone(), !heard.is_empty(), writers.map(|(handle, _)| *handle));
        for handle in heard.iter().filter_map(|sync| sync.handle) {
            file.losses.forget(handle);
        }
        if !heard.is_empty() {
            losses.told(inode, &mut file.losses, &mut sink.journal);
        }
        // A stale file was removed or truncated on purpose.
        if is_acknowledged && *error != ClientError::Stale {
            losses.add(inode, &file.losses, error, is_synced, &mut sink.journal);
        }
        sink.notify(Notice::WriteLost { inode, error: error.clone(), is_acknowledged });
        Some(failed)
    }

    /// What is lost if the session ends now, without paths. `all_written`: include every file that is open for writing.
    pub fn lost(&mut self, all_written: bool) -> Vec<LostFile> {
        let loses = |file: &&mut File| file.unsafe_bytes() > 0 || (all_written && file.open.has_writers());
        let lost = self.files.values_mut().filter(|file| !file.is_gone()).filter(loses).map(|file| {
            let mut pieces: Vec<_> = file.data.in_flight_within(0, u64::MAX).collect();
            file.data.overlay_dirty(0, u64::MAX, |at, piece| pieces.push((at, piece)));
            LostFile { inode: file.inode(), path: None, size: file.length(), committed: file.surviving_size(), pieces }
        });
        lost.collect()
    }

    /// Journals what has changed in the files that this step has touched.
    pub fn journal(&mut self, journal: &mut Journal, leases: &Leases) {
        while let Some(inode) = self.snapshots.next_marked() {
            if journal.is_on() {
                self.snapshots.write(journal, leases, inode, self.files.get_mut(&inode));
            }
        }
    }

    /// See [`crate::invariants`].
    pub fn check(&self) {
        let mut opened: BTreeMap<InodeId, Access> = BTreeMap::new();
        for open in self.handles.values() {
            let access = opened.entry(open.inode).or_insert(Access::Read);
            *access = if open.mode.write { Access::Write } else { *access };
        }
        let open = self.iter().filter_map(|file| Some((file.inode(), file.open.access()?)));
        assert!(open.eq(opened), "the files count their handles");
    }
}
