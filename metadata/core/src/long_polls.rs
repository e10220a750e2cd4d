//! Requests that wait for an event or their deadline. Finding either kind visits no other request.

use crate::replies::Waiter;
use holdfast_types::Instant;
use std::collections::{BTreeMap, BTreeSet};

/// Waiting requests, each under the key of the event that it waits for, and with a `T`.
#[derive(Debug)]
pub(crate) struct LongPolls<K, T> {
    /// The number is the order of arrival.
    by_key: BTreeMap<(K, u64), (Waiter, T)>,
    by_deadline: BTreeSet<(Instant, u64, K)>,
    arrived: u64,
}

impl<K, T> Default for LongPolls<K, T> {
    fn default() -> Self {
        Self { by_key: BTreeMap::new(), by_deadline: BTreeSet::new(), arrived: 0 }
    }
}

impl<K: Copy + Ord, T> LongPolls<K, T> {
    pub(crate) fn push(&mut self, key: K, waiter: Waiter, value: T) {
        self.arrived += 1;
        self.by_key.insert((key, self.arrived), (waiter, value));
        self.by_deadline.insert((waiter.deadline, self.arrived, key));
    }

    /// Takes the requests under a key that `is_ready` selects, in order of arrival.
    pub(crate) fn take_if(&mut self, key: K, is_ready: impl Fn(&T) -> bool) -> Vec<(Waiter, T)> {
        let under_key = self.by_key.range((key, 0)..=(key, u64::MAX));
        let ready: Vec<u64> = under_key.filter(|(_, (_, value))| is_ready(value)).map(|((_, at), _)| *at).collect();
        ready.into_iter().filter_map(|number| self.remove(key, number)).collect()
    }

    /// Takes all requests under a key, in order of arrival.
    pub(crate) fn take(&mut self, key: K) -> Vec<(Waiter, T)> {
        self.take_if(key, |_| true)
    }

    /// Takes a request that has reached its deadline.
    pub(crate) fn pop_due(&mut self, now: Instant) -> Option<(K, Waiter, T)> {
        let &(_, number, key) = self.by_deadline.first()?;
        if !self.by_key[&(key, number)].0.is_due(now) {
            return None;
        }
        self.remove(key, number).map(|(waiter, value)| (key, waiter, value))
    }

    /// All waiting requests.
    pub(crate) fn waiters(&self) -> impl Iterator<Item = Waiter> + '_ {
        self.by_key.values().map(|(waiter, _)| *waiter)
    }

    fn remove(&mut self, key: K, number: u64) -> Option<(Waiter, T)> {
        let (waiter, value) = self.by_key.remove(&(key, number))?;
        self.by_deadline.remove(&(waiter.deadline, number, key));
        Some((waiter, value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replies::Asker;
    use holdfast_types::prng::Prng;
    use std::time::Duration;

    #[test]
    fn each_request_leaves_once_by_its_key_or_its_deadline() {
        let mut prng = Prng::new(5);
        let mut polls = LongPolls::default();
        let mut model: Vec<(u64, Waiter, u64)> = Vec::new();
        let mut now = Instant(0);
        for number in 0..2000 {
            now = now + Duration::from_millis(prng.below(50));
            let waiter = Waiter { asker: Asker::Shell(number), deadline: now + Duration::from_millis(prng.below(900)) };
            let key = prng.below(8);
            polls.push(key, waiter, number);
            model.push((key, waiter, number));
            let woken = prng.below(30);
            let taken: Vec<u64> = polls.take_if(woken, |n| n % 3 > 0).into_iter().map(|(_, n)| n).collect();
            let expected = model.extract_if(.., |(key, _, n)| *key == woken && *n % 3 > 0);
            assert_eq!(taken, expected.map(|(.., n)| n).collect::<Vec<_>>());
            let due: BTreeSet<u64> = std::iter::from_fn(|| polls.pop_due(now)).map(|(.., n)| n).collect();
            assert_eq!(due, model.extract_if(.., |(_, waiter, _)| waiter.is_due(now)).map(|(.., n)| n).collect());
            assert_eq!(polls.waiters().count(), model.len());
        }
    }
}
