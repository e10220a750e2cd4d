//! The block maps of files with holes (see [`holdfast_wire::blocks`]), and the queue of files to recount.
//!
//! A map is cut into pages. A page's key ends with its limit, and the page holds the used ranges between the previous
//! page's limit and its own. So a change rewrites one small row, whatever the size of the map. No page is empty.

use super::{Key, Row, number_at};
use holdfast_types::{InodeId, VolumeId};
use holdfast_wire::chunk::ByteRange;
use serde::{Deserialize, Serialize};

/// Pages of block maps.
pub(crate) const BLOCKS: u8 = 0x40;
/// Files to recount.
pub(crate) const RECOUNT: u8 = 0x41;
/// Volumes that may have files to recount which are not queued yet.
pub(crate) const SEARCH: u8 = 0x42;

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

/// What an inode records about its block map. Both are 0 if it has none.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MapTotals {
    /// The bytes that the map holds.
    pub(crate) bytes: u64,
    /// The offset that they lie below.
    pub(crate) tail: u64,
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
    pub(crate) fn add(&mut self, key: &[u8], page: &PageRow) {
        let PageRow(ranges) = page;
        for range in ranges {
            self.is_malformed |= range.is_empty() || range.outer() != *range || range.start < self.end.max(self.limit);
            self.bytes = self.bytes.saturating_add(range.bytes());
            self.end = range.end;
        }
        self.limit = number_at(key, 2);
        self.is_malformed |= ranges.is_empty() || self.end > self.limit;
    }

    /// What is wrong, given what the inode records.
    pub(crate) fn fault(&self, recorded: MapTotals) -> Option<String> {
        let MapTotals { bytes, tail } = recorded;
        let Self { bytes: found, end, is_malformed, .. } = *self;
        let form = if is_malformed { "a malformed" } else { "its" };
        (is_malformed || found != bytes || end > tail)
            .then(|| format!("counts {bytes} bytes below {tail}, and {form} block map has {found} below {end}"))
    }
}
