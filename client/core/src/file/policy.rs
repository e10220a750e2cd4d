//! Decides what one file does next: which bytes to flush, and when to commit its size or reserve more.

use super::mode::{Backlog, Mode};
use super::open::Record;
use super::queue::Change;
use super::size::Commit;
use super::space::blocks;
use super::state::File;
use holdfast_types::limits::{CHUNK_BYTES, FILE_BYTES_MAX};
use holdfast_types::size::MIB;
use holdfast_types::{Instant, check};
use holdfast_wire::chunk::ByteRange;
use holdfast_wire::namespace::{SetAttributes, SizeCommit};
use std::time::Duration;

/// The most that a growing file reserves beyond its end.
const RESERVE_BYTES: u64 = 64 * MIB;
/// The least growth for which an open file commits its size early. By eye: a few flushes.
const COMMIT_BYTES_MIN: u64 = 4 * MIB;
/// The most dirty segments that one search looks at.
const SEARCH_MAX: usize = 256;

/// Deadlines are rounded down to this fraction of the write-back delay, so that many files share one step.
const DEADLINES_PER_DELAY: u64 = 32;

/// The next metadata operation.
pub(crate) enum Step {
    Refresh,
    Change(Change),
    /// A commit that releases the reservation before the file is extended, so that nothing has to be trimmed.
    Release,
    FailAppends,
    Reserve {
        bound: u64,
        least: u64,
    },
    Claim,
    CheckRaced,
    Commit,
    Append,
}

/// What the dirty bytes that are due wait for.
#[derive(Default)]
pub(crate) struct Awaited {
    pub trim: bool,
    pub claim: bool,
}

/// The circumstances of one file at one moment.
pub(crate) struct Policy {
    pub now: Instant,
    pub writeback_delay: Duration,
    /// The service recovers its size if the session ends.
    pub defers_size: bool,
    /// Its own lease is a delegation, which ends with the last writer's close.
    pub is_delegation: bool,
    /// A close may be sent now.
    pub may_close: bool,
    /// Files are to release their unused reservations.
    pub is_reclaiming: bool,
    /// This file waits for that.
    pub is_refused: bool,
    pub is_limited: bool,
    /// Files are to commit their sizes early, which releases their retained bytes.
    pub retains_much: bool,
    /// The most that it may reserve beyond its need.
    pub spare_bytes: u64,
}

impl Policy {
    /// Whether the write-back delay does not apply to a file.
    fn is_hurried(&self, file: &File) -> bool {
        // The space of such a file is freed by its close, which follows its writes.
        let is_closed_orphan = file.base().links == 0 && !file.open.is_open();
        file.mode() != Mode::Buffered || self.is_reclaiming || is_closed_orphan
    }

    /// Whether a file has a reason to flush other than a full block.
    pub fn is_pressing(&self, file: &File) -> bool {
        let is_due = |(number, since, _)| number <= file.data.hurried_to() || self.due(since) <= self.now;
        self.is_hurried(file) || !file.syncs().is_empty() || file.data.dirty().oldest().is_some_and(is_due)
    }

    /// When the write-back delay that began at `since` ends.
    fn due(&self, since: Instant) -> Instant {
        let at = (since + self.writeback_delay).0;
        Instant(at - at % (self.writeback_delay.as_nanos() as u64 / DEADLINES_PER_DELAY).max(1))
    }

