//! The rows about data that an operator has given up or a metadata restore has lost, and about other breaks. Feature
//! level 4.

use super::purge::Content;
use super::{Key, Row};
use holdfast_types::{Epoch, GroupId, InodeId, SessionId, ShardId, SnapshotNumber, VolumeId};
use holdfast_wire::branches::Breaks;
use holdfast_wire::chunk::ByteRange;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The cluster's breaks, in shard 0.
pub(crate) const BREAKS: u8 = 0x5d;
/// Unmarked groups, in shard 0.
pub(crate) const UNMARKED: u8 = 0x5e;
/// Tails, in the shard of their volume.
pub(crate) const TAIL: u8 = 0x5f;
/// The index of the files with a [lost tail](holdfast_wire::lost_tail). Feature level 5.
pub(crate) const LOST: u8 = 0x5c;
/// The epoch in the row of a group that has not restarted, but that a metadata restore could not list. Release 0.4.0
/// takes it for given up, and marks its preallocated blocks too.
pub(crate) const UNCOMPARED: Epoch = Epoch(0);

/// Key of a lost file.
pub(crate) fn lost(volume: VolumeId, inode: InodeId) -> Vec<u8> {
    Key::of(LOST).number(volume.0).number(inode.0).number(0).done()
}

/// Prefix of a volume's lost files.
pub(crate) fn lost_in(volume: VolumeId) -> Vec<u8> {
    Key::of(LOST).number(volume.0).done()
}

impl Row for Breaks {}

/// Key of the cluster's breaks.
pub(crate) fn breaks() -> Vec<u8> {
    vec![BREAKS]
}

/// A group in which a shard has yet to mark what its files have lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UnmarkedRow {
    /// The epoch in which it restarted. It tells one loss from the next. Or [`UNCOMPARED`].
    pub(crate) epoch: Epoch,
}

impl Row for UnmarkedRow {}

/// Key of a shard's row about a group.
pub(crate) fn key(shard: ShardId, group: GroupId) -> Vec<u8> {
    Key::of(UNMARKED).number(shard.0.into()).number(group.0.into()).done()
}

/// A volume, and one generation of a file in it.
pub(crate) type TailId = (VolumeId, Content);

/// Bytes that a mount may have stored, and had not committed when their groups were given up.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TailRow {
    pub(crate) id: TailId,
    /// The volume's layer at that time. Later snapshots of it need the marks too.
    pub(crate) layer: SnapshotNumber,
    pub(crate) range: ByteRange,
    /// The given-up groups among those of the range.
    pub(crate) groups: BTreeSet<GroupId>,
    /// The sessions that may commit the bytes, while their size reservation or staged content lasts.
    pub(crate) writers: BTreeSet<SessionId>,
}

impl Row for TailRow {}

/// Key of a tail.
pub(crate) fn tail((volume, content): TailId) -> Vec<u8> {
    Key::of(TAIL).number(volume.0).number(content.inode.0).number(content.generation.0).done()
}
