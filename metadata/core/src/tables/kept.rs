//! The files that are kept for mounts which are out of reach. Feature level 4.

use super::{Key, Row};
use holdfast_types::{InodeId, LogIndex, SessionId, Timestamp, VolumeId};
use serde::{Deserialize, Serialize};

/// Kept files, by inode, by session and by volume. A metadata restore carries them over, so that the leader still
/// deletes them.
pub(crate) const KEPT: u8 = 0x68;

/// The ended sessions for which a file is kept.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeepersRow(pub(crate) Vec<SessionId>);

impl Row for KeepersRow {}

/// The files that are kept for an ended session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeptRow {
    pub(crate) volume: VolumeId,
    pub(crate) inodes: Vec<InodeId>,
    /// The leader releases them after this time at the latest.
    pub(crate) until: Timestamp,
}

impl Row for KeptRow {}

/// A volume's grace period, in which a file without names and openers stays as an orphan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GraceRow {
    /// The sessions that may have files open without a record.
    pub(crate) sessions: Vec<SessionId>,
    /// The index of the command that began it.
    pub(crate) since: LogIndex,
    /// The time of that command.
    pub(crate) began: Timestamp,
    /// The orphans up to this one are released. 0 until the period ends.
    pub(crate) released: InodeId,
    /// The volume's next inode number at its beginning. Those sessions cannot know a later file.
    pub(crate) inode_next: InodeId,
}

impl Row for GraceRow {}

impl GraceRow {
    /// Whether it keeps a file.
    pub(crate) fn covers(&self, inode: InodeId) -> bool {
        self.released < inode && inode < self.inode_next
    }

    /// Whether the release of its files has begun.
    pub(crate) fn is_ending(&self) -> bool {
        self.released != InodeId(0)
    }
}

/// Key prefix of a volume's [`KeepersRow`]s.
pub(crate) fn files(volume: VolumeId) -> Vec<u8> {
    Key::of(KEPT).number(0).number(volume.0).done()
}

/// Key of a [`KeepersRow`].
pub(crate) fn file(volume: VolumeId, inode: InodeId) -> Vec<u8> {
    Key::of(KEPT).number(0).number(volume.0).number(inode.0).done()
}

/// Key prefix of all [`KeptRow`]s.
pub(crate) fn sessions() -> Vec<u8> {
    Key::of(KEPT).number(1).done()
}

/// Key of a [`KeptRow`].
pub(crate) fn session(session: SessionId) -> Vec<u8> {
    Key::of(KEPT).number(1).number(session.0).done()
}

/// Key prefix of all [`GraceRow`]s.
pub(crate) fn graces() -> Vec<u8> {
    Key::of(KEPT).number(2).done()
}

/// Key of a [`GraceRow`].
pub(crate) fn grace(volume: VolumeId) -> Vec<u8> {
    Key::of(KEPT).number(2).number(volume.0).done()
}
