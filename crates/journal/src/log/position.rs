//! Positions in a journal, and how much of it is in use.

use std::fmt;

/// A position in the log, in bytes since the journal was created. It rises with every record, also across restarts, and
/// may skip ahead at the end of a segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position(pub u64);

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "j{}", self.0)
    }
}

/// How full a journal is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Usage {
    /// Bytes of the segments from the head to the end.
    pub used_bytes: u64,
    /// Size of the journal at its segment limit. Release records, after a checkpoint or snapshot, well before that.
    pub capacity_bytes: u64,
}
