//! Counts the rows that scans of an in-memory table visit. Tests use the count to find work that grows with the cluster.

use std::cell::Cell;

/// The rows visited so far.
#[derive(Debug, Default)]
pub(crate) struct Visits(Cell<u64>);

impl Visits {
    /// Counts each row that is taken from `rows`.
    pub(crate) fn of<'a, I>(&'a self, rows: I) -> impl DoubleEndedIterator<Item = I::Item> + 'a
    where
        I: DoubleEndedIterator + 'a,
    {
        rows.inspect(|_| self.0.set(self.0.get() + 1))
    }

    pub(crate) fn count(&self) -> u64 {
        self.0.get()
    }
}
