//! How the cluster finds the files that an ended session has overwritten without committing the time. Feature level 5.
//!
//! An overwrite is visible once storage has it, and its modification time only with a later commit. Three rules let the
//! leader advance the time of exactly the files that a session has left in between:
//! * A session commits a [`Declaration`] of a file before it sends an overwrite or a punch of it.
//! * Each chunk records the session's last such change ([`crate::chunk::Tracking`]).
//! * The session numbers its mutations and its chunk changes in one series. A mutation that sets a file's modification
//!   time *covers* the file's changes with lower numbers.

use holdfast_types::{InodeId, Sequence};
use serde::{Deserialize, Serialize};

/// The most files that one [`Declaration`] adds, and the most that it withdraws. Each costs a row.
pub const DECLARED_MAX: usize = 1024;

/// Changes the set of files that a session may overwrite.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Declaration {
    /// The files to add, each with the sequence of its first overwrite.
    pub added: Vec<(InodeId, Sequence)>,
    /// The files whose overwrites are all covered. A file stays if a mutation with a higher sequence has added it.
    pub withdrawn: Vec<InodeId>,
}

/// What some chunks have recorded of a session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastChange {
    /// The highest sequence; 0 if there is none.
    pub sequence: Sequence,
    /// So many other sessions have changed one of the chunks that it may have dropped its record of this one.
    pub may_be_dropped: bool,
}

impl LastChange {
    /// The record of these chunks and some others together.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        Self {
            sequence: self.sequence.max(other.sequence),
            may_be_dropped: self.may_be_dropped || other.may_be_dropped,
        }
    }
}