    /// Picks the next operation of a file that has none in flight. The first rule that applies wins: those that make
    /// the attributes right come first, then those that calls wait for, and then those that let writes go on.
    pub fn next_step(&self, file: &mut File) -> Option<Step> {
        // These requests could overtake a close. The mount would then take the reservation in their answer for its own,
        // although the close has released it, and could never commit what it writes there.
        if check!(
            "a refresh or a truncate waits for a close",
            file.open.is_closing() && (file.fresh.needs_refresh() || file.queue.has_data_change())
        ) {
            return None;
        }
        // Every rule below decides by the attributes. A change is also ordered with the writes before it, which were
        // made without a lease and may have met another host's truncate.
        let is_stale = !file.is_gone() && !file.fresh.covers_all();
        if file.fresh.needs_refresh()
            || check!("a change waits for fresh attributes", is_stale && file.queue.next_change().is_some())
        {
            return Some(Step::Refresh);
        }
        // A call waits for each change, and reads and writes wait for a change of the data. But the service must know
        // of writes beyond the size before a truncate, or it would not remove them.
        let awaits_race = |change: &Change| change.touches_data() && !file.is_gone() && file.data.has_race();
        if file.queue.next_change().is_some_and(|change| !awaits_race(change)) {
            return self.next_change(file);
        }
        // Nothing can be committed or reserved any more, and only appends may still wait.
        if file.is_gone() {
            return Some(Step::FailAppends);
        }
        // An `fallocate`, or a write that has survived a truncate, extends the file. A commit needs a reservation.
        if check!("a surviving write waits for a reservation", file.data.surviving_end() > file.limit()) {
            return Some(self.reserve(file, file.data.surviving_end()));
        }
        file.size.extend(file.data.take_surviving_end());
        // The size to commit is unknown until storage has said which writes have survived.
        if check!("a commit waits for writes that raced a truncate", !file.data.raced().is_empty()) {
            // Storage would refuse a write that arrives after the mount's own purge of its generation.
            let awaits_write = file.data.in_flight().any(|flush| flush.generation < file.base().generation);
            return (!awaits_write).then_some(Step::CheckRaced);
        }
        // This change has waited for the race, which is settled now.
        if file.queue.next_change().is_some() {
            return self.next_change(file);
        }
        // Syncs and other hosts wait for a commit. A stream keeps asking for reservations, which must not postpone it.
        if self.is_commit_due(file) {
            return Some(Step::Commit);
        }
        // Dirty bytes cannot be flushed beyond the reservation. After a refusal, the file waits for the reclaim.
        let end = file.block_view().reservable(file.data.dirty().end());
        if (end > file.limit() && !self.is_refused) || self.nears_limit(file, end) {
            return Some(self.reserve(file, end));
        }
        // A reservation pays only for the gapless tail. The other dirty blocks need a claim.
        if self.is_claim_due(file, is_stale) {
            return Some(Step::Claim);
        }
        // The answers to the three requests above have the attributes too, so this one is needed only without them.
        if check!("a write waits for fresh attributes", is_stale) {
            return Some(Step::Refresh);
        }
        // On a contended file, the last appends are committed and their reservation is released first. Other hosts
        // get their turn in between.
        let may_append = !file.mode().is_through() || !file.size.is_reserved();
        (file.queue.has_appends() && may_append && file.mode().places_appends()).then_some(Step::Append)
    }

    fn next_change(&self, file: &mut File) -> Option<Step> {
        let change = file.queue.next_change()?;
        if check!("a truncate waits for flushes", change.touches_data() && file.data.is_flushing()) {
            return None;
        }
        // The service would replace this time if it had to recover the length.
        if matches!(change, Change::Set { set: SetAttributes { size: None, mtime: Some(_), .. }, .. })
            && !file.mode().is_through()
        {
            if file.data.is_flushing() {
                return None;
            }
            let has_grown = !file.data.has_race() && self.committable(file) > file.base().size;
            if check!("a modification time waits for the size", has_grown) {
                return Some(Step::Commit);
            }
        }
        // The service compares the new size with the committed one.
        let grows = matches!(change, Change::Set { set: SetAttributes { size: Some(size), .. }, .. }
            if *size >= file.length() || file.would_mark_sparse(*size));
        if grows && self.may_release(file) { Some(Step::Release) } else { file.queue.pop().map(Step::Change) }
    }

    // ---- size commits ----

    fn is_commit_due(&self, file: &File) -> bool {
        self.is_commit_awaited(file)
            || file.overwrites_privileged()
            || self.is_growth_overdue(file)
            || self.commit_frees_buffer(file)
            || (file.data.is_clean() && self.is_last_commit_due(file))
    }

    /// Whether a sync has its writes stored, and now waits only for the size.
    fn is_commit_awaited(&self, file: &File) -> bool {
        let durable = file.data.durable_below();
        file.syncs().iter().any(|sync| sync.target < durable && file.awaits_commit(sync, self.defers_size))
    }

    /// Whether the file has grown, and its new size has been deferred for as long as it may be.
    fn is_growth_overdue(&self, file: &File) -> bool {
        let is_overdue = file.size_due(Duration::ZERO).is_some_and(|since| self.due(since) <= self.now);
        is_overdue && self.committable(file) > file.base().size
    }

    /// Whether the buffer retains many stored bytes, and a commit would free enough of them to be worth its request.
    fn commit_frees_buffer(&self, file: &File) -> bool {
        let is_finished = !file.open.has_writers() && file.data.is_clean();
        let growth_min = if is_finished { 1 } else { COMMIT_BYTES_MIN };
        self.retains_much && self.committable(file) >= file.base().size + growth_min
    }

