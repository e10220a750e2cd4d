//! Charges what mounts report to their volumes' rate limits, and tells each how long to wait.
//!
//! * A mount waits until its volume has paid for all that was reported up to its own report. So busy mounts take turns.
//! * A browser of a snapshot spends from the limits of its mount's volume.
//! * All of this is in the leader's memory. A new leader forgives the debts, and no data depends on it.

use super::context::VolumesContext;
use crate::api::ticks;
use crate::requests::volumes::SessionRequest;
use holdfast_types::bucket::{Bucket, Position};
use holdfast_types::{Instant, SessionId, VolumeId};
use holdfast_wire::metadata::{Event, MetadataError};
use holdfast_wire::namespace::Query;
use holdfast_wire::rate_cap::{self, RateCaps};
use holdfast_wire::rates::{Allowance, Rates, Resource, Share, Spent, amount_in};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The credits of a volume's spenders add up to this much of its rate. It bounds what they spend unseen, and how long a
/// turn takes.
const CREDIT: Duration = Duration::from_millis(100);
/// A mount that has not reported lately gets the credit of one among so many. A thousand such mounts that wake at once
/// overspend by less than two seconds.
const IDLE_SHARERS: usize = 64;
/// A spender that has neither reported nor waited for so long is idle. Above the longest interval of renewals.
const IDLE_AFTER: Duration = Duration::from_secs(5);

/// A session that has reported lately.
#[derive(Debug)]
struct Spender {
    report: u64,
    reported_at: Instant,
    /// Its last charge in each of the meter's buckets.
    positions: BTreeMap<Resource, Position>,
}

/// One volume's buckets.
#[derive(Debug, Default)]
struct Meter {
    buckets: BTreeMap<Resource, Bucket>,
    spenders: BTreeMap<SessionId, Spender>,
}

impl Meter {
    /// Fills the buckets, and follows a change of the limits.
    fn advance(&mut self, rates: &Rates, now: Instant) {
        for resource in Resource::ALL {
            if let Some(flow) = rates.flow(resource) {
                self.buckets.entry(resource).or_insert_with(|| Bucket::new(flow, now)).advance(flow, now);
            } else if self.buckets.remove(&resource).is_some() {
                self.spenders.values_mut().for_each(|spender| _ = spender.positions.remove(&resource));
            }
        }
    }

    fn charge(&mut self, session: SessionId, spent: &Spent, now: Instant) {
        if self.spenders.get(&session).is_some_and(|spender| spender.report == spent.id) {
            return;
        }
        let mut positions = self.spenders.remove(&session).map(|spender| spender.positions).unwrap_or_default();
        for (resource, amount) in &spent.amounts {
            positions.extend(self.buckets.get_mut(resource).map(|bucket| (*resource, bucket.charge(*amount))));
        }
        self.spenders.insert(session, Spender { report: spent.id, reported_at: now, positions });
    }

    fn allowance(&self, session: SessionId, rates: &Rates) -> Allowance {
        let spender = self.spenders.get(&session);
        let sharers = if spender.is_some() { self.spenders.len() } else { self.spenders.len().max(IDLE_SHARERS) };
        let share = |resource: Resource| {
            let credit = (amount_in(CREDIT, rates.get(resource)?) / sharers as u64).max(1);
            let wait = spender.map_or(Duration::ZERO, |spender| wait(&self.buckets, spender, resource));
            Some((resource, Share { credit, wait_us: wait.as_micros() as u64 }))
        };
        Resource::ALL.into_iter().filter_map(share).collect()
    }

    /// Forgets the idle spenders. Returns whether anything is left to remember.
    fn forget_idle(&mut self, now: Instant) -> bool {
        let waits = |spender: &Spender| Resource::ALL.iter().any(|of| !wait(&self.buckets, spender, *of).is_zero());
        self.spenders.retain(|_, spender| now.since(spender.reported_at) < IDLE_AFTER || waits(spender));
        !self.spenders.is_empty() || !self.buckets.values().all(Bucket::is_full)
    }
}

fn wait(buckets: &BTreeMap<Resource, Bucket>, spender: &Spender, resource: Resource) -> Duration {
    let charge = buckets.get(&resource).zip(spender.positions.get(&resource));
    charge.map_or(Duration::ZERO, |(bucket, position)| bucket.wait(*position))
}

