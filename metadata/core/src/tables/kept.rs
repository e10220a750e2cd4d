//! The open files that are kept for absent mounts. Feature level 4.

use super::{Key, Row};
use holdfast_types::{InodeId, SessionId, Timestamp, VolumeId};
use serde::{Deserialize, Serialize};

/// Kept files, by inode and by session. A metadata restore carries them over, so that the leader still deletes them.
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