    /// Whether a file whose writes are all stored commits them now, or gives up its reservation. A mount that may go
    /// on buffering waits until the file is idle, since another write would need both again.
    fn is_last_commit_due(&self, file: &File) -> bool {
        let is_due = |since| self.due(since) <= self.now;
        // A close releases the reservation by itself.
        let is_closed = !file.open.is_open();
        let closes =
            self.may_close && is_closed && file.open.record() != Record::No && file.backlog() >= Backlog::Reservation;
        let must_release = file.size.is_reserved() && (!closes || file.mode().is_leaving());
        if self.is_hurried(file) {
            return file.needs_commit(false) || must_release;
        }
        // Another host may be about to read a new file, so its size leaves with its close.
        if is_closed && file.open.first_close().is_some() && file.has_grown() {
            return true;
        }
        let is_idle = is_closed && is_due(file.open.closed_at());
        (must_release && (self.ends_delegation(file) || is_idle))
            || (file.needs_commit(false) && is_due(file.size.written_at()))
    }

    fn ends_delegation(&self, file: &File) -> bool {
        self.is_delegation && file.open.has_only_readers()
    }

    fn committable(&self, file: &File) -> u64 {
        let is_overdue = file.size_due(2 * self.writeback_delay).is_some_and(|at| at <= self.now);
        let size = file.size.committable(file.data.first_gap(file.base().size), is_overdue);
        // After a failed flush, the rest of an append never follows.
        if file.data.is_clean() { size } else { file.append_ends.whole_within(size) }
    }

    /// Whether a commit leaves none of this mount's bytes beyond the size.
    fn may_release(&self, file: &File) -> bool {
        let size = if file.mode().is_through() { file.size.uncommitted_end() } else { file.stored_end() };
        // Other hosts wait for the end of a contended file, so overwrites in flight do not delay the release.
        let is_settled = file.data.is_clean() || (file.mode().is_through() && file.data.end() <= file.base().size);
        file.size.is_reserved() && is_settled && !file.data.reaches_beyond(size)
    }

    /// `runs_ahead` is an injected bug.
    pub fn begin_commit(&self, file: &mut File, must_release: bool, runs_ahead: bool) -> (SizeCommit, Commit) {
        let is_done =
            !file.open.is_open() || self.ends_delegation(file) || self.is_reclaiming || file.mode().is_leaving();
        let release = must_release || ((file.mode().is_through() || is_done) && self.may_release(file));
        // The size covers the writes that a sync waits for, but no part of an append that is still in flight.
        let durable = file.data.durable_below();
        let synced = file.syncs().iter().filter(|sync| sync.target < durable).map(|sync| sync.end);
        let within = synced.fold(self.committable(file), u64::max);
        if file.open.first_close().is_some() && within < file.stored_end() {
            // Under a delegation, the service recovers no length once the file has a size.
            file.size.forget_mark();
        }
        // Without a lease, another host may have truncated the file since `base`.
        let least = if file.mode().is_through() { 0 } else { file.base().size };
        file.begin_commit(release, within, if runs_ahead { file.length() } else { least })
    }

    // ---- size reservations ----

    /// A claim also refreshes the attributes. What looks like a gap in outdated ones may be another host's data.
    fn is_claim_due(&self, file: &File, is_stale: bool) -> bool {
        let is_due =
            file.block_view().is_claim_due() || (file.mode().is_through() && file.block_view().has_unclaimed());
        is_due && !self.is_refused && (!is_stale || file.base().allocation().is_mapped())
    }

    fn nears_limit(&self, file: &File, end: u64) -> bool {
        let known = file.limit().max(file.size.requested().bound);
        !file.mode().is_through()
            && !self.is_reclaiming
            && file.size.is_reserved()
            && end > file.base().size
            && end + (RESERVE_BYTES / 4).min(known / 2).min(self.headroom(file, end) / 2) > known
            && file.limit() < FILE_BYTES_MAX
    }

    /// A file reserves twice its size, because most stay small and a removal must sweep the whole reservation. It takes
    /// at least a chunk more, except under a size limit, which many small files would exhaust.
    fn headroom(&self, file: &File, end: u64) -> u64 {
        if file.mode().is_through() || self.is_reclaiming || !file.open.has_writers() {
            return 0;
        }
        let least = if self.is_limited { blocks(end) - end } else { CHUNK_BYTES };
        let prepaid = file.block_view().tail().saturating_sub(end);
        end.clamp(least, RESERVE_BYTES).min(self.spare_bytes.saturating_add(prepaid))
    }

