//! Edits the pages of a file's block map. [`crate::tables::blocks`] describes them.

use crate::error::Applied;
use crate::tables::blocks::{BLOCKS, PageRow};
use crate::tables::{Key, number_at};
use crate::txn::{Txn, decode};
use holdfast_types::{InodeId, VolumeId};
use holdfast_wire::blocks::{COUNT_RANGES_MAX, RangeSet};
use holdfast_wire::chunk::ByteRange;

/// A page with more ranges is split. About 1.5 KiB; chosen by eye.
const PAGE_RANGES_MAX: usize = 128;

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
        let mut edited = Edited::default();
        let mut done = 0;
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

    /// The used parts of a range, and the start of the first used range after it.
    pub(crate) fn used(self, txn: &Txn<'_>, wanted: ByteRange) -> Applied<(RangeSet, Option<u64>)> {
        let mut used = RangeSet::default();
        let mut from = wanted.start;
        while let Some((key, value)) = txn.prefix_after(self.prefix().done(), self.key(from), 1)?.first() {
            for range in decode::<PageRow>(key, value)?.0 {
                used.insert(range.within(wanted));
                if range.end > wanted.end {
                    return Ok((used, Some(range.start.max(wanted.end))));
                }
            }
            from = number_at(key, 2);
            if from == u64::MAX {
                break;
            }
        }
        Ok((used, None))
    }

    /// The end of the last used range below `limit`, or 0.
    pub(crate) fn used_end(self, txn: &Txn<'_>, limit: u64) -> Applied<u64> {
        let mut end = 0;
        for (key, value) in txn.prefix(self.prefix().done(), usize::MAX)? {
            let PageRow(ranges) = decode(&key, &value)?;
            end = ranges.iter().rfind(|range| range.start < limit).map_or(end, |last| last.end.min(limit));
        }
        Ok(end)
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
        for (key, _) in txn.prefix(self.prefix().done(), usize::MAX)? {
            txn.remove(key.to_vec());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::blocks::{MapTotals, PageSum};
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
            let recorded = MapTotals { bytes: model.bytes(), tail: u64::MAX };
            assert_eq!((&found, sum.fault(recorded)), (&model, None), "round {round}");
            most = most.max(pages.len());
        }
        assert!(most > 3, "{most} pages");
    }
}
