//! A real directory as a [`Disk`]. I/O goes through the page cache unless the caller asks for direct I/O.
//!
//! * Batches use io_uring if it is available ([`IoBackend`]). Single operations are plain system calls, because the
//!   caller waits anyway and a ring would cost more than it saves (see `docs/design/storage.md`).
//! * Only one process may use the directory. It holds a lock on the file `.lock` while any clone of the disk, or any of
//!   its files, is alive.
//! * Syncs are real unless a test selects [`Syncing::SkippedForTest`].

use crate::disk::{Disk, DiskFile, Read, Space, Write, check_name};
use crate::io_backend::IoBackend;
use crate::uring::reads::ReadRing;
use crate::uring::{Operation, Ring, Transfer};
use parking_lot::Mutex;
use rustix::fs::{Advice, AtFlags, Mode, OFlags, StatxFlags};
use rustix::io::ReadWriteFlags;
use std::fs::{File, OpenOptions, TryLockError};
use std::io::{self, IoSlice, IoSliceMut};
use std::num::NonZeroU64;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

/// Name of the lock file; the dot keeps it out of [`Disk::list`].
const LOCK_NAME: &str = ".lock";

/// Alignment of the offset, length and memory address of direct I/O. Enough for disks with blocks of up to 4 KiB.
const DIRECT_BYTES: u64 = 4096;

/// The page cache's largest folio on x86-64. The kernel evicts only the folios that lie wholly within a range.
const FOLIO_BYTES_MAX: u64 = 2 << 20;

/// Maximum idle rings that a disk keeps: roughly the number of threads that use rings at the same time.
const IDLE_RINGS_MAX: usize = 4;
/// Reads to batch into one ring submission. Chosen by eye: enough to keep a disk busy without delaying the first read.
const READS_AT_ONCE: usize = 32;

/// Whether syncs reach the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Syncing {
    /// Syncs reach the disk. The only valid choice outside tests.
    Real,
    /// **DATA WILL BE LOST on a power failure.** Every sync returns `Ok` and does nothing. The power-loss test uses it
    /// as a control: a run with it must lose data, or the test proves nothing.
    SkippedForTest,
}

/// A directory of the local file system.
#[derive(Clone, Debug)]
pub struct DirectoryDisk {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    path: PathBuf,
    directory: File,
    syncing: Syncing,
    backend: IoBackend,
    /// Idle rings. A call owns the ring that it takes out.
    rings: Mutex<Vec<Ring>>,
    /// Holds the directory lock until it is closed.
    _lock: File,
}

/// An open file of a [`DirectoryDisk`].
#[derive(Debug)]
pub struct DirectoryFile {
    file: File,
    /// The same file with `O_DIRECT`, opened on first use. `None` if that failed.
    direct: OnceLock<Option<File>>,
    disk: Arc<Inner>,
}

impl DirectoryDisk {
    /// Opens and locks a directory, creating it and its parents if needed. Does not use io_uring.
    ///
    /// # Errors
    /// `ResourceBusy` if another process or another `DirectoryDisk` holds the lock, or any I/O error.
    pub fn open(path: &Path, syncing: Syncing) -> io::Result<Self> {
        Self::open_with(path, syncing, IoBackend::Threads)
    }

