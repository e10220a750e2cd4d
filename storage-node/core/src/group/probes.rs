//! Finds out which members a primary can reach while a reply is overdue.
//!
//! Overdue replies do not show that. A member that acknowledged everything before a partition owes nothing, and one
//! whose disk hangs owes a reply although its link works. A member answers a probe without its disk.

use crate::group::base::Base;
use crate::node_state::Ctx;
use bytes::Bytes;
use holdfast_types::{Instant, MemberId};
use holdfast_wire::group::GroupBody;
use std::collections::BTreeMap;
use std::time::Duration;

/// A probe is a `Confirm` for this round, which confirms no read: their rounds start at 1.
pub(crate) const PROBE_ROUND: u64 = 0;

/// A primary's probes in one era.
#[derive(Debug, Default)]
pub(crate) struct Probes {
    sent_at: Option<Instant>,
    /// For each member, when the first probe after its last message was sent.
    unanswered: BTreeMap<MemberId, Instant>,
}

impl Probes {
    /// Probes all other members of the view, at most once per resend interval.
    pub(crate) fn send(&mut self, base: &Base, ctx: &mut Ctx<'_>) {
        if self.sent_at.is_some_and(|at| ctx.now.since(at) < ctx.config.limits.resend) {
            return;
        }
        self.sent_at = Some(ctx.now);
        for member in base.view.members().filter(|member| *member != base.me) {
            self.unanswered.entry(member).or_insert(ctx.now);
            base.send(ctx, member, GroupBody::Confirm { round: PROBE_ROUND }, Bytes::new());
        }
    }

    /// Records a message of any kind from a member.
    pub(crate) fn heard(&mut self, member: MemberId) {
        self.unanswered.remove(&member);
    }

    /// Whether a member has been probed for `time` and has sent nothing.
    pub(crate) fn is_unanswered(&self, member: MemberId, now: Instant, time: Duration) -> bool {
        self.unanswered.get(&member).is_some_and(|since| now.since(*since) >= time)
    }
}
