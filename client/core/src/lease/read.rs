//! The lease table's entry for the read leases. They live in one leader's memory, and whatever is in the name cache
//! has one.
//!
//! * They hold while the session renews with the leader that granted them, counted from when the renewal was *sent*.
//! * The mount drops them all before it accepts a renewal that is late or from another leader.

use holdfast_types::{InodeId, Instant, Term, check};
use holdfast_wire::lease::Recall;
use holdfast_wire::metadata::{Answer, Request, Response};
use holdfast_wire::namespace::{Outcome, Query};
use std::collections::BTreeSet;
use std::time::Duration;

#[derive(Debug, Default)]
pub(super) struct ReadLeases {
    /// Of the granting leader; 0: none.
    term: Term,
    until: Instant,
    /// When all were last dropped. A request sent by then may predate a recall.
    dropped_at: Instant,
    /// The number of the last recall that was carried out.
    recalled: u64,
    /// Evicted inodes whose recall the last renewal has asked for.
    offered: BTreeSet<InodeId>,
    /// Those that the answer in hand has recalled.
    returning: BTreeSet<InodeId>,
    /// The last of those to be recalled, and when. No change follows such a recall, so a log index cannot tell the
    /// answers before it from those after it.
    returned: BTreeSet<InodeId>,
    returned_at: Instant,
}

impl ReadLeases {
    pub fn term(&self) -> Term {
        self.term
    }

    pub fn recalled(&self) -> u64 {
        self.recalled
    }

    pub fn left(&self, now: Instant) -> Duration {
        self.until.since(now)
    }

    pub fn extend(&mut self, until: Instant) {
        self.until = self.until.max(until);
    }

    /// Follows the leader of a term. Returns whether it is another one, which numbers its recalls afresh.
    pub fn follow(&mut self, term: Term) -> bool {
        let is_new = std::mem::replace(&mut self.term, term) != term;
        if is_new {
            self.until = Instant(0);
            self.recalled = 0;
        }
        is_new
    }

    /// Follows a leader but keeps its predecessor's leases: an injected bug.
    pub fn follow_blindly(&mut self, term: Term) {
        self.term = term;
    }

    pub fn drop_all(&mut self, now: Instant) {
        self.dropped_at = now;
    }

    /// Sets the evicted inodes that the next renewal offers to return.
    pub fn offer(&mut self, unused: &[InodeId]) {
        self.offered = unused.iter().copied().collect();
    }

    /// Returns whether a recall only takes back an inode that was offered.
    pub fn take_offer(&mut self, inode: InodeId) -> bool {
        let was_offered = self.offered.remove(&inode);
        if was_offered {
            self.returning.insert(inode);
        }
        was_offered
    }

    /// The recalls of one answer are carried out.
    pub fn on_recalls_done(&mut self, now: Instant) {
        let inodes = std::mem::take(&mut self.returning);
        if !inodes.is_empty() {
            self.dropped_at = self.dropped_at.max(self.returned_at);
            self.returned = inodes;
            self.returned_at = now;
        }
    }

    /// Keeps the recalls that are new, and counts them as carried out.
    pub fn accept(&mut self, recalls: &mut Vec<Recall>) {
        recalls.retain(|recall| recall.seq > self.recalled);
        self.recalled = recalls.iter().map(|recall| recall.seq).fold(self.recalled, u64::max);
    }

    /// Whether the leases in an answer may have been dropped or returned while the request was in flight.
    pub fn is_outdated(&self, request: &Request, sent_at: Instant, answer: &Answer) -> bool {
        let inodes = &self.returned;
        if sent_at <= self.dropped_at || sent_at > self.returned_at || inodes.is_empty() {
            return check!("an answer is older than a drop of the read leases", sent_at <= self.dropped_at);
        }
        let Request::Query(
            Query::Lookup { parent: asked, .. }
            | Query::GetAttributes { inode: asked }
            | Query::Take { inode: asked }
            | Query::Reread { inode: asked }
            | Query::ReadDirectory { inode: asked, .. },
        ) = request
        else {
            return true;
        };
        let shows = |outcome: &Outcome| outcome.attributes().any(|shown| inodes.contains(&shown.inode));
        inodes.contains(asked) || matches!(&answer.result, Ok(Response::Outcome(outcome)) if shows(outcome))
    }
}