    /// Like [`DirectoryDisk::open`], with a backend from [`crate::io_backend::choose`].
    ///
    /// # Errors
    /// As [`DirectoryDisk::open`].
    pub fn open_with(path: &Path, syncing: Syncing, backend: IoBackend) -> io::Result<Self> {
        let new = !path.exists();
        std::fs::create_dir_all(path)?;
        let lock =
            OpenOptions::new().create(true).truncate(false).write(true).mode(0o600).open(path.join(LOCK_NAME))?;
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => io::Error::new(
                io::ErrorKind::ResourceBusy,
                format!("{} is in use by another Holdfast process", path.display()),
            ),
            TryLockError::Error(error) => error,
        })?;
        let directory = File::open(path)?;
        if new && syncing == Syncing::Real {
            directory.sync_all()?;
            if let Some(parent) = path.parent().filter(|p| !p.as_os_str().is_empty()) {
                File::open(parent)?.sync_all()?;
            }
        }
        let path = path.to_owned();
        let rings = Mutex::default();
        Ok(Self { inner: Arc::new(Inner { path, directory, syncing, backend, rings, _lock: lock }) })
    }

    /// Returns the I/O backend in use.
    pub fn backend(&self) -> IoBackend {
        self.inner.backend
    }

    /// Returns the directory's path.
    pub fn path(&self) -> &Path {
        &self.inner.path
    }

    /// Returns whether syncs are real. The server logs it at startup if they are not.
    pub fn syncing(&self) -> Syncing {
        self.inner.syncing
    }

    fn resolve(&self, name: &str) -> io::Result<PathBuf> {
        check_name(name)?;
        Ok(self.inner.path.join(name))
    }

    /// Takes a ring for one call. `None` means that the caller should use plain system calls.
    fn ring(&self) -> Option<Ring> {
        if self.inner.backend == IoBackend::Threads {
            return None;
        }
        let idle = self.inner.rings.lock().pop();
        // Creating a ring fails when descriptors or memory run out. Plain system calls still work then.
        idle.or_else(|| Ring::new().ok())
    }

    /// Runs operations on a ring, and keeps the ring for the next call.
    fn run<'a>(
        &self,
        ring: Ring,
        operations: Vec<Operation<'a>>,
        done: &mut dyn FnMut(usize, Operation<'a>, io::Result<()>),
    ) {
        let Some(ring) = ring.run(operations, done) else { return };
        let mut idle = self.inner.rings.lock();
        if idle.len() < IDLE_RINGS_MAX {
            idle.push(ring);
        }
    }

    fn handle(&self, file: File) -> DirectoryFile {
        keep_access_time(&file, OFlags::empty());
        DirectoryFile { file, direct: OnceLock::new(), disk: Arc::clone(&self.inner) }
    }
}

/// Keeps reads from updating the access time, which may wait for the file system's journal. `flags` are the file's other
/// status flags. Only the file's owner may do this; for others, reads are merely slower.
fn keep_access_time(file: &File, flags: OFlags) {
    let _ = rustix::fs::fcntl_setfl(file, flags | OFlags::NOATIME);
}

impl Disk for DirectoryDisk {
    type File = DirectoryFile;

    fn open(&self, name: &str) -> io::Result<DirectoryFile> {
        check_name(name)?;
        // Not by path: another disk with the same file names may have been mounted there meanwhile.
        let open = || rustix::fs::openat(&self.inner.directory, name, OFlags::RDWR | OFlags::CLOEXEC, Mode::empty());
        Ok(self.handle(rustix::io::retry_on_intr(open)?.into()))
    }

    fn create(&self, name: &str) -> io::Result<DirectoryFile> {
        Ok(self
            .handle(OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(self.resolve(name)?)?))
    }

    fn exists(&self, name: &str) -> io::Result<bool> {
        self.resolve(name)?.try_exists()
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(&self.inner.path)? {
            let entry = entry?;
            // Skip entries that are not ours by name or type: `lost+found`, subdirectories, an editor's leftovers.
            if let Ok(name) = entry.file_name().into_string()
                && check_name(&name).is_ok()
                && entry.file_type()?.is_file()
            {
                names.push(name);
            }
        }
        names.sort_unstable();
        Ok(names)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        std::fs::remove_file(self.resolve(name)?)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        std::fs::rename(self.resolve(from)?, self.resolve(to)?)
    }

    fn sync_directory(&self) -> io::Result<()> {
        match self.inner.syncing {
            Syncing::Real => self.inner.directory.sync_all(),
            Syncing::SkippedForTest => Ok(()),
        }
    }

