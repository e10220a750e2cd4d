//! Shared memory that the next worker can read: the recovery journal and the request buffers.
//!
//! Invariants:
//! * Bytes are copied in and out. Only a [`Window`] refers into the mapping, and windows never overlap a copied range.
//! * The file is sealed against shrinking, so no access to the mapping can fault.

#![allow(unsafe_code)]

use memmap2::{Advice, MmapOptions, MmapRaw};
use rustix::fs::{FallocateFlags, MemfdFlags, SealFlags};
use std::fs::File;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// A mapped memfd.
#[derive(Debug)]
pub struct Region {
    map: MmapRaw,
    file: File,
}

/// Creates a zero-filled memfd with a sealed length.
pub(super) fn sealed(name: &str, length: usize) -> std::io::Result<File> {
    let file = File::from(rustix::fs::memfd_create(name, MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?);
    file.set_len(length as u64)?;
    rustix::fs::fcntl_add_seals(&file, SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)?;
    Ok(file)
}

/// Maps the whole file.
pub(super) fn map(file: &File) -> std::io::Result<MmapRaw> {
    let length = usize::try_from(file.metadata()?.len()).map_err(|_| std::io::ErrorKind::OutOfMemory)?;
    let map = MmapOptions::new().len(length).map_raw(file)?;
    // Keep user data out of core dumps. A dump would also fault in the whole file, holes included, while calls wait.
    map.advise(Advice::DontDump)?;
    Ok(map)
}

/// Zeroes a range, and frees the memory of its whole pages.
pub(super) fn punch(file: &File, at: usize, length: usize) -> std::io::Result<()> {
    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    Ok(rustix::fs::fallocate(file, flags, at as u64, length as u64)?)
}

impl Region {
    /// A zero-filled region. Memory is committed on first touch.
    ///
    /// # Errors
    /// If the memfd cannot be created or mapped.
    pub fn new(name: &str, length: usize) -> std::io::Result<Self> {
        Self::adopt(sealed(name, length)?)
    }

    /// Adopts the previous worker's region.
    ///
    /// # Errors
    /// If the file cannot be mapped.
    pub fn adopt(file: File) -> std::io::Result<Self> {
        Ok(Self { map: map(&file)?, file })
    }

    /// The file, for the supervisor to hold.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// The size in bytes.
    pub fn len(&self) -> usize {
        self.map.len()
    }

    fn check(&self, at: usize, length: usize) {
        assert!(
            at.checked_add(length).is_some_and(|end| end <= self.map.len()),
            "{length} bytes at {at} are outside the region"
        );
    }

    /// Copies bytes out.
    pub fn read(&self, at: usize, length: usize) -> Vec<u8> {
        self.check(at, length);
        let mut bytes = vec![0; length];
        // SAFETY: the range lies within the mapping, which lives as long as `self`. `bytes` has the same length and
        // does not overlap it. There is no concurrent write: the journal has one owner, which holds a lock.
        unsafe { std::ptr::copy_nonoverlapping(self.map.as_ptr().add(at), bytes.as_mut_ptr(), length) };
        bytes
    }

    /// Copies bytes in.
    pub fn write(&self, at: usize, bytes: &[u8]) {
        self.check(at, bytes.len());
        // SAFETY: as in `read`, with source and destination swapped.
        unsafe { std::ptr::copy_nonoverlapping(bytes.as_ptr(), self.map.as_mut_ptr().add(at), bytes.len()) };
    }

    fn word(&self, at: usize) -> &AtomicU64 {
        assert!(at.is_multiple_of(8), "word offset {at} is not a multiple of 8");
        self.check(at, 8);
        // SAFETY: the word lies within the mapping, which outlives the reference, and is aligned because the mapping is
        // page-aligned. Words accessed this way are never copied concurrently.
        unsafe { AtomicU64::from_ptr(self.map.as_mut_ptr().add(at).cast()) }
    }

    /// Reads a word with acquire ordering.
    pub fn load(&self, at: usize) -> u64 {
        self.word(at).load(Ordering::Acquire)
    }

    /// Writes a word with release ordering.
    pub fn store(&self, at: usize, value: u64) {
        self.word(at).store(value, Ordering::Release);
    }

    /// Zeroes whole pages and frees their memory.
    ///
    /// # Errors
    /// If punching the hole fails.
    pub fn clear(&self, at: usize, length: usize) -> std::io::Result<()> {
        punch(&self.file, at, length)
    }

    /// Faults a range in, if the kernel can: since Linux 5.14.
    pub fn populate(&self, at: usize, length: usize) {
        self.check(at, length);
        let _ = self.map.advise_range(Advice::PopulateWrite, at, length);
    }

    /// Returns a range for the caller's exclusive use as a buffer.
    pub fn window(self: &Arc<Self>, at: usize, length: usize) -> Window {
        self.check(at, length);
        Window { region: self.clone(), at, length, is_populated: false }
    }
}

/// A part of a region that is used as a buffer.
#[derive(Debug)]
pub struct Window {
    region: Arc<Region>,
    at: usize,
    length: usize,
    is_populated: bool,
}

impl Window {
    /// Faults its pages in, unless that is done.
    pub fn populate(&mut self) {
        if !std::mem::replace(&mut self.is_populated, true) {
            self.region.populate(self.at, self.length);
        }
    }

    /// Frees the memory from an offset on.
    pub fn release_from(&mut self, offset: usize) {
        self.is_populated = false;
        // A failure only leaves the pages in memory.
        let _ = self.region.clear(self.at + offset, self.length - offset);
    }
}

impl Deref for Window {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        // SAFETY: the range lies within the mapping, which lives as long as `self.region`. Each range has one window
        // and no other use: `journal::rooms` gives one to each serving thread.
        unsafe { std::slice::from_raw_parts(self.region.map.as_ptr().add(self.at), self.length) }
    }
}

impl DerefMut for Window {
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: as in `deref`.
        unsafe { std::slice::from_raw_parts_mut(self.region.map.as_mut_ptr().add(self.at), self.length) }
    }
}
