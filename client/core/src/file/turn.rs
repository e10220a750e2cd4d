//! This mount's turn at one file: what it may do in the present one, and what it asks of the next.
//!
//! Other hosts' kernels learn of a write only from its commit. So a write in a turn waits for that commit, as one
//! without a lease would, until waiting costs more than it gives:
//!
//! | writes are buffered | because |
//! | --- | --- |
//! | in a contested turn beside other writers | the hosts' calls overlap, so none of them depends on the order |
//! | after a few writes in one turn, if no other host has the file open for writing | no reader has looked meanwhile |

use super::overwrites::Overwrites;
use holdfast_types::Instant;
use holdfast_wire::chunk::ByteRange;
use holdfast_wire::lease::{FileUse, TurnTerms};
use std::time::Duration;

/// A turn for appends beside other writers ends when it is unused for this long, so that they seldom depend on this host.
const APPENDS_IDLE: Duration = Duration::from_millis(10);
/// The pause after an answer without a lease. The volume lease is then on its way.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

#[derive(Clone, Copy)]
struct Granted {
    terms: TurnTerms,
    has_other_writers: bool,
    /// The writes that have waited for their commits.
    waited: u32,
}

#[derive(Default)]
pub(crate) struct FileTurn {
    granted: Option<Granted>,
    is_asking: bool,
    /// The leader has recalled the lease, and its grant has not arrived.
    is_recalled_early: bool,
    /// A call has had to wait before the last lease was released.
    is_contested: bool,
    /// Other hosts had the file open for writing in the last turn.
    had_other_writers: bool,
    used_at: Instant,
    retry_at: Instant,
    /// The file has grown or shrunk while it was in use here, and this mount had no lease.
    was_resized_elsewhere: bool,
    /// The pages that other hosts guarded at the last grant of the present turn.
    guarded: Vec<ByteRange>,
    /// A call has waited for some of them since.
    are_guards_doubted: bool,
    /// Set while direct overwrites go without a turn.
    pub overwrites: Option<Overwrites>,
}

impl FileTurn {
    // ---- asking ----

    /// Returns the terms to ask for, unless a request is in flight or has just failed.
    pub fn begin_request(&mut self, usage: FileUse, now: Instant) -> Option<TurnTerms> {
        if self.is_asking || now < self.retry_at {
            return None;
        }
        self.is_asking = true;
        let is_contested = self.is_contested || self.granted.is_some_and(|granted| granted.terms.is_contested);
        let may_buffer = is_contested && self.had_other_writers;
        let usage = if usage == FileUse::Change && may_buffer { FileUse::Buffer } else { usage };
        Some(TurnTerms { usage, is_contested })
    }

    pub fn is_asking(&self) -> bool {
        self.is_asking
    }

    /// Whether other hosts had the file open for writing in the last turn, and no request for the next is in flight.
    pub fn is_between_writers(&self) -> bool {
        self.had_other_writers && !self.is_asking
    }

    pub fn on_answer(&mut self) {
        self.is_asking = false;
        self.is_contested = false;
    }

    /// The answer has brought no lease. Returns when to ask again.
    pub fn on_declined(&mut self, now: Instant) -> Instant {
        self.is_recalled_early = false;
        self.retry_at = now + RETRY_PAUSE;
        self.retry_at
    }

    pub fn contest(&mut self) {
        self.is_contested = true;
    }

    pub fn recall_early(&mut self) {
        self.is_recalled_early = true;
    }

    /// Returns whether the lease that has just arrived is recalled already.
    pub fn take_early_recall(&mut self) -> bool {
        !self.is_asking && std::mem::take(&mut self.is_recalled_early)
    }

    // ---- one turn ----

    pub fn on_granted(&mut self, terms: TurnTerms, has_other_writers: bool, now: Instant) {
        self.granted = Some(Granted { terms, has_other_writers, waited: 0 });
        self.had_other_writers = has_other_writers;
        self.used_at = now;
    }

    pub fn on_ended(&mut self) {
        self.granted = None;
        self.set_guarded(Vec::new());
    }

    /// What the present turn allows. `None` also for a turn that a `TakeFile` of this worker has not brought.
    pub fn usage(&self) -> Option<FileUse> {
        self.granted.map(|granted| granted.terms.usage)
    }

