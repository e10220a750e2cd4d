//! When shard 1's leader last heard from each session. A new leader restarts every timer.

use crate::api::ticks;
use crate::tables::session::SessionRow;
use holdfast_types::SessionId;
use holdfast_types::limits::{DRIFT_MARGIN, SESSION_TTL};
use std::collections::BTreeMap;

/// A session that is silent for longer has expired by every clock.
const SILENT_TICKS: u64 = ticks(SESSION_TTL) + ticks(DRIFT_MARGIN);

/// The sessions' last requests.
#[derive(Debug, Default)]
pub(crate) struct Liveness {
    /// The tick at which this server became leader, or `None` if it does not lead.
    since: Option<u64>,
    /// The tick of each session's last request.
    heard: BTreeMap<SessionId, u64>,
}

impl Liveness {
    /// Restarts every timer when this server becomes leader.
    pub(super) fn begin(&mut self, now: u64) {
        self.since = Some(now);
        self.heard.clear();
    }

    /// Whether this server leads, and has applied all commands of earlier leaders.
    pub(super) fn is_leading(&self) -> bool {
        self.since.is_some()
    }

    /// Records that a session is alive.
    pub(super) fn hear(&mut self, session: SessionId, now: u64) {
        self.heard.insert(session, now);
    }

    /// Forgets all other sessions.
    pub(super) fn retain(&mut self, keep: impl Fn(SessionId) -> bool) {
        self.heard.retain(|session, _| keep(*session));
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
        // A parked session that has sent a request since is being unparked.
        let parked = row.parked.is_some() && !self.is_heard_lately(session, now);
        parked || self.unheard_for(session, now) + hasty > SILENT_TICKS
    }

    /// The ticks until a session counts as silent.
    pub(super) fn ticks_left(&self, session: SessionId, now: u64) -> u64 {
        SILENT_TICKS.saturating_sub(self.unheard_for(session, now))
    }
}