    fn space(&self) -> io::Result<Space> {
        let path = &self.inner.path;
        let opened = rustix::fs::fstat(&self.inner.directory)?;
        // If the directory was moved, removed or unmounted, writes still succeed, but a restart would not find them.
        match rustix::fs::stat(path) {
            Ok(there) if (there.st_dev, there.st_ino) == (opened.st_dev, opened.st_ino) => {}
            Ok(_) | Err(rustix::io::Errno::NOENT | rustix::io::Errno::NOTDIR) => {
                let reason = format!("{} no longer exists: it was removed, or unmounted", path.display());
                return Err(io::Error::new(io::ErrorKind::NotFound, reason));
            }
            Err(error) => return Err(error.into()),
        }
        let stat = rustix::fs::fstatvfs(&self.inner.directory)?;
        let unit = stat.f_frsize;
        Ok(Space { total: stat.f_blocks.saturating_mul(unit), available: stat.f_bavail.saturating_mul(unit) })
    }

    fn reads_at_once(&self) -> usize {
        match self.inner.backend {
            IoBackend::IoUring => READS_AT_ONCE,
            IoBackend::Threads => 1,
        }
    }

    fn read_many(&self, reads: Vec<Read<'_, DirectoryFile>>, done: &mut dyn FnMut(usize, io::Result<Vec<u8>>)) {
        // A single read is just as fast without a ring.
        let ring = if reads.len() > 1 { self.ring() } else { None };
        let Some(ring) = ring else {
            for (index, Read { file, offset, mut buffer }) in reads.into_iter().enumerate() {
                let result = file.read_at(&mut buffer, offset);
                done(index, result.map(|()| buffer));
            }
            return;
        };
        let mut operations = Vec::with_capacity(reads.len());
        for Read { file, offset, buffer } in reads {
            operations.push(Operation::new(&file.file, offset, Transfer::Read(buffer)));
        }
        self.run(ring, operations, &mut |index, operation, result| {
            let Transfer::Read(buffer) = operation.transfer else { unreachable!("only reads were given") };
            done(index, result.map(|()| buffer));
        });
    }

    fn read_ring(&self) -> Option<ReadRing> {
        (self.inner.backend == IoBackend::IoUring).then(|| ReadRing::new().ok()).flatten()
    }

    fn write_many_past_cache(&self, writes: &[Write<'_, DirectoryFile>]) -> io::Result<()> {
        let direct: Option<Vec<&File>> =
            writes.iter().map(|write| write.file.direct_for(write.bytes, write.offset)).collect();
        // A buffered write is a memory copy, which a ring would only hand to a kernel thread.
        let ring = direct.filter(|files| files.len() > 1).and_then(|files| Some((files, self.ring()?)));
        let Some((files, ring)) = ring else {
            return writes.iter().try_for_each(|write| write.file.write_past_cache_at(write.bytes, write.offset));
        };
        let mut operations = Vec::with_capacity(writes.len());
        for (file, write) in files.into_iter().zip(writes) {
            operations.push(Operation::new(file, write.offset, Transfer::Write(write.bytes)));
        }
        let mut failed = None;
        self.run(ring, operations, &mut |index, _, result| {
            let write = &writes[index];
            let result = match result {
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                    write.file.write_at(write.bytes, write.offset)
                }
                other => other,
            };
            failed = failed.take().or(result.err());
        });
        failed.map_or(Ok(()), Err)
    }

    fn sync_many(&self, files: &[&DirectoryFile]) -> io::Result<()> {
        let wanted = self.inner.syncing == Syncing::Real && files.len() > 1;
        let Some(ring) = wanted.then(|| self.ring()).flatten() else {
            return files.iter().try_for_each(|file| file.sync_data());
        };
        let operations = files.iter().map(|file| Operation::new(&file.file, 0, Transfer::Sync)).collect();
        let mut failed = None;
        self.run(ring, operations, &mut |_, _, result| failed = failed.take().or(result.err()));
        failed.map_or(Ok(()), Err)
    }
}

impl DirectoryFile {
    /// Returns the underlying file, for a backend that accesses it directly.
    pub fn as_file(&self) -> &File {
        &self.file
    }

    /// Returns the `O_DIRECT` handle. It is opened through the descriptor, because the file may have been renamed.
    fn direct(&self) -> Option<&File> {
        let open = || {
            let path = format!("/proc/self/fd/{}", self.file.as_raw_fd());
            let flags = OFlags::DIRECT.bits().cast_signed();
            let file = OpenOptions::new().read(true).write(true).custom_flags(flags).open(path).ok();
            file.inspect(|file| keep_access_time(file, OFlags::DIRECT))
        };
        self.direct.get_or_init(open).as_ref()
    }

