//! Reconciliation: makes the members identical after a view change, before the group serves.
//!
//! Every in-sync member holds every settled operation. Take the highest settled number that any member knows: members
//! can differ only in chunks that an operation above that number changed. Each reports its changes above its *own*
//! settled number, which is a superset. The primary then copies its version of those chunks to all members. Any version
//! would do: no settled operation is at stake, and a pending one may take effect or not. This trusts each in-sync
//! member to have kept its data. After a restart of all members, the metadata leader checks that before it lists them.
//!
//! `settled` does not advance until this is done, so a successor that takes over midway gets the same chunks reported.

use crate::group::base::{Base, Tag};
use crate::group::checks::Checks;
use crate::group::pipeline::Phase;
use crate::group::primary::Primary;
use crate::group::query::{Query, Report};
use crate::group::repair::Repair;
use crate::group::stream::StreamOut;
use crate::local::{KeyRange, LocalCommand, LocalError, LocalOutcome};
use crate::node_state::Ctx;
use bytes::Bytes;
use holdfast_types::{InjectedBug, MemberId, OpCount};
use holdfast_wire::chunk::Refusal;
use holdfast_wire::group::GroupBody;
use std::collections::BTreeMap;

impl Primary {
    /// Starts or restarts reconciliation. Numbered operations keep their numbers and are answered at the end.
    pub(crate) fn reconcile(&mut self, base: &mut Base, checks: &mut Checks, ctx: &mut Ctx<'_>) {
        base.forget(|_| true);
        checks.clear();
        self.admission.look_up_again();
        let reason = Refusal::NotServing { reason: "reconciling".into() };
        self.reads.refuse_all(ctx, &reason);
        let promoting = std::mem::take(&mut self.pipeline.promoting);
        self.forget_members(base, ctx);
        if !ctx.config.bugs.has(InjectedBug::PromotionNotCounted) {
            // The epoch continues, so a requested promotion may still be granted. Reconcile those members too.
            self.pipeline.promoting = promoting;
        }
        self.pipeline.phase = Phase::Draining;
        self.drained(base, ctx);
    }

    /// Sends the query once the disk has no changes in flight.
    pub(crate) fn drained(&mut self, base: &mut Base, ctx: &mut Ctx<'_>) {
        let Phase::Draining = self.pipeline.phase else { return };
        if base.applying > 0 {
            return;
        }
        let stream = self.pipeline.next_stream;
        self.pipeline.next_stream += 1;
        let (asked_at, since) = (ctx.now, ctx.now);
        self.pipeline.phase = Phase::Querying(Query { stream, reports: BTreeMap::new(), own: None, asked_at, since });
        for member in self.pipeline.counted(base, ctx.config.bugs) {
            base.send(ctx, member, GroupBody::Query { stream }, Bytes::new());
        }
        let command = LocalCommand::ChangesAbove { group: base.group, number: base.settled };
        base.local(ctx, command, Tag::OwnChanges);
    }

    /// Resends the query to members that have not reported.
    pub(crate) fn tick_query(&mut self, base: &Base, ctx: &mut Ctx<'_>) {
        let counted = self.pipeline.counted(base, ctx.config.bugs);
        let Phase::Querying(query) = &mut self.pipeline.phase else { return };
        if ctx.now.since(query.asked_at) < ctx.config.limits.resend {
            return;
        }
        query.asked_at = ctx.now;
        for member in counted.into_iter().filter(|member| !query.reports.contains_key(member)) {
            base.send(ctx, member, GroupBody::Query { stream: query.stream }, Bytes::new());
        }
    }

    /// Records the keys that the local disk changed.
    pub(crate) fn own_changes(&mut self, base: &mut Base, ctx: &mut Ctx<'_>, result: Result<LocalOutcome, LocalError>) {
        let Phase::Querying(query) = &mut self.pipeline.phase else { return };
        query.own = Some(match result {
            Ok(LocalOutcome::Changes { changed }) => changed,
            // The list is no longer readable: everything may differ.
            Ok(_) | Err(_) => vec![KeyRange::ALL],
        });
        self.reported(base, ctx);
    }

