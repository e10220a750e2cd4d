//! Who counts as active on one disk, and whether small writes are frequent there.
//!
//! Each change *earns* its tenant some time. A volume that writes once a second therefore costs the others a tenth of
//! the time under a window, and one that writes ten times a second is always provided for.
//!
//! Two tenants are enough to tell every tenant whether there is another. A third takes over the shorter claim.

use holdfast_types::Instant;
use holdfast_wire::disk_use::{DiskUse, Tenant};
use std::time::Duration;

/// What one change earns.
const EARNED: Duration = Duration::from_millis(100);
/// The most time that can be saved up.
const SAVED_MAX: Duration = Duration::from_secs(1);
/// A claim is announced when it has grown by this much, so about four times a second.
const NEWS: Duration = Duration::from_millis(250);

/// A time until which something holds.
#[derive(Clone, Copy, Debug, Default)]
struct Claim {
    until: Instant,
    /// As it was last announced.
    announced: Instant,
}

impl Claim {
    fn earn(&mut self, now: Instant) {
        self.until = (self.until.max(now) + EARNED).min(now + SAVED_MAX);
    }

    fn merge(&mut self, left_ms: u16, now: Instant) {
        self.until = self.until.max(now + Duration::from_millis(left_ms.into()).min(SAVED_MAX));
    }

    fn left_ms(self, now: Instant) -> u16 {
        self.until.since(now).as_millis() as u16
    }
}

/// The claims on one disk.
#[derive(Debug, Default)]
pub(super) struct Claims {
    tenants: [(Option<Tenant>, Claim); 2],
    small_writes: Claim,
}

impl Claims {
    /// Records a change.
    pub(super) fn earn(&mut self, tenant: Tenant, is_small_write: bool, now: Instant) {
        self.claim_of(tenant).earn(now);
        if is_small_write {
            self.small_writes.earn(now);
        }
    }

    /// Adds what another node or slice knows.
    pub(super) fn merge(&mut self, report: &DiskUse, now: Instant) {
        for (tenant, left_ms) in &report.tenants {
            self.claim_of(*tenant).merge(*left_ms, now);
        }
        self.small_writes.merge(report.small_writes_ms, now);
    }

    fn claim_of(&mut self, tenant: Tenant) -> &mut Claim {
        let own = self.tenants.iter().position(|(known, _)| known.is_some_and(|known| known.may_be(tenant)));
        let shorter = usize::from(self.tenants[1].1.until < self.tenants[0].1.until);
        let (known, claim) = &mut self.tenants[own.unwrap_or(shorter)];
        // A purge does not hide which of its family's volumes is active.
        if own.is_none() || tenant.volume.is_some() {
            *known = Some(tenant);
        }
        claim
    }

    /// Whether a claim has grown enough to be announced. All then count as announced.
    pub(super) fn take_news(&mut self, now: Instant) -> bool {
        let [(_, first), (_, second)] = &mut self.tenants;
        let claims = [first, second, &mut self.small_writes];
        let is_news = claims.iter().any(|claim| claim.until >= claim.announced.max(now) + NEWS);
        for claim in claims.into_iter().filter(|_| is_news) {
            claim.announced = claim.until;
        }
        is_news
    }

    pub(super) fn report(&self, now: Instant) -> DiskUse {
        let tenants = self.active(now).map(|(tenant, claim)| (tenant, claim.left_ms(now))).collect();
        DiskUse { tenants, small_writes_ms: self.small_writes.left_ms(now) }
    }

    fn active(&self, now: Instant) -> impl Iterator<Item = (Tenant, Claim)> {
        let active = self.tenants.into_iter().filter(move |(_, claim)| now < claim.until);
        active.filter_map(|(tenant, claim)| Some((tenant?, claim)))
    }

    pub(super) fn has_other(&self, tenant: Tenant, now: Instant) -> bool {
        self.active(now).any(|(active, _)| !active.may_be(tenant))
    }

    pub(super) fn has_small_writes(&self, now: Instant) -> bool {
        now < self.small_writes.until
    }

    pub(super) fn is_idle(&self, now: Instant) -> bool {
        self.active(now).next().is_none()
    }
}
