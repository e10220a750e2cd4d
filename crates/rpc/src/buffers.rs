//! A buffer pool for large bodies. Fresh memory costs a page fault per 4 KiB, a third of the per-byte cost of TCP.
//!
//! Invariants:
//! * The process keeps at most [`FREE_BYTES_MAX`] in unused buffers.
//! * A buffer holds one body at a time, and returns to the pool when its last `Bytes` is dropped.
//! * A body starts at a multiple of [`ALIGNMENT`], so that direct I/O can write it without a copy.

use bytes::Bytes;
use std::sync::Mutex;

/// Maximum size of the pool: enough for the concurrent reads of a busy process.
const FREE_BYTES_MAX: usize = 32 << 20;
/// Base-2 logarithm of the smallest buffer. Smaller bodies share the reader's buffer.
const LEAST: u32 = 14;
/// Base-2 logarithm of the largest pooled buffer, one chunk. Larger messages are rare.
const MOST: u32 = 22;

/// Alignment of bodies in memory: the most that direct I/O requires on any disk.
const ALIGNMENT: usize = 4096;

static FREE: Mutex<Free> = Mutex::new(Free { bytes: 0, by_size: [const { Vec::new() }; (MOST - LEAST + 1) as usize] });

struct Free {
    bytes: usize,
    by_size: [Vec<Vec<u8>>; (MOST - LEAST + 1) as usize],
}

/// A buffer that is being filled with one body.
pub(crate) struct Buffer {
    /// The alignment padding, then the body.
    bytes: Vec<u8>,
    padding: usize,
    class: Option<usize>,
}

impl Buffer {
    /// Returns an empty buffer with capacity for `length` bytes.
    pub fn new(length: usize) -> Self {
        let power = length.next_power_of_two().ilog2().max(LEAST);
        if power > MOST {
            return Self::aligned(Vec::with_capacity(length + ALIGNMENT), None);
        }
        let class = (power - LEAST) as usize;
        let mut free = FREE.lock().expect("nothing panics under this lock");
        let found = free.by_size[class].pop();
        free.bytes -= found.as_ref().map_or(0, Vec::capacity);
        drop(free);
        let bytes = found.unwrap_or_else(|| Vec::with_capacity((1 << power) + ALIGNMENT));
        Self::aligned(bytes, Some(class))
    }

    fn aligned(mut bytes: Vec<u8>, class: Option<usize>) -> Self {
        // `align_offset` is allowed to fail. Alignment only affects speed.
        let padding = Some(bytes.as_ptr().align_offset(ALIGNMENT)).filter(|n| *n < ALIGNMENT).unwrap_or(0);
        bytes.resize(padding, 0);
        Self { bytes, padding, class }
    }

    /// Bytes of the body so far.
    pub fn len(&self) -> usize {
        self.bytes.len() - self.padding
    }

    /// Returns the vector to append the rest of the body to.
    pub fn rest(&mut self) -> &mut Vec<u8> {
        &mut self.bytes
    }

    /// Converts the completed body to `Bytes`.
    pub fn freeze(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes[self.padding..]
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        let Some(class) = self.class else { return };
        let mut bytes = std::mem::take(&mut self.bytes);
        bytes.clear();
        let mut free = FREE.lock().expect("nothing panics under this lock");
        if free.bytes + bytes.capacity() <= FREE_BYTES_MAX {
            free.bytes += bytes.capacity();
            free.by_size[class].push(bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_are_recycled_and_the_pool_is_bounded() {
        for length in [1, 16 << 10, (16 << 10) + 1, 1 << 20, 4 << 20, (4 << 20) + 1, 16 << 20] {
            let buffer = Buffer::new(length);
            assert!(buffer.len() == 0 && buffer.bytes.capacity() - buffer.padding >= length, "{length}");
            assert_eq!((buffer.bytes.as_ptr() as usize + buffer.padding) % ALIGNMENT, 0, "{length}");
        }
        let many: Vec<Bytes> = (0..30u8)
            .map(|n| {
                let mut buffer = Buffer::new(3 << 20);
                let length = buffer.padding + (3 << 20);
                buffer.rest().resize(length, n);
                buffer.freeze()
            })
            .collect();
        for (n, bytes) in many.iter().enumerate() {
            assert!(bytes.len() == 3 << 20 && bytes.iter().all(|byte| usize::from(*byte) == n), "{n} is shared");
        }
        drop(many);
        let free = FREE.lock().expect("sane");
        assert!(free.bytes <= FREE_BYTES_MAX);
        assert!(free.bytes >= 4 << 20, "at least one came back");
        assert_eq!(free.bytes, free.by_size.iter().flatten().map(Vec::capacity).sum::<usize>());
    }
}
