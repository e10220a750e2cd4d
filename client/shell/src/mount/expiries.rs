//! Tracks kernel cache invalidations in flight, so that sends on other threads can wait for them.

use parking_lot::{Condvar, Mutex};
use std::collections::BTreeSet;

#[derive(Default)]
struct Numbers {
    last: u64,
    unfinished: BTreeSet<u64>,
}

#[derive(Default)]
pub(super) struct Expiries {
    numbers: Mutex<Numbers>,
    ended: Condvar,
}

impl Expiries {
    pub(super) fn begin(&self) -> u64 {
        let mut numbers = self.numbers.lock();
        numbers.last += 1;
        let number = numbers.last;
        numbers.unfinished.insert(number);
        number
    }

    pub(super) fn end(&self, number: u64) {
        self.numbers.lock().unfinished.remove(&number);
        self.ended.notify_all();
    }

    /// Blocks until every invalidation begun so far has ended.
    pub(super) fn wait(&self) {
        let mut numbers = self.numbers.lock();
        let newest = numbers.last;
        let has_earlier = |numbers: &mut Numbers| numbers.unfinished.first().is_some_and(|number| *number <= newest);
        self.ended.wait_while(&mut numbers, has_earlier);
    }
}
