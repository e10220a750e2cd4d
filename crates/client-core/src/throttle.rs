//! The mount's account under its volume's rate limits. See [`holdfast_wire::rates`].
//!
//! Invariant: a resource becomes available again only in [`Throttle::on_timer`] and when an allowance arrives. The
//! waiting calls are woken then, so no later call overtakes them.

use crate::call::Call;
use holdfast_types::Instant;
use holdfast_types::prng::Prng;
use holdfast_wire::rates::{Allowance, Resource, Spent};
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a small amount may stay unreported. The leader gives more credit to a mount that it knows to be at work.
const REPORT_EVERY: Duration = Duration::from_secs(1);
/// The interval at which calls pass that the kernel may be waiting for. Short against a recall's patience, and long
/// enough to keep the programs that run meanwhile from making a large debt.
const EXCEPTION_EVERY: Duration = Duration::from_millis(5);
/// What a stopping mount writes beyond its limits: more than a kernel keeps dirty for one FUSE mount on a host with
/// 64 GiB, and less than the servers' ceilings allow at once.
const STOPPING_BYTES: u64 = 128 << 20;

/// What a call costs of each resource that it needs.
pub(crate) fn costs(call: &Call) -> impl Iterator<Item = (Resource, u64)> + use<> {
    let request = Some((Resource::Requests, 1));
    let costs = match call {
        Call::Write { data, .. } => [request, Some((Resource::WriteBytes, data.len() as u64))],
        Call::Read { length, .. } => [request, Some((Resource::ReadBytes, u64::from(*length)))],
        Call::Zero { .. } | Call::Allocate { .. } | Call::Lookup { .. } | Call::ReadDirectory { .. } => [request, None],
        // The kernel sends the first by itself. A copy is declined, and its reads and writes are charged.
        Call::SetWriteTime { .. } | Call::Copy { .. } => [None, None],
        _ => [call.is_change().then_some((Resource::Changes, 1)), None],
    };
    costs.into_iter().flatten()
}

/// One resource that has a limit.
#[derive(Default)]
struct Account {
    credit: u64,
    unreported: u64,
    /// The amount in the report in flight.
    reported: u64,
    waits_until: Option<Instant>,
}

impl Account {
    fn is_available(&self) -> bool {
        self.waits_until.is_none() && self.unreported + self.reported < self.credit
    }
}

#[derive(Default)]
pub(crate) struct Throttle {
    accounts: BTreeMap<Resource, Account>,
    is_reporting: bool,
    reported_at: Instant,
    excepts_from: Instant,
    /// What is left of [`STOPPING_BYTES`].
    stopping_bytes: u64,
}

impl Throttle {
    pub fn limits_any(&self) -> bool {
        !self.accounts.is_empty()
    }

    /// Whether reads or writes have a limit.
    pub fn limits_data(&self) -> bool {
        self.accounts.keys().any(|resource| *resource != Resource::Changes)
    }

    /// Whether a call may start now.
    pub fn admits(&self, call: &Call) -> bool {
        costs(call).all(|(resource, _)| self.accounts.get(&resource).is_none_or(Account::is_available))
    }

    pub fn charge(&mut self, costs: impl Iterator<Item = (Resource, u64)>) {
        for (resource, amount) in costs {
            self.accounts.entry(resource).and_modify(|account| account.unreported += amount);
            if resource == Resource::WriteBytes {
                self.stopping_bytes = self.stopping_bytes.saturating_sub(amount);
            }
        }
    }

    /// Follows the leader's newest word.
    pub fn on_allowance(&mut self, allowance: &Allowance, now: Instant) {
        self.accounts.retain(|resource, _| allowance.contains_key(resource));
        for (resource, share) in allowance {
            let account = self.accounts.entry(*resource).or_default();
            account.credit = share.credit;
            account.waits_until = (share.wait_us > 0).then(|| now + Duration::from_micros(share.wait_us));
        }
    }

    /// When the first wait ends.
    pub fn next_deadline(&self) -> Option<Instant> {
        self.accounts.values().filter_map(|account| account.waits_until).min()
    }

    pub fn on_timer(&mut self, now: Instant) {
        for account in self.accounts.values_mut() {
            account.waits_until.take_if(|until| *until <= now);
        }
    }

    /// The next report, if one is due. It goes at half of the credit, so that its answer is back before calls must wait.
    pub fn begin_report(&mut self, prng: &mut Prng, now: Instant) -> Option<Spent> {
        let is_overdue = now.since(self.reported_at) >= REPORT_EVERY;
        let is_due =
            |account: &Account| account.unreported > 0 && (is_overdue || account.unreported >= account.credit / 2);
        if self.is_reporting || !self.accounts.values().any(is_due) {
            return None;
        }
        self.is_reporting = true;
        self.reported_at = now;
        let mut amounts = BTreeMap::new();
        for (resource, account) in self.accounts.iter_mut().filter(|(_, account)| account.unreported > 0) {
            account.reported = std::mem::take(&mut account.unreported);
            amounts.insert(*resource, account.reported);
        }
        Some(Spent { id: prng.next_u64(), amounts })
    }

    pub fn on_reported(&mut self) {
        self.is_reporting = false;
        self.accounts.values_mut().for_each(|account| account.reported = 0);
    }

    /// From when calls may pass again although they are not admitted.
    pub fn excepts_from(&self) -> Instant {
        self.excepts_from
    }

    pub fn on_excepted(&mut self, now: Instant) {
        self.excepts_from = now + EXCEPTION_EVERY;
    }

    pub fn on_stopping(&mut self) {
        self.stopping_bytes = STOPPING_BYTES;
    }

    /// Whether the kernel's last dirty pages may still be on their way.
    pub fn is_stopping(&self) -> bool {
        self.stopping_bytes > 0
    }
}
