//! Withholds the leases that would keep an absent mount out.
//!
//! The holder of a write lease or a delegation changes the file without asking, so the grant counts as a change. But
//! mounts also get those leases when they only open a file, take a shared lock, or change the file's siblings. So the
//! holds of a fenced session outlast it: its files get no lease until one is really taken. From feature level 6, the
//! volume gets none either while the mount may resume.

use super::sharers::Sharers;
use super::traces::{Trace, WHOLE_VOLUME};
use super::{absences, generations};
use crate::error::Applied;
use crate::ops::find_inode;
use crate::revisions::Revision;
use crate::tables::absence::{self, UsesRow, WATCH_SECONDS, WatchRow};
use crate::tables::kept;
use crate::txn::Txn;
use holdfast_types::{InodeId, LogIndex, SessionId, Timestamp, VolumeId, check};
use holdfast_wire::metadata::ClientRecord;
use holdfast_wire::namespace::FileKind;
use holdfast_wire::resume::Use;

/// Below feature level 5 no holds are recorded, and all files are spared for this long after an absence. It is as long as
/// a volume's last mount waits for parked ones.
const SPARE_SECONDS: i64 = 5 * 60;

/// Records that an absent session held an inode.
pub(super) fn keep_hold(txn: &mut Txn<'_>, at: LogIndex, volume: VolumeId, inode: InodeId) -> Applied<()> {
    Trace::Held(inode).record(txn, volume, at, at)
}

/// Whether an absent session may have held an inode.
pub(super) fn may_be_held(txn: &Txn<'_>, volume: VolumeId, inode: InodeId, watch: &WatchRow) -> Applied<bool> {
    Ok(inode < watch.inode_next && Trace::Held(inode).is_after(txn, volume, watch.from)? != Some(false))
}

/// Whether a volume's only session must not get the volume lease for now. Under it, only one process would know
/// what the mount has locked and written. `counts` selects the absent sessions.
pub(super) fn is_volume_spared(
    txn: &Txn<'_>,
    volume: VolumeId,
    now: Timestamp,
    counts: impl Fn(SessionId, &ClientRecord) -> bool,
) -> Applied<bool> {
    let may_return =
        |session, client: &ClientRecord| counts(session, client) && generations::admits(txn, volume, client).is_ok();
    Ok(check!("no volume lease while an absent mount has holds", absences::has_holder(txn, volume, now, may_return)?))
}

/// Whether a session must not get a file's write lease or delegation for now.
pub(super) fn is_spared(
    txn: &Txn<'_>,
    volume: VolumeId,
    inode: InodeId,
    session: SessionId,
    now: Timestamp,
) -> Applied<bool> {
    let watch: Option<WatchRow> = txn.get(&absence::watch(volume))?;
    let Some(watch) = watch.filter(|watch| inode < watch.inode_next && now <= watch.until) else { return Ok(false) };
    let is_held = if Revision::Takings.holds_at(txn.level()?) {
        let is_held = |inode| may_be_held(txn, volume, inode, &watch);
        is_held(inode)? || (watch.written <= watch.newest && is_held(WHOLE_VOLUME)?)
    } else {
        now.seconds < watch.until.seconds - WATCH_SECONDS + SPARE_SECONDS
            || txn.get_raw(&kept::file(volume, inode))?.is_some()
    };
    if !is_held || find_inode(txn, volume, inode)?.kind != FileKind::File {
        return Ok(false);
    }
    let row: UsesRow = txn.get(&absence::uses(volume, inode))?.unwrap_or_default();
    let is_written = row.after(inode, watch.newest).any(|used| used == Use::Write);
    Ok(!is_written || Sharers::load(txn, volume, inode)?.is_stranger(txn, session)?)
}
