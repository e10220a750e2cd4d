//! Marker rows and rows of raw bytes: extended attributes, symlinks, openers, orphans and size reservations.

use super::purge::Content;
use super::{Key, number_at};
use bytes::Bytes;
use holdfast_types::{Generation, InodeId, LogIndex, SessionId, Timestamp, VolumeId};
use holdfast_wire::chunk::ByteRange;
use holdfast_wire::guard::Guard;
use holdfast_wire::open::Access;

/// Extended attributes.
pub(crate) const XATTR: u8 = 0x04;
/// Targets of symlinks.
pub(crate) const SYMLINK: u8 = 0x05;
/// Sessions that have an inode open, by inode. The value gives the access mode.
pub(crate) const OPENER: u8 = 0x06;
/// The value of an opener that writes. A reader's value is empty.
pub(crate) const WRITES: &[u8] = b"w";
/// First byte of the value of a writer with a delegation. The grant's log index and time in seconds follow.
const DELEGATED: u8 = b'd';
/// Openers by session. The value is the time of the open, in seconds. From feature level 3, a guard may precede it.
pub(crate) const OPENER_BY_SESSION: u8 = 0x07;
/// The byte for [`Guard::Program`].
const PROGRAM: u8 = b'x';
/// The byte for [`Guard::SharedMemory`].
const SHARED_MEMORY: u8 = b'm';
/// The byte for [`Guard::Pages`]. The start and the end of each range follow.
const PAGES: u8 = b'p';
/// The byte for [`Guard::Overwrites`].
const OVERWRITES: u8 = b'o';
/// Inodes without a name that are open.
pub(crate) const ORPHAN: u8 = 0x08;
/// The value of an orphan that never had a name and may be linked.
pub(crate) const MAY_BE_NAMED: &[u8] = b"n";
/// Size reservations, by session.
pub(crate) const BOUND: u8 = 0x09;
/// Content that a session may have stored and has not committed, by session. From feature level 3.
pub(crate) const STAGED: u8 = 0x43;
/// Present while too few servers have disk space for the tables to grow.
pub(crate) const SHORT_OF_ROOM: u8 = 0x14;

/// Key of an extended attribute.
pub(crate) fn xattr(volume: VolumeId, inode: InodeId, name: &[u8]) -> Vec<u8> {
    Key::of(XATTR).number(volume.0).number(inode.0).name(name).number(0).done()
}

/// Key prefix of an inode's extended attributes.
pub(crate) fn xattrs(volume: VolumeId, inode: InodeId) -> Vec<u8> {
    Key::of(XATTR).number(volume.0).number(inode.0).done()
}

/// The attribute's name within its key.
pub(crate) fn xattr_name(key: &[u8]) -> &[u8] {
    &key[17..key.len() - 8]
}

/// Key of a symlink's target.
pub(crate) fn symlink(volume: VolumeId, inode: InodeId) -> Vec<u8> {
    Key::of(SYMLINK).number(volume.0).number(inode.0).number(0).done()
}

/// Key of an opener.
pub(crate) fn opener(volume: VolumeId, inode: InodeId, session: SessionId) -> Vec<u8> {
    Key::of(OPENER).number(volume.0).number(inode.0).number(session.0).done()
}

/// Key prefix of an inode's openers.
pub(crate) fn openers(volume: VolumeId, inode: InodeId) -> Vec<u8> {
    Key::of(OPENER).number(volume.0).number(inode.0).done()
}

/// Decodes an opener's session and access mode.
pub(crate) fn held(key: &[u8], value: &[u8]) -> (SessionId, Access) {
    (opener_in(key), if value.is_empty() { Access::Read } else { Access::Write })
}

/// The value of an opener that holds a delegation.
pub(crate) fn delegated(since: LogIndex, stamp: Timestamp) -> Bytes {
    std::iter::once(DELEGATED).chain(since.0.to_be_bytes()).chain(stamp.seconds.to_be_bytes()).collect()
}

/// The index at which an opener's delegation was granted, if it holds one.
pub(crate) fn delegated_since(value: &[u8]) -> Option<LogIndex> {
    let since = value.first_chunk::<9>().filter(|row| row[0] == DELEGATED)?.last_chunk::<8>()?;
    Some(LogIndex(u64::from_be_bytes(*since)))
}

/// The value of a row in `OPENER_BY_SESSION`.
pub(crate) fn opened_at(stamp: Timestamp) -> Bytes {
    Bytes::copy_from_slice(&stamp.seconds.to_be_bytes())
}

/// An `opened_at` value with another guard.
pub(crate) fn with_guard(value: &[u8], guard: Option<&Guard>) -> Bytes {
    let encoded = match guard {
        None => Vec::new(),
        Some(Guard::Program) => vec![PROGRAM],
        Some(Guard::SharedMemory) => vec![SHARED_MEMORY],
        Some(Guard::Overwrites) => vec![OVERWRITES],
        Some(Guard::Pages(ranges)) => {
            let offsets = ranges.iter().flat_map(|range| [range.start, range.end]);
            std::iter::once(PAGES).chain(offsets.flat_map(u64::to_be_bytes)).collect()
        }
    };
    encoded.into_iter().chain(value.last_chunk::<8>().copied().unwrap_or_default()).collect()
}

