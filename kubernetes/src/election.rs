//! Leader election over a Lease object. Pure.
//!
//! Invariant: a leader stops acting [`TERM`] after it *sent* its last successful renewal, and a rival waits for the
//! longer [`DURATION`] after it *saw* that renewal. Two replicas therefore never lead at once.

use std::time::{Duration, Instant};

/// How long a lease must stay unchanged before a rival takes it. Less than it takes to find a node lost, so the loss
/// of the leader's own node delays nothing.
pub(crate) const DURATION: Duration = Duration::from_secs(9);
/// How long a renewal entitles the leader to act.
const TERM: Duration = Duration::from_secs(6);
/// The pause between renewals: two may fail.
const RENEWAL: Duration = Duration::from_secs(2);

/// One replica's view of the election.
#[derive(Debug, Default)]
pub(crate) struct Election {
    /// A rival's lease: its resource version, and when that was first seen.
    rival: Option<(String, Instant)>,
    renewed: Option<Instant>,
}

impl Election {
    /// Takes the lease as just read: its resource version if a rival holds it. Returns whether to write it now.
    pub(crate) fn observe(&mut self, now: Instant, rival: Option<&str>) -> bool {
        let Some(version) = rival else {
            self.rival = None;
            return self.renewed.is_none_or(|at| now - at >= RENEWAL);
        };
        self.renewed = None;
        self.rival.take_if(|(seen, _)| seen != version);
        let (_, since) = self.rival.get_or_insert_with(|| (version.to_owned(), now));
        now - *since >= DURATION
    }

    /// Records that the write which was sent at `sent` has succeeded.
    pub(crate) fn won(&mut self, sent: Instant) {
        self.renewed = Some(sent);
    }

    pub(crate) fn leads(&self, now: Instant) -> bool {
        self.renewed.is_some_and(|at| now.saturating_duration_since(at) < TERM)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_that_cannot_renew_stops_before_a_rival_starts() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut leader = Election::default();
        let mut rival = Election::default();
        assert!(leader.observe(at(0), None) && !leader.leads(at(0)));
        leader.won(at(0));
        assert!(leader.leads(at(5)));
        let taken = (0..60).find(|second| rival.observe(at(*second), Some("1"))).expect("taken");
        assert!(taken <= 10 && !leader.leads(at(taken - 2)), "taken after {taken} s");
    }

    #[test]
    fn a_renewed_lease_is_never_taken_and_a_taken_one_ends_the_term() {
        let start = Instant::now();
        let mut replica = Election::default();
        replica.won(start);
        for second in 0..60 {
            let now = start + Duration::from_secs(second);
            assert!(!replica.observe(now, Some(&(second / 2).to_string())) && !replica.leads(now));
        }
    }
}
