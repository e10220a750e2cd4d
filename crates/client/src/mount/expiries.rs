//! Tracks kernel cache invalidations in flight, so that sends on other threads can wait for them.

use parking_lot::{Condvar, Mutex, MutexGuard};
use std::collections::BTreeSet;

#[derive(Default)]
pub(super) struct Expiries {
    /// The last number assigned, and the numbers of the unfinished invalidations.
    open: Mutex<(u64, BTreeSet<u64>)>,
    ended: Condvar,
}

impl Expiries {
    fn lock(&self) -> MutexGuard<'_, (u64, BTreeSet<u64>)> {
        self.open.lock()
    }

    pub(super) fn begin(&self) -> u64 {
        let mut open = self.lock();
        open.0 += 1;
        let number = open.0;
        open.1.insert(number);
        number
    }

    pub(super) fn end(&self, number: u64) {
        self.lock().1.remove(&number);
        self.ended.notify_all();
    }

    /// Blocks until every invalidation begun so far has ended.
    pub(super) fn wait(&self) {
        let mut open = self.lock();
        let newest = open.0;
        let earlier = |open: &mut (u64, BTreeSet<u64>)| open.1.first().is_some_and(|number| *number <= newest);
        self.ended.wait_while(&mut open, earlier);
    }
}
