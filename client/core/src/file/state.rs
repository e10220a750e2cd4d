//! One file that is open, dirty or being changed: the service's attributes, and the transitions that span its parts.

use super::append_ends::AppendEnds;
use super::append_run::AppendRun;
use super::blocks::{BlockView, Blocks};
use super::confirmed::SettledAt;
use super::freshness::Freshness;
use super::losses::FileLosses;
use super::mode::{Backlog, Mode};
use super::open::{OpenState, Poll, Record};
use super::pages::Pages;
use super::queue::{Change, Op, OpQueue, Sync, Then};
use super::retained::Retained;
use super::size::{Commit, SizeState, WriteAttributes};
use super::streak::WriteStreak;
use super::turn::FileTurn;
use super::write_backs::WriteBacks;
use super::writeback::{Flush, WriteBack};
use crate::call::{CallId, Caller, HandleId, Reply};
use crate::error::ClientError;
use crate::lease::Cover;
use bytes::Bytes;
use holdfast_types::limits::BLOCK_BYTES;
use holdfast_types::{Generation, InodeId, Instant, LogIndex, Sequence, Timestamp, check};
use holdfast_wire::async_ops::empty;
use holdfast_wire::chunk::ByteRange;
use holdfast_wire::namespace::{
    AccessTime, Attributes, FileKind, Mutation, NamespaceError, Outcome, SetAttributes, SizeCommit, Staged,
    without_set_ids,
};
use holdfast_wire::open::Access;
use std::time::Duration;

pub(crate) struct File {
    pub open: OpenState,
    pub data: WriteBack,
    pub retained: Retained,
    pub size: SizeState,
    pub append_ends: AppendEnds,
    pub run: AppendRun,
    pub blocks: Blocks,
    pub queue: OpQueue,
    pub fresh: Freshness,
    pub losses: FileLosses,
    pub settled_at: SettledAt,
    pub poll: Poll,
    pub streak: WriteStreak,
    pub turn: FileTurn,
    pub write_backs: WriteBacks,
    /// The service's last word, and the index at which it held.
    base: Attributes,
    base_at: LogIndex,
    /// A mount-wide number that rises whenever `base` is refreshed.
    version: u64,
    syncs: Vec<Sync>,
    /// The inode no longer exists.
    is_gone: bool,
    mode: Mode,
    /// `base` shows an asynchronous truncation that is not committed.
    is_truncating: bool,
    timer: Option<Instant>,
}

impl File {
    pub(super) fn new(
        base: Attributes,
        base_at: LogIndex,
        version: u64,
        cover: Cover,
        request_bytes: u64,
        now: Instant,
    ) -> Self {
        Self {
            open: OpenState::new(now),
            data: WriteBack::new(request_bytes),
            retained: Retained::default(),
            size: SizeState::new(now),
            append_ends: AppendEnds::default(),
            run: AppendRun::default(),
            blocks: Blocks::default(),
            queue: OpQueue::default(),
            fresh: Freshness::default(),
            losses: FileLosses::default(),
            settled_at: SettledAt::default(),
            poll: Poll::new(now),
            streak: WriteStreak::default(),
            turn: FileTurn::default(),
            write_backs: WriteBacks::default(),
            base,
            base_at,
            version,
            syncs: Vec::new(),
            is_gone: false,
            mode: Mode::new(cover),
            is_truncating: false,
            timer: None,
        }
    }

    pub fn inode(&self) -> InodeId {
        self.base.inode
    }

    pub fn base(&self) -> &Attributes {
        &self.base
    }

    pub fn base_at(&self) -> LogIndex {
        self.base_at
    }

    pub fn version(&self) -> u64 {
        self.version
    }

    pub fn is_gone(&self) -> bool {
        self.is_gone
    }

    pub fn mode(&self) -> Mode {
        self.mode
    }

    /// Whether it is open and the service does not know.
    pub fn is_unrecorded(&self) -> bool {
        self.open.is_open() && self.open.record() != Record::Yes && !self.is_gone
    }

    pub fn backlog(&self) -> Backlog {
        if !self.is_gone
            && (self.fresh.needs_refresh() || self.queue.current() == Some(Op::Refresh))
            && self.mode.is_recovering()
        {
            Backlog::Refresh
        } else if !self.is_gone && self.data.has_contended() {
            Backlog::Contended
        } else if !self.queue.is_idle() || !self.data.is_clean() || self.needs_commit(false) {
            Backlog::Changes
        } else if self.queue.has_appends() {
            Backlog::Appends
        } else if self.open.is_closing() {
            Backlog::Close
        } else if self.size.is_reserved() {
            Backlog::Reservation
        } else {
            Backlog::Nothing
        }
    }

