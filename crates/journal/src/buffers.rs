//! A pool of read buffers. Fresh memory costs a page fault and a pass of zeroing for each 4 KiB.
//!
//! * A buffer is not zeroed between users, so each must expose only bytes that it has written.
//! * A pooled buffer is aligned for direct I/O.
//! * A pool keeps at most [`FREE_BYTES_MAX`] in unused buffers, and none once it is idle.

use std::ops::{Deref, DerefMut};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

/// Enough for the read-ahead of two mounts.
const FREE_BYTES_MAX: usize = 16 << 20;
/// The allocator serves smaller buffers from its own caches.
const POOLED_BYTES_MIN: usize = 32 << 10;
const ALIGNMENT: usize = 4096;

/// A pool of [`Buffer`]s, for any thread.
#[derive(Debug, Default)]
pub struct Buffers(Arc<Mutex<Free>>);

#[derive(Debug, Default)]
struct Free {
    /// The most recently used is last.
    memory: Vec<Vec<u8>>,
    bytes: usize,
    /// A buffer was taken since the last [`Buffers::release_idle`].
    is_used: bool,
}

fn lock(free: &Mutex<Free>) -> MutexGuard<'_, Free> {
    free.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Buffers {
    /// Returns `length` bytes of any value.
    pub fn take(&self, length: usize) -> Buffer {
        if length < POOLED_BYTES_MIN {
            return Buffer { memory: vec![0; length], start: 0, length, pool: Weak::new() };
        }
        let size = length.next_power_of_two() + ALIGNMENT;
        let mut free = lock(&self.0);
        free.is_used = true;
        let found = free.memory.iter().rposition(|memory| memory.len() == size).map(|at| free.memory.remove(at));
        free.bytes -= found.as_ref().map_or(0, Vec::len);
        drop(free);
        let memory = found.unwrap_or_else(|| vec![0; size]);
        let start = memory.as_ptr().align_offset(ALIGNMENT).min(ALIGNMENT);
        Buffer { memory, start, length, pool: Arc::downgrade(&self.0) }
    }

    /// Frees the unused buffers, unless one was taken since the last call.
    pub fn release_idle(&self) {
        let mut free = lock(&self.0);
        if !std::mem::take(&mut free.is_used) {
            *free = Free::default();
        }
    }
}

/// Bytes that stay at one address, and return to their pool when they are dropped.
#[derive(Debug)]
pub struct Buffer {
    memory: Vec<u8>,
    start: usize,
    length: usize,
    pool: Weak<Mutex<Free>>,
}

impl Deref for Buffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.memory[self.start..][..self.length]
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory[self.start..][..self.length]
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        let Some(pool) = self.pool.upgrade() else { return };
        let mut free = lock(&pool);
        free.bytes += self.memory.len();
        free.memory.push(std::mem::take(&mut self.memory));
        while free.bytes > FREE_BYTES_MAX {
            let oldest = free.memory.remove(0);
            free.bytes -= oldest.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_is_aligned_and_reused_without_zeroing() {
        let buffers = Buffers::default();
        let mut first = buffers.take(1 << 20);
        assert_eq!((first.len(), first.as_ptr() as usize % ALIGNMENT), (1 << 20, 0));
        first.fill(7);
        drop(first);
        assert!(buffers.take(900_000).iter().all(|byte| *byte == 7));
    }

    #[test]
    fn the_pool_is_bounded_and_empties_when_idle() {
        let buffers = Buffers::default();
        drop((0..8).map(|_| buffers.take(4 << 20)).collect::<Vec<_>>());
        buffers.release_idle();
        assert_eq!(lock(&buffers.0).bytes, 3 * ((4 << 20) + ALIGNMENT), "it was in use");
        buffers.release_idle();
        assert!(lock(&buffers.0).memory.is_empty());
    }
}
