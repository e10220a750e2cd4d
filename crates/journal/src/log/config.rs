//! The sizes and the identity with which a journal is opened.

use super::format::{BLOCK_BYTES, SuperFacts};
use holdfast_types::size::MIB;

/// The name, identity and size of a journal.
#[derive(Clone, Debug)]
pub struct JournalConfig {
    /// Files are called `NAME.super`, `NAME.000000` and so on, so that several journals can share a disk.
    pub name: String,
    /// A random number, or the owner's identity. Files with another id are refused.
    pub id: u128,
    /// Segment size: a multiple of 4096, at least 8192. An existing journal keeps the size it was created with.
    pub segment_bytes: u64,
    /// Segments preallocated when the journal is created.
    pub segments_min: u32,
    /// Maximum segments, at least 2. Beyond it, appends fail with `JournalError::Full` until records are released.
    pub segments_max: u32,
}

impl JournalConfig {
    /// A journal of 16 MiB segments, limited to 1 GiB.
    pub fn new(name: &str, id: u128) -> Self {
        Self { name: name.to_owned(), id, segment_bytes: 16 * MIB, segments_min: 2, segments_max: 64 }
    }

    /// Checks the documented constraints of the fields.
    ///
    /// # Errors
    /// A message that names the invalid field.
    pub fn validate(&self) -> Result<(), String> {
        if self.segment_bytes < 2 * BLOCK_BYTES || !self.segment_bytes.is_multiple_of(BLOCK_BYTES) {
            return Err(format!(
                "segment_bytes is {}, but must be a multiple of 4096 and at least 8192",
                self.segment_bytes
            ));
        }
        if self.segment_bytes > u64::from(u32::MAX) {
            return Err(format!("segment_bytes is {}, too large for a record's 32-bit length", self.segment_bytes));
        }
        if self.segments_max < 2 || self.segments_min > self.segments_max {
            return Err(format!("segments_max is {}, below 2 or below segments_min", self.segments_max));
        }
        crate::disk::check_name(&self.name).map_err(|error| error.to_string())
    }
}

/// Returns the superblock of a new journal.
pub(super) fn first_facts(config: &JournalConfig) -> SuperFacts {
    SuperFacts {
        id: config.id,
        generation: 0,
        incarnation: 0,
        head: 0,
        durable: 0,
        segment_bytes: config.segment_bytes,
    }
}
