//! The block maps of files with holes (see [`holdfast_wire::blocks`]), and the queue of files to recount.
//!
//! A map is cut into pages. A page's key ends with its limit, and the page holds the used ranges between the previous
//! page's limit and its own. So a change rewrites one small row, whatever the size of the map. No page is empty.

use super::{Key, Row, number_at};
use crate::error::Applied;
use crate::txn::{Txn, decode};
use holdfast_types::{InodeId, VolumeId};
use holdfast_wire::blocks::{COUNT_RANGES_MAX, RangeSet};
use holdfast_wire::chunk::ByteRange;
use serde::{Deserialize, Serialize};

/// Pages of block maps.
pub(crate) const BLOCKS: u8 = 0x40;
/// Files to recount.
pub(crate) const RECOUNT: u8 = 0x41;
/// Volumes that may have files from feature level 1 which are not queued yet.
pub(crate) const SEARCH: u8 = 0x42;

/// A page with more ranges is split. About 1.5 KiB; chosen by eye.
const PAGE_RANGES_MAX: usize = 128;

/// A page of a block map: sorted, disjoint ranges of whole blocks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PageRow(pub(crate) Vec<ByteRange>);

impl Row for PageRow {}

/// A file whose storage may hold blocks that are not counted, or whose holes are unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RecountRow {
    /// Rises when the file is queued again. A recount that began earlier may have missed blocks.
    pub(crate) requests: u64,
    /// Rises when blocks are freed. A recount that began earlier may have seen them.
    pub(crate) frees: u64,
}

impl Row for RecountRow {}

/// How far a volume was searched for files to recount.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SearchRow {
    pub(crate) after: InodeId,
}

impl Row for SearchRow {}

/// Key of a file to recount.
pub(crate) fn recount(volume: VolumeId, inode: InodeId) -> Vec<u8> {
    Key::of(RECOUNT).number(volume.0).number(inode.0).done()
}

/// Key prefix of a volume's files to recount.
pub(crate) fn recounts(volume: VolumeId) -> Vec<u8> {
    Key::of(RECOUNT).number(volume.0).done()
}

/// Key of a volume's search.
pub(crate) fn search(volume: VolumeId) -> Vec<u8> {
    Key::of(SEARCH).number(volume.0).done()
}

/// What an edit of a map has found.
#[derive(Default)]
pub(crate) struct Edited {
    /// The bytes that were added or removed.
    pub(crate) bytes: u64,
    /// The first [`COUNT_RANGES_MAX`] ranges that were added or removed.
    pub(crate) changed: Vec<ByteRange>,
    /// The first [`COUNT_RANGES_MAX`] ranges of the pages that it has touched.
    pub(crate) nearby: Vec<ByteRange>,
}

/// The block map of one file.
#[derive(Clone, Copy)]
pub(crate) struct BlockMap(pub(crate) VolumeId, pub(crate) InodeId);

impl BlockMap {
    fn prefix(self) -> Key {
        Key::of(BLOCKS).number(self.0.0).number(self.1.0)
    }

    pub(crate) fn key(self, limit: u64) -> Vec<u8> {
        self.prefix().number(limit).number(0).done()
    }

    /// Adds or removes sorted ranges.
    pub(crate) fn edit(self, txn: &mut Txn<'_>, ranges: &[ByteRange], is_used: bool) -> Applied<Edited> {
        let (mut edited, mut done) = (Edited::default(), 0);
        let mut ranges = ranges.iter().copied().filter(|range| !range.is_empty()).peekable();
        while let Some(from) = ranges.peek().map(|next| next.start.max(done)) {
            let (limit, mut page) = match txn.prefix_after(self.prefix().done(), self.key(from), 1)?.first() {
                Some((key, value)) => (number_at(key, 2), decode::<PageRow>(key, value)?.0.into_iter().collect()),
                None => (u64::MAX, RangeSet::default()),
            };
            let before = page.bytes();
            while let Some(range) = ranges.peek().copied().filter(|next| next.start < limit) {
                let part = range.within(ByteRange::new(from, limit));
                let room = COUNT_RANGES_MAX - edited.changed.len();
                if is_used {
                    edited.changed.extend(page.gaps(part).take(room));
                    page.insert(part);
                } else {
                    edited.changed.extend(page.within(part).take(room));
                    page.remove(part);
                }
                if ranges.next_if(|_| range.end <= limit).is_none() {
                    break;
                }
            }
            edited.nearby.extend(page.iter().take(COUNT_RANGES_MAX - edited.nearby.len()));
            if page.bytes() != before {
                edited.bytes += page.bytes().abs_diff(before);
                self.store(txn, limit, page.iter().collect());
            }
            done = limit;
        }
        Ok(edited)
    }

