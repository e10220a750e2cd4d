//! The mount's account under its volume's rate limits. See [`holdfast_wire::rates`].
//!
//! Invariant: a resource becomes available again only in [`Throttle::on_timer`] and when an allowance arrives. The
//! waiting calls are woken then, so no later call overtakes them.

use crate::call::Call;
use crate::rpc::Fetched;
use holdfast_types::Instant;
use holdfast_types::prng::Prng;
use holdfast_wire::rates::{Allowance, Resource, Spent};
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a small amount may stay unreported. The leader gives more credit to a mount that it knows to be at work.
const REPORT_EVERY: Duration = Duration::from_secs(1);
/// The interval at which the calls pass whose locks the kernel is waiting for. Short against a recall's patience.
const EXCEPTION_EVERY: Duration = Duration::from_millis(5);
/// Reads and writes pass that often this many times in a row: enough for the pieces of the longest atomic append.
const QUICK_EXCEPTIONS: u32 = 64;
/// Their interval after that, which keeps a program from making a large debt during a long recall.
const SLOW_EXCEPTION_EVERY: Duration = Duration::from_millis(100);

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
    /// What the mount may still fetch from storage without a charge of its own, because calls have paid for it.
    prepaid: u64,
}

/// The most that is prepaid: twice the usual read-ahead, or the requests for it and for many small files.
fn prepaid_max(resource: Resource) -> u64 {
    if resource.is_bytes() { 16 << 20 } else { 1024 }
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
    /// When calls last passed as exceptions: those that move data, and the others.
    excepted_at: [Instant; 2],
    /// How often in a row those that move data have.
    exceptions: u32,
    is_stopping: bool,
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
            if let Some(account) = self.accounts.get_mut(&resource) {
                account.unreported += amount;
                account.prepaid = (account.prepaid + amount).min(prepaid_max(resource));
            }
        }
    }

    /// Charges the reads from storage that no call has paid for, such as a read-ahead that was of no use.
    pub fn on_fetched(&mut self, Fetched { requests, bytes }: Fetched) {
        for (resource, amount) in [(Resource::Requests, requests), (Resource::ReadBytes, bytes)] {
            if let Some(account) = self.accounts.get_mut(&resource) {
                account.unreported += amount.saturating_sub(account.prepaid);
                account.prepaid = account.prepaid.saturating_sub(amount);
            }
        }
    }

    /// Follows the leader's newest word.
    pub fn on_allowance(&mut self, allowance: &Allowance, now: Instant) {
        self.accounts.retain(|resource, _| allowance.contains_key(resource));
        for (resource, share) in allowance {
            let new = || Account { prepaid: prepaid_max(*resource), ..Account::default() };
            let account = self.accounts.entry(*resource).or_insert_with(new);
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

    /// From when a call may pass as an exception.
    pub fn excepts_from(&self, call: &Call) -> Instant {
        let is_slow = moves_data(call) && self.exceptions >= QUICK_EXCEPTIONS;
        self.excepted_at[usize::from(moves_data(call))] + if is_slow { SLOW_EXCEPTION_EVERY } else { EXCEPTION_EVERY }
    }

    pub fn on_excepted(&mut self, call: &Call, now: Instant) {
        let before = std::mem::replace(&mut self.excepted_at[usize::from(moves_data(call))], now);
        if moves_data(call) && before != now {
            let is_in_a_row = now.since(before) < 2 * SLOW_EXCEPTION_EVERY;
            self.exceptions = if is_in_a_row { self.exceptions.saturating_add(1) } else { 0 };
        }
    }

    pub fn on_stopping(&mut self) {
        self.is_stopping = true;
    }

    /// Whether the mount is being taken down within a deadline.
    pub fn is_stopping(&self) -> bool {
        self.is_stopping
    }

    /// The state that the next session starts with.
    pub fn after_session(&self) -> Self {
        Self { is_stopping: self.is_stopping, ..Self::default() }
    }
}

pub(crate) fn moves_data(call: &Call) -> bool {
    matches!(call, Call::Read { .. } | Call::Write { .. })
}
