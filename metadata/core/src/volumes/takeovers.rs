//! Tracks takeovers for reporting, from the first request until the ended session's resources are released.
//!
//! * The reason for a session's end is replicated in its row. The requester and the start time are only in the leader's
//!   memory, so a later leader reports the takeover without them.
//! * Each takeover is reported once, by the server that leads when the last resource is released.

use super::context::VolumesContext;
use crate::api::{Effect, ticks};
use crate::report::{Cause, Report, Takeover};
use crate::tables::session::Phase;
use holdfast_types::{Instant, SessionId, VolumeId};
use holdfast_wire::end_reason::EndReason;
use holdfast_wire::metadata::ClientRecord;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a takeover request is remembered without being repeated, which allows for a waiter's retries. Not tuned.
const WISH_TICKS: u64 = ticks(Duration::from_secs(5));

/// The cause of a takeover, or `None` if the reason is not a takeover.
fn cause(reason: &EndReason) -> Option<Cause> {
    match reason {
        EndReason::Fenced => Some(Cause::Fence),
        EndReason::Superseded(_) => Some(Cause::Generation),
        EndReason::Displaced(_) => Some(Cause::Silence),
        EndReason::Detached
        | EndReason::NeverAttached
        | EndReason::Expired
        | EndReason::Denied(_)
        | EndReason::Other(_) => None,
    }
}

/// A waiting session, and when its wait began.
pub(super) type Claim = (SessionId, Instant);

/// A request to end a session, either now or if it stays silent.
#[derive(Debug)]
struct EndRequest {
    by: Option<(SessionId, ClientRecord)>,
    since: Instant,
    /// The tick at which it was last repeated.
    seen: u64,
}

/// A session whose resources are being released.
#[derive(Debug)]
struct Ending {
    volume: VolumeId,
    client: ClientRecord,
    reason: EndReason,
    by: Option<(SessionId, ClientRecord)>,
    since: Instant,
}

/// The leader's record of takeovers in progress.
#[derive(Debug, Default)]
pub(super) struct Takeovers {
    end_requests: BTreeMap<SessionId, EndRequest>,
    ending: BTreeMap<SessionId, Ending>,
}

impl Takeovers {
    /// Records that a session's resources, or its end, are wanted. `by` is the requesting session, if any.
    pub(super) fn request_end(
        &mut self,
        cx: &VolumesContext<'_>,
        session: SessionId,
        by: Option<SessionId>,
        since: Instant,
    ) {
        let seen = cx.ticks;
        if let Some(end_request) = self.end_requests.get_mut(&session) {
            end_request.since = end_request.since.min(since);
            end_request.seen = seen;
            return;
        }
        let client = |by: SessionId| cx.cluster.machine.live.get(&by).map(|row| row.client.clone()).unwrap_or_default();
        let by = by.map(|by| (by, client(by)));
        self.end_requests.insert(session, EndRequest { by, since, seen });
    }

    /// Drops the takeover requests that were not repeated in time.
    pub(super) fn expire_end_requests(&mut self, now: u64) {
        self.end_requests.retain(|_, end_request| now <= end_request.seen + WISH_TICKS);
    }

    /// After a change of a session's row, tracks it if it is ending, and reports it if it is gone.
    pub(super) fn follow(&mut self, cx: &mut VolumesContext<'_>, session: SessionId) {
        let now = cx.now;
        if let Some(row) = cx.volumes.machine.sessions().get(&session) {
            if let Phase::Ending { reason } = &row.phase
                && !self.ending.contains_key(&session)
            {
                let end_request = self.end_requests.remove(&session);
                let (by, since) = end_request.map_or((None, now), |end_request| (end_request.by, end_request.since));
                let volume = row.volume;
                let client = row.client.clone();
                let reason = reason.clone();
                self.ending.insert(session, Ending { volume, client, reason, by, since });
            }
        } else if let Some(Ending { volume, client, reason, by, since }) = self.ending.remove(&session)
            && let Some(cause) = cause(&reason)
            // A browser holds nothing, and being fenced is its usual end.
            && holdfast_wire::browsing::parent_of(&client.instance).is_none()
        {
            let reason = reason.to_string();
            let takeover = Takeover { volume, session, client, by, cause, reason, took: now.since(since) };
            cx.out.push(Effect::Report(Report::TakenOver(Box::new(takeover))));
        }
    }
}