/// The guard in an `opened_at` value.
pub(crate) fn guard_in(value: &[u8]) -> Option<Guard> {
    match value.split_last_chunk::<8>()?.0 {
        [PROGRAM] => Some(Guard::Program),
        [SHARED_MEMORY] => Some(Guard::SharedMemory),
        [OVERWRITES] => Some(Guard::Overwrites),
        [PAGES, offsets @ ..] => {
            let range =
                |[start, end]: &[[u8; 8]; 2]| ByteRange::new(u64::from_be_bytes(*start), u64::from_be_bytes(*end));
            Some(Guard::Pages(offsets.as_chunks().0.as_chunks().0.iter().map(range).collect()))
        }
        _ => None,
    }
}

/// The time at the end of an `opened_at` or `delegated` value.
pub(crate) fn stamp_of(value: &[u8]) -> Option<Timestamp> {
    let seconds = i64::from_be_bytes(*value.last_chunk::<8>()?);
    Some(Timestamp { seconds, nanos: 0 })
}

/// The session in an opener's key.
pub(crate) fn opener_in(key: &[u8]) -> SessionId {
    SessionId(number_at(key, 2))
}

/// Volume and inode in an opener's key.
pub(crate) fn opened_in(key: &[u8]) -> (VolumeId, InodeId) {
    (VolumeId(number_at(key, 0)), InodeId(number_at(key, 1)))
}

/// Key of an opener, by session.
pub(crate) fn opened(session: SessionId, volume: VolumeId, inode: InodeId) -> Vec<u8> {
    Key::of(OPENER_BY_SESSION).number(session.0).number(volume.0).number(inode.0).done()
}

/// Key prefix of a session's open inodes.
pub(crate) fn opened_by(session: SessionId) -> Vec<u8> {
    Key::of(OPENER_BY_SESSION).number(session.0).done()
}

/// Key prefix of a volume's orphans.
pub(crate) fn orphans(volume: VolumeId) -> Vec<u8> {
    Key::of(ORPHAN).number(volume.0).done()
}

/// Key of an orphan.
pub(crate) fn orphan(volume: VolumeId, inode: InodeId) -> Vec<u8> {
    Key::of(ORPHAN).number(volume.0).number(inode.0).done()
}

/// Key of a session's size reservation.
pub(crate) fn bound(session: SessionId, volume: VolumeId, inode: InodeId) -> Vec<u8> {
    Key::of(BOUND).number(session.0).number(volume.0).number(inode.0).done()
}

/// Key prefix of a session's size reservations.
pub(crate) fn bounds_of(session: SessionId) -> Vec<u8> {
    Key::of(BOUND).number(session.0).done()
}

/// The value of a reservation that the service took over. It names the ended session that was writing.
pub(crate) fn writer(session: SessionId) -> Bytes {
    Bytes::copy_from_slice(&session.0.to_be_bytes())
}

/// Decodes a `writer` value.
pub(crate) fn writer_of(value: &[u8]) -> SessionId {
    value.try_into().map_or(SessionId::NONE, |bytes| SessionId(u64::from_be_bytes(bytes)))
}

/// Key prefix of a session's size reservations in one volume.
pub(crate) fn bounds_in(session: SessionId, volume: VolumeId) -> Vec<u8> {
    Key::of(BOUND).number(session.0).number(volume.0).done()
}

/// Key of a session's staged content. Like a chunk's key, it names the volume's family.
pub(crate) fn staged(session: SessionId, content: Content) -> Vec<u8> {
    let Content { family, inode, generation } = content;
    Key::of(STAGED).number(session.0).number(family.0).number(inode.0).number(generation.0).done()
}

/// Key prefix of a session's staged content.
pub(crate) fn staged_by(session: SessionId) -> Vec<u8> {
    Key::of(STAGED).number(session.0).done()
}

/// Family, inode and generation in a key of `staged`.
pub(crate) fn staged_content(key: &[u8]) -> Content {
    Content {
        family: VolumeId(number_at(key, 1)),
        inode: InodeId(number_at(key, 2)),
        generation: Generation(number_at(key, 3)),
    }
}

/// Volume and inode in a key of `opened` or `bound`.
pub(crate) fn volume_and_inode(key: &[u8]) -> (VolumeId, InodeId) {
    (VolumeId(number_at(key, 1)), InodeId(number_at(key, 2)))
}

/// The key of the row that exists while space is short.
pub(crate) fn short_of_room() -> Vec<u8> {
    vec![SHORT_OF_ROOM]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_round_trip() {
        assert_eq!(xattr_name(&xattr(VolumeId(1), InodeId(2), b"user.x")), b"user.x");
        assert_eq!(volume_and_inode(&bound(SessionId(9), VolumeId(1), InodeId(2))), (VolumeId(1), InodeId(2)));
        let key = opener(VolumeId(1), InodeId(2), SessionId(9));
        assert_eq!(held(&key, WRITES), (SessionId(9), Access::Write));
        assert_eq!(held(&key, b""), (SessionId(9), Access::Read));
        let stamp = Timestamp { seconds: -5, nanos: 0 };
        let row = delegated(LogIndex(7), stamp);
        assert_eq!(held(&key, &row), (SessionId(9), Access::Write));
        assert_eq!([&row, &opened_at(stamp)].map(|row| stamp_of(row)), [Some(stamp); 2]);
        assert_eq!(opened_in(&key), (VolumeId(1), InodeId(2)));
        let since = [&row[..], WRITES, b"", b"w12345678"].map(delegated_since);
        assert_eq!(since, [Some(LogIndex(7)), None, None, None]);
        assert!(opened(SessionId(9), VolumeId(1), InodeId(2)).starts_with(&opened_by(SessionId(9))));
        assert_eq!(writer_of(&writer(SessionId(9))), SessionId(9));
    }
}
