//! The primary's timers: resends, probes, evictions, resyncs and promotion requests.

use crate::group::base::Base;
use crate::group::checks::Checks;
use crate::group::primary::Primary;
use crate::group::probes::{PROBE_AFTER, Probes};
use crate::group::repair::Repair;
use crate::local::KeyRange;
use crate::node_state::Ctx;
use bytes::Bytes;
use holdfast_types::{InjectedBug, Instant, MemberId};
use holdfast_wire::group::GroupBody;
use holdfast_wire::metadata::Request;

impl Primary {
    /// Handles a tick, and returns whether the group needs the next one. `slept` means that this node was paused, so
    /// silence is not held against other members.
    pub(crate) fn tick(&mut self, base: &mut Base, checks: &mut Checks, ctx: &mut Ctx<'_>, slept: bool) -> bool {
        if slept {
            self.excuse(ctx.now);
        }
        self.expire(base, ctx);
        self.tick_query(base, ctx);
        self.pipeline.tick_streams(base, ctx);
        self.tick_repairs(base, ctx);
        self.repairs.verify_damaged(base, checks, ctx);
        if !self.repairs.of.is_empty() {
            // The wait for a syncing member may have expired.
            self.advance(base, ctx);
        }
        self.adoptions.tick(&mut self.pipeline, base, ctx);
        self.reads.tick(&self.pipeline, base, ctx);
        self.scrub.tick(&self.pipeline, &self.repairs, base, checks, ctx);
        self.start_queued(base, ctx);
        self.resyncs(base, ctx);
        self.pipeline.resend_promotions(base, ctx);
        self.probe(base, ctx);
        self.lose_patience(base, checks, ctx);
        !self.at_rest(base)
    }

    /// Whether nothing is pending and every member knows the settled number.
    fn at_rest(&self, base: &Base) -> bool {
        self.pipeline.at_rest(base)
            && self.queue.is_empty()
            && self.reads.in_flight() == 0
            && self.repairs.of.is_empty()
            && !self.repairs.holds_damaged()
            && self.scrub.result().is_none()
            && base.view.syncing.is_empty()
    }

    fn excuse(&mut self, now: Instant) {
        self.pipeline.excuse(now);
        for repair in self.repairs.of.values_mut() {
            repair.excuse(now);
        }
        self.reads.excuse(now);
        self.probes = Probes::default();
    }

    /// Starts resyncs of members that have announced themselves, and drops those that fell behind.
    fn resyncs(&mut self, base: &mut Base, ctx: &mut Ctx<'_>) {
        if !self.pipeline.is_serving() || self.pipeline.is_unmarked() {
            return;
        }
        let limits = &ctx.config.limits;
        let bytes_max = limits.syncing_bytes;
        let patience = limits.member_timeout;
        for member in base.view.syncing.clone() {
            if self.pipeline.is_promoting(member) {
                continue;
            }
            if let Some(stream) = self.pipeline.stream(member) {
                let behind = stream.operation_bytes > bytes_max || stream.stuck.is_some();
                let silent = self.silent_since(member).is_some_and(|since| ctx.now.since(since) >= patience);
                if behind || silent {
                    self.drop_member(base, ctx, member);
                } else {
                    self.maybe_promote(base, ctx, member);
                }
            } else if self.here.contains(&member) {
                if !self.inspections.clears(base, ctx, member) {
                    continue;
                }
                // An urgent resync competes for a slot only with other urgent ones to the same node.
                let slot = self.pipeline.is_urgent(base, ctx).then_some(member.node);
                if ctx.node_state.shared.take_resync_slot(base.group, slot, &ctx.config.limits) {
                    self.join(base, ctx, member);
                }
            } else {
                self.nudge(base, ctx, member);
            }
        }
    }

    /// Pings a silent listed member. If its map is old, it learns from this that a newer one exists.
    fn nudge(&mut self, base: &Base, ctx: &mut Ctx<'_>, member: MemberId) {
        let nudged = self.nudged.entry(member).or_default();
        if ctx.now.since(*nudged) >= ctx.config.limits.ask_again {
            *nudged = ctx.now;
            base.send(ctx, member, GroupBody::Idle { stream: 0, position: 0 }, Bytes::new());
        }
    }

    /// Opens a stream to a syncing member at the first uncommitted operation, and starts to compare all chunks.
    fn join(&mut self, base: &mut Base, ctx: &mut Ctx<'_>, member: MemberId) {
        self.pipeline.open_stream(base, ctx, member);
        let same_disk = |known: &MemberId| (known.node, known.disk) == (member.node, member.disk);
        let trusted =
            ctx.config.bugs.has(InjectedBug::OtherIncarnationAccepted) && self.known_before.iter().any(same_disk);
        self.repairs.of.insert(member, Repair::new(if trusted { Vec::new() } else { vec![KeyRange::ALL] }));
        self.step_repair(base, ctx, member);
    }

