//! A batch of operations that are not durable yet, and why an operation can fail to join one.

use super::error::fault_of;
use super::record::{Placed, Record};
use super::rows::BadRow;
use super::space::Run;
use bytes::Bytes;
use holdfast_store::{Batch, StoreError, Table};
use holdfast_types::ChunkKey;
use holdfast_types::fault::DiskFault;

/// Why an operation was not staged.
#[derive(Debug)]
pub(crate) enum StageError {
    /// No space; a checkpoint may make some.
    NoSpace,
    /// This block was to be changed in part, but fails verification.
    BadBlock { chunk: ChunkKey, block: u32 },
    /// The version was to share blocks that the older version does not have here.
    OtherBase,
    /// The index or the disk failed or is corrupt, which fails the store.
    Fatal(DiskFault),
}

impl StageError {
    pub fn of_extents(error: std::io::Error) -> Self {
        Self::Fatal(fault_of("extents", &error))
    }

    pub fn corrupt(reason: String) -> Self {
        Self::Fatal(DiskFault::other(reason))
    }
}

impl From<StoreError> for StageError {
    fn from(error: StoreError) -> Self {
        Self::Fatal(fault_of("index", &error))
    }
}

impl From<BadRow> for StageError {
    fn from(error: BadRow) -> Self {
        Self::corrupt(error.to_string())
    }
}

/// What is staged and not durable yet.
#[derive(Debug, Default)]
pub(crate) struct Staged {
    /// Rows as the records leave them.
    pub rows: Batch,
    pub records: Vec<Record>,
    /// Bytes of the records, approximately.
    pub bytes: usize,
    /// What goes to fresh extents, to be written and synced before the records.
    pub fresh: Vec<Placed>,
    /// How many of those are written and synced already.
    pub fresh_synced: usize,
    /// Space that the records set free: it is still referred to until they are durable.
    pub freed: Vec<Run>,
}

impl Staged {
    /// A row as the batch leaves it.
    pub fn get(&self, table: &dyn Table, key: &Bytes) -> Result<Option<Bytes>, StageError> {
        match self.rows.get(key) {
            Some(staged) => Ok(staged.cloned()),
            None => Ok(table.get(key)?),
        }
    }
}
