//! Segments: how one MiB of a file is stored.
//!
//! A new segment is one blob. When some of its blocks change, the next backup adds a blob with only those, and finds them
//! by the stored hashes of the blocks. So scattered writes cost little more than their blocks, and the index still has
//! only a few entries for each MiB.
//!
//! Invariant: for each block that is not a hole, the last part that holds it has its current bytes.

use super::keys::{Id, Keys};
use bytes::Bytes;
use holdfast_types::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::ops::Range;

/// A blob to store.
pub struct NewBlob {
    pub id: Id,
    /// Its bytes, not yet sealed.
    pub plain: Bytes,
}

const BLOCK_BYTES: u64 = 4096;
pub const SEGMENT_BYTES: u64 = BLOCKS as u64 * BLOCK_BYTES;
const BLOCKS: usize = 256;
const BLOCK: usize = BLOCK_BYTES as usize;
const SUM_BYTES: usize = 16;
/// A segment with fewer blocks has no sums, and is stored whole when it changes.
const SUMMED_BLOCKS_MIN: usize = 3;
/// A part stays in use while one in this many of its blocks is current. That bounds the dead bytes of a backup.
const DEAD_RATIO_MAX: usize = 4;

/// The content of a segment that could not be read. No blob has this id, so release 0.2.0 reports the segment as lost.
const UNREAD: Id = Id([0; 32]);

/// Changes whenever a segment's data may have. It is a hash that covers the segment's place too.
///
/// Stamps follow the access times in their tree, and have their encoding. So release 0.2.0 keeps and ignores them.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Stamp(Timestamp);

impl Stamp {
    pub fn new(hash: blake3::Hash) -> Self {
        let bits = u128::from_le_bytes(*hash.as_bytes().first_chunk().expect("a hash has 32 bytes"));
        Self(Timestamp { seconds: bits as i64, nanos: (bits >> 64) as u32 % 1_000_000_000 })
    }

    pub fn to_bytes(self) -> [u8; 16] {
        self.0.as_nanos().to_le_bytes()
    }
}

/// A set of a segment's blocks. Bytes that go with one are those blocks in order; only a file's last block is short.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blocks([u64; 4]);

impl Blocks {
    /// The segments that ascending byte ranges touch, each with the blocks that they touch.
    pub fn of_extents(extents: Vec<Range<u64>>) -> impl Iterator<Item = (u64, Self)> + Send {
        let blocks =
            extents.into_iter().flat_map(|extent| extent.start / BLOCK_BYTES..extent.end.div_ceil(BLOCK_BYTES));
        let mut blocks = blocks.peekable();
        std::iter::from_fn(move || {
            let index = blocks.peek()? / BLOCKS as u64;
            let own = std::iter::from_fn(|| blocks.next_if(|block| block / BLOCKS as u64 == index));
            Some((index, own.map(|block| block as usize % BLOCKS).collect()))
        })
    }

    fn insert(&mut self, block: usize) {
        self.0[block / 64] |= 1 << (block % 64);
    }

    fn contains(self, block: usize) -> bool {
        self.0[block / 64] >> (block % 64) & 1 == 1
    }

    fn with(self, other: Self, combine: fn(u64, u64) -> u64) -> Self {
        Self(std::array::from_fn(|word| combine(self.0[word], other.0[word])))
    }

    /// These blocks, but not the others.
    pub fn without(self, others: Self) -> Self {
        self.with(others, |own, others| own & !others)
    }

    fn count(self) -> usize {
        self.0.iter().map(|word| word.count_ones() as usize).sum()
    }

    /// The size of that many whole blocks.
    pub fn bytes(self) -> u64 {
        self.count() as u64 * BLOCK_BYTES
    }

    /// The end of the last block, from the segment's start.
    pub fn end(self) -> u64 {
        let last = self.0.iter().rposition(|word| *word != 0);
        last.map_or(0, |word| (word as u64 * 64 + 64 - u64::from(self.0[word].leading_zeros())) * BLOCK_BYTES)
    }

    fn iter(self) -> impl Iterator<Item = usize> {
        (0..(self.end() / BLOCK_BYTES) as usize).filter(move |block| self.contains(*block))
    }

