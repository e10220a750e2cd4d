//! What shard 1 records about held names, and about what absent mounts hold. Feature level 6.
//!
//! A *maker* is a mount that has made a name exclusively. It goes by the id of the session in which it first did so,
//! whatever session it has now.

use super::{Key, Row, number_at};
use holdfast_types::{FileName, InodeId, LogIndex, SessionId, VolumeId};
use serde::{Deserialize, Serialize};

/// Facts about mounts.
pub(crate) const MOUNT: u8 = 0xa0;
/// The makers of the names below a directory.
pub(crate) const BELOW: u8 = 0xa1;
/// Held names that other mounts have removed, by name.
pub(crate) const REMOVED: u8 = 0xa2;
/// The same by maker, the oldest first.
pub(crate) const REMOVAL: u8 = 0xa3;

/// A maker. It holds no name without this row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MakerRow {
    /// Its newest session. `None` once the mount is gone for good, while its removals are being forgotten.
    pub(crate) session: Option<SessionId>,
    /// A leader has heard it at or after this index. The removals up to there no longer count.
    pub(crate) heard: LogIndex,
    /// The index of its oldest removal on record.
    pub(crate) oldest_removal: Option<LogIndex>,
    /// The newest removal whose name another mount has made again.
    pub(crate) replaced: Option<Replacement>,
}

impl Row for MakerRow {}

impl MakerRow {
    /// The replacement of one of its names that began after it was last heard. `heard` may be newer than the row.
    pub(crate) fn replaced_after(&self, heard: LogIndex) -> Option<Replacement> {
        self.replaced.filter(|replaced| replaced.removed_at > self.heard.max(heard))
    }
}

/// Another mount has given a held name to an inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Replacement {
    /// The index at which the maker lost the name.
    pub(crate) removed_at: LogIndex,
    pub(crate) parent: InodeId,
    pub(crate) by: SessionId,
}

/// For each maker, a directory's count of: its names there, its removals on record there, and the subdirectories that
/// have a count of their own. The counts of a maker that is gone mean nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BelowRow(pub(crate) Vec<(SessionId, u64)>);

impl Row for BelowRow {}

/// The makers that have lost a name, each with the index of its last such removal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RemovedRow(pub(crate) Vec<(SessionId, LogIndex)>);

impl Row for RemovedRow {}

/// Key prefix of all makers.
pub(crate) fn makers() -> Vec<u8> {
    Key::of(MOUNT).number(0).done()
}

/// Key of a [`MakerRow`].
pub(crate) fn maker(volume: VolumeId, maker: SessionId) -> Vec<u8> {
    Key::of(MOUNT).number(0).number(volume.0).number(maker.0).done()
}

/// The volume and the maker in such a key.
pub(crate) fn maker_in(key: &[u8]) -> (VolumeId, SessionId) {
    (VolumeId(number_at(key, 1)), SessionId(number_at(key, 2)))
}

/// Key of the maker that has resumed as a session.
pub(crate) fn resumed_as(session: SessionId) -> Vec<u8> {
    Key::of(MOUNT).number(1).number(session.0).done()
}

/// Key prefix of the markers of a volume's absent sessions for which its lease is withheld.
pub(crate) fn spared_for_any(volume: VolumeId) -> Vec<u8> {
    Key::of(MOUNT).number(2).number(volume.0).done()
}

/// Key of such a marker.
pub(crate) fn spared_for(volume: VolumeId, session: SessionId) -> Vec<u8> {
    Key::of(MOUNT).number(2).number(volume.0).number(session.0).done()
}

/// Key of the marker of an absent session whose volume was rolled back.
pub(crate) fn rolled_back(session: SessionId) -> Vec<u8> {
    Key::of(MOUNT).number(3).number(session.0).done()
}

/// Key of a directory's [`BelowRow`].
pub(crate) fn below(volume: VolumeId, directory: InodeId) -> Vec<u8> {
    Key::of(BELOW).number(volume.0).number(directory.0).number(0).done()
}

/// Key of a name's [`RemovedRow`].
pub(crate) fn removed(volume: VolumeId, parent: InodeId, name: &[u8]) -> Vec<u8> {
    Key::of(REMOVED).number(volume.0).number(parent.0).name(name).done()
}

/// Key prefix of a maker's removals.
pub(crate) fn removals(maker: SessionId) -> Vec<u8> {
    Key::of(REMOVAL).number(maker.0).done()
}

/// A key below a maker's removals from an index on.
pub(crate) fn removals_from(maker: SessionId, at: LogIndex) -> Vec<u8> {
    Key::of(REMOVAL).number(maker.0).number(at.0).done()
}

/// Key of one removal. The row is empty.
pub(crate) fn removal(maker: SessionId, at: LogIndex, parent: InodeId, name: &FileName) -> Vec<u8> {
    Key::of(REMOVAL).number(maker.0).number(at.0).number(parent.0).name(name.as_bytes()).done()
}

/// The index, the directory and the name in such a key.
pub(crate) fn removal_in(key: &[u8]) -> (LogIndex, InodeId, &[u8]) {
    (LogIndex(number_at(key, 1)), InodeId(number_at(key, 2)), &key[25..])
}
