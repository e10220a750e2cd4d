//! A block of the arena into which the kernel copies requests, and which a large write then keeps.

use super::{Arena, BLOCK_BYTES_MIN, Block, ORDER_MAX, order_of};
use bytes::Bytes;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

/// The size of a [`Landing`].
pub const LANDING_BYTES: usize = BLOCK_BYTES_MIN << ORDER_MAX;

/// A largest block that is not shared yet, and so may be written.
pub struct Landing(Block);

impl Arena {
    /// Allocates a landing, if a largest block is free.
    pub fn landing(self: &Arc<Self>) -> Option<Landing> {
        let mut block = self.allocate(LANDING_BYTES)?;
        // The record of warm pages is only a hint, and the kernel's copy must not fault.
        block.is_cold = true;
        Some(Landing(block))
    }

    /// Copies what the previous worker has left in the landing at an offset.
    ///
    /// # Errors
    /// If that is outside the arena.
    pub fn read_left(&self, offset: u64, length: usize) -> std::io::Result<Vec<u8>> {
        let mut bytes = vec![0; length];
        self.file.read_exact_at(&mut bytes, offset)?;
        Ok(bytes)
    }
}

impl Landing {
    /// Where it lies in the arena.
    pub fn offset(&self) -> u64 {
        (self.0.page * BLOCK_BYTES_MIN) as u64
    }

    /// Its memory, faulted in.
    pub fn space(&mut self) -> &mut [u8] {
        self.0.space()
    }

    /// Shares the first `length` bytes without a copy, and moves to another block. Returns `None` if they belong in a
    /// smaller block, or no other is free. The next [`Self::space`] faults the new block in, after the write's reply.
    pub fn detach(&mut self, length: usize) -> Option<Bytes> {
        if order_of(length) != Some(ORDER_MAX) {
            return None;
        }
        let next = self.0.arena.landing()?;
        let Self(mut block) = std::mem::replace(self, next);
        block.length = length;
        Some(Bytes::from_owner(block))
    }
}
