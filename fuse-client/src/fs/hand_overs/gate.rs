//! The decisions of one file's hand-over: the order of its steps, which requests it holds back, and when it stops waiting.
//!
//! This module has no lock, thread or clock, so that a model can call it.

use crate::errand::Progress;
use std::ops::Range;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Stage {
    /// The hand-over waits for a thread, or for its next attempt.
    Open,
    DropsAll,
    AwaitsCalls,
    DropsFilled,
    /// The held requests are being passed on, and no later one may overtake them.
    Reopens,
}

/// What an attempt does next.
pub(super) enum Step {
    /// The kernel writes back and drops all pages.
    DropAll,
    /// A barrier waits for the inode's lock.
    AwaitCalls,
    /// The kernel drops the pages that the served writes have filled.
    DropFilled(Vec<Range<u64>>),
}

/// What the mount knows while its barrier waits.
#[derive(Clone, Copy)]
pub(super) struct BarrierWait {
    pub barrier: Progress,
    /// A write has arrived, and the client has yet to take it.
    pub is_serving: bool,
    /// The holder of the inode's lock has long been silent, while a read of the file waits for a guard.
    pub may_await_guard: bool,
    /// It has been silent for longer still, while a call waits for another file's turn.
    pub may_await_other_turn: bool,
    /// No write has arrived for as long as this attempt's patience.
    pub is_late: bool,
}

/// What the mount does while its barrier waits.
pub(super) enum AtBarrier {
    /// Any write that arrives belongs to a call of which none was served.
    Passed,
    /// The held writes belong to a call that has the lock for which the barrier waits.
    ServeWrites,
    /// The barrier is running, so the call of a held write may have begun before or after it.
    Poll,
    /// The call loses its file, and its next request must fail.
    Abandon,
    /// The call may be waiting for a held request.
    StartAgain,
    Wait,
}

/// A file that is being handed over, with its held reads `R` and writes `W`. All ranges are of whole pages.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Gate<R, W> {
    /// The number of the client's newest notice.
    pub number: u64,
    stage: Stage,
    /// The held reads, with the pages that they have locked.
    pub reads: Vec<(Range<u64>, R)>,
    pub writes: Vec<W>,
    /// What the writes have filled that were served in this attempt.
    filled: Vec<Range<u64>>,
}

impl<R, W> Gate<R, W> {
    pub fn new(number: u64) -> Self {
        Self { number, stage: Stage::Open, reads: Vec::new(), writes: Vec::new(), filled: Vec::new() }
    }

    // ---- requests ----

    /// Whether a read that fills pages must wait.
    pub fn holds_reads(&self) -> bool {
        self.stage != Stage::Open
    }

    /// Whether a program's write must wait.
    pub fn holds_writes(&self) -> bool {
        !matches!(self.stage, Stage::Open | Stage::DropsAll)
    }

    pub fn has_waiters(&self) -> bool {
        !self.reads.is_empty() || !self.writes.is_empty()
    }

    /// Records the pages that a served write has put into the cache.
    pub fn note_filled(&mut self, pages: Range<u64>) {
        match self.filled.last_mut() {
            _ if pages.is_empty() => {}
            Some(last) if last.end == pages.start => last.end = pages.end,
            Some(_) | None => self.filled.push(pages),
        }
    }

    // ---- steps ----

    /// Begins an attempt, or its next step. `None`: the kernel has given the file up.
    pub fn next_step(&mut self) -> Option<Step> {
        let (stage, step) = match self.stage {
            Stage::Open => {
                self.filled.clear();
                (Stage::DropsAll, Step::DropAll)
            }
            Stage::DropsAll => (Stage::AwaitsCalls, Step::AwaitCalls),
            Stage::AwaitsCalls => (Stage::DropsFilled, Step::DropFilled(std::mem::take(&mut self.filled))),
            Stage::DropsFilled | Stage::Reopens => return None,
        };
        self.stage = stage;
        Some(step)
    }

    /// The pages that a drop must leave out: those of the held reads, and the `awaited` ones, whose reads wait for a guard.
    pub fn locked_pages(&self, awaited: Vec<Range<u64>>) -> Vec<Range<u64>> {
        self.reads.iter().map(|(pages, _)| pages.clone()).chain(awaited).collect()
    }

    /// Whether a step must start again. One that holds nothing back would gain nothing from that.
    pub fn is_stuck(&self, is_late: bool) -> bool {
        is_late && self.has_waiters()
    }

    pub fn at_barrier(&self, wait: BarrierWait) -> AtBarrier {
        match (wait.barrier, self.writes.is_empty()) {
            (Progress::Done, _) => AtBarrier::Passed,
            (Progress::Blocked, false) => AtBarrier::ServeWrites,
            (Progress::Running, false) => AtBarrier::Poll,
            // Only a blocked barrier later shows that a request is of the same call. A request that is being served cannot
            // be failed any more, and could land in the next turn.
            (Progress::Blocked, true) if (wait.may_await_guard && !wait.is_serving) || wait.may_await_other_turn => {
                AtBarrier::Abandon
            }
            (_, true) if self.is_stuck(wait.is_late) => AtBarrier::StartAgain,
            (_, true) => AtBarrier::Wait,
        }
    }

    /// Ends an attempt. Requests are held until [`Self::open`].
    pub fn begin_reopening(&mut self) {
        self.stage = Stage::Reopens;
    }

    /// Lets requests pass until the next attempt.
    pub fn open(&mut self) {
        assert!(!self.has_waiters(), "a later request would overtake the held ones");
        self.stage = Stage::Open;
    }
}

/// The parts of `ranges` that are in none of the `holes`.
pub(in crate::fs) fn without(ranges: &[Range<u64>], holes: &[Range<u64>]) -> Vec<Range<u64>> {
    let mut rest = ranges.to_vec();
    for hole in holes {
        let sides = |range: Range<u64>| [range.start..range.end.min(hole.start), range.start.max(hole.end)..range.end];
        rest = rest.into_iter().flat_map(sides).filter(|side| !side.is_empty()).collect();
    }
    rest
}
