//! The versions of namespace rows, and shard 1's rows about families. Feature level 2.
//!
//! Operations use *logical* keys, which begin with their volume and end with 0. For a member of a family, the stored key
//! has the family's id in place of the volume, and a layer in place of the 0. Above layer 0, a stored value begins with
//! one byte, which is 0 for a tombstone.

use super::{Key, Row, blocks, entry, held, inode, loss, mark, number_at};
use bytes::Bytes;
use holdfast_store::{KeyRange, Pair, StoreError};
use holdfast_types::{InodeId, SnapshotNumber as Layer, VolumeId};
use holdfast_wire::family::{Ancestry, Family};
use serde::{Deserialize, Serialize};
use std::ops::Bound;

/// The members of families.
pub(crate) const MEMBER: u8 = 0x1e;
/// Families.
pub(crate) const FAMILY: u8 = 0x1f;
/// The tables that snapshots and clones share. Each key begins with volume and inode, and ends with eight zeros.
pub(crate) const VERSIONED: &[u8] =
    &[inode::INODE, entry::ENTRY, entry::COOKIE, mark::XATTR, mark::SYMLINK, blocks::BLOCKS, loss::LOST, held::BELOW];
/// The stored value of a tombstone.
pub(crate) const TOMBSTONE: Bytes = Bytes::from_static(&[0]);
/// The bytes of a key's table and volume.
const PREFIX_BYTES: usize = 9;

/// How a volume or a snapshot finds its rows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MemberRow {
    pub(crate) family: VolumeId,
    pub(crate) path: Ancestry,
    /// No other member reads the layers of the path from this one on.
    pub(crate) private_from: Layer,
    /// The inodes from this one on were made in the member's own layer, so their rows have no older version.
    pub(crate) new_from: InodeId,
}

impl Row for MemberRow {}

/// Shard 1's copy of a family, and the progress of removing its garbage.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FamilyRow {
    pub(crate) family: Family,
    /// The [`Family::releases`] whose rows are removed.
    pub(crate) rows_swept: u64,
    /// The sweep in progress: the releases at its start, and the next stored key.
    pub(crate) sweep: Option<(u64, Bytes)>,
    /// The releases whose chunks are removed.
    pub(crate) chunks_swept: u64,
}

impl Row for FamilyRow {}

/// Key of a member.
pub(crate) fn member(volume: VolumeId) -> Vec<u8> {
    Key::of(MEMBER).number(volume.0).done()
}

/// Key of a family.
pub(crate) fn family(family: VolumeId) -> Vec<u8> {
    Key::of(FAMILY).number(family.0).done()
}

/// The volume in a key, or in the start of one, if its table has versions.
pub(crate) fn volume_in(key: &[u8]) -> Option<VolumeId> {
    (key.len() >= PREFIX_BYTES && VERSIONED.contains(&key[0])).then(|| VolumeId(number_at(key, 0)))
}

/// A stored key without its layer, and the layer. A name has no NUL and a layer begins with one, so versions are adjacent.
pub(crate) fn split(key: &[u8]) -> (&[u8], Layer) {
    key.split_last_chunk().map_or((key, Layer(0)), |(stem, layer)| (stem, Layer(u64::from_be_bytes(*layer))))
}

/// The logical value of a stored row. `None` for a tombstone.
pub(crate) fn value_of(layer: Layer, stored: &Bytes) -> Option<Bytes> {
    match stored.first() {
        _ if layer.0 == 0 => Some(stored.clone()),
        Some(0) | None => None,
        Some(_) => Some(stored.slice(1..)),
    }
}

/// The stored form of a value.
pub(crate) fn stored_value(layer: Layer, value: &Bytes) -> Bytes {
    if layer.0 == 0 { value.clone() } else { [&[1], &value[..]].concat().into() }
}

fn with_volume(key: &[u8], volume: VolumeId) -> Vec<u8> {
    Key::of(key[0]).number(volume.0).name(&key[PREFIX_BYTES..]).done()
}

impl MemberRow {
    /// The stored key of a logical one in a layer.
    pub(crate) fn stored_key(&self, key: &[u8], layer: Layer) -> Vec<u8> {
        let mut stored = with_volume(split(key).0, self.family);
        stored.extend_from_slice(&layer.0.to_be_bytes());
        stored
    }

    /// The stored keys of a row's versions below the member's own layer.
    pub(crate) fn older(&self, key: &[u8]) -> KeyRange {
        if InodeId(number_at(key, 1)) >= self.new_from {
            return KeyRange::nothing();
        }
        KeyRange::between(self.stored_key(key, Layer(0)), self.stored_key(key, self.path.tip()))
    }

    /// The stored keys that cover a member's part of a range of logical keys in one table.
    pub(crate) fn stored_range(&self, table: u8, volume: VolumeId, range: &KeyRange) -> KeyRange {
        let all = KeyRange::prefix(Key::of(table).number(self.family.0).done());
        let own = |key: &Bytes| {
            (key.first() == Some(&table) && volume_in(key) == Some(volume))
                .then(|| with_volume(key, self.family).into())
        };
        let start = match &range.start {
            Bound::Included(key) | Bound::Excluded(key) => own(key).map(Bound::Included),
            Bound::Unbounded => None,
        };
        let end = if let Bound::Excluded(key) = &range.end { own(key).map(Bound::Excluded) } else { None };
        KeyRange { start: start.unwrap_or(all.start), end: end.unwrap_or(all.end) }
    }

    /// The logical rows within `range` that a member reads among stored ones.
    pub(crate) fn resolve<I: Iterator<Item = Result<Pair, StoreError>>>(
        self,
        volume: VolumeId,
        range: KeyRange,
        stored: I,
    ) -> impl Iterator<Item = Result<Pair, StoreError>> + use<I> {
        let is_read = move |pair: &I::Item| pair.as_ref().map_or(true, |(key, _)| self.path.contains(split(key).1));
        let mut stored = stored.filter(is_read).peekable();
        std::iter::from_fn(move || {
            loop {
                let (key, value) = match stored.next()? {
                    Ok(pair) => pair,
                    Err(error) => return Some(Err(error)),
                };
                let (stem, layer) = split(&key);
                let is_hidden = match stored.peek() {
                    Some(Ok((next, _))) => split(next).0 == stem,
                    Some(Err(_)) => true,
                    None => false,
                };
                let mut logical = with_volume(stem, volume);
                logical.extend_from_slice(&[0; 8]);
                if let Some(value) = value_of(layer, &value).filter(|_| !is_hidden && range.contains(&logical)) {
                    return Some(Ok((logical.into(), value)));
                }
            }
        })
    }
}
