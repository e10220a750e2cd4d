//! Directory entries, indexed by name and by position so that a listing can resume.

use super::{Key, Row, RowError};
use bytes::Bytes;
use holdfast_types::{FileName, InodeId, SessionId, VolumeId};
use holdfast_wire::namespace::FileKind;
use serde::{Deserialize, Serialize};

/// Entries by name.
pub(crate) const ENTRY: u8 = 0x02;
/// Entries by position.
pub(crate) const COOKIE: u8 = 0x03;
/// The first position: 1 and 2 are `.` and `..`.
pub(crate) const COOKIE_FIRST: u64 = 3;

/// An entry, keyed by name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EntryRow {
    pub(crate) inode: InodeId,
    pub(crate) kind: FileKind,
    pub(crate) cookie: u64,
    /// The mount that has made the name exclusively. See [`super::held`]. Always `None` below feature level 6.
    #[serde(skip)]
    pub(crate) maker: Option<SessionId>,
}

/// The version of a row that is followed by its maker. A row without one keeps version 1.
const WITH_MAKER: u8 = 2;

impl Row for EntryRow {
    fn encode(&self) -> Bytes {
        match self.maker {
            None => super::encode(Self::VERSION, self),
            Some(maker) => super::encode(WITH_MAKER, &(self, maker)),
        }
    }

    fn decode(bytes: &[u8]) -> Result<Self, RowError> {
        if bytes.first() != Some(&WITH_MAKER) {
            return super::decode(Self::VERSION, bytes);
        }
        let (row, maker): (Self, SessionId) = super::decode(WITH_MAKER, bytes)?;
        Ok(Self { maker: Some(maker), ..row })
    }
}

/// An entry, keyed by position.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CookieRow {
    pub(crate) name: FileName,
    pub(crate) inode: InodeId,
    pub(crate) kind: FileKind,
}

impl Row for CookieRow {}

/// Key by name.
pub(crate) fn key(volume: VolumeId, parent: InodeId, name: &FileName) -> Vec<u8> {
    Key::of(ENTRY).number(volume.0).number(parent.0).name(name.as_bytes()).number(0).done()
}

/// Key by position.
pub(crate) fn cookie_key(volume: VolumeId, parent: InodeId, cookie: u64) -> Vec<u8> {
    Key::of(COOKIE).number(volume.0).number(parent.0).number(cookie).number(0).done()
}

/// Key prefix of a directory's entries by position.
pub(crate) fn cookie_prefix(volume: VolumeId, parent: InodeId) -> Vec<u8> {
    Key::of(COOKIE).number(volume.0).number(parent.0).done()
}

/// The name within a key by name.
pub(crate) fn name_in_key(key: &[u8]) -> &[u8] {
    &key[17..key.len() - 8]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip() {
        let name = FileName::new(b"a name").unwrap();
        for maker in [None, Some(SessionId(5))] {
            super::super::assert_round_trip(EntryRow { inode: InodeId(7), kind: FileKind::Fifo, cookie: 3, maker });
        }
        super::super::assert_round_trip(CookieRow { name: name.clone(), inode: InodeId(7), kind: FileKind::Fifo });
        assert_eq!(name_in_key(&key(VolumeId(1), InodeId(2), &name)), b"a name");
        assert!(cookie_key(VolumeId(1), InodeId(2), 255) < cookie_key(VolumeId(1), InodeId(2), 256));
    }
}
