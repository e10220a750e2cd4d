//! The sessions whose read leases have *lapsed*: they ended without an acknowledgement.
//!
//! A mount opens a file under a read lease without a message, so such a session may have any file open that the service
//! does not know of. A volume with a lapse therefore gets a grace period, in which removed files stay as orphans.
//!
//! ```text
//! lapse ──the first change waits for `BeginGrace`──▶ grace period ──no lapse is left──▶ `EndGrace` deletes the files
//! ```
//! A lapse ends when its mount has had time to report its opens, when it cannot return, or after [`OPEN_REPORT_GRACE`].

use super::view::View;
use crate::api::ticks;
use crate::tables::volume::{self, VolumeRow};
use holdfast_types::{LogIndex, SessionId, Timestamp, VolumeId};
use std::collections::BTreeMap;
use std::time::Duration;

/// How long removed files are kept for a mount that may have opened them without a report. That is longer than a
/// failover, and each dead host delays the freeing of space by as much.
pub(crate) const OPEN_REPORT_GRACE: Duration = Duration::from_secs(60);

/// Orphans count against a volume's limits. Above this share of a limit, a removal must free its space at once.
const FULL_PERCENT: u128 = 80;

/// The lapses in one volume.
#[derive(Debug, Default)]
struct VolumeLapses {
    /// Each session with the tick at which its lapse ends at the latest. `None` while no host of the volume is in
    /// reach, because the first to return from a long outage may remove a file before the others have reported.
    sessions: BTreeMap<SessionId, Option<u64>>,
    /// The applied index at the newest lapse. A grace period that began earlier may not cover the newer files.
    newest: LogIndex,
}

/// The lapses of one term.
#[derive(Debug, Default)]
pub(super) struct Lapses {
    volumes: BTreeMap<VolumeId, VolumeLapses>,
}

impl Lapses {
    /// Takes over from earlier leaders: their grace periods, and the sessions that they have parked lately.
    pub(super) fn inherit(view: &View<'_>, wall: Timestamp) -> Self {
        let mut lapses = Self::default();
        for (volume, grace) in view.machine().graces().iter().filter(|(_, grace)| !grace.is_ending()) {
            let end = view.ticks + ticks(grace_left(grace.began, wall));
            let sessions = grace.sessions.iter().map(|session| (*session, Some(end))).collect();
            lapses.volumes.insert(*volume, VolumeLapses { sessions, newest: LogIndex(0) });
        }
        for (session, row) in view.machine().sessions().iter() {
            let is_known = lapses.volumes.get(&row.volume).is_some_and(|known| known.sessions.contains_key(session));
            if !is_known && row.parked.is_some_and(|since| !grace_left(since, wall).is_zero()) {
                lapses.note(view, *session);
            }
        }
        lapses
    }

    /// Records that a session's read leases have lapsed.
    pub(super) fn note(&mut self, view: &View<'_>, session: SessionId) {
        if let Some(volume) = view.shared_volume_of(session) {
            let lapses = self.volumes.entry(volume).or_default();
            lapses.sessions.insert(session, None);
            lapses.newest = view.replica.applied_index();
        }
    }

    /// The sessions for which a grace period must begin before `requester` changes anything in a volume, if any.
    pub(super) fn uncovered(&self, view: &View<'_>, volume: VolumeId, requester: SessionId) -> Option<Vec<SessionId>> {
        let lapses = self.volumes.get(&volume)?;
        let grace = view.machine().graces().get(&volume);
        let is_covered = grace.is_some_and(|grace| grace.since > lapses.newest && !grace.is_ending());
        // A mount's removal names the file if that mount has it open.
        let has_others = lapses.sessions.keys().any(|session| *session != requester);
        (!is_covered && has_others && has_room(view, volume)).then(|| lapses.sessions.keys().copied().collect())
    }

    /// Whether a volume's grace period must go on.
    pub(super) fn needs_grace(&self, view: &View<'_>, volume: VolumeId) -> bool {
        self.volumes.contains_key(&volume) && has_room(view, volume)
    }

    /// Ends the lapses whose time is up, and those of the sessions that are `settled`.
    pub(super) fn expire(
        &mut self,
        view: &View<'_>,
        is_renewing: impl Fn(SessionId) -> bool,
        is_settled: impl Fn(SessionId) -> bool,
    ) {
        let machine = view.machine();
        self.volumes.retain(|volume, lapses| {
            let is_in_use = machine.graces().contains_key(volume)
                || machine.sessions().of(*volume).any(|(session, _)| is_renewing(session));
            lapses.sessions.retain(|session, end| {
                *end = end.or(is_in_use.then_some(view.ticks + ticks(OPEN_REPORT_GRACE)));
                end.is_none_or(|end| view.ticks < end) && !is_settled(*session)
            });
            !lapses.sessions.is_empty()
        });
    }

    /// The number of lapses.
    #[cfg(test)]
    pub(super) fn records(&self) -> usize {
        self.volumes.values().map(|lapses| lapses.sessions.len()).sum()
    }
}

/// What is left of an [`OPEN_REPORT_GRACE`] that began at a time by another server's clock.
fn grace_left(began: Timestamp, wall: Timestamp) -> Duration {
    let passed = wall.seconds.saturating_sub(began.seconds).max(0).unsigned_abs();
    OPEN_REPORT_GRACE.saturating_sub(Duration::from_secs(passed))
}

/// Whether a volume and the metadata servers can afford to keep removed files.
fn has_room(view: &View<'_>, volume: VolumeId) -> bool {
    if view.machine().is_short_of_room() {
        return false;
    }
    // The next mutation reports an unreadable table.
    let row: Option<VolumeRow> = view.read(|txn| txn.get(&volume::key(volume)).unwrap_or_default());
    let is_full = |used: u128, limit: Option<u64>| limit.is_some_and(|max| used * 100 > u128::from(max) * FULL_PERCENT);
    row.is_some_and(|row| {
        let limits = row.record.limits();
        !is_full(row.bytes_used + row.bytes_granted, limits.bytes) && !is_full(row.inodes_used.into(), limits.inodes)
    })
}
