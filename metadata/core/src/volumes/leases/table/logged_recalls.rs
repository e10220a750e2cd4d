//! The outstanding recalls of the leases that the log records, and the inodes that are contended after one.
//!
//! ```text
//! another session asks ──recall──▶ the holder commits what it has buffered, and releases ──▶ answered, or proposed
//!                         └──silent for its TTL and the margin──▶ ended and fenced; its leases are removed
//! ```
//! * An inode's recall is in memory. It lasts until the lease is released, or no request has asked for it for a while.
//! * A volume's recall is in the log, because a session that waits to attach depends on it.
//! * After a recall the inode is contended, and gets no write lease for a while.

use crate::api::ticks;
use crate::report::{Recalled, Report};
use crate::volumes::leases::decision::{Decision, Decisions};
use crate::volumes::leases::view::{Place, View};
use holdfast_types::limits::{DRIFT_MARGIN, SESSION_TTL};
use holdfast_types::{Instant, SessionId, VolumeId};
use holdfast_wire::lease::{Recall, Scope};
use std::collections::BTreeMap;
use std::time::Duration;

/// The leader drops a recall that no request has repeated for this long.
const UNREQUESTED_TICKS: u64 = ticks(Duration::from_secs(2));
/// The longest that a query waits for a delegation.
const QUERY_WAIT_TICKS: u64 = ticks(SESSION_TTL) + ticks(DRIFT_MARGIN);
/// The most recalls in one answer to a renewal.
const SENT_MAX: usize = 1000;

/// The recall of an inode's lease.
#[derive(Debug)]
struct Outstanding {
    /// When it began, in ticks.
    since: u64,
    /// The same moment, for reports.
    begun: Instant,
    /// The tick at which a request last waited for it.
    requested: u64,
    /// The sessions that cannot go on without the release, each with the tick of its request.
    required_by: BTreeMap<SessionId, u64>,
    /// An answer to a renewal has named it. That answer may be lost, so each later one repeats it.
    sent: bool,
}

/// The recalls of the leases that the log records.
#[derive(Debug, Default)]
pub(super) struct LoggedRecalls {
    outstanding: BTreeMap<Place, Outstanding>,
    /// The tick until which each recalled inode is contended.
    contended: BTreeMap<Place, u64>,
}

impl LoggedRecalls {
    /// Recalls a lease. `required_by` is the requester, unless the committed state would do. Returns whether the holder
    /// must be told now.
    pub(super) fn recall(
        &mut self,
        view: &View<'_>,
        holder: SessionId,
        volume: VolumeId,
        scope: Scope,
        required_by: Option<SessionId>,
        out: &mut Decisions<'_>,
    ) -> bool {
        let Scope::Inode(inode) = scope else {
            if volume_recall(view, holder).is_none() {
                out.push(Decision::LogRecall(holder));
            }
            // The holder is told when the command is applied.
            return false;
        };
        let place = Place { volume, inode };
        let now = view.ticks;
        if required_by != Some(holder) {
            self.contended.insert(place, now + ticks(view.config.limits.contended));
        }
        let recall = self.outstanding.entry(place).or_insert_with(|| {
            out.counters.delegations_recalled += 1;
            Outstanding { since: now, begun: view.now, requested: now, required_by: BTreeMap::new(), sent: false }
        });
        recall.requested = now;
        if let Some(session) = required_by.filter(|by| *by != holder) {
            recall.required_by.insert(session, now);
        }
        !recall.sent
    }

    /// The number of entries in all tables.
    #[cfg(test)]
    pub(super) fn records(&self) -> usize {
        self.outstanding.len() + self.contended.len()
    }

    pub(super) fn is_contended(&self, place: Place) -> bool {
        self.contended.contains_key(&place)
    }

    /// Whether an inode's recall has taken longer than a query waits.
    pub(super) fn is_overdue(&self, place: Place, now: u64) -> bool {
        self.outstanding.get(&place).is_some_and(|recall| now > recall.since + QUERY_WAIT_TICKS)
    }

    /// The holders whose release another session requires, each with that session and the start of the recall.
    pub(super) fn blocking_holders(&self, view: &View<'_>) -> Vec<(SessionId, (SessionId, Instant))> {
        let mut blocking = Vec::new();
        for (place, recall) in &self.outstanding {
            let Some(holder) = holder_of(view, *place) else { continue };
            blocking.extend(recall.required_by.keys().map(|by| (holder, (*by, recall.begun))));
        }
        blocking
    }

    /// Whether any of a session's leases on inodes is recalled.
    pub(super) fn has_any(&self, view: &View<'_>, session: SessionId) -> bool {
        self.outstanding.keys().any(|place| holder_of(view, *place) == Some(session))
    }

    /// Whether a session has a recall that the leader has not sent yet.
    pub(super) fn has_unsent(&self, view: &View<'_>, session: SessionId) -> bool {
        self.outstanding.iter().any(|(place, recall)| !recall.sent && holder_of(view, *place) == Some(session))
    }

    /// Marks a session's recalls as sent, and returns them. Unsent ones come first.
    pub(super) fn send(&mut self, view: &View<'_>, session: SessionId) -> Vec<Recall> {
        let held = |(place, recall): (&Place, _)| {
            let lease = view
                .machine()
                .logged_leases()
                .get(place.volume, place.inode)
                .filter(|lease| lease.session == session)?;
            Some((
                recall,
                Recall { scope: Scope::Inode(place.inode), rights: lease.rights, seq: lease.seq, entry: None },
            ))
        };
        let mut recalls: Vec<(&mut Outstanding, _)> = self.outstanding.iter_mut().filter_map(held).collect();
        recalls.sort_by_key(|(recall, _)| recall.sent);
        let sent = recalls.into_iter().take(SENT_MAX).map(|(outstanding, recall)| {
            outstanding.sent = true;
            recall
        });
        sent.chain(volume_recall(view, session)).collect()
    }

    /// Ends the recalls whose lease is gone.
    pub(super) fn end_released(&mut self, view: &View<'_>, out: &mut Decisions<'_>) {
        self.outstanding.retain(|place, recall| {
            let is_held = holder_of(view, *place).is_some();
            if !is_held {
                let took = view.now.since(recall.begun);
                out.push(Decision::Report(Report::Recalled { what: Recalled::Write, took }));
            }
            is_held
        });
    }

    /// Drops the recalls that no request waits for any more, and the contention that has expired.
    pub(super) fn tick(&mut self, now: u64) {
        self.outstanding.retain(|_, recall| now <= recall.requested + UNREQUESTED_TICKS);
        for recall in self.outstanding.values_mut() {
            recall.required_by.retain(|_, tick| now <= *tick + UNREQUESTED_TICKS);
        }
        self.contended.retain(|_, until| now < *until);
    }
}

/// The recall of a session's lease on its volume.
fn volume_recall(view: &View<'_>, session: SessionId) -> Option<Recall> {
    view.machine().sessions().get(&session)?.lease.current_recall()
}

/// The session that holds an inode's write lease or delegation.
fn holder_of(view: &View<'_>, place: Place) -> Option<SessionId> {
    view.machine().logged_leases().get(place.volume, place.inode).map(|lease| lease.session)
}
