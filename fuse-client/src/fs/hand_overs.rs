//! Takes a file from the kernel before its lease passes to another host: no system call is then between two of its
//! requests, and no page of it is cached.
//!
//! | step | reads that fill pages | programs' writes |
//! | --- | --- | --- |
//! | 1. the kernel writes back and drops all pages | wait | go on |
//! | 2. a *barrier* waits for the inode's lock | wait | go on while the barrier is blocked, because their call has that lock |
//! | 3. the kernel drops the pages that those writes have filled | wait | wait |
//!
//! Write-backs and all other requests always go on. The kernel's locks decide the order:
//! * A waiting read has locked its pages, so a drop would block there. It also proves them absent, so the drop leaves them
//!   out. If the read arrives later, a new drop takes the place of the blocked one.
//! * A waiting write has locked its last page if that was absent, and the request does not say so. After step 1, only a
//!   write of a whole page can have made it present.
//!
//! Invariant: a hand-over that is stuck while it holds requests back serves them, and starts again. That breaks any cycle,
//! such as a write whose buffer is a mapping of the same file.

mod gate;
#[cfg(test)]
mod model;

pub(super) use gate::without;

use super::common::Common;
use super::pending_writes::{PendingWrite, PendingWrites};
use super::write_request::Write;
use crate::cache::Cache;
use crate::errand::{Errand, POLL, Progress};
use crate::pool;
use crate::volume::Volume;
use foldhash::HashMap;
use gate::{AtBarrier, BarrierWait, Step};
use holdfast_client::Call;
use holdfast_types::InodeId;
use parking_lot::{Condvar, Mutex, MutexGuard};
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The most files that are handed over at once. The release of the volume lease may ask for thousands.
const THREADS_MAX: usize = 32;
/// A step that makes no progress for this long, and holds requests back, starts again. The time doubles with each attempt.
const PATIENCE_MIN: Duration = Duration::from_millis(100);
/// The time that the served requests get before the next attempt.
const RETRY_PAUSE: Duration = Duration::from_millis(5);
/// A call that may have waited this long for another file's turn loses its own file, and its next request fails. The host
/// that has that turn may be waiting for this one.
const CALL_SILENCE_MAX: Duration = Duration::from_secs(5);

/// The same while a read of the file waits for a guard. The call may be waiting for that page, and the guard for this turn.
const GUARDED_SILENCE_MAX: Duration = Duration::from_secs(1);

/// The rest of a request.
type Resume = Box<dyn FnOnce() + Send>;

/// One request of a write call.
struct Piece {
    /// The pages that it has put into the cache.
    filled: Range<u64>,
    handle: u64,
    end: u64,
}

type Gate = gate::Gate<Resume, (Piece, Resume)>;

#[derive(Default)]
struct Table {
    gates: HashMap<InodeId, Gate>,
    queue: VecDeque<InodeId>,
    threads: usize,
    /// The handle and the end of each file's last write, whose call may go on.
    open_ends: HashMap<InodeId, (u64, u64)>,
    /// The barriers of the calls that have lost their files, and the offsets at which those would go on.
    abandoned: HashMap<InodeId, (Errand, u64)>,
}

impl Table {
    fn note_served(&mut self, inode: InodeId, piece: Piece) {
        self.open_ends.insert(inode, (piece.handle, piece.end));
        if let Some(gate) = self.gates.get_mut(&inode) {
            gate.note_filled(piece.filled);
        }
    }
}

type Locked<'a> = MutexGuard<'a, Table>;

/// The step has made no progress.
struct Stuck;

/// Carries out `Notice::HandOver`, and holds requests back meanwhile.
pub(super) struct HandOvers {
    volume: Arc<dyn Volume>,
    cache: Arc<Cache>,
    pending_writes: Arc<PendingWrites>,
    table: Mutex<Table>,
    /// A request is held, or an errand is done.
    changed: Condvar,
}

impl HandOvers {
    pub fn new(common: &Common) -> Arc<Self> {
        let (volume, cache) = (common.volume.clone(), common.cache.clone());
        Arc::new(Self {
            volume,
            cache,
            pending_writes: Arc::default(),
            table: Mutex::default(),
            changed: Condvar::new(),
        })
    }

