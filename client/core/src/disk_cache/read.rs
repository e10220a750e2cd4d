//! One read through the disk cache.
//!
//! ```text
//! look up ── found ──▶ ask with the stamp ── Unchanged, and the checksums match ──▶ the cached bytes
//!    │                     │        └─────── Stamped ─────────────────────────────▶ the node's bytes, and a fill
//!    │                     ▼ Unchanged, but the cached bytes are damaged                  ▲
//!    └── not found ──▶ ask without a stamp ───────────────────────────────────────────────┘
//! ```
//!
//! Invariants:
//! * The bytes are loaded before the node is asked. A fill that has raced with a write may carry the stamp from before that
//!   write. The node answers such a read only once the write is committed, so no later request can match that stamp.
//! * The core never learns of damage in the cache, or it would blame the node.

use super::entry::Fill;
use crate::payload::{ChunkCall, ChunkReply};
use bytes::Bytes;
use holdfast_types::ChunkKey;
use holdfast_types::limits::BLOCK_BYTES;
use holdfast_wire::chunk::{ChunkAnswer, ChunkOp};
use holdfast_wire::stamp::Stamp;

const BLOCK: usize = BLOCK_BYTES as usize;

/// What a lookup has loaded: the [span](super::Header::span) of the read, not yet verified. It may be short.
#[derive(Clone, Debug)]
pub struct Cached {
    /// The entry's stamp.
    pub stamp: Stamp,
    pub bytes: Bytes,
}

/// A read in flight.
#[derive(Clone, Debug)]
pub struct CachedRead {
    call: ChunkCall,
    chunk: ChunkKey,
    offset: u32,
    length: u32,
    cached: Option<Cached>,
    is_repair: bool,
}

/// What follows from a reply.
#[derive(Debug)]
pub enum Step {
    /// The cache has answered. Give this to the core.
    Hit(ChunkReply),
    /// The node has sent the bytes. Give the reply to the core, and the fill to the cache.
    Miss(ChunkReply, Option<Fill>),
    /// The node has refused, or its reply is invalid. Give this to the core.
    Other(ChunkReply),
    /// The cached bytes are damaged. Send this read's call; its fill will overwrite them.
    Damaged(Box<CachedRead>),
}

impl CachedRead {
    /// `None` if the call bypasses the cache.
    pub fn of(call: &ChunkCall) -> Option<Self> {
        let (chunk, offset, length) = call.cache.and_then(|_| call.request().op.read_range())?;
        Some(Self { call: call.clone(), chunk, offset, length, cached: None, is_repair: false })
    }

    /// The chunk, offset and length to look up.
    pub fn range(&self) -> (ChunkKey, u32, u32) {
        (self.chunk, self.offset, self.length)
    }

    /// The read after its lookup.
    #[must_use]
    pub fn with(self, cached: Option<Cached>) -> Self {
        Self { cached, ..self }
    }

    /// What to send.
    pub fn call(&self) -> ChunkCall {
        let Self { chunk, offset, length, .. } = *self;
        let stamp = self.cached.as_ref().map(|cached| cached.stamp);
        self.call.with_op(ChunkOp::ReadUnless { chunk, offset, length, stamp })
    }

    /// Takes the reply to [`Self::call`].
    pub fn on_reply(mut self, reply: ChunkReply) -> Step {
        let ChunkReply { answer, data, intact } = reply;
        match (answer, self.cached.take()) {
            (ChunkAnswer::Unchanged { sums }, Some(cached)) => match self.verified(&cached, &sums) {
                Some(data) => Step::Hit(ChunkReply { answer: ChunkAnswer::Data { sums }, data, intact: true }),
                None => Step::Damaged(Box::new(Self { is_repair: true, ..self })),
            },
            (ChunkAnswer::Stamped { sums, stamp }, _) => {
                let fill = intact.then(|| Fill::of(self.chunk, stamp, self.offset, &data)).flatten();
                let fill = fill.map(|fill| Fill { is_repair: self.is_repair, ..fill });
                Step::Miss(ChunkReply { answer: ChunkAnswer::Data { sums }, data, intact }, fill)
            }
            (answer, _) => Step::Other(ChunkReply { answer, data, intact }),
        }
    }

    /// The wanted bytes, if the cached blocks have the checksums of the node's index.
    fn verified(&self, Cached { stamp, bytes }: &Cached, sums: &[u32]) -> Option<Bytes> {
        let padded_sum = |block: &[u8]| {
            let mut hasher = crc32fast::Hasher::new();
            hasher.update(block);
            hasher.update(&[0; BLOCK][block.len()..]);
            hasher.finalize()
        };
        let start = self.offset as usize % BLOCK;
        let end = start + self.length.min(stamp.length.checked_sub(self.offset)?) as usize;
        let is_intact = end <= bytes.len() && bytes.chunks(BLOCK).map(padded_sum).eq(sums.iter().copied());
        is_intact.then(|| bytes.slice(start..end))
    }
}

impl Step {
    /// The bytes that the core gets.
    pub fn bytes(&self) -> u64 {
        match self {
            Self::Hit(reply) | Self::Miss(reply, _) => reply.data.len() as u64,
            Self::Other(_) | Self::Damaged(_) => 0,
        }
    }
}