    /// Requests a syncing member's promotion once it durably holds all committed operations. From then on, commits wait
    /// for that member too.
    pub(crate) fn maybe_promote(&mut self, base: &mut Base, ctx: &mut Ctx<'_>, member: MemberId) {
        if !self.pipeline.is_serving() || !base.view.syncing.contains(&member) || self.pipeline.is_promoting(member) {
            return;
        }
        if self.repairs.of.get(&member).is_some_and(|repair| repair.is_done() && repair.end_mark.is_none()) {
            // Every in-sync member will hold this mark. An older copy of the member's disk lacks it, and can therefore
            // be detected.
            let mark = self.pipeline.mark(base, ctx);
            self.repairs.of.entry(member).and_modify(|repair| repair.end_mark = Some(mark));
        }
        let (Some(stream), Some(repair)) = (self.pipeline.stream(member), self.repairs.of.get(&member)) else {
            return;
        };
        let no_copies = stream.copies == 0 && stream.stuck.is_none();
        let marked = repair.end_mark.is_some_and(|mark| mark <= self.pipeline.committed());
        let holds_all = no_copies && marked && stream.acked_count >= self.pipeline.committed();
        if (repair.is_done() && holds_all) || ctx.config.bugs.has(InjectedBug::PromotedEarly) {
            ctx.node_state.counters.promotions += 1;
            ctx.node_state.shared.progress(|progress| progress.caught_up(member.node));
            self.pipeline.promote(base, ctx, member);
        }
    }

    /// Since when a member has owed a reply.
    fn silent_since(&self, member: MemberId) -> Option<Instant> {
        let pipeline = self.pipeline.owed_since(member);
        let repair = self.repairs.of.get(&member).and_then(Repair::waits_since);
        let round = self.reads.owed_since(member);
        [pipeline, repair, round].into_iter().flatten().min()
    }

    /// Probes the members while an in-sync one is late.
    fn probe(&mut self, base: &Base, ctx: &mut Ctx<'_>) {
        let since = base.others_in_sync().filter_map(|member| self.silent_since(member)).min();
        if since.is_some_and(|since| ctx.now.since(since) >= PROBE_AFTER) {
            self.probes.send(base, ctx, base.view.members().filter(|member| *member != base.me));
        } else {
            self.probes = Probes::default();
        }
    }

    /// The `silent` list of a request to evict `member`, from which the leader tells the sides of a partition.
    fn silent_members(&self, base: &Base, ctx: &Ctx<'_>, member: MemberId) -> Vec<MemberId> {
        let now = ctx.now;
        let patience = ctx.config.limits.member_timeout;
        let is_silent = |other: &MemberId| {
            if *other == member {
                // Listing it may leave this primary as the only member in sync, which a damaged one must not be.
                return !self.pipeline.is_stepping_down() && self.probes.is_unanswered(member, now, patience);
            }
            // In a partition, several members fall silent at slightly different times.
            let owes = self.silent_since(*other).is_some_and(|since| now.since(since) >= patience / 2);
            (owes && base.view.in_sync.contains(other)) || self.probes.is_unanswered(*other, now, patience / 2)
        };
        base.view.members().filter(|other| *other != base.me).filter(is_silent).collect()
    }

    /// Requests the eviction of counted members that are silent or stuck. Also requests this primary's own eviction if
    /// its replica is damaged and another member is in sync.
    fn lose_patience(&mut self, base: &mut Base, checks: &mut Checks, ctx: &mut Ctx<'_>) {
        let patience = ctx.config.limits.member_timeout;
        let mut gone: Vec<MemberId> = Vec::new();
        let mut given_up = false;
        for member in base.others_in_sync().chain(self.pipeline.promoting()) {
            let silent = self.silent_since(member).is_some_and(|since| ctx.now.since(since) >= patience);
            let stuck = self.pipeline.stream(member).and_then(|stream| stream.stuck);
            if silent || stuck.is_some() {
                gone.push(member);
            }
            given_up |= stuck.is_some_and(|since| ctx.now.since(since) >= patience);
        }
        if self.pipeline.is_stepping_down() && base.view.in_sync.len() > 1 {
            gone.push(base.me);
        }
        for member in gone {
            let asked = self.evictions.get(&member);
            if asked.is_none_or(|asked| ctx.now.since(*asked) >= ctx.config.limits.ask_again) {
                self.evictions.insert(member, ctx.now);
                let group = base.group;
                let epoch = base.view.epoch;
                let reporter = base.me;
                let silent = self.silent_members(base, ctx, member);
                ctx.ask_view(Request::Evict { group, epoch, member, reporter, silent });
            }
        }
        if given_up && self.pipeline.promoting().next().is_none() {
            // The stuck member was not evicted, so it is needed. It may have space again: reconcile from the start.
            self.reconcile(base, checks, ctx);
        }
    }
}
