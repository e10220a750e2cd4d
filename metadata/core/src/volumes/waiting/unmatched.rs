//! Reconciles the sessions that only one of the two shards knows. This server's shard 0 may be stale, but an ended
//! session stays ended. The sessions of other shards' volumes are left to those shards.

use crate::api::ticks;
use crate::tables::session::{self, EndedFloorRow, Phase};
use crate::volumes::context::VolumesContext;
use holdfast_types::{InjectedBug, MapVersion, SessionId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A session that was opened but has not attached within this time is ended.
const UNATTACHED_TICKS_MAX: u64 = ticks(Duration::from_secs(60));

/// How the two shards disagree about a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mismatch {
    /// It is attached here, and has ended in shard 0.
    Fenced,
    /// It has ended here, and is live in shard 0.
    Ended,
    /// It is live in shard 0, and has had its time to attach.
    Unattached,
}

/// The leader's record of such sessions.
#[derive(Debug, Default)]
pub(super) struct Unmatched {
    /// The map version up to which shard 0's sessions were compared.
    seen: Option<MapVersion>,
    /// Each with the tick at which that was first seen.
    sessions: BTreeMap<SessionId, u64>,
}

impl Unmatched {
    /// The sessions that have opened or ended in shard 0 since the last call, or all if that is not known.
    pub(super) fn changed_in_shard_0(&mut self, cx: &VolumesContext<'_>) -> BTreeSet<SessionId> {
        let cluster = &cx.cluster.machine;
        let changed = self.seen.replace(cluster.version()).and_then(|seen| cluster.sessions_changed_since(seen));
        changed.unwrap_or_else(|| cluster.live.keys().chain(cx.volumes.machine.sessions().keys()).copied().collect())
    }

    /// The sessions that were unmatched when they were last compared.
    pub(super) fn all(&self) -> impl Iterator<Item = SessionId> + '_ {
        self.sessions.keys().copied()
    }

    /// Compares a session's state in both shards. Returns a mismatch that the leader must act on.
    pub(super) fn compare(&mut self, cx: &VolumesContext<'_>, session: SessionId) -> Option<Mismatch> {
        let cluster = &cx.cluster.machine;
        let is_own = |volume: VolumeId| {
            volume.shard() == cx.volumes.shard || cx.config.bugs.has(InjectedBug::OtherShardsSessionsEnded)
        };
        let is_live = cluster.live.get(&session).is_some_and(|row| is_own(row.grant.volume));
        match cx.volumes.machine.sessions().get(&session) {
            Some(row) if !is_live && row.phase == Phase::Attached => {
                // Shard 0 may open and end it before the next comparison, in a snapshot that names no changes.
                self.sessions.insert(session, cx.ticks);
                (session <= cluster.settings.session_newest).then_some(Mismatch::Fenced)
            }
            None if is_live => {
                let since = *self.sessions.entry(session).or_insert(cx.ticks);
                if is_ended(cx, session) {
                    return Some(Mismatch::Ended);
                }
                (cx.ticks > since + UNATTACHED_TICKS_MAX).then_some(Mismatch::Unattached)
            }
            Some(_) | None => {
                self.sessions.remove(&session);
                None
            }
        }
    }
}

/// Whether a session without a row is known to have ended.
fn is_ended(cx: &VolumesContext<'_>, id: SessionId) -> bool {
    let floor = cx.look(|txn| txn.get::<EndedFloorRow>(&session::ended_floor())).unwrap_or_default();
    floor.is_some_and(|row| id <= row.floor)
        || cx.look(|txn| txn.get_raw(&session::ended(id))).is_ok_and(|row| row.is_some())
}
