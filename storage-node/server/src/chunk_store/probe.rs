//! The probe: one scratch block, written and read to measure an idle disk and to tell whether it can read at all.

use super::layout::BLOCK;
use holdfast_journal::{Disk, DiskFile};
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

/// Opens the probe file for writing, and closes it. That needs no I/O, and fails if the file system has shut down or
/// turned read-only.
pub(super) fn reopen<D: Disk>(disk: &D) -> io::Result<()> {
    disk.open(NAME).map(drop)
}

/// Whether an error shows that the disk can store nothing more.
pub(crate) fn is_fatal(error: &io::Error) -> bool {
    is_of_device(error) || error.kind() == io::ErrorKind::ReadOnlyFilesystem
}

/// Opens or creates the probe file.
pub(super) fn open<D: Disk>(disk: &D) -> io::Result<D::File> {
    let file = if disk.exists(NAME)? { disk.open(NAME)? } else { disk.create(NAME)? };
    // A crash may have left the file empty.
    if file.bytes_len()? < BLOCK as u64 {
        write(&file)?;
    }
    Ok(file)
}

/// Writes the block durably.
pub(super) fn write(file: &impl DiskFile) -> io::Result<()> {
    file.write_durable_at(Memory::new().block(), 0)
}

/// Reads the block from the disk itself.
pub(super) fn read(file: &impl DiskFile) -> io::Result<()> {
    file.read_medium_at(Memory::new().block(), 0)
}
