//! The log's write buffer: the unwritten bytes, preceded by the written part of their first block.
//!
//! ```text
//! ── durable ──────────────────┬─ not written ─┐
//!         │ block             │ block         │ block
//!         └ first: a multiple of 4096           └ end; zeros up to the next block when it is written
//! ```
//! A rewritten block starts with the same bytes as before, so a torn rewrite cannot damage them.
//! The buffer is also block-aligned in memory, as direct I/O requires.

use super::format::BLOCK_BYTES;

/// The unused memory that [`Tail::shrink`] leaves alone.
const SPARE_BYTES_MAX: usize = 256 << 10;

/// A block-aligned buffer that holds the end of the log.
pub(super) struct Tail {
    /// Must never reallocate by itself, which would lose the alignment.
    memory: Vec<u8>,
    /// Offset in `memory` of the first byte, at a block boundary.
    start: usize,
    /// Position of the first byte.
    first: u64,
}

impl Tail {
    /// Creates a tail at position `first` that holds `begun`.
    pub(super) fn new(first: u64, begun: &[u8]) -> Self {
        let mut tail = Self { memory: Vec::new(), start: 0, first };
        tail.append(begun.len() as u64, |into| into.extend_from_slice(begun));
        tail
    }

    /// Position after the last byte.
    pub(super) fn end(&self) -> u64 {
        self.first + (self.memory.len() - self.start) as u64
    }

    /// Reserves space for `bytes` more bytes, and calls `add` to append them.
    pub(super) fn append(&mut self, bytes: u64, add: impl FnOnce(&mut Vec<u8>)) {
        let needed = self.memory.len() + bytes as usize;
        if needed > self.memory.capacity() {
            // One extra block for alignment, and one for the zero padding.
            let room = needed + 2 * BLOCK_BYTES as usize;
            let mut memory: Vec<u8> = Vec::with_capacity(room.max(self.memory.capacity() * 2));
            let start = memory.as_ptr().align_offset(BLOCK_BYTES as usize);
            memory.resize(start, 0);
            memory.extend_from_slice(&self.memory[self.start..]);
            self.memory = memory;
            self.start = start;
        }
        let place = self.memory.as_ptr();
        add(&mut self.memory);
        assert_eq!(place, self.memory.as_ptr(), "`add` exceeded the reserved space");
    }

    /// The bytes from a position on.
    pub(super) fn from(&self, position: u64) -> &[u8] {
        &self.memory[self.start + (position - self.first) as usize..]
    }

    /// Calls `write` with the buffer, zero-padded to whole blocks, and with its first position.
    pub(super) fn as_blocks<T>(&mut self, write: impl FnOnce(&[u8], u64) -> T) -> T {
        assert!(self.first.is_multiple_of(BLOCK_BYTES), "the tail must start at a block boundary");
        let zeros = (self.end().next_multiple_of(BLOCK_BYTES) - self.end()) as usize;
        self.append(zeros as u64, |memory| memory.resize(memory.len() + zeros, 0));
        let result = write(&self.memory[self.start..], self.first);
        // Remove the padding, because the next record goes there.
        self.memory.truncate(self.memory.len() - zeros);
        result
    }

    /// Moves the bytes to smaller memory, if that saves much.
    pub(super) fn shrink(&mut self) {
        if self.memory.capacity() - self.memory.len() > SPARE_BYTES_MAX {
            *self = Self::new(self.first, self.from(self.first));
        }
    }

    /// Discards the complete blocks after they have been written.
    pub(super) fn written(&mut self) {
        let begun = (self.end() % BLOCK_BYTES) as usize;
        let length = self.memory.len();
        self.memory.copy_within(length - begun.., self.start);
        self.first = self.end() - begun as u64;
        self.memory.truncate(self.start + begun);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shrinking_frees_memory_and_keeps_the_bytes() {
        let mut tail = Tail::new(0, &vec![1; (1 << 20) + 3]);
        tail.written();
        tail.append(2, |into| into.extend_from_slice(&[2, 2]));
        tail.shrink();
        assert!(tail.memory.capacity() < SPARE_BYTES_MAX);
        assert_eq!(tail.from(1 << 20), [1, 1, 1, 2, 2]);
    }

    /// Uses many lengths, so that reallocation happens at every possible point.
    #[test]
    fn blocks_are_aligned_and_zero_padded() {
        for step in (1..6000).step_by(7) {
            let mut tail = Tail::new(3 * BLOCK_BYTES, b"begun");
            let mut expected = b"begun".to_vec();
            for round in 0..20u64 {
                let bytes = vec![round as u8 + 1; (step + round * 97) as usize];
                tail.append(bytes.len() as u64, |into| into.extend_from_slice(&bytes));
                expected.extend_from_slice(&bytes);
                if round % 5 == 4 {
                    continue;
                }
                tail.as_blocks(|blocks, from| {
                    assert!((blocks.as_ptr() as u64).is_multiple_of(BLOCK_BYTES), "step {step}, round {round}");
                    assert!((blocks.len() as u64).is_multiple_of(BLOCK_BYTES) && from.is_multiple_of(BLOCK_BYTES));
                    let all = &expected[(from - 3 * BLOCK_BYTES) as usize..];
                    assert!(
                        blocks.starts_with(all) && blocks[all.len()..].iter().all(|byte| *byte == 0),
                        "{step} {round}"
                    );
                });
                assert_eq!(tail.end(), 3 * BLOCK_BYTES + expected.len() as u64, "step {step}, round {round}");
                tail.written();
                assert_eq!(tail.from(tail.first).len() as u64, tail.end() % BLOCK_BYTES, "the begun block is kept");
            }
        }
    }
}
