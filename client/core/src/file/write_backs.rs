//! The mapped pages that the kernel has written back for other hosts, until they are stored. See
//! [`crate::ops::writing::write_backs`] for the rules.

use holdfast_types::Instant;

#[derive(Default)]
pub(crate) struct WriteBacks {
    /// The number of the newest such write.
    newest: Option<u64>,
    /// The file's length at that write.
    pub length: u64,
    /// The earlier writes to other shared files may not be safe.
    pub awaits_others: bool,
    /// A flush is due, and waits for a hand-over until then.
    pub held_until: Option<Instant>,
}

impl WriteBacks {
    pub fn add(&mut self, number: u64, length: u64) {
        self.newest = Some(number);
        self.length = length;
        self.awaits_others = true;
    }

    /// Whether the write with this number is one of them, or older.
    pub fn reach(&self, number: u64) -> bool {
        self.newest.is_some_and(|newest| number <= newest)
    }
}