    fn store(self, txn: &mut Txn<'_>, limit: u64, ranges: Vec<ByteRange>) {
        if ranges.is_empty() {
            return txn.remove(self.key(limit));
        }
        let length = if ranges.len() > PAGE_RANGES_MAX { PAGE_RANGES_MAX / 2 } else { PAGE_RANGES_MAX };
        let mut pages = ranges.chunks(length).peekable();
        while let Some(page) = pages.next() {
            let limit = if pages.peek().is_some() { page[page.len() - 1].end } else { limit };
            txn.put(self.key(limit), &PageRow(page.to_vec()));
        }
    }

    /// Removes all pages.
    pub(crate) fn clear(self, txn: &mut Txn<'_>) -> Applied<()> {
        txn.prefix(self.prefix().done(), usize::MAX)?.into_iter().for_each(|(key, _)| txn.remove(key.to_vec()));
        Ok(())
    }
}

/// Adds up the pages of one file, in the order of their keys, and checks their form.
#[derive(Default)]
pub(crate) struct PageSum {
    bytes: u64,
    end: u64,
    limit: u64,
    is_malformed: bool,
}

impl PageSum {
    pub(crate) fn add(&mut self, key: &[u8], PageRow(ranges): &PageRow) {
        for range in ranges {
            self.is_malformed |= range.is_empty() || range.outer() != *range || range.start < self.end.max(self.limit);
            (self.bytes, self.end) = (self.bytes.saturating_add(range.bytes()), range.end);
        }
        self.limit = number_at(key, 2);
        self.is_malformed |= ranges.is_empty() || self.end > self.limit;
    }

    /// What is wrong, given the bytes and the tail that the inode records. Both are 0 if it has no map.
    pub(crate) fn fault(&self, (bytes, tail): (u64, u64)) -> Option<String> {
        let Self { bytes: found, end, is_malformed, .. } = *self;
        let form = if is_malformed { "a malformed" } else { "its" };
        (is_malformed || found != bytes || end > tail)
            .then(|| format!("counts {bytes} bytes below {tail}, and {form} block map has {found} below {end}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::txn::Hot;
    use holdfast_store::{Batch, MemoryTable};
    use holdfast_types::limits::BLOCK_BYTES;
    use holdfast_types::prng::Prng;

    #[test]
    fn a_map_of_many_pages_behaves_like_one_set() {
        let (table, hot, earlier) = (MemoryTable::new(), Hot::default(), Batch::new());
        let (mut txn, mut prng) = (Txn::new(&table, &hot, &earlier), Prng::new(7));
        let (map, mut model, mut most) = (BlockMap(VolumeId(1), InodeId(2)), RangeSet::default(), 0);
        for round in 0..120 {
            let (count, longest) = if round % 10 == 9 { (1, 3000) } else { (100, 3) };
            let mut any = || {
                let start = prng.below(4000);
                ByteRange::new(start * BLOCK_BYTES, (start + prng.between(1, longest)) * BLOCK_BYTES)
            };
            let ranges: Vec<ByteRange> = (0..count).map(|_| any()).collect::<RangeSet>().iter().collect();
            let (is_used, before) = (prng.chance(1, 2), model.bytes());
            ranges.iter().for_each(|range| if is_used { model.insert(*range) } else { model.remove(*range) });
            assert_eq!(map.edit(&mut txn, &ranges, is_used).unwrap().bytes, model.bytes().abs_diff(before));
            let (pages, mut sum) = (txn.prefix(map.prefix().done(), usize::MAX).unwrap(), PageSum::default());
            let mut found = RangeSet::default();
            for (key, value) in &pages {
                let page: PageRow = decode(key, value).unwrap();
                assert!(page.0.len() <= PAGE_RANGES_MAX);
                sum.add(key, &page);
                found.extend(page.0);
            }
            assert_eq!((&found, sum.fault((model.bytes(), u64::MAX))), (&model, None), "round {round}");
            most = most.max(pages.len());
        }
        assert!(most > 3, "{most} pages");
    }
}
