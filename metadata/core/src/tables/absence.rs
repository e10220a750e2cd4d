//! Absences: sessions that were ended for silence and may resume, and what other sessions have used since.

use super::{Key, Row};
use holdfast_types::{InodeId, LogIndex, Sequence, SessionId, Timestamp, VolumeId};
use holdfast_wire::metadata::ClientRecord;
use holdfast_wire::resume::Use;
use serde::{Deserialize, Serialize};

/// Absences, the ring that bounds them, and the volumes that are watched for them.
pub(crate) const ABSENCE: u8 = 0x1c;
/// The uses of a watched volume's inodes.
pub(crate) const USES: u8 = 0x1d;

/// How long a volume is watched after its newest absence: as long as a silent session is parked.
pub(crate) const WATCH_SECONDS: i64 = 24 * 60 * 60;
/// Absences kept in the whole cluster: four times the sessions that a leader is tested with.
const ABSENCES_MAX: u64 = 4096;
/// Rows of uses per volume. They are overwritten and never deleted, so scans meet no dead rows.
const SLOTS: u64 = 16_384;
/// Rows per volume for each kind of trace. More than [`SLOTS`], because hashed names fill them unevenly.
const TRACE_SLOTS: u64 = 65_536;
/// Uses per row. With [`SLOTS`], other hosts can change about 100,000 older inodes before a resume is in doubt.
const USES_PER_SLOT: usize = 8;

/// A session that was ended for silence.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AbsenceRow {
    pub(crate) volume: VolumeId,
    pub(crate) client: ClientRecord,
    /// The index of its end.
    pub(crate) since: LogIndex,
    /// Whether it held the volume lease.
    pub(crate) had_volume: bool,
    /// None of its mutations from this sequence on was applied.
    pub(crate) unapplied_from: Sequence,
    /// The session under which its mount has resumed, and the index of that.
    pub(crate) resumed: Option<(SessionId, LogIndex)>,
}

impl Row for AbsenceRow {}

/// What a replay needs to know of an absent session. Feature level 3.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UncommittedRow {
    /// Its mount's changes conflict with writes after this index: its end, or that of the previous session if it ended
    /// while its replay was awaited.
    pub(crate) since: LogIndex,
    /// Its applied batches of asynchronous directory operations, as far as its mount may lack their answers. From
    /// feature level 4, its size commits too.
    pub(crate) batches: Vec<Sequence>,
    /// Whether its mount may have unflushed writes.
    pub(crate) held_writable: bool,
}

impl Row for UncommittedRow {}

/// A session that has resumed with buffered changes. Feature level 3.
///
/// ```text
/// Awaited ──a Regain finds no conflict──▶ Granted ──its absence is forgotten──▶ no row
///    └──any other mutation, or the session ends──▶ no row
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ReplayRow {
    /// The volume is still watched for the absence of this session.
    Awaited { previous: SessionId },
    /// The session was given its write leases at this index.
    Granted { at: LogIndex },
}

impl Row for ReplayRow {}

/// A volume whose uses are recorded, because it has absences.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WatchRow {
    /// Every use after this index is recorded.
    pub(crate) from: LogIndex,
    /// The absences since `from` that may still resume.
    pub(crate) absent: u32,
    /// The index of the newest absence. A use that is recorded after it need not be recorded again.
    pub(crate) newest: LogIndex,
    /// No absent mount knows this inode or a higher one.
    pub(crate) inode_next: InodeId,
    /// The watch ends with the first mutation after this time.
    pub(crate) until: Timestamp,
    /// The index of a write to any inode, after `newest` if there was one.
    pub(crate) written: LogIndex,
    /// The last index at which a volume lease ended whose uses are unknown.
    pub(crate) unknown: LogIndex,
    /// The holder of the volume lease, once it has reported its uses.
    pub(crate) reported: Option<SessionId>,
}

impl Row for WatchRow {}

/// The last two sessions that have removed a name in a volume, each with the index of that, the newest first. Feature
/// level 4.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RemovalsRow(pub(crate) [(SessionId, LogIndex); 2]);

impl Row for RemovalsRow {}

/// The number of absences ever recorded, the session at a position of the ring, or the index at which traces began.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NumberRow(pub(crate) u64);

impl Row for NumberRow {}

/// The latest uses of the inodes that share a slot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UsesRow {
    /// Oldest first.
    pub(crate) uses: Vec<(InodeId, Use, LogIndex)>,
    /// The newest write and the newest lock that no longer fit. They count for every inode of the slot.
    pub(crate) evicted_write: LogIndex,
    pub(crate) evicted_lock: LogIndex,
}

impl Row for UsesRow {}