    /// Returns the `O_DIRECT` handle if this transfer qualifies for direct I/O.
    fn direct_for(&self, bytes: &[u8], offset: u64) -> Option<&File> {
        let whole = |number: u64| number.is_multiple_of(DIRECT_BYTES);
        // With syncs skipped, a power loss must lose everything. A direct write might survive it.
        let real = self.disk.syncing == Syncing::Real;
        let fits = real && whole(offset) && whole(bytes.len() as u64) && whole(bytes.as_ptr() as u64);
        if fits { self.direct() } else { None }
    }
}

/// Whether `O_DIRECT` bypasses the page cache. ext4 accepts the flag and ignores it with `data=journal`, and before
/// Linux 7.3 for most encrypted files. False if the kernel does not say, as before Linux 6.1.
fn has_direct_io(file: &File) -> bool {
    rustix::fs::statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN).is_ok_and(|status| {
        let is_known = StatxFlags::from_bits_retain(status.stx_mask).contains(StatxFlags::DIOALIGN);
        is_known && (1..=DIRECT_BYTES).contains(&status.stx_dio_offset_align.into())
    })
}

/// Drops the clean cached pages around a range.
fn evict(file: &File, offset: u64, length: usize) {
    let start = offset - offset % FOLIO_BYTES_MAX;
    let end = (offset + length as u64).next_multiple_of(FOLIO_BYTES_MAX);
    // It is advice, so a failure says nothing about the disk.
    let _ = rustix::fs::fadvise(file, start, NonZeroU64::new(end - start), Advice::DontNeed);
}

