//! A simulated [`Disk`] that tracks separately what reads see and what survives a power loss.
//!
//! * A written page is visible at once, and durable after the file's next sync. Random dirty pages are also written
//!   back early, as the kernel does, so intermediate versions can survive.
//! * Creations, renames and removals are visible at once, and durable after the next directory sync.
//! * A power loss independently keeps, loses or tears each 512-byte sector that is not durable. Of the pending name
//!   changes it keeps a prefix or an arbitrary subset.
//! * A failed sync leaves its pages clean and *not* durable, which exposes callers that retry it.
//! * All behaviour is a function of the seed and the calls.
//!
//! Clones share one disk. After a crash, every handle fails; [`MemoryDisk::restart`] returns a new one.

mod content;
mod state;
#[cfg(test)]
mod tests;

use crate::disk::{Disk, DiskFile, Space, check_name};
use holdfast_types::prng::Prng;
use parking_lot::Mutex;
use state::State;
pub use state::{Counters, Loss};
use std::io;
use std::sync::Arc;

/// A disk in memory.
#[derive(Clone, Debug)]
pub struct MemoryDisk {
    state: Arc<Mutex<State>>,
    incarnation: u64,
}

/// An open file of a [`MemoryDisk`].
#[derive(Debug)]
pub struct MemoryFile {
    state: Arc<Mutex<State>>,
    incarnation: u64,
    key: u64,
}

impl MemoryDisk {
    /// An empty disk without a capacity limit. The seed decides what power losses leave.
    pub fn new(seed: u64) -> Self {
        Self { state: Arc::new(Mutex::new(State::new(Prng::new(seed)))), incarnation: 0 }
    }

    /// Returns the call counters.
    pub fn counters(&self) -> Counters {
        self.state.lock().counters()
    }

    /// Fails the power during the `nth` modifying call from now (1 is the next). That call and all later ones return
    /// errors. If it is a sync, it has no effect.
    pub fn crash_at_operation(&self, nth: u64) {
        self.state.lock().crash_at_operation(nth);
    }

    /// As [`MemoryDisk::crash_at_operation`], counting syncs only.
    pub fn crash_at_sync(&self, nth: u64) {
        self.state.lock().crash_at_sync(nth);
    }

    /// Whether the disk is down: crashed and not restarted.
    pub fn crashed(&self) -> bool {
        self.state.lock().is_down()
    }

    /// Invalidates all handles, clears pending crash points, and returns a disk with the surviving data.
    ///
    /// If a crash point has fired, the loss is [`Loss::Power`] regardless of `loss`.
    #[must_use]
    pub fn restart(&self, loss: Loss) -> Self {
        let incarnation = self.state.lock().restart(loss);
        Self { state: Arc::clone(&self.state), incarnation }
    }

    /// Limits the sum of all files, in bytes rounded up to pages of 4 KiB. `None` is no limit.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.state.lock().set_capacity(bytes);
    }

    /// Makes [`DiskFile::punch_hole`] fail as on a file system without holes.
    pub fn forbid_holes(&self) {
        self.state.lock().forbid_holes();
    }

    /// Makes syncs return `Ok` and do nothing, to prove that a test detects lost data.
    pub fn set_lying(&self, lying: bool) {
        self.state.lock().set_lying(lying);
    }

    /// Fails the `nth` file sync from now (1 is the next). Its pages never become durable unless they are rewritten.
    pub fn fail_sync(&self, nth: u64) {
        self.state.lock().fail_sync(nth);
    }

    /// Simulates bit rot: flips the lowest bit of a byte, in both the visible and the durable copy.
    ///
    /// # Errors
    /// `NotFound`; `UnexpectedEof` beyond the end.
    pub fn flip_bit(&self, name: &str, offset: u64) -> io::Result<()> {
        self.state.lock().flip_bit(name, offset)
    }

    /// Reads that touch this page (4 KiB) of a file fail from now on, until it is written again.
    ///
    /// # Errors
    /// `NotFound`.
    pub fn fail_reads(&self, name: &str, offset: u64) -> io::Result<()> {
        self.state.lock().fail_reads(name, offset)
    }

    /// Whether all of a range of a file has space.
    pub fn has_space(&self, name: &str, offset: u64, length: u64) -> bool {
        self.state.lock().has_space(name, offset, length)
    }

    /// Returns the visible content of all files, for golden tests and comparisons.
    pub fn contents(&self) -> Vec<(String, Vec<u8>)> {
        self.state.lock().contents()
    }
}

impl Disk for MemoryDisk {
    type File = MemoryFile;

    fn open(&self, name: &str) -> io::Result<MemoryFile> {
        check_name(name)?;
        let key = self.state.lock().open(self.incarnation, name)?;
        Ok(MemoryFile { state: Arc::clone(&self.state), incarnation: self.incarnation, key })
    }

    fn create(&self, name: &str) -> io::Result<MemoryFile> {
        check_name(name)?;
        let key = self.state.lock().create(self.incarnation, name)?;
        Ok(MemoryFile { state: Arc::clone(&self.state), incarnation: self.incarnation, key })
    }

    fn exists(&self, name: &str) -> io::Result<bool> {
        check_name(name)?;
        self.state.lock().exists(self.incarnation, name)
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.state.lock().list(self.incarnation)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        check_name(name)?;
        self.state.lock().remove(self.incarnation, name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        check_name(from)?;
        check_name(to)?;
        self.state.lock().rename(self.incarnation, from, to)
    }

    fn sync_directory(&self) -> io::Result<()> {
        self.state.lock().sync_directory(self.incarnation)
    }

    fn space(&self) -> io::Result<Space> {
        self.state.lock().space(self.incarnation)
    }
}

impl DiskFile for MemoryFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.state.lock().read(self.incarnation, self.key, buffer, offset)
    }

    fn read_cached_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<bool> {
        // Everything counts as cached. Errors are left for `read_at` to report.
        Ok(self.read_at(buffer, offset).is_ok())
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.state.lock().write(self.incarnation, self.key, bytes, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.state.lock().sync_file(self.incarnation, self.key)
    }

    fn bytes_len(&self) -> io::Result<u64> {
        self.state.lock().bytes_len(self.incarnation, self.key)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.state.lock().set_len(self.incarnation, self.key, bytes)
    }

    fn allocate_at(&self, offset: u64, length: u64) -> io::Result<()> {
        self.state.lock().allocate(self.incarnation, self.key, offset, length)
    }

    fn bytes_allocated(&self) -> io::Result<u64> {
        self.state.lock().bytes_allocated(self.incarnation, self.key)
    }

    fn punch_hole(&self, offset: u64, length: u64) -> io::Result<()> {
        self.state.lock().punch_hole(self.incarnation, self.key, offset, length)
    }
}

impl Drop for MemoryFile {
    fn drop(&mut self) {
        self.state.lock().close(self.incarnation, self.key);
    }
}
