//! The [`Disk`] trait: one directory of files, with the operations that logs, chunk files and stamps need.
//!
//! The contract:
//!
//! * Nothing is durable until the sync that covers it returns `Ok`: [`DiskFile::sync_data`] for data and length,
//!   [`DiskFile::write_durable_at`] for its own bytes, and [`Disk::sync_directory`] for names. Until then, a power loss
//!   may keep, lose or tear each sector.
//! * A failed sync is never retried. The kernel may have dropped the dirty pages, so a second call would report lost
//!   data as durable. The caller must abandon the file.
//! * Names are flat: not empty, without `/`, and without a leading dot.
//! * Several threads may use a file's handles, but must not issue overlapping writes concurrently.

use crate::uring::reads::ReadRing;
use std::io;
use std::os::fd::BorrowedFd;

/// A directory of files that belongs to one process.
pub trait Disk: Send + Sync + 'static {
    /// An open file of this disk.
    type File: DiskFile;

    /// Opens an existing file for reading and writing.
    ///
    /// # Errors
    /// `NotFound`, or any I/O error.
    fn open(&self, name: &str) -> io::Result<Self::File>;

    /// Creates an empty file. Its *name* is durable after [`Disk::sync_directory`], its bytes after `sync_data`.
    ///
    /// # Errors
    /// `AlreadyExists`, `StorageFull`, or any I/O error.
    fn create(&self, name: &str) -> io::Result<Self::File>;

    /// Whether a name exists now.
    ///
    /// # Errors
    /// Any I/O error.
    fn exists(&self, name: &str) -> io::Result<bool>;

    /// Returns all file names, sorted.
    ///
    /// # Errors
    /// Any I/O error.
    fn list(&self) -> io::Result<Vec<String>>;

    /// Removes a name; open handles keep working. Durable after [`Disk::sync_directory`].
    ///
    /// # Errors
    /// `NotFound`, or any I/O error.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Renames a file atomically, replacing any file with the new name. Durable after [`Disk::sync_directory`].
    ///
    /// Sync the file first: the new name may become durable before the file's data.
    ///
    /// # Errors
    /// `NotFound`, or any I/O error.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Makes all creations, renames and removals so far durable.
    ///
    /// # Errors
    /// Any I/O error. Never retry.
    fn sync_directory(&self) -> io::Result<()>;

    /// Returns the size and free space of the file system that holds this directory.
    ///
    /// # Errors
    /// `NotFound` if the directory is no longer at its path, or any I/O error.
    fn space(&self) -> io::Result<Space>;

    /// Returns a good batch size for [`Disk::read_many`]. It is 1 if the reads would run sequentially.
    fn reads_at_once(&self) -> usize {
        1
    }

    /// Runs several reads concurrently, and returns when all have completed. Calls `done` for each, in any order, with
    /// its index and either its filled buffer or the error of [`DiskFile::read_at`].
    fn read_many(&self, reads: Vec<Read<'_, Self::File>>, done: &mut dyn FnMut(usize, io::Result<Vec<u8>>)) {
        for (index, Read { file, offset, mut buffer }) in reads.into_iter().enumerate() {
            let result = file.read_at(&mut buffer, offset);
            done(index, result.map(|()| buffer));
        }
    }

    /// Creates a ring for reads that do not block, if this disk uses io_uring. Must be called within a tokio runtime.
    fn read_ring(&self) -> Option<ReadRing> {
        None
    }

    /// Like [`DiskFile::write_past_cache_at`] for several writes, which must not overlap and may run in any order.
    ///
    /// # Errors
    /// The first error. Any of the other writes may have been applied.
    fn write_many_past_cache(&self, writes: &[Write<'_, Self::File>]) -> io::Result<()> {
        writes.iter().try_for_each(|write| write.file.write_past_cache_at(write.bytes, write.offset))
    }

    /// Like [`DiskFile::sync_data`] for several files.
    ///
    /// # Errors
    /// The first error. None of the files can then be assumed durable. Never retry.
    fn sync_many(&self, files: &[&Self::File]) -> io::Result<()> {
        files.iter().try_for_each(|file| file.sync_data())
    }
}

/// One read of a batch.
#[derive(Debug)]
pub struct Read<'a, F> {
    /// The file to read.
    pub file: &'a F,
    /// Offset in the file.
    pub offset: u64,
    /// The buffer to fill completely.
    pub buffer: Vec<u8>,
}

/// One write of a batch.
#[derive(Debug)]
pub struct Write<'a, F> {
    /// The file to write.
    pub file: &'a F,
    /// Offset in the file.
    pub offset: u64,
    /// The data to write.
    pub bytes: &'a [u8],
}

/// Space of a file system, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    /// Total size.
    pub total: u64,
    /// Space available to this process.
    pub available: u64,
}