    pub fn on_used(&mut self, now: Instant) {
        self.used_at = now;
    }

    /// When a turn ends that is not used again, if that is sooner than for other leases.
    pub fn idle_at(&self) -> Option<Instant> {
        let granted = self.granted?;
        (granted.has_other_writers && granted.terms.usage == FileUse::Append).then(|| self.used_at + APPENDS_IDLE)
    }

    /// Whether a write must wait for its commit. `writes_min` writes that have waited earn the right to buffer.
    pub fn commits(&self, is_append: bool, writes_min: u32) -> bool {
        self.granted.is_some_and(|granted| {
            let may_buffer_append =
                (granted.terms.is_contested && granted.has_other_writers) || granted.has_earned(writes_min);
            granted.terms.usage != FileUse::Buffer && !(is_append && may_buffer_append)
        })
    }

    /// Counts a write that waits for its commit. Returns whether the turn has earned the right to buffer.
    pub fn on_write_waits(&mut self, writes_min: u32) -> bool {
        let Some(granted) = &mut self.granted else { return false };
        granted.waited = granted.waited.saturating_add(1);
        granted.has_earned(writes_min)
    }

    // ---- other hosts' guards ----

    pub fn set_guarded(&mut self, guarded: Vec<ByteRange>) {
        self.guarded = guarded;
        self.are_guards_doubted = false;
    }

    pub fn is_guarded(&self, pages: ByteRange) -> bool {
        self.guarded.iter().any(|guarded| guarded.overlaps(pages))
    }

    pub fn doubt_guards(&mut self) {
        self.are_guards_doubted = true;
    }

    pub fn are_guards_doubted(&self) -> bool {
        self.are_guards_doubted
    }

    // ---- other hosts' writes ----

    pub fn on_resized_elsewhere(&mut self) {
        self.was_resized_elsewhere = true;
    }

    /// Whether the kernel may have an end of the file that is no longer the end.
    pub fn was_resized_elsewhere(&self) -> bool {
        self.was_resized_elsewhere
    }
}

impl Granted {
    fn has_earned(self, writes_min: u32) -> bool {
        !self.has_other_writers && self.waited >= writes_min
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Instant = Instant(0);

    fn take(turn: &mut FileTurn, usage: FileUse, has_other_writers: bool) -> TurnTerms {
        let terms = turn.begin_request(usage, NOW).unwrap();
        assert_eq!(turn.begin_request(usage, NOW), None, "one request is in flight");
        turn.on_answer();
        turn.on_granted(terms, has_other_writers, NOW);
        terms
    }

    #[test]
    fn only_a_file_without_other_writers_earns_the_buffer() {
        for has_other_writers in [false, true] {
            let mut turn = FileTurn::default();
            take(&mut turn, FileUse::Change, has_other_writers);
            assert!(!turn.on_write_waits(2) && turn.commits(true, 2));
            assert_eq!(turn.on_write_waits(2), !has_other_writers);
            assert_eq!(turn.commits(true, 2), has_other_writers);
            assert!(turn.commits(false, 2), "an overwrite needs the leader's consent");
        }
    }

    #[test]
    fn a_contest_with_readers_buffers_nothing() {
        let mut turn = FileTurn::default();
        turn.contest();
        take(&mut turn, FileUse::Read, false);
        assert_eq!(take(&mut turn, FileUse::Change, false), TurnTerms { usage: FileUse::Change, is_contested: true });
        assert!(turn.commits(false, 2) && turn.commits(true, 2));
    }

    #[test]
    fn a_contest_lasts_for_one_turn_with_all_its_uses() {
        let mut turn = FileTurn::default();
        turn.contest();
        assert_eq!(take(&mut turn, FileUse::Read, true), TurnTerms { usage: FileUse::Read, is_contested: true });
        assert_eq!(take(&mut turn, FileUse::Change, true).usage, FileUse::Buffer);
        assert!(!turn.commits(false, 2));
        turn.on_ended();
        assert_eq!(take(&mut turn, FileUse::Change, true), TurnTerms { usage: FileUse::Change, is_contested: false });
    }
}
