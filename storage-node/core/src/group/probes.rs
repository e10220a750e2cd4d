//! Finds out which members a primary can reach while a reply is overdue, and whether a member can reach its primary.
//!
//! Overdue replies do not show that. A member that acknowledged everything before a partition owes nothing, and one
//! whose disk hangs owes a reply although its link works. A member answers a probe without its disk.

use crate::group::base::Base;
use crate::node_state::Ctx;
use bytes::Bytes;
use holdfast_types::limits::{NODE_SUSPECT_AFTER, NODE_TTL};
use holdfast_types::{Instant, MemberId};
use holdfast_wire::group::GroupBody;
use holdfast_wire::metadata::Request;
use std::collections::BTreeMap;
use std::time::Duration;

/// A probe is a `Confirm` for this round, which confirms no read: their rounds start at 1.
pub(crate) const PROBE_ROUND: u64 = 0;

/// Probing starts once a peer has been awaited for this long.
pub(crate) const PROBE_AFTER: Duration = Duration::from_millis(150);
/// The pause between two reports of a node to the leader, which may not have missed a heartbeat yet at the first.
const REPORT_PAUSE: Duration = Duration::from_millis(100);

/// A replica's probes during one wait.
#[derive(Debug, Default)]
pub(crate) struct Probes {
    sent_at: Option<Instant>,
    /// For each member, when the first probe after its last message was sent.
    unanswered: BTreeMap<MemberId, Instant>,
}

impl Probes {
    /// Probes these members, at most once per resend interval, and reports those that do not answer.
    pub(crate) fn send(&mut self, base: &Base, ctx: &mut Ctx<'_>, members: impl Iterator<Item = MemberId>) {
        self.report(base, ctx);
        if self.sent_at.is_some_and(|at| ctx.now.since(at) < ctx.config.limits.resend) {
            return;
        }
        self.sent_at = Some(ctx.now);
        for member in members {
            self.unanswered.entry(member).or_insert(ctx.now);
            base.send(ctx, member, GroupBody::Confirm { round: PROBE_ROUND }, Bytes::new());
        }
    }

    fn report(&self, base: &Base, ctx: &mut Ctx<'_>) {
        for member in base.view.in_sync.iter().copied() {
            // After that, the leader's own timeout has passed.
            let is_known = self.is_unanswered(member, ctx.now, NODE_TTL);
            let reported_at = ctx.node_state.unresponsive.get(&member.node);
            let is_due = reported_at.is_none_or(|at| ctx.now.since(*at) >= REPORT_PAUSE);
            if self.is_unanswered(member, ctx.now, NODE_SUSPECT_AFTER - PROBE_AFTER) && !is_known && is_due {
                ctx.node_state.unresponsive.insert(member.node, ctx.now);
                ctx.ask_view(Request::ReportUnresponsive { member, reporter: base.me.node });
            }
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
