//! The probe: one scratch block, written and read to measure an idle disk and to tell whether it can read at all.

use super::layout::BLOCK;
use super::{ChunkStore, Shared};
use holdfast_journal::{Disk, DiskFile};
use holdfast_storage_core::local::LocalError;
use rustix::io::Errno;
use std::io;

/// The probe's file name.
const NAME: &str = "probe";

/// A block-aligned buffer, so that I/O can bypass the page cache.
struct Memory {
    bytes: Vec<u8>,
    start: usize,
}

impl Memory {
    fn new() -> Self {
        let bytes = vec![0; 2 * BLOCK];
        let start = bytes.as_ptr().align_offset(BLOCK);
        Self { bytes, start }
    }

    fn block(&mut self) -> &mut [u8] {
        &mut self.bytes[self.start..self.start + BLOCK]
    }
}

/// Whether an error comes from the block device, rather than from process or host limits (descriptors, memory).
pub(super) fn is_of_device(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(
            Errno::IO
                | Errno::NXIO
                | Errno::NODEV
                | Errno::TIMEDOUT
                | Errno::NOLINK
                | Errno::REMOTEIO
                | Errno::NODATA
                | Errno::ILSEQ
        )
    )
}

impl<D: Disk> Shared<D> {
    /// Opens or creates the probe file. The store calls this when it opens, so that the block exists when needed.
    pub(super) fn probe_file(&self) -> io::Result<&D::File> {
        if let Some(file) = self.probe.get() {
            return Ok(file);
        }
        let file = if self.disk.exists(NAME)? { self.disk.open(NAME)? } else { self.disk.create(NAME)? };
        // A crash may have left the file empty.
        if file.bytes_len()? < BLOCK as u64 {
            file.write_durable_at(Memory::new().block(), 0)?;
        }
        Ok(self.probe.get_or_init(|| file))
    }

    /// Reads the block from the disk itself.
    pub(super) fn read_probe(&self) -> io::Result<()> {
        self.probe_file()?.read_past_cache_at(Memory::new().block(), 0)
    }
}

impl<D: Disk> ChunkStore<D> {
    /// Writes the probe block durably. Returns false if that failed for a reason other than the disk.
    ///
    /// # Errors
    /// [`LocalError::Failed`]: the store has failed.
    pub fn probe_write(&mut self) -> Result<bool, LocalError> {
        self.shared.check()?;
        let written = self.shared.probe_file().and_then(|file| file.write_durable_at(Memory::new().block(), 0));
        match written {
            Ok(()) => Ok(true),
            Err(error) if is_of_device(&error) || error.kind() == io::ErrorKind::ReadOnlyFilesystem => {
                Err(self.shared.fail(format!("probe of the disk: {error}")))
            }
            Err(_) => Ok(false),
        }
    }

    /// Reads the probe block. Returns false if it is unreadable. That alone does not fail the store: a single block may
    /// be bad, and is rewritten eventually.
    ///
    /// # Errors
    /// [`LocalError::Failed`]: the store has failed.
    pub fn probe_read(&mut self) -> Result<bool, LocalError> {
        self.shared.check()?;
        Ok(self.shared.read_probe().is_ok())
    }
}