    /// The byte ranges that the blocks of segment `index` cover in a file of `size` bytes.
    pub fn extents(self, index: u64, size: u64) -> Vec<Range<u64>> {
        let mut extents: Vec<Range<u64>> = Vec::new();
        for start in self.iter().map(|block| index * SEGMENT_BYTES + block as u64 * BLOCK_BYTES) {
            let end = (start + BLOCK_BYTES).min(size);
            match extents.last_mut() {
                Some(last) if last.end == start => last.end = end,
                _ => extents.push(start..end),
            }
        }
        extents
    }

    /// Splits items of `width` bytes, one for each block, by block.
    fn spread<'a>(self, bytes: &'a [u8], width: usize, into: &mut [&'a [u8]; BLOCKS]) {
        for (block, item) in self.iter().zip(bytes.chunks(width)) {
            into[block] = item;
        }
    }

    fn gather(self, from: &[&[u8]; BLOCKS]) -> Bytes {
        self.iter().map(|block| from[block]).collect::<Vec<_>>().concat().into()
    }
}

impl FromIterator<usize> for Blocks {
    fn from_iter<I: IntoIterator<Item = usize>>(blocks: I) -> Self {
        let mut all = Self::default();
        for block in blocks {
            all.insert(block);
        }
        all
    }
}

/// A blob with some of a segment's blocks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    pub blob: Id,
    pub blocks: Blocks,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Segment {
    /// Its position in the file, in segments.
    pub index: u64,
    /// The blocks that are not holes.
    pub blocks: Blocks,
    /// The hash of those blocks.
    pub content: Id,
    /// A blob with the first 16 bytes of each block's hash. A restore does not need it.
    pub sums: Option<Id>,
    /// Oldest first.
    pub parts: Vec<Part>,
}

impl Segment {
    /// A segment that is stored as one blob, and has no sums yet.
    pub fn whole(index: u64, blocks: Blocks, content: Id) -> Self {
        Self { index, blocks, content, sums: None, parts: vec![Part { blob: content, blocks }] }
    }

    /// Stands for data that is damaged in the volume.
    pub fn unread(index: u64, blocks: Blocks) -> Self {
        Self::whole(index, blocks, UNREAD)
    }

    pub fn is_unread(&self) -> bool {
        self.content == UNREAD
    }

    /// Gives a whole segment its sums, and makes it share what it can with an earlier segment, given with its sums.
    /// Returns the plain sums and the plain last part, unless that is an earlier one.
    pub fn encode(
        &mut self,
        keys: &Keys,
        data: &Bytes,
        base: Option<(&Self, &[u8])>,
        is_stored: impl Fn(&Id) -> bool,
    ) -> (Option<NewBlob>, Option<NewBlob>) {
        let whole = Some(NewBlob { id: self.content, plain: data.clone() });
        if self.blocks.count() < SUMMED_BLOCKS_MIN {
            return (None, whole);
        }
        let mut sums = Vec::with_capacity(self.blocks.count() * SUM_BYTES);
        for block in data.chunks(BLOCK) {
            sums.extend_from_slice(&keys.id(block).0[..SUM_BYTES]);
        }
        let (parts, reused) =
            base.map(|(base, base_sums)| self.reusable(&sums, base, base_sums, is_stored)).unwrap_or_default();
        let sums = NewBlob { id: keys.id(&sums), plain: sums.into() };
        self.sums = Some(sums.id);
        if parts.is_empty() {
            return (Some(sums), whole);
        }
        self.parts = parts;
        let blocks = self.blocks.with(reused, |all, reused| all & !reused);
        if blocks.count() == 0 {
            return (Some(sums), None);
        }
        let mut by_block = [&[][..]; BLOCKS];
        self.blocks.spread(data, BLOCK, &mut by_block);
        let patch = blocks.gather(&by_block);
        let blob = keys.id(&patch);
        self.parts.push(Part { blob, blocks });
        (Some(sums), Some(NewBlob { id: blob, plain: patch }))
    }