impl UsesRow {
    /// Records a use. Returns false if an equal one after `newest` makes that unnecessary.
    pub(crate) fn add(&mut self, inode: InodeId, used: Use, at: LogIndex, newest: LogIndex) -> bool {
        if self.uses.iter().any(|known| (known.0, known.1) == (inode, used) && known.2 > newest) {
            return false;
        }
        self.uses.retain(|known| (known.0, known.1) != (inode, used));
        self.uses.push((inode, used, at));
        if self.uses.len() > USES_PER_SLOT {
            // One file can have many lock ranges, and an evicted lock casts doubt only on claimed locks.
            let old = self.uses.iter().position(|known| known.2 <= newest);
            let lock = || self.uses.iter().position(|known| known.1 != Use::Write);
            let (_, used, at) = self.uses.remove(old.or_else(lock).unwrap_or(0));
            let evicted = if used == Use::Write { &mut self.evicted_write } else { &mut self.evicted_lock };
            *evicted = at.max(*evicted);
        }
        true
    }

    /// The recorded uses of an inode after an index.
    pub(crate) fn after(&self, inode: InodeId, since: LogIndex) -> impl Iterator<Item = Use> + '_ {
        self.uses.iter().filter(move |known| known.0 == inode && known.2 > since).map(|known| known.1)
    }
}

/// Key of a volume's watch.
pub(crate) fn watch(volume: VolumeId) -> Vec<u8> {
    Key::of(ABSENCE).number(0).number(volume.0).done()
}

/// Key prefix of all absences.
pub(crate) fn all() -> Vec<u8> {
    Key::of(ABSENCE).number(1).done()
}

/// Key of an absence.
pub(crate) fn key(session: SessionId) -> Vec<u8> {
    Key::of(ABSENCE).number(1).number(session.0).done()
}

/// The session in an absence's key.
pub(crate) fn session_in(key: &[u8]) -> SessionId {
    SessionId(super::number_at(key, 1))
}

/// Key of the ring position for the absence with this number.
pub(crate) fn ring(number: u64) -> Vec<u8> {
    Key::of(ABSENCE).number(2).number(number % ABSENCES_MAX).done()
}

/// Key of the number of absences ever recorded.
pub(crate) fn count() -> Vec<u8> {
    Key::of(ABSENCE).number(3).done()
}

/// Key of an absent session's [`UncommittedRow`].
pub(crate) fn uncommitted(session: SessionId) -> Vec<u8> {
    Key::of(ABSENCE).number(4).number(session.0).done()
}

/// Key prefix of all replays.
pub(crate) fn replays() -> Vec<u8> {
    Key::of(ABSENCE).number(5).done()
}

/// Key of a resumed session's replay.
pub(crate) fn replay(session: SessionId) -> Vec<u8> {
    Key::of(ABSENCE).number(5).number(session.0).done()
}

/// Key of the slot that holds an inode's uses.
pub(crate) fn uses(volume: VolumeId, inode: InodeId) -> Vec<u8> {
    Key::of(USES).number(volume.0).number(inode.0 % SLOTS).done()
}

/// Key of the slot that holds the traces of a kind, from 1, for an inode or a hashed name. Feature level 4.
pub(crate) fn traces(volume: VolumeId, kind: u64, subject: InodeId) -> Vec<u8> {
    Key::of(USES).number(volume.0).number(kind * TRACE_SLOTS + subject.0 % TRACE_SLOTS).done()
}

/// Key of a volume's [`RemovalsRow`].
pub(crate) fn removals(volume: VolumeId) -> Vec<u8> {
    Key::of(ABSENCE).number(6).number(volume.0).done()
}

/// Key of the index from which traces and removals are recorded.
pub(crate) fn traced_from() -> Vec<u8> {
    Key::of(ABSENCE).number(7).done()
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_wire::lock::LockSpace;

    #[test]
    fn a_full_slot_keeps_the_index_of_what_it_evicts() {
        let lock = |at| Use::Lock { space: LockSpace::Range, exclusive: true, start: at, end: at };
        let (mut row, newest) = (UsesRow::default(), LogIndex(10));
        assert!(row.add(InodeId(1), Use::Write, LogIndex(11), newest));
        assert!(!row.add(InodeId(1), Use::Write, LogIndex(12), newest), "recorded once for each absence");
        (20..30).for_each(|at| assert!(row.add(InodeId(2), lock(at), LogIndex(at), newest)));
        assert_eq!((row.uses.len(), row.evicted_write, row.evicted_lock), (8, LogIndex(0), LogIndex(22)));
        assert_eq!(row.after(InodeId(1), newest).collect::<Vec<_>>(), [Use::Write]);
        (30..38).for_each(|at| assert!(row.add(InodeId(at), Use::Write, LogIndex(at), newest)));
        assert_eq!((row.evicted_write, row.evicted_lock), (LogIndex(11), LogIndex(29)));
        super::super::assert_round_trip(row);
    }
}
