//! An inode's attributes and size reservations. A reservation's *bound* is the offset that a session may write up to.

use std::collections::BTreeSet;

use super::blocks::MapTotals;
use super::{Key, Row, RowError};
use bytes::Bytes;
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::{Generation, InodeId, SessionId, Timestamp, VolumeId};
use holdfast_wire::allocation::Allocation;
use holdfast_wire::lost_tail;
use holdfast_wire::namespace::{Attributes, FileKind};
use holdfast_wire::open::OpenPolicy;
use serde::{Deserialize, Serialize};

/// Table of inodes.
pub(crate) const INODE: u8 = 0x01;

/// An inode.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct InodeRow {
    pub(crate) kind: FileKind,
    pub(crate) mode: u16,
    pub(crate) links: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// For a regular file, see [`lost_tail`].
    pub(crate) rdev: u32,
    /// Bytes of a file or symlink; entries of a directory.
    pub(crate) size: u64,
    pub(crate) atime: Timestamp,
    pub(crate) mtime: Timestamp,
    pub(crate) ctime: Timestamp,
    pub(crate) btime: Timestamp,
    pub(crate) generation: Generation,
    /// A directory's parent. The root is its own parent. For a regular file, its [`Allocation`].
    pub(crate) parent: InodeId,
    /// The position of a directory's next entry. It only rises, so positions are never reused. For a file with a block
    /// map, the offset up to which the map decides.
    pub(crate) cookie_next: u64,
    /// Bytes in this range are being removed.
    pub(crate) trim: Option<(u64, u64)>,
    /// Size reservations: how far each session may write without asking again. Sorted by session.
    pub(crate) bounds: Vec<(SessionId, u64)>,
    /// Reservations that were revoked while their sessions may have had writes in flight. Those writes can land after
    /// the trim meant to remove them. These entries reserve no space. Sorted by session.
    pub(crate) late: Vec<(SessionId, u64)>,
    /// How far ended sessions may have written. Set only while other sessions hold reservations above the size.
    pub(crate) stale_bound: u64,
    /// The number of truncations that shrank the file.
    pub(crate) cuts: u64,
    /// See [`Attributes::sparse`].
    pub(crate) sparse: bool,
    /// The open policy, which new children inherit. `None` means the volume's policy.
    pub(crate) open: Option<OpenPolicy>,
    /// See [`Attributes::xattrs`].
    pub(crate) xattrs: bool,
    /// The end of the chunks that trims of this generation have emptied. Such a chunk keeps its contender list until the
    /// purge. Always 0 below feature level 3.
    #[serde(skip)]
    pub(crate) emptied_end: u64,
}

/// The version of a row that is followed by its `emptied_end`. A row without one keeps version 1.
const WITH_EMPTIED_END: u8 = 2;

impl Row for InodeRow {
    fn encode(&self) -> Bytes {
        match self.emptied_end {
            0 => super::encode(Self::VERSION, self),
            end => super::encode(WITH_EMPTIED_END, &(self, end)),
        }
    }

    fn decode(bytes: &[u8]) -> Result<Self, RowError> {
        if bytes.first() != Some(&WITH_EMPTIED_END) {
            return super::decode(Self::VERSION, bytes);
        }
        let (row, emptied_end): (Self, u64) = super::decode(WITH_EMPTIED_END, bytes)?;
        Ok(Self { emptied_end, ..row })
    }
}

impl InodeRow {
    /// Gives the file the times of a write that was made at an unknown time before `now`. Both change, whatever a program or
    /// another clock had set them to.
    pub(crate) fn advance_times(&mut self, now: Timestamp) {
        let after = |time: Timestamp| match time.is_far_ahead_of(now) {
            true => now,
            false => now.max(Timestamp::from_nanos(time.as_nanos() + 1)),
        };
        self.mtime = after(self.mtime);
        self.ctime = after(self.ctime);
    }

    /// A session's bound; 0 without one.
    pub(crate) fn bound_of(&self, session: SessionId) -> u64 {
        self.bounds.iter().find(|(holder, _)| *holder == session).map_or(0, |(_, bound)| *bound)
    }

    /// Raises a session's reservation to at least `bound`. Returns whether the reservation is new.
    pub(crate) fn bind(&mut self, session: SessionId, bound: u64) -> bool {
        raise(&mut self.bounds, session, bound)
    }