/// An open file. Offsets and lengths are in bytes.
pub trait DiskFile: Send + Sync + 'static {
    /// Fills the whole buffer from `offset`.
    ///
    /// # Errors
    /// `UnexpectedEof` if the file is too short, or any I/O error.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;

    /// Like [`DiskFile::read_at`], but never waits for the disk. Returns `false` if the range is not fully cached, or
    /// if that cannot be determined. The buffer's content is then undefined.
    ///
    /// # Errors
    /// Any I/O error. A file that is too short gives `Ok(false)`; [`DiskFile::read_at`] reports that error.
    fn read_cached_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<bool> {
        let _ = (buffer, offset);
        Ok(false)
    }

    /// Like [`DiskFile::read_at`], but with direct I/O where possible, so that it does not disturb the page cache. It
    /// sees earlier writes. Direct I/O needs a block-aligned offset, length and memory address.
    ///
    /// # Errors
    /// As [`DiskFile::read_at`].
    fn read_past_cache_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.read_at(buffer, offset)
    }

    /// Like [`DiskFile::read_past_cache_at`], to check what is on the disk: where the file system would serve that from
    /// the page cache, it evicts the pages first. Only bytes that are not written back yet come from memory.
    ///
    /// # Errors
    /// As [`DiskFile::read_at`].
    fn read_medium_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.read_past_cache_at(buffer, offset)
    }

    /// The descriptor for a read on a [`ReadRing`], with direct I/O if that is wanted and possible. `None` if the read
    /// must use the blocking calls.
    fn descriptor(&self, is_direct: bool) -> Option<BorrowedFd<'_>> {
        let _ = is_direct;
        None
    }

    /// Writes all bytes at `offset`, extending the file if needed. Later reads see them, but they are not durable.
    ///
    /// # Errors
    /// `StorageFull`, possibly after a partial write, or any I/O error.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Like [`DiskFile::write_at`] for the concatenation of `parts`.
    ///
    /// # Errors
    /// As [`DiskFile::write_at`].
    fn write_vectored_at(&self, parts: &[&[u8]], mut offset: u64) -> io::Result<()> {
        for part in parts {
            self.write_at(part, offset)?;
            offset += part.len() as u64;
        }
        Ok(())
    }

    /// Like [`DiskFile::write_at`], but with direct I/O where possible. It saves a copy and cache memory for large
    /// writes that will not be read soon. Direct I/O needs a block-aligned offset, length and memory address.
    ///
    /// # Errors
    /// As [`DiskFile::write_at`].
    fn write_past_cache_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write_at(bytes, offset)
    }

    /// Writes all bytes at `offset`; **they are durable on return**. Earlier writes still need [`DiskFile::sync_data`].
    /// With a block-aligned offset, length and memory address, this takes one disk request.
    ///
    /// # Errors
    /// As [`DiskFile::write_at`] and [`DiskFile::sync_data`]. Never retry.
    fn write_durable_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write_at(bytes, offset)?;
        self.sync_data()
    }

    /// Makes all that was written to this file, and its length, durable (`fdatasync`).
    ///
    /// # Errors
    /// Any I/O error. Never retry; the module documentation says why.
    fn sync_data(&self) -> io::Result<()>;

    /// Length of the file.
    ///
    /// # Errors
    /// Any I/O error.
    fn bytes_len(&self) -> io::Result<u64>;

    /// Truncates the file, or extends it with a hole that reads as zeros and has no space reserved.
    ///
    /// # Errors
    /// Any I/O error.
    fn set_len(&self, bytes: u64) -> io::Result<()>;

    /// Reserves space so that the first `bytes` can be written without `StorageFull`, and extends the file to at least
    /// that length; new parts read as zeros.
    ///
    /// For a file that is synced often, follow this with [`DiskFile::fill_zeros`] and a sync. The first write to each
    /// unwritten extent otherwise costs a commit of the file system's journal, which doubles the latency.
    ///
    /// # Errors
    /// `StorageFull`, or any I/O error.
    fn allocate(&self, bytes: u64) -> io::Result<()> {
        self.allocate_at(0, bytes)
    }

    /// Like [`DiskFile::allocate`], for any range. Existing bytes are unchanged.
    ///
    /// # Errors
    /// `StorageFull`, possibly after part of the range was reserved, or any I/O error.
    fn allocate_at(&self, offset: u64, length: u64) -> io::Result<()>;

    /// The space that the file takes, as `du` counts it. It includes the file system's own records of the file.
    ///
    /// # Errors
    /// Any I/O error.
    fn bytes_allocated(&self) -> io::Result<u64>;

    /// Frees the space of a range, which then reads as zeros. The file's length is unchanged.
    ///
    /// # Errors
    /// `Unsupported` if the file system has no holes; nothing has changed then. Any I/O error.
    fn punch_hole(&self, offset: u64, length: u64) -> io::Result<()>;

    /// Overwrites a range with zeros, without making a hole.
    ///
    /// # Errors
    /// As [`DiskFile::write_at`].
    fn fill_zeros(&self, offset: u64, length: u64) -> io::Result<()> {
        /// Bytes per write: large enough that the system call overhead is negligible.
        const PART_BYTES: usize = 1 << 20;
        let zeros = vec![0u8; PART_BYTES.min(usize::try_from(length).unwrap_or(PART_BYTES))];
        let end = offset + length;
        let mut at = offset;
        while at < end {
            let part = (end - at).min(zeros.len() as u64);
            self.write_at(&zeros[..part as usize], at)?;
            at += part;
        }
        Ok(())
    }
}

/// Validates a file name for a [`Disk`]: 1 to 200 letters, digits, `.`, `-` or `_`, without a leading dot.
///
/// # Errors
/// `InvalidInput`, quoting the name.
pub fn check_name(name: &str) -> io::Result<()> {
    let plain = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'-' | b'_');
    if name.is_empty() || name.len() > 200 || name.starts_with('.') || !name.bytes().all(plain) {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, format!("{name:?} is not a valid data file name")));
    }
    Ok(())
}