    /// The base's parts that are worth keeping, and the unchanged blocks that they provide.
    fn reusable(
        &self,
        sums: &[u8],
        base: &Self,
        base_sums: &[u8],
        is_stored: impl Fn(&Id) -> bool,
    ) -> (Vec<Part>, Blocks) {
        let mut new = [&[][..]; BLOCKS];
        let mut old = [&[][..]; BLOCKS];
        self.blocks.spread(sums, SUM_BYTES, &mut new);
        base.blocks.spread(base_sums, SUM_BYTES, &mut old);
        let mut unchanged: Blocks = self.blocks.iter().filter(|block| new[*block] == old[*block]).collect();
        let mut parts = Vec::new();
        let mut reused = Blocks::default();
        for part in base.parts.iter().rev() {
            let current = unchanged.with(part.blocks, |a, b| a & b);
            unchanged = unchanged.with(part.blocks, |a, b| a & !b);
            if current.count() * DEAD_RATIO_MAX >= part.blocks.count().max(1) && is_stored(&part.blob) {
                reused = reused.with(current, |a, b| a | b);
                parts.push(part.clone());
            }
        }
        parts.reverse();
        (parts, reused)
    }

    /// The segment's bytes, from checked blobs. `None` if one is missing, or they do not add up to the content.
    pub fn assemble<'a>(&self, keys: &Keys, blob: impl Fn(&Id) -> Option<&'a Bytes>) -> Option<Bytes> {
        if let Some(whole) = blob(&self.content) {
            return Some(whole.clone());
        }
        let mut by_block = [&[][..]; BLOCKS];
        for part in &self.parts {
            part.blocks.spread(blob(&part.blob)?, BLOCK, &mut by_block);
        }
        Some(self.blocks.gather(&by_block)).filter(|data| keys.id(data) == self.content)
    }

    /// Each part that is the last to hold one of the `wanted` blocks, with those blocks. Newest first.
    fn providers(&self, mut wanted: Blocks) -> impl Iterator<Item = (&Part, Blocks)> {
        self.parts.iter().rev().filter_map(move |part| {
            let provided = wanted.with(part.blocks, |a, b| a & b);
            wanted = wanted.without(provided);
            (provided.count() > 0).then_some((part, provided))
        })
    }

    /// The blocks whose bytes may differ from those of an older segment in the same place.
    pub fn changed_since(&self, old: &Self) -> Blocks {
        if (self.content, self.blocks) == (old.content, old.blocks) {
            return Blocks::default();
        }
        let before: HashMap<_, _> = old.providers(old.blocks).map(|(part, own)| (part.blob, (part, own))).collect();
        self.providers(self.blocks).fold(self.blocks, |changed, (part, own)| match before.get(&part.blob) {
            Some((same, old_own)) if *same == part => changed.without(own.with(*old_own, |a, b| a & b)),
            Some(_) | None => changed,
        })
    }

    /// The parts that [`Self::excerpt`] needs.
    pub fn parts_with(&self, wanted: Blocks) -> impl Iterator<Item = &Part> {
        self.providers(wanted).map(|(part, _)| part)
    }

    /// The bytes of some blocks, from checked blobs. `None` if one is missing, or if all do not add up to the content.
    pub fn excerpt<'a>(&self, keys: &Keys, wanted: Blocks, blob: impl Fn(&Id) -> Option<&'a Bytes>) -> Option<Bytes> {
        let parts: Vec<&Part> = self.parts_with(wanted).collect();
        if let [only] = parts[..]
            && (only.blob, only.blocks) == (self.content, wanted)
        {
            return blob(&only.blob).cloned();
        }
        let mut by_block = [&[][..]; BLOCKS];
        for part in parts.into_iter().rev() {
            part.blocks.spread(blob(&part.blob)?, BLOCK, &mut by_block);
        }
        Some(wanted.gather(&by_block)).filter(|data| wanted != self.blocks || keys.id(data) == self.content)
    }

    /// The blobs that a restore needs.
    pub fn data_blobs(&self) -> impl Iterator<Item = &Id> {
        self.parts.iter().map(|part| &part.blob).filter(|blob| **blob != UNREAD)
    }

    /// All blobs that it refers to.
    pub fn blobs(&self) -> impl Iterator<Item = &Id> {
        self.data_blobs().chain(&self.sums)
    }

    /// Whether it can be part of a file of `size` bytes.
    pub fn fits(&self, size: u64) -> bool {
        let last = self.blocks.end().checked_sub(BLOCK_BYTES).zip(self.index.checked_mul(SEGMENT_BYTES));
        last.is_some_and(|(within, start)| start + within < size) && (1..=BLOCKS).contains(&self.parts.len())
    }
}