    /// Whether a session holds a reservation, current or revoked.
    pub(crate) fn reaches(&self, session: SessionId) -> bool {
        self.bounds.iter().chain(&self.late).any(|(holder, _)| *holder == session)
    }

    /// Removes a session's current and revoked reservations. Returns the highest bound, or 0 if it had none.
    pub(crate) fn unbind(&mut self, session: SessionId) -> u64 {
        let mut reach = 0;
        for list in [&mut self.bounds, &mut self.late] {
            for (_, bound) in list.extract_if(.., |(holder, _)| *holder == session) {
                reach = bound.max(reach);
            }
        }
        reach
    }

    /// Lowers a session's reservation to at most `most`.
    pub(crate) fn lower_bound(&mut self, session: SessionId, most: u64) {
        for (_, bound) in self.bounds.iter_mut().filter(|(holder, _)| *holder == session) {
            *bound = most.min(*bound);
        }
    }

    /// Revokes all reservations and records them in `late`.
    pub(crate) fn take_bounds_back(&mut self) {
        for (session, bound) in std::mem::take(&mut self.bounds) {
            raise(&mut self.late, session, bound);
        }
    }

    /// The sessions with a current or revoked reservation.
    pub(crate) fn bound_sessions(&self) -> BTreeSet<SessionId> {
        self.bounds.iter().chain(&self.late).map(|(session, _)| *session).collect()
    }

    /// The end of everything that may have been written under this generation.
    pub(crate) fn end(&self) -> u64 {
        let bounds = self.bounds.iter().chain(&self.late).map(|(_, bound)| *bound).max().unwrap_or(0);
        let trim = self.trim.map_or(0, |(_, to)| to);
        self.size.max(bounds).max(trim).max(self.stale_bound)
    }

    /// The end of everything that storage may hold under this generation, including preallocated space.
    pub(crate) fn extent(&self) -> u64 {
        if self.tail() > blocks(self.size) { self.end().max(self.tail()) } else { self.end() }
    }

    /// Whether a truncation may have left the last chunk with a length within a block, and nothing can lie beyond it.
    pub(crate) fn may_end_at_cut(&self) -> bool {
        let is_reserved = !self.bounds.is_empty() || !self.late.is_empty() || self.tail() > blocks(self.size);
        self.cuts > 0 && blocks(self.size) != self.size && !is_reserved
    }

    /// The end of the chunks that a purge of this generation must visit, including the empty ones.
    pub(crate) fn purge_end(&self) -> u64 {
        self.extent().max(self.emptied_end)
    }

    /// Records that the chunks which begin from `from` to `to` may be stored without any bytes. Feature level 3.
    pub(crate) fn note_emptied(&mut self, from: u64, to: u64) {
        if to.div_ceil(CHUNK_BYTES) > from.div_ceil(CHUNK_BYTES) {
            self.emptied_end = self.emptied_end.max(to);
        }
    }

    /// See [`Attributes::lost_from`].
    pub(crate) fn lost_from(&self) -> Option<u64> {
        lost_tail::decode(self.kind, self.rdev)
    }

    /// How its blocks are counted.
    pub(crate) fn allocation(&self) -> Allocation {
        Allocation::decode(self.kind, self.parent)
    }

    /// Only for a regular file.
    pub(crate) fn set_allocation(&mut self, allocation: Allocation) {
        self.parent = allocation.encode();
    }

    /// The offset from which blocks count only once the size rises over them.
    pub(crate) fn tail(&self) -> u64 {
        blocks(self.size).max(if self.allocation().is_mapped() { self.cookie_next } else { 0 })
    }

    /// Only for a file with a block map.
    pub(crate) fn set_tail(&mut self, tail: u64) {
        self.cookie_next = tail;
    }

    /// What its block map must add up to.
    pub(crate) fn mapped(&self) -> MapTotals {
        let Allocation::Mapped(bytes) = self.allocation() else { return MapTotals::default() };
        MapTotals { bytes, tail: self.tail() }
    }

    /// The end of the bytes that lie below the size and that no pending trim removes.
    pub(crate) fn untrimmed_end(&self) -> u64 {
        self.trim.map_or(self.size, |(from, _)| from.min(self.size))
    }

    /// See [`Attributes::awaits_recount`].
    pub(crate) fn awaits_recount(&self) -> bool {
        self.sparse && self.allocation() == Allocation::Plain
    }

