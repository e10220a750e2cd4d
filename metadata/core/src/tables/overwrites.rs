//! The files that sessions may overwrite, and those whose times are being recovered. Feature level 5.
//!
//! A metadata restore carries neither table over, because it ends every session.

use super::{Key, Row, number_at};
use holdfast_types::{InodeId, Sequence, SessionId, VolumeId};
use serde::{Deserialize, Serialize};

/// The files that live sessions have declared.
pub(crate) const DECLARED: u8 = 0x7a;
/// The files that ended sessions had declared.
pub(crate) const UNTIMED: u8 = 0x7b;

/// A file that a session may overwrite.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DeclaredRow {
    /// The file's committed times cover the session's changes below this sequence.
    pub(crate) covered_below: Sequence,
    /// The newest mutation that has declared the file.
    pub(crate) declared_by: Sequence,
}

impl Row for DeclaredRow {}

/// A file in time recovery, and the ended session that had declared it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Untimed {
    pub(crate) volume: VolumeId,
    pub(crate) inode: InodeId,
    pub(crate) session: SessionId,
}

impl Untimed {
    /// Key of its [`DeclaredRow`].
    pub(crate) fn key(self) -> Vec<u8> {
        Key::of(UNTIMED).number(self.volume.0).number(self.inode.0).number(self.session.0).done()
    }

    pub(crate) fn of_key(key: &[u8]) -> Self {
        let [volume, inode, session] = [0, 1, 2].map(|position| number_at(key, position));
        Self { volume: VolumeId(volume), inode: InodeId(inode), session: SessionId(session) }
    }
}

/// Key prefix of a volume's files in time recovery.
pub(crate) fn untimed_in(volume: VolumeId) -> Vec<u8> {
    Key::of(UNTIMED).number(volume.0).done()
}

/// Key of a live session's [`DeclaredRow`].
pub(crate) fn declared(session: SessionId, inode: InodeId) -> Vec<u8> {
    Key::of(DECLARED).number(session.0).number(inode.0).done()
}

/// Key prefix of those rows.
pub(crate) fn declared_by(session: SessionId) -> Vec<u8> {
    Key::of(DECLARED).number(session.0).done()
}