/// Writes all bytes to an `O_DIRECT` file with `RWF_DSYNC`, so each part is durable when its call returns.
fn write_all_durable(file: &File, mut bytes: &[u8], mut offset: u64) -> io::Result<()> {
    while !bytes.is_empty() {
        match rustix::io::pwritev2(file, &[IoSlice::new(bytes)], offset, ReadWriteFlags::DSYNC) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => {
                bytes = &bytes[written..];
                offset += written as u64;
            }
            Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

impl DiskFile for DirectoryFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(buffer, offset)
    }

    fn read_cached_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<bool> {
        // A short read means that the rest is not cached or the file ends. The errors below mean that nothing is cached
        // or the file system cannot tell.
        let read = rustix::io::preadv2(&self.file, &mut [IoSliceMut::new(buffer)], offset, ReadWriteFlags::NOWAIT);
        match read {
            Ok(bytes) => Ok(bytes == buffer.len()),
            Err(
                rustix::io::Errno::AGAIN
                | rustix::io::Errno::OPNOTSUPP
                | rustix::io::Errno::NOSYS
                | rustix::io::Errno::INTR,
            ) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    fn read_past_cache_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        match self.direct_for(buffer, offset).map(|file| file.read_exact_at(buffer, offset)) {
            None => self.read_at(buffer, offset),
            Some(Err(error)) if error.kind() == io::ErrorKind::InvalidInput => self.read_at(buffer, offset),
            Some(done) => done,
        }
    }

    fn read_medium_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let direct = self.direct_for(buffer, offset);
        // With syncs skipped, an eviction would write dirty pages back.
        if direct.is_some_and(has_direct_io) || self.disk.syncing == Syncing::SkippedForTest {
            return self.read_past_cache_at(buffer, offset);
        }
        evict(&self.file, offset, buffer.len());
        let read = self.read_past_cache_at(buffer, offset);
        // Otherwise a scrub would push the whole disk through the page cache.
        evict(&self.file, offset, buffer.len());
        read
    }

    fn descriptor(&self, is_direct: bool) -> Option<BorrowedFd<'_>> {
        // With syncs skipped, a direct read would write dirty pages back.
        let direct = if is_direct && self.disk.syncing == Syncing::Real { self.direct() } else { None };
        Some(direct.unwrap_or(&self.file).as_fd())
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_all_at(bytes, offset)
    }

    fn write_vectored_at(&self, parts: &[&[u8]], mut offset: u64) -> io::Result<()> {
        let mut slices: Vec<_> = parts.iter().filter(|part| !part.is_empty()).map(|part| IoSlice::new(part)).collect();
        let mut left = slices.as_mut_slice();
        while !left.is_empty() {
            match rustix::io::pwritev(&self.file, left, offset) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => {
                    IoSlice::advance_slices(&mut left, written);
                    offset += written as u64;
                }
                Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    fn write_past_cache_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        match self.direct_for(bytes, offset).map(|file| file.write_all_at(bytes, offset)) {
            // Fall back if the disk needs a larger alignment, or its file system has no direct I/O.
            None => self.write_at(bytes, offset),
            Some(Err(error)) if error.kind() == io::ErrorKind::InvalidInput => self.write_at(bytes, offset),
            Some(done) => done,
        }
    }

    fn write_durable_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let plain = || {
            self.write_at(bytes, offset)?;
            self.sync_data()
        };
        match self.direct_for(bytes, offset).map(|file| write_all_durable(file, bytes, offset)) {
            None => plain(),
            // The disk needs a larger alignment, or the kernel lacks `RWF_DSYNC`.
            Some(Err(error)) if matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported) => {
                plain()
            }
            Some(done) => done,
        }
    }

    fn sync_data(&self) -> io::Result<()> {
        match self.disk.syncing {
            Syncing::Real => self.file.sync_data(),
            Syncing::SkippedForTest => Ok(()),
        }
    }

    fn bytes_len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.file.set_len(bytes)
    }

    fn allocate_at(&self, offset: u64, length: u64) -> io::Result<()> {
        use rustix::fs::{FallocateFlags, fallocate};
        if length == 0 {
            return Ok(());
        }
        match fallocate(&self.file, FallocateFlags::empty(), offset, length) {
            // This file system cannot reserve space. A later write will report a full disk.
            Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::NOSYS) => {
                if self.bytes_len()? < offset + length {
                    self.file.set_len(offset + length)?;
                }
                Ok(())
            }
            other => Ok(other?),
        }
    }

    fn bytes_allocated(&self) -> io::Result<u64> {
        // `st_blocks` counts units of 512 bytes on every file system.
        Ok(self.file.metadata()?.blocks() * 512)
    }

    fn punch_hole(&self, offset: u64, length: u64) -> io::Result<()> {
        use rustix::fs::{FallocateFlags, fallocate};
        let length = length.min(self.bytes_len()?.saturating_sub(offset));
        if length == 0 {
            return Ok(());
        }
        match fallocate(&self.file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, length) {
            Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::NOSYS) => Err(io::ErrorKind::Unsupported.into()),
            other => Ok(other?),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a range of `memory` that starts `shift` bytes after a block boundary.
    fn placed(shift: usize, length: usize, fill: u8, memory: &mut Vec<u8>) -> std::ops::Range<usize> {
        memory.resize(length + 2 * DIRECT_BYTES as usize, fill);
        let start = memory.as_ptr().align_offset(DIRECT_BYTES as usize) + shift;
        memory[start..start + length].fill(fill);
        start..start + length
    }

    #[test]
    fn direct_and_buffered_writes_are_coherent() {
        let directory = tempfile::tempdir().expect("a directory");
        let disk = DirectoryDisk::open(directory.path(), Syncing::Real).expect("opened");
        let file = disk.create("file").expect("created");
        let block = DIRECT_BYTES as usize;
        let mut expected = vec![1; 16 * block];
        file.write_at(&expected, 0).expect("written");
        // First an aligned write, then writes whose offset, length or address rules out direct I/O.
        for (round, (offset, length, shift)) in
            [(block, 4 * block, 0), (block + 7, block, 0), (6 * block, block + 1, 0), (9 * block, 2 * block, 512)]
                .into_iter()
                .enumerate()
        {
            let fill = round as u8 + 2;
            let mut memory = Vec::new();
            let range = placed(shift, length, fill, &mut memory);
            file.write_past_cache_at(&memory[range], offset as u64).expect("written");
            expected[offset..offset + length].fill(fill);
            file.write_at(&[fill + 100], (15 * block + round) as u64).expect("written");
            expected[15 * block + round] = fill + 100;
            let mut found = vec![0; expected.len()];
            file.read_at(&mut found, 0).expect("read");
            assert!(found == expected, "round {round}");
        }
        file.sync_data().expect("synced");
        drop(file);
        let mut found = vec![0; expected.len()];
        disk.open("file").expect("still there").read_at(&mut found, 0).expect("read");
        assert!(found == expected);
    }

    #[test]
    fn sync_many_reports_any_failure() {
        let directory = tempfile::tempdir().expect("a directory");
        for backend in IoBackend::ALL {
            let disk = DirectoryDisk::open_with(directory.path(), Syncing::Real, backend).expect("opened");
            let good = disk.create("good").expect("created");
            // A pipe cannot be synced.
            let (bad, _other) = std::io::pipe().expect("a pipe");
            let bad = disk.handle(File::from(std::os::fd::OwnedFd::from(bad)));
            for files in [[&good, &bad], [&bad, &good]] {
                let error = disk.sync_many(&files).expect_err("one failed");
                assert_eq!(error.kind(), io::ErrorKind::InvalidInput, "{backend:?}");
            }
            disk.sync_many(&[&good, &good]).expect("the others are well");
            disk.remove("good").expect("removed");
        }
    }

    #[test]
    fn skipped_syncs_apply_to_every_sync_method() {
        let directory = tempfile::tempdir().expect("a directory");
        for backend in IoBackend::ALL {
            let disk = DirectoryDisk::open_with(directory.path(), Syncing::SkippedForTest, backend).expect("opened");
            let (bad, _other) = std::io::pipe().expect("a pipe");
            let bad = disk.handle(File::from(std::os::fd::OwnedFd::from(bad)));
            disk.sync_many(&[&bad, &bad]).expect("not even tried");
            bad.sync_data().expect("not even tried");
            let file = disk.create("file").expect("created");
            let mut memory = Vec::new();
            let range = placed(0, DIRECT_BYTES as usize, 1, &mut memory);
            file.write_durable_at(&memory[range], 0).expect("written");
            assert!(file.direct.get().is_none(), "what goes past the cache might survive the power");
            disk.remove("file").expect("removed");
        }
    }

    #[test]
    fn moved_or_replaced_directory_is_not_found() {
        let folder = tempfile::tempdir().expect("a directory");
        let path = folder.path().join("disk");
        let disk = DirectoryDisk::open(&path, Syncing::Real).expect("opened");
        disk.space().expect("there");
        std::fs::rename(&path, folder.path().join("moved")).expect("moved");
        assert_eq!(disk.space().expect_err("gone").kind(), io::ErrorKind::NotFound);
        std::fs::create_dir(&path).expect("another");
        std::fs::write(path.join("file"), "of another disk").expect("written");
        assert_eq!(disk.open("file").expect_err("not this disk's").kind(), io::ErrorKind::NotFound);
        let error = disk.space().expect_err("another one");
        assert!(
            error.kind() == io::ErrorKind::NotFound && error.to_string().contains("removed, or unmounted"),
            "{error}"
        );
    }

    #[test]
    fn a_few_idle_rings_are_reused() {
        let directory = tempfile::tempdir().expect("a directory");
        let disk = DirectoryDisk::open_with(directory.path(), Syncing::Real, IoBackend::IoUring).expect("opened");
        let file = disk.create("file").expect("created");
        if disk.ring().is_none() {
            return; // The contract tests report the skip.
        }
        let idle = || disk.inner.rings.lock().len();
        disk.sync_many(&[&file, &file]).expect("synced");
        assert_eq!(idle(), 1);
        disk.sync_many(&[&file, &file]).expect("synced");
        assert_eq!(idle(), 1, "the same one");
        let rings: Vec<Ring> = (0..10).filter_map(|_| disk.ring()).collect();
        for ring in rings {
            disk.run(ring, Vec::new(), &mut |_, _, _| {});
        }
        assert_eq!(idle(), IDLE_RINGS_MAX);
    }
}
