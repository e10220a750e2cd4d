//! Confirmation rounds: a member asks its peers whether they are still in its epoch.
//!
//! * At most one round is in flight, and it serves every read that arrived before it began.
//! * Rounds are numbered from 1, and no number is used twice in an epoch.

use crate::group::base::Base;
use crate::node_state::Ctx;
use bytes::Bytes;
use holdfast_types::{Instant, MemberId, Term, check};
use holdfast_wire::chunk::ChunkRequest;
use holdfast_wire::group::GroupBody;
use std::collections::BTreeSet;
use std::time::Duration;

/// Whether a request is a read that needs no round, because its session has exclusive access.
pub(crate) fn skips_round(ctx: &Ctx<'_>, request: &ChunkRequest) -> bool {
    let leased = request.term > Term(0) && !request.session.is_service();
    // A node that is cut off would not hear that the session was fenced, or its credential revoked.
    leased && !check!("a node without contact skips no round", !ctx.has_contact()) && request.op.read_range().is_some()
}

/// The rounds of one member.
#[derive(Debug, Default)]
pub(crate) struct Rounds {
    started: u64,
    confirmed: u64,
    wanted: u64,
    /// Members that have not confirmed the current round.
    missing: BTreeSet<MemberId>,
    /// When that round began. `asked_at` is when it was last sent.
    since: Instant,
    asked_at: Instant,
}

impl Rounds {
    /// The round that a read needs if it arrives now.
    pub(crate) fn want(&mut self) -> u64 {
        self.wanted = self.started + 1;
        self.wanted
    }

    /// Whether a round is wanted, and none is in flight.
    pub(crate) fn is_due(&self) -> bool {
        self.wanted > self.started && self.started == self.confirmed
    }

    /// Whether `round` is complete. Round 0 always is.
    pub(crate) fn is_confirmed(&self, round: u64) -> bool {
        round <= self.confirmed
    }

    pub(crate) fn start(&mut self, base: &Base, ctx: &mut Ctx<'_>, peers: impl IntoIterator<Item = MemberId>) {
        self.missing = peers.into_iter().collect();
        self.started += 1;
        self.since = ctx.now;
        if self.missing.is_empty() {
            self.confirmed = self.started;
        }
        self.ask(base, ctx);
    }

    fn ask(&mut self, base: &Base, ctx: &mut Ctx<'_>) {
        self.asked_at = ctx.now;
        for member in &self.missing {
            base.send(ctx, *member, GroupBody::Confirm { round: self.started }, Bytes::new());
        }
    }

    /// Asks the missing members again if they have been silent for `pause`.
    pub(crate) fn resend(&mut self, base: &Base, ctx: &mut Ctx<'_>, pause: Duration) {
        if ctx.now.since(self.asked_at) >= pause {
            self.ask(base, ctx);
        }
    }

    /// Records a member's confirmation. Returns whether it completes the round.
    pub(crate) fn confirm(&mut self, from: MemberId, round: u64) -> bool {
        let completes = round == self.started && self.missing.remove(&from) && self.missing.is_empty();
        if completes {
            self.confirmed = round;
        }
        completes
    }

    /// Since when a member has owed a confirmation.
    pub(crate) fn owed_since(&self, member: MemberId) -> Option<Instant> {
        self.missing.contains(&member).then_some(self.since)
    }

    /// Restarts the members' timeout after this node was paused.
    pub(crate) fn excuse(&mut self, now: Instant) {
        self.since = now;
    }

    /// Gives up the round in flight. No read may be waiting for it.
    pub(crate) fn abandon(&mut self) {
        self.missing.clear();
        self.confirmed = self.started;
    }
}