    /// Whether reads and writes must wait: the mode is changing, or the length is about to.
    pub fn is_blocked(&self) -> bool {
        !self.mode.is_steady() || self.queue.has_data_change()
    }

    /// Whether any data, or the size that covers it, is not safe yet.
    pub fn has_unsafe_data(&self) -> bool {
        !self.data.is_clean() || self.needs_commit(true)
    }

    /// Whether other hosts find all its data if the session ends now. With `defers_size`, the service recovers sizes.
    pub fn outlives_session(&self, defers_size: bool) -> bool {
        let has_size = !self.needs_commit(true) || (defers_size && self.is_size_recoverable());
        // A truncation in flight has dropped the writes that it replaces.
        self.data.is_clean() && has_size && !self.queue.is_changing_data()
    }

    /// Whether its data must be stored even if it loses its last name. A host that is out of reach may have it open,
    /// and the service keeps it for that host without telling this mount.
    pub fn must_outlive_removal(&self) -> bool {
        self.has_unsafe_data() && !self.open.is_unshared()
    }

    /// Whether no program can read it any more, on any host.
    pub fn is_unreadable(&self) -> bool {
        self.is_gone || (self.base.links == 0 && !self.open.is_open() && self.open.is_unshared())
    }

    /// Whether a sync of the mount waits for it. What `fsync` has covered is durable even if its size is uncommitted.
    pub fn is_unsynced(&self) -> bool {
        self.data.synced_below() <= self.data.last_number() && (!self.data.is_clean() || self.needs_commit(false))
    }

    // ---- sizes ----

    /// The size that local callers see.
    pub fn length(&self) -> u64 {
        self.stored_end().max(self.data.end())
    }

    /// Storage has no acknowledged bytes beyond this.
    pub fn stored_end(&self) -> u64 {
        self.base.size.max(self.size.uncommitted_end())
    }

    /// No byte at or above this was sent to storage since the size was committed.
    pub(super) fn sent_end(&self) -> u64 {
        self.size.uncommitted_end().max(self.data.in_flight().next_back().map_or(0, |flush| flush.end))
    }

