//! Tells a handle's sequential reads from random ones, and sizes its read-ahead window.
//!
//! The kernel's parallel reads of one stream arrive out of order. So a *run* is a series of reads near each other, and it
//! becomes a stream once they cover most of their range. A first read at offset 0 begins a stream at once.

use holdfast_types::size::KIB;

/// The first read-ahead window.
pub(super) const WINDOW_BYTES_MIN: u64 = 256 * KIB;
/// A read continues a run within this many times its own length, or within the bytes that the run has read. By eye.
const DISORDER_READS: u64 = 4;
/// The kernel's reads are never further out of order.
const DISORDER_BYTES_MAX: u64 = 1024 * KIB;
/// The shortest run that can be a stream. Two random reads are neighbours too often.
const READS_MIN: u64 = 3;

/// How large a window may become, in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct WindowLimits {
    /// It doubles up to this size with each read.
    pub usual: u64,
    /// It grows on up to this size while reads wait for storage.
    pub widest: u64,
}

/// The current run of a handle.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Stream {
    /// Where the read-ahead has come to.
    pub fetched_to: u64,
    start: u64,
    next: u64,
    reads: u64,
    read_bytes: u64,
    /// 0 until the run is a stream.
    window: u64,
}

impl Stream {
    /// Where a sequential read would begin.
    pub fn next(&self) -> u64 {
        self.next
    }

    pub fn window(&self) -> u64 {
        self.window
    }

    /// Follows a read, which `waits` if its bytes are not in memory. Returns whether it is part of a stream.
    pub fn on_read(&mut self, offset: u64, end: u64, waits: bool, limits: WindowLimits) -> bool {
        let length = end - offset;
        let is_first = self.reads == 0;
        let disorder = (DISORDER_READS * length).max(self.read_bytes).min(DISORDER_BYTES_MAX);
        if is_first || offset.abs_diff(self.next) > disorder {
            *self = Self { start: offset, next: offset, ..Self::default() };
        }
        let advances = end > self.next;
        self.start = self.start.min(offset);
        self.next = self.next.max(end);
        self.reads += 1;
        self.read_bytes += length;
        let is_dense = self.reads >= READS_MIN && self.read_bytes >= (self.next - self.start) / 2;
        if advances && (self.window > 0 || is_dense || (is_first && offset == 0)) {
            self.widen(waits, limits);
        }
        self.window > 0
    }

    fn widen(&mut self, waits: bool, limits: WindowLimits) {
        // Beyond the usual size, a stream that stops wastes no more than it has read.
        let wanted = if waits { self.read_bytes } else { self.window };
        let limit = wanted.min(limits.widest).max(limits.usual);
        self.window = (self.window * 2).clamp(WINDOW_BYTES_MIN, limit);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether each read is taken for part of a stream. Offsets are in multiples of the length.
    fn streams<const N: usize>(length: u64, offsets: [u64; N]) -> [bool; N] {
        let mut stream = Stream::default();
        let limits = WindowLimits { usual: WINDOW_BYTES_MIN, widest: WINDOW_BYTES_MIN };
        offsets.map(|at| stream.on_read(at * length, (at + 1) * length, true, limits))
    }

    #[test]
    fn reads_that_cover_their_range_are_a_stream_in_any_order() {
        assert_eq!(streams(4 * KIB, [0, 1, 200]), [true, true, false]);
        assert_eq!(streams(4 * KIB, [50, 51, 52]), [false, false, true]);
        assert_eq!(streams(128 * KIB, [51, 50, 53, 52, 55]), [false, false, true, true, true]);
        assert_eq!(streams(4 * KIB, [50, 90, 70, 110, 111, 150]), [false; 6]);
    }
}
