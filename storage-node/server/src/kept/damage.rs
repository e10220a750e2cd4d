//! Stores each disk's list of damaged blocks beside its data, so that a restart does not make the cluster look healthy.
//!
//! It is best effort: the listed blocks are read again at the start, and a read or a scrub finds the others again.

use crate::chunk_store::{BlockKey, Reader};
use crate::kept::{Format, KeptFile};
use holdfast_journal::Disk;
use parking_lot::Mutex;
use std::path::PathBuf;

const FILE: KeptFile<Vec<BlockKey>> = KeptFile::new(".damaged", Format::Sealed(b"HFDAMG01"));
/// Beyond this many blocks the file has one for each chunk, because reading them delays the start. No chunk is left out:
/// a disk that has left its group is asked only for the chunks that are known to be damaged.
const BLOCKS_MAX: usize = 512;

/// The file of one disk.
pub(crate) struct DamageFile<D: Disk> {
    directory: PathBuf,
    /// `None` once the disk is closed.
    reader: Mutex<Option<Reader<D>>>,
    saved: Mutex<Vec<BlockKey>>,
}

impl<D: Disk> DamageFile<D> {
    /// Has the store check the blocks that the file lists.
    pub fn open(directory: PathBuf, reader: Reader<D>) -> Self {
        let saved: Vec<BlockKey> = FILE.read(&directory).unwrap_or_default();
        reader.recheck(saved.iter().copied());
        Self { directory, reader: Mutex::new(Some(reader)), saved: Mutex::new(saved) }
    }

    /// Whether a flush would write anything.
    pub fn has_changed(&self) -> bool {
        self.damaged().is_some_and(|damaged| *self.saved.lock() != damaged)
    }

    /// Lets go of the store, and writes nothing more.
    pub fn close(&self) {
        *self.reader.lock() = None;
    }

    fn damaged(&self) -> Option<Vec<BlockKey>> {
        self.reader.lock().as_ref().map(|reader| reader.damaged_in_every_chunk(BLOCKS_MAX))
    }

    /// Atomically rewrites the file if the list has changed.
    pub fn flush(&self) {
        let Some(damaged) = self.damaged() else { return };
        if std::mem::replace(&mut *self.saved.lock(), damaged.clone()) != damaged {
            FILE.save(&self.directory, &damaged);
        }
    }
}
