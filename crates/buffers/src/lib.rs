//! A pool of large I/O buffers. Fresh memory costs a page fault and a pass of zeroing for each 4 KiB, a third of the
//! per-byte cost of TCP.
//!
//! Invariants:
//! * A pool keeps at most its limit in unused buffers, and [`Buffers::release_idle`] frees those that stay unused.
//! * A buffer has one user at a time. It is not zeroed between users, so each exposes only bytes that it has written.
//! * A buffer above 16 KiB starts at a multiple of 4 KiB, so that direct I/O can use it without a copy.

use parking_lot::Mutex;
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// How long an unused buffer is kept. Faulting a whole pool in again takes a hundredth of this.
const IDLE_MAX: Duration = Duration::from_secs(2);
/// The allocator serves buffers up to this size from its own caches.
const UNPOOLED_BYTES_MAX: usize = 16 << 10;
/// Base-2 logarithm of the smallest pooled buffer.
const LEAST: u32 = UNPOOLED_BYTES_MAX.ilog2() + 1;
/// Base-2 logarithm of the largest pooled buffer, one chunk. Larger ones are rare.
const MOST: u32 = 22;
/// Alignment of buffers in memory: the most that direct I/O requires on any disk.
const ALIGNMENT: usize = 4096;

/// A pool of [`Buffer`]s, for any thread.
#[derive(Debug)]
pub struct Buffers(Arc<Mutex<Free>>);

#[derive(Debug, Default)]
struct Free {
    bytes: usize,
    bytes_max: usize,
    /// The buffers of each size and when they came back, oldest first.
    by_size: [Vec<(Instant, Vec<u8>)>; (MOST - LEAST + 1) as usize],
}

impl Buffers {
    /// An empty pool that keeps at most `free_bytes_max` in unused buffers.
    pub fn new(free_bytes_max: usize) -> Self {
        Self(Arc::new(Mutex::new(Free { bytes_max: free_bytes_max, ..Free::default() })))
    }

    /// Returns `length` bytes of any value.
    pub fn take(&self, length: usize) -> Buffer {
        if length <= UNPOOLED_BYTES_MAX {
            return Buffer { memory: vec![0; length], padding: 0, length, home: None };
        }
        let power = length.next_power_of_two().ilog2();
        let class = (power <= MOST).then(|| (power - LEAST) as usize);
        let found = class.and_then(|class| {
            let mut free = self.0.lock();
            let (_, memory) = free.by_size[class].pop()?;
            free.bytes -= memory.len();
            Some(memory)
        });
        let memory = found.unwrap_or_else(|| vec![0; class.map_or(length, |_| 1 << power) + ALIGNMENT]);
        // `align_offset` is allowed to fail. Alignment only affects speed.
        let padding = Some(memory.as_ptr().align_offset(ALIGNMENT)).filter(|n| *n < ALIGNMENT).unwrap_or(0);
        Buffer { memory, padding, length, home: class.map(|class| (Arc::downgrade(&self.0), class)) }
    }

    /// Frees the buffers that have been unused for 2 s.
    pub fn release_idle(&self, now: Instant) {
        let mut free = self.0.lock();
        let mut idle = Vec::new();
        for buffers in &mut free.by_size {
            let count = buffers.partition_point(|(since, _)| now.saturating_duration_since(*since) >= IDLE_MAX);
            idle.extend(buffers.drain(..count));
        }
        free.bytes -= idle.iter().map(|(_, memory)| memory.len()).sum::<usize>();
        // Freeing may take system calls, so it happens outside the lock.
        drop(free);
    }
}

/// Bytes that stay at one address, and return to their pool when they are dropped.
#[derive(Debug)]
pub struct Buffer {
    memory: Vec<u8>,
    padding: usize,
    length: usize,
    /// The pool and the size class.
    home: Option<(Weak<Mutex<Free>>, usize)>,
}

impl Deref for Buffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.memory[self.padding..][..self.length]
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory[self.padding..][..self.length]
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        let Some((pool, class)) = self.home.take().and_then(|(pool, class)| Some((pool.upgrade()?, class))) else {
            return;
        };
        let mut free = pool.lock();
        if free.bytes + self.memory.len() <= free.bytes_max {
            free.bytes += self.memory.len();
            free.by_size[class].push((Instant::now(), std::mem::take(&mut self.memory)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_buffer_is_aligned_and_reused_without_zeroing() {
        let pool = Buffers::new(32 << 20);
        assert_eq!([0, 1, 16 << 10].map(|length| pool.take(length).len()), [0, 1, 16 << 10]);
        for length in [(16 << 10) + 1, 1 << 20, 4 << 20, (4 << 20) + 1, 16 << 20] {
            let buffer = pool.take(length);
            assert_eq!((buffer.len(), buffer.as_ptr() as usize % ALIGNMENT), (length, 0));
        }
        pool.take(1 << 20).fill(7);
        assert!(pool.take(900_000).iter().all(|byte| *byte == 7));
    }

    #[test]
    fn buffers_in_use_are_distinct_and_the_pool_is_bounded() {
        let pool = Buffers::new(16 << 20);
        let mut many: Vec<Buffer> = (0..8).map(|_| pool.take(3 << 20)).collect();
        for (n, buffer) in many.iter_mut().enumerate() {
            buffer.fill(n as u8);
        }
        for (n, buffer) in many.iter().enumerate() {
            assert!(**buffer == vec![n as u8; 3 << 20], "{n} is shared");
        }
        drop(many);
        let free = pool.0.lock();
        assert_eq!(free.bytes, 3 * ((4 << 20) + ALIGNMENT));
        assert_eq!(free.bytes, free.by_size.iter().flatten().map(|(_, memory)| memory.len()).sum::<usize>());
    }

    #[test]
    fn only_buffers_that_stay_unused_are_released() {
        let pool = Buffers::new(16 << 20);
        let before = Instant::now();
        drop([pool.take(1 << 20), pool.take(1 << 16)]);
        pool.release_idle(before + IDLE_MAX / 2);
        assert_eq!(pool.0.lock().bytes, (1 << 20) + (1 << 16) + 2 * ALIGNMENT);
        pool.release_idle(Instant::now() + IDLE_MAX);
        let free = pool.0.lock();
        assert_eq!((free.bytes, free.by_size.iter().flatten().count()), (0, 0));
    }
}