    /// Whether storage may know better than this row which blocks are used.
    pub(crate) fn may_be_recounted(&self) -> bool {
        self.awaits_recount() || self.allocation().is_mapped()
    }

    /// The attributes as seen by `session`.
    pub(crate) fn attributes(&self, inode: InodeId, session: SessionId) -> Attributes {
        Attributes {
            inode,
            kind: self.kind,
            mode: self.mode,
            links: self.links,
            uid: self.uid,
            gid: self.gid,
            rdev: self.rdev,
            size: self.size,
            atime: self.atime,
            mtime: self.mtime,
            ctime: self.ctime,
            btime: self.btime,
            generation: self.generation,
            trim_from: self.trim.map(|(from, _)| from),
            size_bound: self.bound_of(session),
            parent: if self.kind == FileKind::Directory { self.parent } else { self.allocation().encode() },
            cuts: self.cuts,
            sparse: self.sparse,
            xattrs: self.xattrs,
        }
    }

    /// What counts against the volume's limit.
    pub(crate) fn charges(&self) -> Charges {
        if self.kind != FileKind::File {
            return Charges::default();
        }
        let bound = self.bounds.iter().map(|(_, bound)| *bound).max().unwrap_or(0);
        Charges { bytes: self.allocation().bytes(self.size), granted: blocks(bound).saturating_sub(self.tail()) }
    }
}

/// Bytes that count against a volume's limit: a file's used blocks, and the space reserved in its tail.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Charges {
    pub(crate) bytes: u64,
    pub(crate) granted: u64,
}

impl Charges {
    pub(crate) fn total(&self) -> u64 {
        self.bytes + self.granted
    }
}

/// Rounds a byte length up to whole blocks.
pub(crate) fn blocks(length: u64) -> u64 {
    use holdfast_types::limits::BLOCK_BYTES;
    length.div_ceil(BLOCK_BYTES) * BLOCK_BYTES
}

/// Raises or inserts a session's bound in a list sorted by session. Returns whether it was inserted.
fn raise(bounds: &mut Vec<(SessionId, u64)>, session: SessionId, bound: u64) -> bool {
    let found = bounds.binary_search_by_key(&session, |(holder, _)| *holder);
    match found {
        Ok(at) => bounds[at].1 = bounds[at].1.max(bound),
        Err(at) => bounds.insert(at, (session, bound)),
    }
    found.is_err()
}

/// Key of an inode.
pub(crate) fn key(volume: VolumeId, inode: InodeId) -> Vec<u8> {
    Key::of(INODE).number(volume.0).number(inode.0).number(0).done()
}

#[cfg(test)]
pub(crate) fn example() -> InodeRow {
    let time = Timestamp { seconds: 5, nanos: 7 };
    InodeRow {
        kind: FileKind::File,
        mode: 0o644,
        links: 1,
        uid: 1,
        gid: 2,
        rdev: 0,
        size: 10_000,
        atime: time,
        mtime: time,
        ctime: time,
        btime: time,
        generation: Generation(1),
        parent: InodeId(0),
        cookie_next: 3,
        trim: Some((4, 9)),
        bounds: vec![(SessionId(3), 1 << 26)],
        late: vec![(SessionId(2), 1 << 20)],
        stale_bound: 0,
        cuts: 2,
        sparse: true,
        open: None,
        xattrs: true,
        emptied_end: 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip() {
        super::super::assert_round_trip(example());
        super::super::assert_round_trip(InodeRow { emptied_end: 1 << 30, ..example() });
        assert_eq!(
            (example().end(), example().bound_of(SessionId(3)), example().bound_of(SessionId(4))),
            (1 << 26, 1 << 26, 0)
        );
    }

    #[test]
    fn revoked_reservation_frees_space_but_still_bounds_the_end() {
        let mut row = example();
        row.take_bounds_back();
        row.bounds = vec![(SessionId(2), 1 << 10)];
        assert_eq!(row.late, [(SessionId(2), 1 << 20), (SessionId(3), 1 << 26)]);
        assert_eq!((row.end(), row.bound_of(SessionId(3))), (1 << 26, 0));
        assert_eq!(row.bound_sessions(), BTreeSet::from([SessionId(2), SessionId(3)]));
        assert_eq!(
            (row.unbind(SessionId(3)), row.unbind(SessionId(2)), row.unbind(SessionId(2))),
            (1 << 26, 1 << 20, 0)
        );
        assert_eq!(row.end(), 10_000);
    }
}
