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
use crate::group::primary::Primary;
use crate::group::query::Report;
use crate::group::repair::Repair;
use crate::group::stream::StreamOut;
use crate::local::{KeyRange, LocalCommand, LocalError, LocalOutcome};
use crate::node_state::Ctx;
use bytes::Bytes;
use holdfast_types::MemberId;
use holdfast_wire::chunk::Refusal;
use holdfast_wire::group::GroupBody;

impl Primary {
    /// Starts or restarts reconciliation. Numbered operations keep their numbers and are answered at the end.
    pub(crate) fn reconcile(&mut self, base: &mut Base, checks: &mut Checks, ctx: &mut Ctx<'_>) {
        base.forget(|_| true);
        checks.clear();
        self.queue.look_up_again();
        let reason = Refusal::NotServing { reason: "reconciling".into() };
        self.reads.refuse_all(ctx, &reason);
        self.forget_members(base, ctx);
        self.pipeline.begin_draining(ctx.config.bugs);
        self.drained(base, ctx);
    }

    /// Sends the query once the disk has no changes in flight.
    pub(crate) fn drained(&mut self, base: &mut Base, ctx: &mut Ctx<'_>) {
        if !self.pipeline.is_draining() || base.applying > 0 {
            return;
        }
        let stream = self.pipeline.begin_query(ctx.now);
        for member in self.pipeline.counted(base, ctx.config.bugs) {
            base.send(ctx, member, GroupBody::Query { stream }, Bytes::new());
        }
        let command = LocalCommand::ChangesAbove { group: base.group, number: base.settled };
        base.local(ctx, command, Tag::OwnChanges);
    }

    /// Resends the query to members that have not reported.
    pub(crate) fn tick_query(&mut self, base: &Base, ctx: &mut Ctx<'_>) {
        let counted = self.pipeline.counted(base, ctx.config.bugs);
        let Some(query) = self.pipeline.query_mut() else { return };
        if ctx.now.since(query.asked_at) < ctx.config.limits.resend {
            return;
        }
        query.asked_at = ctx.now;
        for member in counted.into_iter().filter(|member| query.awaits(*member)) {
            base.send(ctx, member, GroupBody::Query { stream: query.stream }, Bytes::new());
        }
    }

    /// Records the keys that the local disk changed.
    pub(crate) fn own_changes(&mut self, base: &mut Base, ctx: &mut Ctx<'_>, result: Result<LocalOutcome, LocalError>) {
        let Some(query) = self.pipeline.query_mut() else { return };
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
        let Some(query) = self.pipeline.query_mut() else { return };
        if query.stream != stream || !counted {
            return;
        }
        query.reports.insert(from, report);
        self.reported(base, ctx);
    }

    /// Starts the repairs when every member has reported.
    fn reported(&mut self, base: &mut Base, ctx: &mut Ctx<'_>) {
        let others: Vec<MemberId> = self.pipeline.counted(base, ctx.config.bugs);
        let Some(query) = self.pipeline.query_mut() else { return };
        if others.iter().any(|member| query.awaits(*member)) {
            return;
        }
        let Some(mut ranges) = query.own.take() else { return };
        let stream = query.stream;
        let mut highest = base.last.count;
        for report in query.reports.values_mut() {
            highest = highest.max(report.last.count);
            base.settled = base.settled.max(report.settled);
            ranges.append(&mut report.changed);
        }
        self.pipeline.begin_repairs(base, ctx, stream, highest);
        let ranges = merged(ranges);
        for member in &others {
            self.repairs.of.insert(*member, Repair::new(ranges.clone()));
        }
        for member in others {
            self.step_repair(base, ctx, member);
        }
        self.repaired(base, ctx);
    }

    /// Serves once every member is identical and holds that durably.
    pub(crate) fn repaired(&mut self, base: &mut Base, ctx: &mut Ctx<'_>) {
        if !self.pipeline.is_repairing() {
            return;
        }
        let done = self.repairs.of.values().all(Repair::is_done) && self.pipeline.streams().all(StreamOut::is_empty);
        if !done {
            return;
        }
        self.repairs.of.clear();
        ctx.node_state.counters.reconciliations += 1;
        for chunk in self.pipeline.damaged_chunks() {
            self.repairs.hold_damaged(chunk);
        }
        self.pipeline.begin_serving(base, ctx, |origin| self.queue.acknowledged(origin));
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