/// The meters of the volumes that are spending, and this server's rate caps.
#[derive(Debug, Default)]
pub(super) struct Meters {
    meters: BTreeMap<VolumeId, Meter>,
    /// The sessions that this leader has told of their volumes' limits.
    told: BTreeSet<SessionId>,
    rate_caps: RateCaps,
}

impl Meters {
    /// Charges a session's report, and returns its allowance.
    pub(super) fn charge(
        &mut self,
        cx: &VolumesContext<'_>,
        session: SessionId,
        spent: &Spent,
    ) -> Result<Allowance, MetadataError> {
        // A deposed leader lacks the sessions that its successor has admitted, so only a renewal may end a mount.
        let unknown = || MetadataError::Unavailable { reason: format!("session {} is not known here", session.0) };
        let volume = payer_of(cx, session).ok_or_else(unknown)?;
        let rates = cx.cluster.machine.rates(volume);
        let meter = self.meters.entry(volume).or_default();
        meter.advance(&rates, cx.now);
        meter.charge(session, spent, cx.now);
        Ok(meter.allowance(session, &rates))
    }

    /// Whether a session's renewal must be answered at once, because it may not know that its volume has limits.
    pub(super) fn has_news(&self, cx: &VolumesContext<'_>, session: SessionId) -> bool {
        !self.told.contains(&session) && limits_of(cx, session).is_some()
    }

    /// The event for the answer to a session's renewal, if its volume has limits.
    pub(super) fn tell(&mut self, cx: &VolumesContext<'_>, session: SessionId) -> Option<(u64, Event)> {
        let Some((volume, rates)) = limits_of(cx, session) else {
            self.remove_session(session);
            return None;
        };
        self.told.insert(session);
        let mut unused = Meter::default();
        let meter = self.meters.get_mut(&volume).unwrap_or(&mut unused);
        meter.advance(&rates, cx.now);
        Some((0, Event::Limited(meter.allowance(session, &rates))))
    }

    /// Refuses a request of a session that is over its rate cap. The mount repeats it.
    pub(super) fn check_rate_cap(
        &mut self,
        cx: &VolumesContext<'_>,
        session: SessionId,
        request: &SessionRequest,
    ) -> Result<(), MetadataError> {
        let cost = match request {
            SessionRequest::Mutate(mutation) if mutation.changes() > 0 => (Resource::Changes, mutation.changes()),
            SessionRequest::Query(Query::Lookup { .. } | Query::ReadDirectory { .. }) => (Resource::Requests, 1),
            _ => return Ok(()),
        };
        // A mount that does not know of the limits yet would use up the slack that its buffered changes need.
        let known = self.told.contains(&session).then(|| limits_of(cx, session));
        let Some((_, rates)) = known.flatten() else { return Ok(()) };
        let admitted = self.rate_caps.admit(session, &rates, &[cost], cx.now);
        admitted.map_err(|resource| MetadataError::Unavailable { reason: rate_cap::refusal(resource) })
    }

    /// A session attaches, or attaches again with a new worker, which knows nothing of the limits.
    pub(super) fn on_attach(&mut self, session: SessionId) {
        self.told.remove(&session);
    }

    /// Forgets a session that is gone or has no limits. Its volume keeps its debts.
    pub(super) fn remove_session(&mut self, session: SessionId) {
        self.told.remove(&session);
        self.rate_caps.forget(session);
    }

    pub(super) fn tick(&mut self, cx: &VolumesContext<'_>) {
        if cx.ticks.is_multiple_of(ticks(Duration::from_secs(1))) {
            self.meters.retain(|volume, meter| {
                meter.advance(&cx.cluster.machine.rates(*volume), cx.now);
                meter.forget_idle(cx.now)
            });
        }
    }
}

/// The volume whose limits a session spends from.
fn payer_of(cx: &VolumesContext<'_>, session: SessionId) -> Option<VolumeId> {
    let own = cx.volumes.machine.sessions().get(&session)?.volume;
    Some(cx.cluster.machine.browsed_volume(session).unwrap_or(own))
}

/// That volume and its limits, if it has any.
fn limits_of(cx: &VolumesContext<'_>, session: SessionId) -> Option<(VolumeId, Rates)> {
    let volume = payer_of(cx, session)?;
    Some((volume, cx.cluster.machine.rates(volume))).filter(|(_, rates)| rates.limits_any())
}