    /// A member reports.
    pub(crate) fn report(&mut self, base: &mut Base, ctx: &mut Ctx<'_>, from: MemberId, stream: u64, report: Report) {
        let counted = self.pipeline.counted(base, ctx.config.bugs).contains(&from);
        let Phase::Querying(query) = &mut self.pipeline.phase else { return };
        if query.stream != stream || !counted {
            return;
        }
        query.reports.insert(from, report);
        self.reported(base, ctx);
    }

    /// Starts the repairs when every member has reported.
    fn reported(&mut self, base: &mut Base, ctx: &mut Ctx<'_>) {
        let others: Vec<MemberId> = self.pipeline.counted(base, ctx.config.bugs);
        let Phase::Querying(query) = &mut self.pipeline.phase else { return };
        if !others.iter().all(|member| query.reports.contains_key(member)) {
            return;
        }
        let Some(mut ranges) = query.own.take() else { return };
        let stream = query.stream;
        let mut counts = base.last.count;
        for report in query.reports.values_mut() {
            counts = counts.max(report.last.count);
            base.settled = base.settled.max(report.settled);
            ranges.append(&mut report.changed);
        }
        if ctx.config.bugs.has(InjectedBug::CountsReused) && self.pipeline.ops.is_empty() {
            (counts, self.pipeline.next_count) = (base.settled.count, OpCount::default());
        }
        self.pipeline.next_count = self.pipeline.next_count.max(counts.next());
        self.pipeline.committed = OpCount(self.pipeline.next_count.0 - 1);
        self.pipeline.phase = Phase::Repairing;
        let ranges = merged(ranges);
        for member in &others {
            self.pipeline.streams.insert(*member, StreamOut::new(*member, stream, self.pipeline.committed, ctx.now));
            self.repairs.of.insert(*member, Repair::new(ranges.clone()));
        }
        for member in others {
            self.step_repair(base, ctx, member);
        }
        self.repaired(base, ctx);
    }

    /// Serves once every member is identical and holds that durably.
    pub(crate) fn repaired(&mut self, base: &mut Base, ctx: &mut Ctx<'_>) {
        let Phase::Repairing = self.pipeline.phase else { return };
        let done =
            self.repairs.of.values().all(Repair::is_done) && self.pipeline.streams.values().all(StreamOut::is_empty);
        if !done {
            return;
        }
        self.repairs.of.clear();
        self.pipeline.phase = Phase::Serving;
        ctx.node_state.counters.reconciliations += 1;
        self.pipeline.hold = self.pipeline.committed;
        base.settled = base.settled.max(base.number(self.pipeline.committed));
        let too_few = self.pipeline.too_few(base, ctx);
        for (_, mut op) in std::mem::take(&mut self.pipeline.ops) {
            if let (Some(Refusal::BadBlock), Some(keys)) = (&op.failed, op.change.keys()) {
                self.repairs.hold_damaged(keys.first);
            }
            let failed = op.failed.take().or_else(|| too_few.clone());
            self.finish_op(ctx, op, failed);
        }
        // The mark would use up the count that the injected bug assigns twice.
        if !ctx.config.bugs.has(InjectedBug::CountsReused) {
            self.pipeline.mark_era(base, ctx);
        }
        self.advance(base, ctx);
    }
}

/// Sorts the ranges and merges those that overlap.
fn merged(mut ranges: Vec<KeyRange>) -> Vec<KeyRange> {
    ranges.sort_unstable();
    let mut out: Vec<KeyRange> = Vec::with_capacity(ranges.len());
    for range in ranges {
        match out.last_mut() {
            Some(before) if range.first <= before.last => before.last = before.last.max(range.last),
            _ => out.push(range),
        }
    }
    out
}