    // ---- requests ----

    /// Calls `read` once a request may fill these bytes of the page cache. The cache must already know of the request.
    pub fn admit_read(&self, inode: InodeId, request: u64, bytes: Range<u64>, read: impl FnOnce() + Send + 'static) {
        let (writes, wanted) = (self.pending_writes.clone(), bytes.clone());
        self.admit_read_under(self.table.lock(), inode, bytes, move || writes.after(inode, request, wanted, read));
    }

    /// Records that an admitted read of these pages waits for another host's guard, so that no hand-over waits for it.
    pub fn set_aside(&self, inode: InodeId, pages: Range<u64>) {
        let _table = self.table.lock();
        self.cache.files().awaited_pages().add(inode, pages);
        self.changed.notify_all();
    }

    /// Admits such a read again.
    pub fn take_up(&self, inode: InodeId, pages: Range<u64>, read: impl FnOnce() + Send + 'static) {
        let table = self.table.lock();
        self.cache.files().awaited_pages().remove(inode, &pages);
        self.admit_read_under(table, inode, pages, read);
    }

    fn admit_read_under(
        &self,
        mut table: Locked<'_>,
        inode: InodeId,
        bytes: Range<u64>,
        read: impl FnOnce() + Send + 'static,
    ) {
        if let Some(gate) = table.gates.get_mut(&inode).filter(|gate| gate.holds_reads()) {
            gate.reads.push((pages_around(&bytes), Box::new(read)));
            self.changed.notify_all();
            return;
        }
        drop(table);
        read();
    }

    /// Records that a program's write has arrived, with the bytes that it has put into the page cache. This comes before
    /// [`Self::take_abandoned_call`], so that no call is abandoned in between.
    pub fn begin_write(&self, inode: InodeId, request: u64, cached: Range<u64>) -> PendingWrite {
        self.pending_writes.begin(inode, request, cached)
    }

    /// Calls `resume` once a program's write may go on.
    pub fn admit_write(&self, write: Write, resume: impl FnOnce(Write) + Send + 'static) {
        let inode = write.inode;
        let mut table = self.table.lock();
        let filled = if write.is_direct() { 0..0 } else { pages_within(&(write.offset..write.end())) };
        let is_held = table.gates.get(&inode).is_some_and(Gate::holds_writes);
        let piece = Piece { filled, handle: write.handle, end: write.end() };
        if is_held {
            gate(&mut table, inode).writes.push((piece, Box::new(move || resume(write))));
            self.changed.notify_all();
            return;
        }
        table.note_served(inode, piece);
        drop(table);
        resume(write);
    }

    /// Returns whether a program's write belongs to a call that has lost its file. Another host may have written in between.
    pub fn take_abandoned_call(&self, write: &Write) -> bool {
        let abandoned = self.table.lock().abandoned.remove(&write.inode);
        abandoned.is_some_and(|(barrier, offset)| offset == write.offset && barrier.progress() == Progress::Blocked)
    }

    /// Records that no call of a handle goes on.
    pub fn closed(&self, inode: InodeId, handle: u64) {
        let mut table = self.table.lock();
        if table.open_ends.get(&inode).is_some_and(|(writer, _)| *writer == handle) {
            table.open_ends.remove(&inode);
        }
    }

    // ---- hand-overs ----

    /// Starts a hand-over. One that is under way starts again, because it was for an earlier lease.
    pub fn begin(self: &Arc<Self>, inode: InodeId, number: u64) {
        let mut table = self.table.lock();
        if let Some(gate) = table.gates.get_mut(&inode) {
            gate.number = number;
            return;
        }
        table.gates.insert(inode, Gate::new(number));
        table.queue.push_back(inode);
        if table.threads < THREADS_MAX {
            table.threads += 1;
            drop(table);
            let this = self.clone();
            pool::run(move || this.work());
        }
    }

    fn work(self: &Arc<Self>) {
        let mut table = self.table.lock();
        while let Some(inode) = table.queue.pop_front() {
            self.hand_over(&mut table, inode);
        }
        table.threads -= 1;
    }

