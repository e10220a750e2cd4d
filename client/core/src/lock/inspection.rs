//! Tracks the leader's request to record the locally granted locks, which an administrator wants to see.

use crate::call::Caller;

#[derive(Default)]
pub(super) struct Inspection {
    /// The number of the newest request.
    number: u64,
    is_unanswered: bool,
    /// The calls that waited here when it arrived, and do not wait at the service yet.
    waits: Vec<Caller>,
}

impl Inspection {
    /// Returns whether the request is new. Each renewal repeats it.
    pub fn begin(&mut self, number: u64, waits: impl Iterator<Item = Caller>) -> bool {
        let is_new = number > self.number;
        if is_new {
            *self = Self { number, is_unanswered: true, waits: waits.collect() };
        }
        is_new
    }

    /// Returns the number to confirm, once the locks are recorded and no wait `is_hidden` from the service.
    pub fn finish(&mut self, are_locks_recorded: bool, is_hidden: impl Fn(Caller) -> bool) -> Option<u64> {
        self.waits.retain(|id| is_hidden(*id));
        let is_done = are_locks_recorded && self.waits.is_empty();
        (is_done && std::mem::take(&mut self.is_unanswered)).then_some(self.number)
    }
}
