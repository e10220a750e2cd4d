//! Decides when the leader stops keeping removed files for mounts that are out of reach (`ops/keeping.rs`).

use super::context::VolumesContext;
use super::leasing::{Leasing, view};
use super::pending::Work;
use super::resumed::latest;
use super::{absences, generations};
use crate::api::ticks;
use crate::command::VolumesCommand;
use crate::error::{Applied, Fail};
use crate::tables::absence::{self, AbsenceRow};
use crate::tables::session::{self, Phase, SessionRow};
use crate::txn::Txn;
use holdfast_types::{SessionId, VolumeId};
use std::time::Duration;

/// Ticks between two looks at the mounts for which files are kept.
const LOOK_TICKS: u64 = ticks(Duration::from_secs(1));

/// Proposes the release of the files that no mount needs any more.
pub(super) fn tick(cx: &mut VolumesContext<'_>, leasing: &mut Leasing) {
    if !cx.volumes.is_ready_to_lead() {
        return;
    }
    if cx.ticks.is_multiple_of(LOOK_TICKS) {
        release_kept_files(cx);
        leasing.with_leases(cx, |leases, view, _| {
            // The next mutation reports an unreadable table.
            leases.expire_lapses(view, |session| view.read(|txn| heir(txn, session)).unwrap_or(Some(session)));
        });
    }
    end_grace_periods(cx, leasing);
}

/// Takes the next step in ending each grace period that is over. Each tick looks, because the volume may be filling up.
fn end_grace_periods(cx: &mut VolumesContext<'_>, leasing: &Leasing) {
    let graces = cx.volumes.machine.graces().iter();
    let over =
        graces.filter(|(volume, grace)| grace.is_ending() || !leasing.manager().needs_grace(&view(cx), **volume));
    let over: Vec<VolumeId> = over.map(|(volume, _)| *volume).collect();
    let rows = cx.config.limits.rows_per_command as u32;
    for volume in over {
        cx.propose_own(Work::Grace(volume), VolumesCommand::EndGrace { volume, rows });
    }
}

/// The newest session of a session's mount, or `None` if that mount has ended and will not resume.
fn heir(txn: &Txn<'_>, session: SessionId) -> Applied<Option<SessionId>> {
    let latest = latest(txn, session)?;
    let row: Option<SessionRow> = txn.get(&session::key(latest))?;
    let is_attached = row.is_some_and(|row| row.phase == Phase::Attached);
    Ok((is_attached || may_need_files(txn, latest)?).then_some(latest))
}

/// Releases the files that are kept for mounts which will not come back.
fn release_kept_files(cx: &mut VolumesContext<'_>) {
    for (session, until) in cx.volumes.machine.kept().clone() {
        if cx.stamp() > until || cx.look(|txn| may_need_files(txn, session)) == Ok(false) {
            cx.propose_own(Work::ReleaseKept(session), VolumesCommand::ReleaseKept { session });
        }
    }
}

/// Whether an ended session's mount may still come for its kept files.
fn may_need_files(txn: &Txn<'_>, session: SessionId) -> Applied<bool> {
    let Some(absent) = txn.get::<AbsenceRow>(&absence::key(session))? else { return Ok(false) };
    if absent.resumed.is_some() {
        return Ok(true);
    }
    let is_superseded = matches!(generations::admits(txn, absent.volume, &absent.client), Err(Fail::Unkept(_)));
    Ok(!is_superseded && absences::may_resume(txn, &absent)?)
}