    fn hand_over(self: &Arc<Self>, table: &mut Locked<'_>, inode: InodeId) {
        let mut patience = PATIENCE_MIN;
        loop {
            let number = gate(table, inode).number;
            // Once the session is over, pages cannot be filled again, and programs would get SIGBUS.
            let is_over = MutexGuard::unlocked(table, || self.volume.is_over());
            let is_done = is_over || self.attempt(table, inode, patience).is_ok();
            if is_done {
                let call = Call::HandedOver { inode, number, has_waiters: gate(table, inode).has_waiters() };
                MutexGuard::unlocked(table, || self.volume.call(call, Box::new(drop)));
            }
            reopen(table, inode);
            if is_done && gate(table, inode).number == number {
                table.gates.remove(&inode);
                return;
            }
            tracing::debug!(%inode, is_done, "a hand-over starts again");
            patience = (2 * patience).min(2 * CALL_SILENCE_MAX);
            MutexGuard::unlocked(table, || std::thread::sleep(RETRY_PAUSE));
        }
    }

    fn attempt(self: &Arc<Self>, table: &mut Locked<'_>, inode: InodeId, patience: Duration) -> Result<(), Stuck> {
        while let Some(step) = gate(table, inode).next_step() {
            match step {
                Step::DropAll if !self.cache.files().has_pages(inode) => {}
                Step::DropAll => self.drop_pages(table, inode, std::slice::from_ref(&(0..u64::MAX)), patience)?,
                Step::AwaitCalls => self.await_calls(table, inode, patience)?,
                Step::DropFilled(filled) => self.drop_pages(table, inode, &filled, patience)?,
            }
        }
        Ok(())
    }

    /// Has the kernel write back and drop some pages.
    fn drop_pages(
        self: &Arc<Self>,
        table: &mut Locked<'_>,
        inode: InodeId,
        pages: &[Range<u64>],
        patience: Duration,
    ) -> Result<(), Stuck> {
        let deadline = Instant::now() + patience;
        loop {
            let locked = self.locked_pages(table, inode);
            let rest = without(pages, &locked);
            if rest.is_empty() {
                return Ok(());
            }
            let cache = self.cache.clone();
            let errand = self.start(table, move || cache.files().drop_ranges(inode, &rest));
            while !errand.is_done() && self.locked_pages(table, inode) == locked {
                if gate(table, inode).is_stuck(Instant::now() >= deadline) {
                    return Err(Stuck);
                }
                self.changed.wait_for(table, patience);
            }
            if errand.is_done() {
                return Ok(());
            }
        }
    }

    /// The pages of the reads that wait for this hand-over, or for another host's guard.
    fn locked_pages(&self, table: &mut Table, inode: InodeId) -> Vec<Range<u64>> {
        gate(table, inode).locked_pages(self.cache.files().awaited_pages().of(inode))
    }

    /// Waits until the writes that arrive belong to a call of which none was served.
    fn await_calls(self: &Arc<Self>, table: &mut Locked<'_>, inode: InodeId, patience: Duration) -> Result<(), Stuck> {
        let cache = self.cache.clone();
        let barrier =
            self.start(table, move || cache.kernel().into_iter().for_each(|kernel| kernel.await_write_calls(inode)));
        let (mut heard_at, mut unblocked_at) = (Instant::now(), Instant::now());
        loop {
            let wait = BarrierWait {
                barrier: barrier.progress(),
                is_serving: self.pending_writes.has(inode),
                may_await_guard: self.may_await_guard(table, inode, heard_at),
                may_await_other_turn: unblocked_at.elapsed() >= CALL_SILENCE_MAX,
                is_late: heard_at.elapsed() >= patience,
            };
            match gate(table, inode).at_barrier(wait) {
                AtBarrier::Passed => return Ok(()),
                AtBarrier::ServeWrites => {
                    serve_writes(table, inode);
                    (heard_at, unblocked_at) = (Instant::now(), Instant::now());
                }
                AtBarrier::Poll => _ = self.changed.wait_for(table, POLL),
                AtBarrier::Abandon => {
                    if let Some(&(_, offset)) = table.open_ends.get(&inode) {
                        table.abandoned.retain(|_, (barrier, _)| !barrier.is_done());
                        table.abandoned.insert(inode, (barrier, offset));
                    }
                    return Ok(());
                }
                AtBarrier::StartAgain => return Err(Stuck),
                AtBarrier::Wait => {
                    if self.changed.wait_for(table, PATIENCE_MIN).timed_out() || heard_at.elapsed() >= PATIENCE_MIN {
                        let may_be_cycle = || self.volume.may_await_other_turn(inode) && !self.volume.has_outage();
                        if !MutexGuard::unlocked(table, may_be_cycle) {
                            unblocked_at = Instant::now();
                        }
                    }
                }
            }
        }
    }