    pub fn block_view(&self) -> BlockView<'_> {
        self.blocks.view(&self.base, self.sent_end())
    }

    /// Bytes from here on belong to a truncate that storage has yet to carry out.
    pub fn trim_from(&self) -> u64 {
        self.base.trim_from.unwrap_or(u64::MAX)
    }

    pub fn has_grown(&self) -> bool {
        self.size.uncommitted_end() > self.base.size
    }

    /// Whether the service would take a truncation to `size` for the file's first hole, only because the writes below
    /// that size are not committed yet.
    pub fn would_mark_sparse(&self, size: u64) -> bool {
        let has_holes = self.base.sparse || self.size.attributes().sparse;
        !has_holes && self.base.size < size && size <= self.length()
    }

    /// Whether a change of the size or the modification time must wait until the writes so far are stored. An overwrite
    /// must not follow the commit of its time. And in a file that counts as sparse, `fsck` and a metadata restore take
    /// missing bytes for holes.
    pub fn holds_back(&self, set: &SetAttributes) -> bool {
        let unstored =
            self.data.dirty().start_above(0).into_iter().chain(self.data.in_flight().map(|flush| flush.start));
        let Some(lowest) = unstored.min().filter(|_| set.size.is_some() || set.mtime.is_some()) else { return false };
        lowest < self.stored_end().min(set.size.unwrap_or(u64::MAX))
            || set.size.is_some_and(|size| self.would_mark_sparse(size))
    }

    /// How far bytes may be sent. An answer may show a reservation that was released since.
    pub fn limit(&self) -> u64 {
        let is_reserved = self.size.is_reserved() && self.queue.current() != Some(Op::Commit { release: true });
        let kept = if let Some(Op::Claim { keep: Some(keep) }) = self.queue.current() { keep } else { u64::MAX };
        self.base.size.max(if is_reserved { self.base.size_bound.min(kept) } else { 0 })
    }

    /// As [`Self::limit`], but not within an append of a turn. The rest of that could be refused.
    pub fn flush_limit(&self) -> u64 {
        self.append_ends.whole_within(self.limit())
    }

    /// Whether a stored write counts: not if another session has truncated the file since.
    fn counts(&self, generation: Generation, end: u64) -> bool {
        generation == self.base.generation && end <= self.base.size.max(self.base.size_bound)
    }

    /// Whether the service recovers the size from storage if the session ends.
    pub(super) fn is_size_recoverable(&self) -> bool {
        self.size.is_recoverable(&self.base) && !self.data.has_unconfirmed() && !self.data.has_race()
    }

    /// The size that other hosts see if the session ends now.
    pub fn surviving_size(&self) -> u64 {
        if self.is_size_recoverable() { self.size.uncommitted_end() } else { self.base.size }
    }

    /// The most bytes that are lost if the session ends now, including durable ones beyond the surviving size.
    pub fn unsafe_bytes(&self) -> u64 {
        self.data.volatile_bytes() + self.size.uncommitted_end().saturating_sub(self.surviving_size())
    }

    /// Whether a truncation is answered, and its commit is not.
    pub(super) fn is_truncating(&self) -> bool {
        self.is_truncating
    }

    /// Whether the mount still has every byte that is lost if the session ends now.
    pub fn is_replayable(&self) -> bool {
        self.retained.is_complete_above(self.surviving_size())
    }

    pub fn needs_commit(&self, data_only: bool) -> bool {
        let has_attributes = !data_only && self.size.attributes() != WriteAttributes::default();
        !self.is_gone && (self.has_grown() || self.data.has_unconfirmed() || self.data.has_race() || has_attributes)
    }

    /// The deadline for a size commit. Without it, a file that is written without a pause would never get one.
    pub(super) fn size_due(&self, delay: Duration) -> Option<Instant> {
        self.size.grown_since(&self.base).filter(|_| !self.is_gone).map(|since| since + delay)
    }

    /// Adds the local writes to the service's attributes.
    pub fn show(&self, shown: &mut Attributes) {
        shown.size = shown.size.max(self.length());
        self.size.show(shown);
        self.block_view().show(shown);
    }

    /// Returns whether a timer for this time is needed.
    pub fn set_timer(&mut self, at: Instant) -> bool {
        let is_earlier = self.timer.is_none_or(|set| at < set);
        self.timer = if is_earlier { Some(at) } else { self.timer };
        is_earlier
    }

    pub fn on_timer(&mut self) {
        self.timer = None;
    }

    // ---- the service's attributes ----

    /// Takes newer attributes. Returns whether they are of another generation, or `None` if they are older.
    pub(super) fn update(&mut self, attributes: &Attributes, at: LogIndex, versions: &mut u64) -> Option<bool> {
        if at < self.base_at || self.is_truncating {
            return None;
        }
        if at > self.base_at || *attributes != self.base {
            *versions += 1;
            self.version = *versions;
        }
        let is_resized = !(self.base.size..=self.length()).contains(&attributes.size);
        if self.mode.is_through() && !self.queue.is_changing_data() && is_resized {
            self.turn.on_resized_elsewhere();
        }
        let generation = self.base.generation;
        self.blocks.on_update(&self.base, attributes, self.data.dirty());
        self.base = attributes.clone();
        self.base_at = at;
        if !self.counts(generation, self.size.uncommitted_end()) {
            // A truncate has taken the reservation, and the bytes with it.
            self.size.drop_end();
        }
        Some(generation != attributes.generation)
    }

    /// Takes what an asynchronous link or change of attributes sets.
    pub fn on_async_set(&mut self, set: &Attributes) {
        let Attributes { mode, uid, gid, atime, mtime, ctime, links, xattrs, .. } = *set;
        self.base = Attributes { mode, uid, gid, atime, mtime, ctime, links, xattrs, ..self.base.clone() };
    }

    pub fn on_xattr_set(&mut self) {
        self.base.xattrs = true;
    }

    pub fn on_accessed(&mut self, time: &AccessTime) {
        if self.base.ctime == time.ctime {
            self.base.atime = self.base.atime.max(time.atime);
        }
    }

    pub fn on_gone(&mut self) {
        self.is_gone = true;
        self.data.discard();
        self.blocks.forget(&self.base, self.data.dirty());
        self.size.set_reserved(false);
        self.size.drop_all();
    }

    // ---- leases ----

    /// Takes the mode as far as the lease and the outstanding work allow.
    pub fn follow(&mut self, cover: Cover) {
        self.mode = self.next_mode(cover);
    }

    pub fn next_mode(&self, cover: Cover) -> Mode {
        self.mode.next(cover, self.backlog())
    }

    /// Another host may have changed the file. Reads and writes wait for a refresh.
    pub fn distrust(&mut self) {
        if !self.is_gone {
            self.fresh.invalidate();
            self.mode = self.mode.distrusted();
        }
    }

    /// The file is as a previous worker or session has left it, and the mount has its leases back.
    pub fn on_restored(&mut self, cover: Cover) {
        self.mode = Mode::restored(cover);
        // What was restored takes a number, so that a sync waits for its commit and not for that of every later write.
        self.data.next_number();
        if check!("a new worker distrusts a file's attributes") {
            self.distrust();
        }
    }

    /// The mount got a lease that excludes other writers. Until then, another host may have truncated the file.
    pub fn on_granted(&mut self, cover: Cover, is_new: bool, at: Option<LogIndex>) {
        if check!(
            "a new lease makes a file's attributes suspect",
            is_new && at.is_none_or(|at| self.backlog() < Backlog::Reservation || self.base_at < at)
        ) {
            self.distrust();
        }
        if is_new {
            self.blocks.forget(&self.base, self.data.dirty());
        }
        self.size.forget_mark();
        self.open.on_granted(at);
        self.follow(cover);
    }

    /// Whether appends wait for a reservation, and nothing else is under way or in doubt.
    pub fn has_only_appends(&self) -> bool {
        let is_at_rest = self.data.is_clean() && !self.needs_commit(false) && self.queue.next_change().is_none();
        self.mode == Mode::Through && self.fresh.is_current() && is_at_rest && self.open.has_writers() && !self.is_gone
    }

    /// The mount got a turn at the end of the file, together with its attributes.
    pub fn on_turn_granted(&mut self, cover: Cover) {
        self.blocks.forget(&self.base, self.data.dirty());
        self.follow(cover);
    }

    pub fn on_volume_granted(&mut self, cover: Cover) {
        self.open.stop_relying_on_record();
        self.turn.on_ended();
        self.on_granted(cover, true, None);
    }

    /// The release of its lease is sent. Returns the open that it reports.
    pub fn on_release(&mut self, now: Instant) -> Option<Access> {
        self.follow(Cover::Releasing);
        self.poll.restart(now);
        self.append_ends = AppendEnds::default();
        self.turn.on_ended();
        self.size.forget_mark();
        self.open.report()
    }

    /// A full close also releases the reservation.
    pub fn begin_close(&mut self, keep_reading: bool) -> Mutation {
        self.open.begin_close(keep_reading);
        if !keep_reading {
            self.size.set_reserved(false);
            self.base.size_bound = 0;
        }
        Mutation::Close { inode: self.inode(), keep_reading }
    }

    // ---- writing ----

    /// Buffers a write and returns its number.
    pub fn write(&mut self, offset: u64, data: Bytes, by: WriteAttributes, now: Instant) -> u64 {
        let is_through = self.mode.is_through();
        let was_synced = is_through && !self.is_unsynced();
        let number = self.data.next_number();
        if was_synced {
            self.data.on_synced(number);
        }
        let leaves_hole = !self.base.sparse && offset > self.length().next_multiple_of(BLOCK_BYTES);
        let has_set_ids = self.base.kind == FileKind::File && without_set_ids(self.base.mode) != self.base.mode;
        if is_through {
            self.blocks.forget(&self.base, self.data.dirty());
        }
        self.insert(offset, data, number, now);
        self.size.on_write(by.mtime.unwrap_or(self.mtime()), by.clear_set_ids && has_set_ids, leaves_hole, now);
        number
    }

    pub(super) fn insert(&mut self, offset: u64, data: Bytes, number: u64, since: Instant) {
        self.blocks.on_write(&self.base, ByteRange::new(offset, offset + data.len() as u64));
        self.data.insert(offset, data, number, since);
    }

    /// Drops dirty bytes that can never be stored.
    pub fn drop_dirty(&mut self, range: ByteRange) {
        self.data.drop_dirty(range.start, range.end);
        self.blocks.on_dropped(&self.base, self.data.dirty(), range);
    }

    fn mtime(&self) -> Timestamp {
        self.size.attributes().mtime.unwrap_or(self.base.mtime)
    }

    pub fn set_write_time(&mut self, mtime: Timestamp, now: Instant) {
        if !self.is_gone && self.mtime() != mtime {
            // It takes a number so that a sync waits for it.
            self.data.next_number();
            self.size.on_write(mtime, false, false, now);
        }
    }

    /// Zeroes a range in the buffer, and returns the number of that change.
    pub fn zero(&mut self, start: u64, end: u64, stamp: Timestamp, now: Instant) -> u64 {
        let length = self.length();
        let replaced = self.data.cut(start, end);
        self.blocks.on_dropped(&self.base, self.data.dirty(), ByteRange::new(start, end));
        if self.length() < length {
            // One byte keeps the file's end in place. A sync that waited for the replaced write waits for it instead.
            let (number, since) = replaced.unwrap_or((self.data.next_number(), now));
            self.insert(length - 1, Bytes::from_static(&[0]), number, since);
        }
        self.retained.cut(start, end);
        let stored_end = self.size.uncommitted_end();
        if self.has_grown() && start < stored_end && stored_end <= end {
            // A replay must reach the same length.
            self.retained.push(stored_end - 1, Bytes::from_static(&[0]));
        }
        self.size.on_zero(&self.base, stamp, now);
        self.open.on_sent(u64::MAX);
        self.data.next_number()
    }

    /// Takes a dirty range out to send it. With `marks_end`, storage learns the size if no byte below is missing.
    pub fn take_flush(&mut self, start: u64, end: u64, cache_epoch: u64, marks_end: bool) -> Flush {
        let flush = self.data.take(start, end, self.base.generation);
        let size = self.base.size;
        self.blocks.on_sent(&self.base, ByteRange::new(start, end));
        self.open.on_sent(self.data.last_number());
        let is_last = marks_end
            && end > size
            && self.data.dirty().start_above(size).is_none_or(|dirty| dirty >= end)
            && self.data.in_flight_above(size).is_none_or(|other| other >= start);
        Flush { cache_epoch, is_last, ..flush }
    }

    /// A flush is durable. `is_cacheable`: a lease has covered it throughout.
    pub fn on_flushed(&mut self, flush: Flush, is_cacheable: bool, pages: &mut Pages) {
        if self.is_gone {
            return;
        }
        let counts = self.counts(flush.generation, flush.end);
        if counts {
            self.size.on_stored(&self.base, flush.start, flush.end, flush.since);
            for (at, piece) in flush.slices(self.base.size, u64::MAX) {
                self.retained.push(at, piece);
            }
        }
        if counts && flush.is_last && flush.sequence.is_none() {
            self.size.on_marked(flush.end);
        }
        if counts && is_cacheable && flush.sequence.is_none() {
            for (at, piece) in flush.slices(0, u64::MAX) {
                let length = piece.len() as u64;
                pages.insert(self.inode(), at, piece, length);
            }
        } else {
            pages.remove(self.inode(), flush.start, flush.end);
        }
        if flush.sequence.is_some() {
            self.data.push_unconfirmed(flush);
        }
    }

    /// Storage has said whether a raced write survived. Returns the number of its oldest part.
    pub fn on_checked(&mut self, sequence: Sequence, survived: bool) -> Option<u64> {
        self.queue.finish_part();
        self.data.resolve(sequence, survived, self.base.generation)
    }

    /// The previous worker has stored bytes up to `end`.
    pub fn restore_stored(&mut self, generation: Generation, end: u64) {
        if self.counts(generation, end) {
            self.size.extend(end);
            self.retained.add_missing(end);
        }
    }

    // ---- syncs ----

    pub fn syncs(&self) -> &[Sync] {
        &self.syncs
    }

    /// The writes that wait for bytes of a range.
    pub fn writers_of(&self, range: ByteRange) -> impl Iterator<Item = CallId> + '_ {
        self.syncs.iter().filter_map(move |sync| match sync.then {
            Then::Reply(Reply::Written { offset, length }) => {
                sync.caller.call().filter(|_| offset < range.end && range.start < offset + u64::from(length))
            }
            _ => None,
        })
    }

    /// Makes a call wait for all writes so far.
    pub fn await_writes(&mut self, caller: impl Into<Caller>, data_only: bool, then: Then) {
        self.await_sync(caller, self.data.last_number(), data_only, None, then);
    }

    pub fn await_sync(
        &mut self,
        caller: impl Into<Caller>,
        target: u64,
        data_only: bool,
        handle: Option<HandleId>,
        then: Then,
    ) {
        let end = self.length().max(self.data.surviving_end());
        self.syncs.push(Sync { caller: caller.into(), target, data_only, ends_with_grant: false, end, handle, then });
    }

    /// Makes a call wait until the volume's limit can no longer refuse the writes so far.
    pub fn await_grant(&mut self, id: CallId, then: Then) {
        let target = self.data.last_number();
        let end = self.length();
        self.syncs.push(Sync {
            caller: id.into(),
            target,
            data_only: true,
            ends_with_grant: true,
            end,
            handle: None,
            then,
        });
    }

    /// Takes out those calls whose wait is over. Their writes count as acknowledged.
    pub fn take_granted_syncs(&mut self) -> Vec<Sync> {
        if !self.syncs.iter().any(|sync| sync.ends_with_grant) || self.block_view().has_unclaimed() {
            return Vec::new();
        }
        let limit = self.limit();
        let granted = self.take_syncs(|sync| sync.ends_with_grant && sync.end <= limit);
        for sync in &granted {
            self.losses.acknowledge(sync.target);
        }
        granted
    }

    /// Whether a sync waits for a size commit. With `defers_size` it need not if the service can recover the size. The
    /// service then takes the time of the recovery as the mtime.
    pub(super) fn awaits_commit(&self, sync: &Sync, defers_size: bool) -> bool {
        let WriteAttributes { mtime, clear_set_ids, sparse } = self.size.attributes();
        // A sync of the mount precedes an unmount, or other hosts' access.
        let may_defer = (defers_size || self.open.is_first_close(sync.caller)) && !matches!(sync.then, Then::SyncAll);
        let is_recoverable =
            !clear_set_ids && !sparse && (sync.data_only || mtime.is_some()) && self.is_size_recoverable();
        !(may_defer && is_recoverable)
            && self.needs_commit(sync.data_only)
            && (self.size.committed_to() < sync.target || sync.target == 0)
    }

    pub fn take_finished_syncs(&mut self, defers_size: bool) -> Vec<Sync> {
        if self.syncs.is_empty() || self.queue.is_changing_data() || self.queue.is_about_to_free() {
            return Vec::new();
        }
        let durable = self.data.durable_below();
        let mut syncs = std::mem::take(&mut self.syncs);
        let is_done = |sync: &mut Sync| sync.target < durable && !self.awaits_commit(sync, defers_size);
        let done: Vec<Sync> = syncs.extract_if(.., is_done).collect();
        self.syncs = syncs;
        for sync in done.iter().filter(|sync| !sync.data_only) {
            self.data.on_synced(sync.target);
        }
        done
    }

    pub fn take_syncs(&mut self, fails: impl Fn(&Sync) -> bool) -> Vec<Sync> {
        self.syncs.extract_if(.., |sync| fails(sync)).collect()
    }

    // ---- metadata operations ----

    pub fn begin_refresh(&mut self) {
        self.queue.begin(Op::Refresh);
        self.fresh.begin_refresh();
    }

    /// `is_leased`: no other host can hold a reservation.
    pub fn on_refreshed(&mut self, is_leased: bool) {
        self.fresh.on_answer();
        if is_leased && self.base.size_bound > 0 {
            // The previous worker obtained it.
            self.hold_reservation();
        }
        self.data.begin_confirm(u64::MAX);
        self.data.confirm(&self.base);
    }

    /// Commits the durable bytes below `within`, and a size of at least `least`.
    pub(super) fn begin_commit(&mut self, release: bool, within: u64, least: u64) -> (SizeCommit, Commit) {
        let end = self.size.uncommitted_end();
        let WriteAttributes { clear_set_ids, sparse, .. } = self.size.attributes();
        let size = end.min(within).max(least);
        let mtime = match self.size.attributes().mtime {
            // The time of a write is committed only after its bytes. A host that sees the file before them, perhaps
            // after a fence, must see another time once they are there.
            Some(newest) if holdfast_types::check!("a time is committed after its bytes", !self.data.is_clean()) => {
                Timestamp::from_nanos(newest.as_nanos() - 1)
            }
            _ => self.mtime(),
        };
        let generation = self.base.generation;
        self.queue.begin(Op::Commit { release });
        // The service has only a commit of overwrites take the file as the writes that wait for fresh attributes must.
        if size <= self.base.size && self.size.attributes().mtime.is_some() {
            self.fresh.on_request();
        }
        self.data.begin_confirm(if within < end { within } else { u64::MAX });
        let commit = Commit { covers: self.data.durable_below() - 1, size, mtime, clear_set_ids, sparse };
        let sparse = if self.base.allocation().is_mapped() { !self.blocks.take_uncounted() } else { sparse };
        (SizeCommit { inode: self.inode(), generation, size, mtime, release, clear_set_ids, sparse }, commit)
    }

    /// Returns the error with which writes were lost.
    pub fn on_committed(
        &mut self,
        commit: &Commit,
        result: Result<Outcome, ClientError>,
        now: Instant,
    ) -> Option<ClientError> {
        let is_stale = matches!(result, Err(ClientError::Namespace(NamespaceError::Stale)));
        if self.queue.finish() == Some(Op::Commit { release: true }) && !is_stale {
            self.size.set_reserved(false);
        }
        match result {
            Ok(outcome) => {
                self.fresh.on_answer();
                let raced = outcome.attributes().next().and_then(|attributes| self.data.confirm(attributes));
                self.size.on_committed(
                    commit,
                    raced.map_or(commit.covers, |number| commit.covers.min(number - 1)),
                    now,
                );
                // The end that was stored in a new generation does not depend on the writes to an older one.
                if self.data.raced().iter().any(|flush| flush.generation == self.base.generation) {
                    self.size.drop_end();
                }
                None
            }
            // Another host has truncated the file. The refresh tells which writes went with that.
            Err(_) if is_stale && self.data.has_unconfirmed() => {
                self.size.drop_end();
                self.fresh.invalidate();
                None
            }
            Err(ClientError::Namespace(NamespaceError::NotFound | NamespaceError::Stale)) => {
                let is_loss = self.has_grown() && !self.mode.is_through() && self.open.is_open();
                self.size.drop_all();
                self.fresh.invalidate();
                is_loss.then_some(ClientError::Stale)
            }
            Err(error) => {
                self.size.drop_all();
                Some(error)
            }
        }
    }

    pub fn begin_reserve(&mut self, bound: u64, least: u64) -> Mutation {
        self.queue.begin(Op::Reserve);
        self.fresh.on_request();
        self.size.on_request(bound, least);
        Mutation::Reserve { inode: self.inode(), generation: self.base.generation, bound, least }
    }

    /// The service has granted a reservation. A late answer does not count if the inode is gone.
    pub fn hold_reservation(&mut self) {
        self.size.set_reserved(!self.is_gone);
    }

    /// An asynchronous create has brought a reservation.
    pub fn on_created_with(&mut self, bound: u64) {
        self.base.size_bound = bound;
        self.hold_reservation();
    }

    /// Whether the truncation to zero that has begun may be committed later. The old content must be at rest.
    pub fn may_defer_truncation(&self) -> bool {
        let is_fresh = self.mode == Mode::Buffered && self.fresh.is_current();
        let is_trimming = self.base.trim_from.is_some() || self.queue.awaits_trim();
        let is_extended = self.data.has_race() || self.queue.has_appends();
        // A sync that waits for the dropped writes must not end while the old content could return.
        let is_awaited = !self.syncs.is_empty();
        // A crash must not return to a state that no `close` saw. With a synchronous truncation, `close` waits.
        let has_old_content = self.stored_end() > 0 && !self.open.has_unclosed_change();
        self.open.has_writers()
            && has_old_content
            && is_fresh
            && !(self.is_gone || is_trimming || is_extended || is_awaited)
    }

    /// A truncation to zero is answered. Until it is committed, the file has no limit up to which it could flush.
    pub fn on_async_truncation(&mut self) {
        self.is_truncating = true;
        empty(&mut self.base);
        self.blocks.forget(&self.base, self.data.dirty());
    }

    /// That truncation was committed at `at`. With content, it has released the size reservation.
    pub fn on_truncation_committed(&mut self, at: LogIndex, has_content: bool) {
        self.is_truncating = false;
        self.base_at = self.base_at.max(at);
        if has_content {
            self.size.set_reserved(false);
        } else {
            // Only the service knows the new generation.
            self.fresh.invalidate();
        }
    }

    /// An asynchronous create or truncation has committed `pieces`, the writes up to `number`. With `pages`, they are
    /// cached.
    pub fn on_adopted(&mut self, staged: &Staged, number: u64, pieces: &[Bytes], mut pages: Option<&mut Pages>) {
        let size = staged.size;
        staged.show(&mut self.base);
        if let Some(mtime) = staged.mtime {
            self.size.on_mtime_committed(mtime);
        }
        self.open.expose();
        // Later writes may lie anywhere among its bytes, so all of them are then flushed again.
        if number == self.data.last_number() {
            self.data.drop_dirty(0, size);
            self.data.unjournal(0, size);
            let mut at = 0;
            for piece in pieces {
                let length = piece.len() as u64;
                if let Some(pages) = &mut pages {
                    pages.insert(self.base.inode, at, piece.clone(), length);
                }
                at += length;
            }
        }
        self.blocks.forget(&self.base, self.data.dirty());
    }

    /// Another host has truncated the file, which ends the reservation.
    pub fn lose_reservation(&mut self) {
        self.size.set_reserved(false);
        self.fresh.invalidate();
    }

    pub(super) fn begin_set(&mut self, set: &SetAttributes) {
        self.queue.begin(if set.size.is_some() {
            Op::Change { left: 1 }
        } else {
            Op::Set { mode: set.mode.is_some() }
        });
        self.size.on_set(set.size, set.mtime.is_some());
        if let Some(size) = set.size {
            for sync in &mut self.syncs {
                sync.end = sync.end.min(size);
            }
            self.run.on_other_change();
            self.open.expose();
            self.data.truncate(size);
            self.retained.cut(size, u64::MAX);
            self.blocks.on_truncate(&self.base, self.data.dirty(), size);
        }
    }

    pub fn on_set(&mut self, is_ok: bool) {
        self.blocks.on_set(&self.base, is_ok);
        match self.queue.finish().filter(|_| is_ok) {
            Some(Op::Set { mode: true }) => self.size.on_mode_set(),
            Some(Op::Change { .. }) => {
                self.open.on_sent(u64::MAX);
                // The new size covers the stored bytes below it, and removes the others.
                self.size.drop_end();
                if self.base.size_bound > 0 {
                    self.hold_reservation();
                }
            }
            _ => {}
        }
    }

    /// Whether an asynchronous directory operation may overtake its own operations. `is_set`: that operation is a
    /// `setattr`, which may have taken the queue already.
    pub fn is_at_rest(&self, is_set: bool, delay: Duration, now: Instant) -> bool {
        // A program that keeps setting the times must not postpone the size commit for ever.
        let written = self.needs_commit(false).then_some(self.size.written_at());
        let since = [written, self.size_due(Duration::ZERO), self.data.dirty().oldest().map(|(_, since, _)| since)];
        let is_overdue = since.into_iter().flatten().any(|since| since + 2 * delay <= now);
        let is_fresh = self.mode == Mode::Buffered && self.fresh.is_current();
        let is_unrecorded = self.open.record() == Record::No && !self.open.is_closing();
        self.queue.current().is_none_or(|op| is_set && matches!(op, Op::Set { .. }))
            && (is_set || is_unrecorded)
            && is_fresh
            && !(is_overdue || self.is_gone || self.queue.awaits_trim() || self.data.has_race())
            && self.queue.next_change().is_none()
            && self.syncs.is_empty()
    }

    /// Whether dirty bytes wait for a change or a refresh that comes first.
    pub(super) fn holds_back_flushes(&self) -> bool {
        let is_changing = self.queue.is_changing_data() || self.queue.next_change().is_some_and(Change::touches_data);
        is_changing || self.is_gone || self.mode.is_recovering() || self.fresh.needs_refresh()
    }

    /// The write with this number has brought mapped pages that other hosts will use.
    pub fn add_write_back(&mut self, number: u64) {
        self.write_backs.add(number, self.length());
        self.data.keep_together();
    }

    /// Whether the kernel must not get these pages, because another host guards some. That concerns only writers.
    pub fn is_guarded(&self, pages: ByteRange) -> bool {
        self.open.has_writers() && self.turn.is_guarded(pages)
    }

    /// Whether some write-backs are dirty.
    pub fn has_write_backs(&self) -> bool {
        self.data.dirty().oldest().is_some_and(|(number, ..)| self.write_backs.reach(number))
    }

    /// Whether dirty bytes overwrite a file whose set-id bits they clear. A crash must not leave them with those bits,
    /// so a size commit goes first.
    pub(super) fn overwrites_privileged(&self) -> bool {
        self.size.attributes().clear_set_ids
            && self.data.dirty().start_above(0).is_some_and(|at| at < self.stored_end())
    }
}
