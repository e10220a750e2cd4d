//! A place in the order of a mount's changes.

/// The place of a change, or of something that waits for all changes before that place.
///
/// Asynchronous operations and closes are numbered separately. A close lies behind the newest operation at its time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position {
    operation: u64,
    /// 0 is the place of the operation itself.
    close: u64,
}

impl Position {
    /// Behind all changes, also future ones.
    pub const END: Self = Self::of_operation(u64::MAX);

    pub const fn of_operation(number: u64) -> Self {
        Self { operation: number, close: 0 }
    }

    pub(super) fn of_close(newest_operation: u64, number: u64) -> Self {
        assert!(number > 0, "closes are numbered from 1");
        Self { operation: newest_operation, close: number }
    }

    /// The place right behind this one.
    pub fn next(self) -> Self {
        Self { close: self.close + 1, ..self }
    }

    /// The number of the newest operation before this place.
    pub fn last_operation(self) -> u64 {
        self.operation.saturating_sub(u64::from(self.close == 0))
    }
}