    /// Whether the holder of the inode's lock seems to wait for a guarded page. Any call that makes the kernel drop the file's
    /// pages does, such as a `chown` that finds a new size.
    fn may_await_guard(&self, table: &Table, inode: InodeId, heard_at: Instant) -> bool {
        let silence_max = if table.open_ends.contains_key(&inode) { GUARDED_SILENCE_MAX } else { PATIENCE_MIN };
        heard_at.elapsed() >= silence_max && !self.cache.files().awaited_pages().of(inode).is_empty()
    }

    /// Starts an errand whose end wakes the waiting threads.
    fn start(self: &Arc<Self>, table: &mut Locked<'_>, job: impl FnOnce() + Send + 'static) -> Errand {
        let this = self.clone();
        let wake = move || {
            let _table = this.table.lock();
            this.changed.notify_all();
        };
        MutexGuard::unlocked(table, || Errand::start(job, wake))
    }
}

fn gate(table: &mut Table, inode: InodeId) -> &mut Gate {
    table.gates.get_mut(&inode).expect("only its thread removes a gate")
}

fn serve_writes(table: &mut Locked<'_>, inode: InodeId) {
    for (piece, write) in std::mem::take(&mut gate(table, inode).writes) {
        table.note_served(inode, piece);
        MutexGuard::unlocked(table, write);
    }
}

/// Passes the held requests on. No later write overtakes them.
fn reopen(table: &mut Locked<'_>, inode: InodeId) {
    gate(table, inode).begin_reopening();
    while gate(table, inode).has_waiters() {
        serve_writes(table, inode);
        for (_, read) in std::mem::take(&mut gate(table, inode).reads) {
            MutexGuard::unlocked(table, read);
        }
    }
    gate(table, inode).open();
}

/// The pages that these bytes touch.
fn pages_around(bytes: &Range<u64>) -> Range<u64> {
    let page = rustix::param::page_size() as u64;
    bytes.start - bytes.start % page..bytes.end.next_multiple_of(page)
}

/// The pages that these bytes cover.
pub(super) fn pages_within(bytes: &Range<u64>) -> Range<u64> {
    let page = rustix::param::page_size() as u64;
    bytes.start.next_multiple_of(page)..bytes.end - bytes.end % page
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::prng::Prng;

    #[test]
    fn a_drop_leaves_out_exactly_the_locked_pages() {
        let mut prng = Prng::new(1);
        for _ in 0..1000 {
            let mut draw =
                || (0..prng.below(4)).map(|_| prng.below(20)).map(|start| start..start + 1 + start % 7).collect();
            let (ranges, holes): (Vec<_>, Vec<_>) = (draw(), draw());
            let rest = without(&ranges, &holes);
            for page in 0..30 {
                let is_in = |ranges: &[Range<u64>]| ranges.iter().any(|range| range.contains(&page));
                assert_eq!(is_in(&rest), is_in(&ranges) && !is_in(&holes), "{page} of {ranges:?} without {holes:?}");
            }
        }
    }

    #[test]
    fn a_write_fills_only_the_pages_that_it_covers() {
        let page = rustix::param::page_size() as u64;
        assert_eq!(pages_within(&(1..3 * page - 1)), page..2 * page);
        assert!(pages_within(&(1..page - 1)).is_empty());
        assert_eq!(pages_around(&(1..page + 1)), 0..2 * page);
    }
}