    fn reserve(&self, file: &File, end: u64) -> Step {
        Step::Reserve { bound: (end + self.headroom(file, end)).min(FILE_BYTES_MAX), least: end }
    }

    // ---- flushes ----

    /// Whether a flush tells storage where the file ends, so that the service can recover the size. Under a delegation,
    /// the service does that only for an empty file. It also advances the modification time then, which it must not do if
    /// a program has set that since the last write.
    pub fn marks_end(&self, file: &File, range: ByteRange) -> bool {
        let is_first_content = file.stored_end() == 0 && range == ByteRange::new(0, file.length());
        let is_closing = || file.syncs().iter().any(|sync| file.open.is_first_close(sync.caller));
        let is_recoverable = self.defers_size || (self.is_delegation && is_first_content && is_closing());
        // A recovery would not clear the set-id bits.
        is_recoverable
            && !file.size.attributes().clear_set_ids
            && !check!("no end is marked after a time is set", file.size.attributes().mtime.is_none())
    }

    /// The next range to flush, and what others wait for. `is_urgent`: the write-back delay does not apply.
    /// It begins at `floor` or above.
    pub fn next_flush(
        &self,
        file: &File,
        request_bytes: u64,
        floor: u64,
        is_urgent: bool,
    ) -> (Option<(u64, u64)>, Awaited) {
        if file.holds_back_flushes()
            || check!("an overwrite waits until set-id bits are cleared", file.overwrites_privileged())
        {
            return (None, Awaited::default());
        }
        let dirty = file.data.dirty();
        let limit = file.flush_limit();
        let is_urgent = is_urgent || self.is_hurried(file);
        let target = file.syncs().iter().map(|sync| sync.target).fold(file.data.hurried_to(), u64::max);
        // A full block waits for its reservation. Only a range that is due is cut at the limit.
        let full = dirty.full_blocks().take(SEARCH_MAX).map(|start| (start, start + request_bytes));
        let blocks = file.block_view();
        let is_unclaimed = |start, end| blocks.holds_back(ByteRange::new(start, end));
        let full = full.filter(|(start, end)| file.fresh.covers_all() && (*end <= limit || is_unclaimed(*start, *end)));
        let is_due = |(number, since, _): &(u64, Instant, u64)| *number <= target || self.due(*since) <= self.now;
        let oldest = || dirty.by_age().take(SEARCH_MAX).take_while(|(number, ..)| file.fresh.covers(*number, *number));
        let run =
            |(.., at): (u64, Instant, u64)| dirty.run_around(at, |oldest, newest| file.fresh.covers(oldest, newest));
        // A stream always has full blocks, which must not keep an older part of a block from its sync.
        let due = oldest().take_while(is_due).filter_map(run);
        let early = oldest().take_while(|_| is_urgent).skip_while(is_due).filter_map(run);
        let mut awaited = Awaited::default();
        let claimed = due.chain(full).chain(early).filter(|(start, end)| {
            let waits = is_unclaimed(*start, *end);
            awaited.claim |= waits;
            !waits
        });
        // Without a lease, another host's write could land between the two parts of a cut range.
        let may_cut = !file.mode().is_through() || self.is_refused;
        let whole = claimed.filter(|(_, end)| *end <= limit || may_cut);
        let found = whole.map(|(start, end)| (start.max(floor), end.min(limit))).find(|(start, end)| {
            awaited.trim |= check!("a write waits for a trim", *end > file.trim_from());
            *end <= file.trim_from() && start < end && !file.data.overlaps_in_flight(*start, *end)
        });
        (found, awaited)
    }

    /// The next deadline of a file that buffers. What is overdue waits for an event, which triggers another look.
    pub fn next_deadline(&self, file: &File) -> Option<Instant> {
        let written = file.data.dirty().oldest().map(|(_, since, _)| since);
        let flushed = (file.data.is_clean() && file.needs_commit(false)).then(|| file.size.written_at());
        let closed = (!file.open.is_open() && file.size.is_reserved()).then(|| file.open.closed_at());
        let delayed = [written, flushed, closed, file.size_due(Duration::ZERO)].into_iter().flatten();
        let deadlines = delayed.map(|since| self.due(since)).chain(file.size_due(2 * self.writeback_delay));
        deadlines.filter(|at| *at > self.now && !file.mode().is_through()).min()
    }
}
