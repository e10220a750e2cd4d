//! When shard 1's leader last heard from each session. A new leader restarts every timer.
//!
//! Hosts return from a shared outage one by one. So a session that returns restarts the timers of the volume's sessions
//! that fell silent with it. One that was silent before gains nothing, so a flapping link cannot protect a dead host.

use crate::api::ticks;
use crate::session_table::SessionTable;
use crate::tables::session::{Phase, SessionRow};
use holdfast_types::limits::{DRIFT_MARGIN, LEASE_RENEWAL, SESSION_TTL};
use holdfast_types::{SessionId, check};
use std::collections::BTreeMap;

/// A session that is silent for longer has expired by every clock.
const SILENT_TICKS: u64 = ticks(SESSION_TTL) + ticks(DRIFT_MARGIN);
/// A session on a shared volume renews within this time, with a margin.
pub(super) const PRESENT_TICKS: u64 = ticks(LEASE_RENEWAL) * 3 / 2;
/// A longer gap between two requests is an outage: even a volume's only mount renews more often.
const OUTAGE_TICKS: u64 = ticks(SESSION_TTL) / 2;

/// The sessions' last requests.
#[derive(Debug, Default)]
pub(crate) struct Liveness {
    /// The tick at which this server became leader, or `None` if it does not lead.
    since: Option<u64>,
    /// The tick of each session's last request.
    heard: BTreeMap<SessionId, u64>,
    /// The tick until which each session has time to return from a shared outage.
    awaited: BTreeMap<SessionId, u64>,
}

impl Liveness {
    /// Restarts every timer when this server becomes leader.
    pub(super) fn begin(&mut self, now: u64) {
        self.since = Some(now);
        self.heard.clear();
        self.awaited.clear();
    }

    /// Whether this server leads, and has applied all commands of earlier leaders.
    pub(super) fn is_leading(&self) -> bool {
        self.since.is_some()
    }

    /// Records that a session is alive.
    pub(super) fn hear(&mut self, session: SessionId, now: u64) {
        self.heard.insert(session, now);
        self.awaited.remove(&session);
    }

    /// Gives a session's peers time to return, if its request ends an outage. Call it before [`Self::hear`].
    pub(super) fn note_return(&mut self, session: SessionId, rows: &SessionTable<SessionRow>, now: u64) {
        let Some(row) = rows.get(&session).filter(|row| self.is_away(session, row, now)) else { return };
        let outage = self.unheard_for(session, now);
        for (peer, row) in rows.of(row.volume) {
            if check!(
                "a host gets time to return from a shared outage",
                self.is_away(peer, row, now) && self.unheard_for(peer, now) <= outage + SILENT_TICKS
            ) {
                self.awaited.insert(peer, now + SILENT_TICKS);
            }
        }
    }

    /// Whether an attached session is in an outage, which may have begun under an earlier leader.
    fn is_away(&self, session: SessionId, row: &SessionRow, now: u64) -> bool {
        let was_parked = row.parked.is_some() && !self.heard.contains_key(&session);
        row.phase == Phase::Attached && (was_parked || self.unheard_for(session, now) > OUTAGE_TICKS)
    }

    /// Whether a session is renewing on time.
    pub(super) fn is_present(&self, session: SessionId, now: u64) -> bool {
        self.is_heard_since(session, now.saturating_sub(PRESENT_TICKS))
    }

    /// Forgets all other sessions.
    pub(super) fn retain(&mut self, keep: impl Fn(SessionId) -> bool) {
        self.heard.retain(|session, _| keep(*session));
        self.awaited.retain(|session, _| keep(*session));
    }

    /// Whether a session has sent this leader a request at or after a tick.
    pub(super) fn is_heard_since(&self, session: SessionId, tick: u64) -> bool {
        self.heard.get(&session).is_some_and(|heard| *heard >= tick)
    }

    /// Whether a session has sent this leader a request within its TTL.
    pub(super) fn is_heard_lately(&self, session: SessionId, now: u64) -> bool {
        self.heard.get(&session).is_some_and(|heard| now < heard + ticks(SESSION_TTL))
    }

    /// The ticks since a session's last request, or since this server became leader.
    fn unheard_for(&self, session: SessionId, now: u64) -> u64 {
        let since = self.since.unwrap_or(now);
        now - self.heard.get(&session).map_or(since, |heard| (*heard).max(since))
    }

    /// Whether a session was silent for so long that its lease has run out by any clock. `hasty` ticks are taken off
    /// the drift margin.
    pub(super) fn is_silent(&self, session: SessionId, row: &SessionRow, now: u64, hasty: u64) -> bool {
        let is_awaited = self.awaited.get(&session).is_some_and(|until| now <= *until);
        !is_awaited && self.has_run_out(session, row, now, hasty)
    }

    fn has_run_out(&self, session: SessionId, row: &SessionRow, now: u64, hasty: u64) -> bool {
        // A parked session that has sent a request since is being unparked.
        let parked = row.parked.is_some() && !self.is_heard_lately(session, now);
        parked || self.unheard_for(session, now) + hasty > SILENT_TICKS
    }

    /// As [`Self::is_overdue`], even if the session still has time to return from a shared outage.
    pub(super) fn has_missed_ttl(&self, session: SessionId, row: &SessionRow, now: u64) -> bool {
        self.has_run_out(session, row, now, ticks(DRIFT_MARGIN))
    }

    /// Whether a session was silent for its time to live, by this server's clock.
    pub(super) fn is_overdue(&self, session: SessionId, row: &SessionRow, now: u64) -> bool {
        self.is_silent(session, row, now, ticks(DRIFT_MARGIN))
    }

    /// The ticks until a session counts as silent.
    pub(super) fn ticks_left(&self, session: SessionId, now: u64) -> u64 {
        let awaited = self.awaited.get(&session).map_or(0, |until| until.saturating_sub(now));
        SILENT_TICKS.saturating_sub(self.unheard_for(session, now)).max(awaited)
    }
}
