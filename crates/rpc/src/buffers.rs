//! A buffer pool for large bodies and TLS records. Fresh memory costs a page fault per 4 KiB, a third of the per-byte
//! cost of TCP.
//!
//! Invariants:
//! * The process keeps at most [`FREE_BYTES_MAX`] in unused buffers, and [`release_idle`] frees those that stay unused.
//! * A buffer has one user at a time. It is not zeroed between users, so each exposes only bytes that it has written.
//! * A buffer starts at a multiple of [`ALIGNMENT`], so that direct I/O can write it without a copy.

use bytes::Bytes;
use std::ops::{Deref, DerefMut};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// Maximum size of the pool: enough for the concurrent reads of a busy process.
const FREE_BYTES_MAX: usize = 32 << 20;
/// How long an unused buffer is kept. Faulting the whole pool in again takes a hundredth of this.
const IDLE_MAX: Duration = Duration::from_secs(2);
/// Base-2 logarithm of the smallest buffer. Smaller bodies share the reader's buffer.
const LEAST: u32 = 14;
/// Base-2 logarithm of the largest pooled buffer, one chunk. Larger messages are rare.
const MOST: u32 = 22;

/// Alignment of buffers in memory: the most that direct I/O requires on any disk.
const ALIGNMENT: usize = 4096;

static POOL: Pool = Pool::new();

struct Pool(Mutex<Free>);

struct Free {
    bytes: usize,
    /// The buffers of each size and when they came back, oldest first.
    by_size: [Vec<(Instant, Vec<u8>)>; (MOST - LEAST + 1) as usize],
}

/// Frees the buffers that have been unused for [`IDLE_MAX`]. Connections call this from their timers.
pub(crate) fn release_idle(now: Instant) {
    POOL.release_idle(now);
}

impl Pool {
    const fn new() -> Self {
        Self(Mutex::new(Free { bytes: 0, by_size: [const { Vec::new() }; (MOST - LEAST + 1) as usize] }))
    }

    fn lock(&self) -> MutexGuard<'_, Free> {
        self.0.lock().expect("nothing panics under this lock")
    }

    fn take(&'static self, length: usize) -> Buffer {
        let power = length.next_power_of_two().ilog2().max(LEAST);
        let class = (power <= MOST).then(|| (power - LEAST) as usize);
        let found = class.and_then(|class| {
            let mut free = self.lock();
            let (_, bytes) = free.by_size[class].pop()?;
            free.bytes -= bytes.len();
            Some(bytes)
        });
        let bytes = found.unwrap_or_else(|| vec![0; class.map_or(length, |_| 1 << power) + ALIGNMENT]);
        // `align_offset` is allowed to fail. Alignment only affects speed.
        let padding = Some(bytes.as_ptr().align_offset(ALIGNMENT)).filter(|n| *n < ALIGNMENT).unwrap_or(0);
        Buffer { bytes, padding, length, class, pool: self }
    }

    fn release_idle(&self, now: Instant) {
        let mut free = self.lock();
        let mut idle = Vec::new();
        for buffers in &mut free.by_size {
            let count = buffers.partition_point(|(since, _)| now.saturating_duration_since(*since) >= IDLE_MAX);
            idle.extend(buffers.drain(..count));
        }
        free.bytes -= idle.iter().map(|(_, bytes)| bytes.len()).sum::<usize>();
        // Freeing may take system calls, so it happens outside the lock.
        drop(free);
    }
}

/// Bytes of a fixed length, which return to the pool when they are dropped.
pub(crate) struct Buffer {
    bytes: Vec<u8>,
    padding: usize,
    length: usize,
    class: Option<usize>,
    pool: &'static Pool,
}

impl Buffer {
    /// Returns `length` bytes of any value.
    pub fn new(length: usize) -> Self {
        POOL.take(length)
    }

    /// Converts a buffer that has been written completely to `Bytes`.
    pub fn freeze(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl Deref for Buffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[self.padding..][..self.length]
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.bytes[self.padding..][..self.length]
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        let Some(class) = self.class else { return };
        let mut free = self.pool.lock();
        if free.bytes + self.bytes.len() <= FREE_BYTES_MAX {
            free.bytes += self.bytes.len();
            free.by_size[class].push((Instant::now(), std::mem::take(&mut self.bytes)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_are_recycled_and_the_pool_is_bounded() {
        static POOL: Pool = Pool::new();
        for length in [1, 16 << 10, (16 << 10) + 1, 1 << 20, 4 << 20, (4 << 20) + 1, 16 << 20] {
            let buffer = POOL.take(length);
            assert_eq!((buffer.len(), buffer.as_ptr() as usize % ALIGNMENT), (length, 0));
        }
        let many: Vec<Bytes> = (0..12u8)
            .map(|n| {
                let mut buffer = POOL.take(3 << 20);
                buffer.fill(n);
                buffer.freeze()
            })
            .collect();
        for (n, bytes) in many.iter().enumerate() {
            assert!(*bytes == vec![n as u8; 3 << 20], "{n} is shared");
        }
        drop(many);
        let free = POOL.lock();
        assert!((FREE_BYTES_MAX - (5 << 20)..=FREE_BYTES_MAX).contains(&free.bytes), "{}", free.bytes);
        assert_eq!(free.bytes, free.by_size.iter().flatten().map(|(_, bytes)| bytes.len()).sum::<usize>());
    }

    #[test]
    fn only_buffers_that_stay_unused_are_released() {
        static POOL: Pool = Pool::new();
        let before = Instant::now();
        drop([POOL.take(1 << 20), POOL.take(1 << 16)]);
        POOL.release_idle(before + IDLE_MAX / 2);
        assert_eq!(POOL.lock().bytes, (1 << 20) + (1 << 16) + 2 * ALIGNMENT);
        POOL.release_idle(Instant::now() + IDLE_MAX);
        let free = POOL.lock();
        assert_eq!((free.bytes, free.by_size.iter().flatten().count()), (0, 0));
    }
}
