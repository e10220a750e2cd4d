//! Records what sessions do on a volume while it has absences. Only this module writes a watch and its uses.
//!
//! Invariant: a watch has recorded every use since its start, or notes that some are unknown.

use super::rows::seconds_after;
use crate::error::Applied;
use crate::machine::Context;
use crate::tables::absence::{self, AbsenceRow, UsesRow, WATCH_SECONDS, WatchRow};
use crate::tables::volume::{self, VolumeRow};
use crate::txn::Txn;
use crate::volumes::succession::Facts;
use holdfast_types::{InodeId, LogIndex, SessionId, Timestamp, VolumeId};
use holdfast_wire::resume::Use;

/// A volume's watch, as it was read.
pub(super) struct Watch {
    volume: VolumeId,
    row: WatchRow,
}

impl Watch {
    /// The watch of a volume, if it has absences.
    pub(super) fn of(txn: &Txn<'_>, volume: VolumeId) -> Applied<Option<Self>> {
        Ok(txn.get(&absence::watch(volume))?.map(|row| Self { volume, row }))
    }

    /// The watch that has recorded every use since an absence began.
    pub(super) fn covering(txn: &Txn<'_>, absent: &AbsenceRow) -> Applied<Option<Self>> {
        Ok(Self::of(txn, absent.volume)?.filter(|watch| watch.covers(absent.since)))
    }

    /// The watch that covers an absence, if that may still resume.
    pub(super) fn of_resumable(txn: &Txn<'_>, absent: &AbsenceRow) -> Applied<Option<Self>> {
        Ok(Self::covering(txn, absent)?.filter(|_| absent.resumed.is_none()))
    }

    /// Watches a volume for one more absence, which begins with this command.
    pub(super) fn add_absence(txn: &mut Txn<'_>, context: &Context<'_>, volume: VolumeId) -> Applied<()> {
        let since = context.index;
        let totals: Option<VolumeRow> = txn.get(&volume::key(volume))?;
        let before: Option<WatchRow> = txn.get(&absence::watch(volume))?;
        let watch = WatchRow {
            from: before.map_or(since, |watch| watch.from),
            absent: before.map_or(0, |watch| watch.absent) + 1,
            newest: since,
            inode_next: totals.map_or(InodeId(u64::MAX), |totals| totals.inode_next),
            until: seconds_after(context.stamp, WATCH_SECONDS),
            written: before.map_or(LogIndex(0), |watch| watch.written),
            unknown: before.map_or(LogIndex(0), |watch| watch.unknown),
            reported: None,
        };
        txn.put(absence::watch(volume), &watch);
        Ok(())
    }

    /// Stops watching the volume for an absence.
    pub(super) fn remove_absence(txn: &mut Txn<'_>, absent: &AbsenceRow) -> Applied<()> {
        match Self::covering(txn, absent)? {
            Some(Self { volume, row }) if row.absent > 1 => {
                txn.put(absence::watch(volume), &WatchRow { absent: row.absent - 1, ..row });
            }
            Some(Self { volume, .. }) => txn.remove(absence::watch(volume)),
            None => {}
        }
        Ok(())
    }

    /// Notes that the holder of the volume lease has reported at `at`. `is_complete`: the report lists all its uses.
    pub(super) fn note_report(self, txn: &mut Txn<'_>, at: LogIndex, holder: SessionId, is_complete: bool) {
        let unknown = if is_complete { self.row.unknown } else { at };
        txn.put(absence::watch(self.volume), &WatchRow { unknown, reported: Some(holder), ..self.row });
    }

    /// Whether it had begun at this index.
    pub(super) fn covers(&self, since: LogIndex) -> bool {
        self.row.from <= since
    }

    pub(super) fn has_expired(&self, now: Timestamp) -> bool {
        now > self.row.until
    }

    pub(super) fn has_one_absence(&self) -> bool {
        self.row.absent == 1
    }

    pub(super) fn has_unreported_uses(&self, since: LogIndex) -> bool {
        self.row.unknown > since
    }

    /// The facts that hold whatever an absent mount claims.
    pub(super) fn facts(&self, absent: &AbsenceRow) -> Facts {
        Facts {
            had_volume: absent.had_volume,
            is_volume_changed: self.row.written > absent.since,
            has_unreported_uses: self.has_unreported_uses(absent.since),
            ..Facts::default()
        }
    }
}

/// Whether a volume's uses are being recorded.
pub(crate) fn is_watched(txn: &Txn<'_>, volume: VolumeId) -> Applied<bool> {
    Ok(txn.get_raw(&absence::watch(volume))?.is_some())
}

/// Records uses, if the volume is watched.
pub(crate) fn record(
    txn: &mut Txn<'_>,
    at: LogIndex,
    stamp: Timestamp,
    volume: VolumeId,
    uses: &[(InodeId, Use)],
) -> Applied<()> {
    let Some(watch) = txn.get::<WatchRow>(&absence::watch(volume))? else { return Ok(()) };
    if stamp > watch.until {
        txn.remove(absence::watch(volume));
        return Ok(());
    }
    if watch.written <= watch.newest && uses.iter().any(|(_, used)| *used == Use::Write) {
        txn.put(absence::watch(volume), &WatchRow { written: at, ..watch });
    }
    for (inode, used) in uses.iter().filter(|(inode, _)| *inode < watch.inode_next) {
        let key = absence::uses(volume, *inode);
        let mut row: UsesRow = txn.get(&key)?.unwrap_or_default();
        if row.add(*inode, *used, at, watch.newest) {
            txn.put(key, &row);
        }
    }
    Ok(())
}

/// Handles the end of a volume lease. `released_by` is its holder, if that gave it up.
pub(crate) fn volume_lease_ended(
    txn: &mut Txn<'_>,
    context: &Context<'_>,
    volume: VolumeId,
    released_by: Option<SessionId>,
) -> Applied<()> {
    if let Some(watch) = txn.get::<WatchRow>(&absence::watch(volume))? {
        let is_known = released_by.is_some() && watch.reported == released_by;
        let unknown = if is_known { watch.unknown } else { context.index };
        txn.put(absence::watch(volume), &WatchRow { unknown, reported: None, ..watch });
    }
    Ok(())
}
