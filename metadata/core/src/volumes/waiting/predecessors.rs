//! Decides whether a new mount may end an earlier session of its host without waiting for that one's silence.
//!
//! | the evidence | this leader has heard the session | it has not |
//! | --- | --- | --- |
//! | the mount's processes have exited | ended | ended |
//! | the record is from another boot, or a copy | stays, until it is silent | ended |
//!
//! The session is fenced like any other, so a mistake loses no write. It ends as for silence, so a live mount resumes
//! unless something was taken from it.

use crate::tables::session::Phase;
use crate::volumes::context::VolumesContext;
use holdfast_types::SessionId;
use holdfast_wire::predecessor::{Evidence, Predecessor};

/// Whether the live session `by` may end this predecessor. The caller has checked that one credential owns both.
pub(super) fn may_end(cx: &VolumesContext<'_>, by: SessionId, predecessor: Predecessor) -> bool {
    let Predecessor { session, pid, evidence } = predecessor;
    let Some(row) = cx.volumes.machine.sessions().get(&session) else { return false };
    let is_same_volume = cx.cluster.machine.live.get(&by).is_some_and(|own| own.grant.volume == row.volume);
    let is_meant = session < by && is_same_volume && row.client.pid == pid;
    let seems_dead = match evidence {
        Evidence::Exited => true,
        Evidence::Inherited => !cx.liveness.is_heard_since(session, 0),
    };
    row.phase == Phase::Attached && is_meant && seems_dead
}
