//! Administrators' requests for locks, while they wait for the mounts that grant locks under write leases.
//!
//! ```text
//! request ──RecordLocks──▶ each holder records its locks, and keeps its leases ──LocksRecorded──▶ answered
//!                             └──silent, or too slow──▶ answered, and the answer names the holder
//! ```
//! An inspection recalls nothing and ends no session, so it is safe while a host hangs.

use crate::api::ticks;
use crate::replies::Waiter;
use crate::requests::volumes::InspectionRequest;
use holdfast_types::{Instant, SessionId, Term};
use holdfast_wire::metadata::Event;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long an inspection waits. A mount needs two commits, and the administrator is waiting. By eye.
const PATIENCE_TICKS: u64 = ticks(Duration::from_secs(1));

/// An administrator's request.
#[derive(Debug)]
pub(super) struct Inspection {
    pub(super) waiter: Waiter,
    pub(super) request: InspectionRequest,
    /// The sessions that may have locks which the tables lack.
    pub(super) unreported: BTreeSet<SessionId>,
}

#[derive(Debug)]
struct Wait {
    inspection: Inspection,
    number: u64,
    until: u64,
    /// The sessions that are waited for, each with whether an answer to its renewal has asked it.
    awaited: BTreeMap<SessionId, bool>,
}

/// The waiting inspections, in arrival order.
#[derive(Debug, Default)]
pub(super) struct Inspections {
    waits: Vec<Wait>,
    count: u32,
}

impl Inspections {
    /// Queues an inspection until the `awaited` sessions have recorded their locks.
    pub(super) fn push(&mut self, inspection: Inspection, awaited: &[SessionId], term: Term, now: u64) {
        self.count = self.count.saturating_add(1);
        // Above every number of every earlier leader.
        let number = term.0 << 32 | u64::from(self.count);
        let awaited = awaited.iter().map(|session| (*session, false)).collect();
        self.waits.push(Wait { inspection, number, until: now + PATIENCE_TICKS, awaited });
    }

    /// Whether a session's renewal must be answered at once, to ask it.
    pub(super) fn has_unsent(&self, session: SessionId) -> bool {
        self.waits.iter().any(|wait| wait.awaited.get(&session) == Some(&false))
    }

    /// The event for the answer to a session's renewal. That answer may be lost, so each later one repeats it.
    pub(super) fn send(&mut self, session: SessionId) -> Option<(u64, Event)> {
        let mut newest = None;
        for wait in &mut self.waits {
            if let Some(is_sent) = wait.awaited.get_mut(&session) {
                *is_sent = true;
                newest = Some((wait.number, Event::RecordLocks));
            }
        }
        newest
    }

    /// A session has recorded its locks for the inspections up to a number.
    pub(super) fn recorded(&mut self, session: SessionId, number: u64) {
        for wait in self.waits.iter_mut().filter(|wait| wait.number <= number) {
            wait.awaited.remove(&session);
            wait.inspection.unreported.remove(&session);
        }
    }

    /// Takes the inspections that have heard from all sessions, or can wait no longer.
    pub(super) fn take_ready(&mut self, now: Instant, ticks: u64) -> Vec<Inspection> {
        let is_ready =
            |wait: &mut Wait| wait.awaited.is_empty() || ticks >= wait.until || wait.inspection.waiter.is_due(now);
        self.waits.extract_if(.., is_ready).map(|wait| wait.inspection).collect()
    }

    /// All waiting requests.
    pub(super) fn waiters(&self) -> impl Iterator<Item = Waiter> + '_ {
        self.waits.iter().map(|wait| wait.inspection.waiter)
    }
}
