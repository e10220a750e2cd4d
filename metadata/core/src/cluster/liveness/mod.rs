//! Storage node liveness: the heartbeats that the leader has accepted, and the health that follows from them.
//!
//! Silence is counted in this server's ticks, starting no earlier than its leadership. The one exception is in
//! [`overheard`].
//!
//! The submodules each detect one way in which a node fails, or keep what it has reported.

mod admission;
mod frozen;
pub(super) mod gone;
pub(super) mod heard;
mod overheard;
pub(super) mod path_times;
mod paths;
pub(super) mod slow;

use super::Cluster;
use super::context::ClusterContext;
use crate::api::{Config, ticks};
use crate::clock::Clock;
use admission::{INCUMBENT_TICKS, Incumbent, NodeAdmission};
use frozen::Frozen;
use gone::{DiskIncarnation, Gone, HEARTBEAT_TICKS};
use heard::{DiskHealth, Extras, Heard};
use holdfast_types::limits::{NODE_SUSPECT_AFTER, NODE_TTL};
use holdfast_types::{InjectedBug, Instant, MemberId, NodeId};
use holdfast_wire::evidence::NodeEvidence;
use holdfast_wire::metadata::{Heartbeat, MetadataError};
use overheard::Overheard;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a node must be up before it gets groups or regains primaries, so that a flapping node moves nothing.
const STEADY_TICKS: u64 = ticks(Duration::from_secs(10));

/// The leader's record of heartbeats.
#[derive(Debug, Default)]
pub(super) struct Heartbeats {
    /// The tick at which this server became leader, or `None` if it does not lead.
    since: Option<u64>,
    heard: BTreeMap<NodeId, Heard>,
    overheard: Overheard,
    gone: Gone,
    frozen: Frozen,
    admission: NodeAdmission,
}

/// What a heartbeat has told the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Beat {
    /// The node is as before.
    Same,
    /// The node has changed in a way that may affect a view.
    Changed,
}

impl Heartbeats {
    /// Forgets all heartbeats when this server becomes leader.
    pub(super) fn begin(&mut self, tick: u64) {
        self.since = Some(tick);
        self.heard.clear();
        self.overheard.begin(tick);
        self.frozen = Frozen::default();
    }

    /// Notes the arrival of a heartbeat, whether or not this server leads.
    pub(super) fn overhear(&mut self, node: NodeId, tick: u64) {
        self.overheard.hear(node, tick);
    }

    /// Each node's last heartbeat, or `None` if this server does not lead.
    pub(super) fn if_leading(&self) -> Option<&BTreeMap<NodeId, Heard>> {
        self.since.map(|_| &self.heard)
    }

    /// The nodes' health at the time of `clock`.
    pub(super) fn at<'a>(&'a self, machine: &'a Cluster, config: &'a Config, clock: Clock) -> Liveness<'a> {
        Liveness { heartbeats: self, machine, config, ticks: clock.ticks(), now: clock.now() }
    }

    /// Accepts a node's heartbeat, unless another process runs as that node, or it may be from one that has died.
    pub(super) fn hear(
        &mut self,
        cx: &ClusterContext<'_>,
        heartbeat: Heartbeat,
        evidence: Option<NodeEvidence>,
        extras: Extras,
    ) -> Result<Beat, MetadataError> {
        let node = heartbeat.node;
        let machine = &cx.replica.machine;
        let tick = cx.clock.ticks();
        if self.gone.is_late_word(node, heartbeat.disks.iter().map(|disk| (disk.id, disk.incarnation)), tick) {
            // An answer would renew the node's contact, while fences go on counting its silence.
            let reason = format!("the peers of storage node {} have just reported that it has stopped", node.0);
            return Err(MetadataError::Unavailable { reason });
        }
        let record = machine.nodes.get(&node).map(|row| &row.record).filter(|record| record.alive);
        let is_active = self.at(machine, cx.config, cx.clock).silent_for(node) <= INCUMBENT_TICKS;
        let before = self.heard.get(&node);
        self.admission.admit(&heartbeat, evidence.as_ref(), Incumbent::of(before, record, is_active), tick)?;
        let heard = Heard::new(heartbeat, evidence, extras, before, tick, cx.clock.now());
        let changed = before.is_none_or(|old| heard.differs_from(old)) || record.is_none();
        let has_restarted = before.is_some_and(|old| old.incarnations_since != heard.incarnations_since);
        self.heard.insert(node, heard);
        let has_thawed = self.frozen.hear(node, tick, has_restarted);
        Ok(if changed || has_thawed { Beat::Changed } else { Beat::Same })
    }

    /// Handles a report that a node refuses connections. Returns whether the node is now believed dead.
    pub(super) fn report_gone(
        &mut self,
        cx: &ClusterContext<'_>,
        node: NodeId,
        incarnations: &[DiskIncarnation],
        reporter: NodeId,
    ) -> bool {
        let silent_for = self.at(&cx.replica.machine, cx.config, cx.clock).silent_for(node);
        self.gone.report(&cx.replica.machine, node, incarnations, reporter, cx.clock.ticks(), silent_for)
    }

    /// Handles a report that a member answers no probe. Returns whether its node is now believed frozen.
    pub(super) fn report_unresponsive(&mut self, cx: &ClusterContext<'_>, member: MemberId, reporter: NodeId) -> bool {
        let live = self.at(&cx.replica.machine, cx.config, cx.clock);
        let record = live.machine.nodes.get(&member.node).map(|row| &row.record);
        let is_current = record.is_some_and(|record| super::members(record).any(|known| known == member));
        // If the reporter's heartbeats are late too, the fault may be this server's.
        let is_heard = live.heartbeat_age(reporter).is_some_and(|age| age <= HEARTBEAT_TICKS);
        let silent_for = live.heartbeat_age(member.node).unwrap_or_else(|| live.silent_for(member.node));
        // A removal that leaves a group too few members ends no wait, and would cost a resync before the next write.
        let is_dispensable = live.machine.groups.of(member.node).all(|(group, row)| {
            let others = row.view.in_sync.iter().filter(|other| other.node != member.node).count();
            others == 0 || others == row.view.in_sync.len() || others >= live.machine.min_in_sync(group)
        });
        is_current && is_heard && is_dispensable && self.frozen.report(member.node, cx.clock.ticks(), silent_for)
    }

    /// Records that a node is about to stop.
    pub(super) fn leave(&mut self, node: NodeId, tick: u64) {
        if let Some(heard) = self.heard.get_mut(&node) {
            heard.leave(tick);
        }
    }

    /// Refuses a node that has seen a newer map than the leader.
    pub(super) fn refuse_ahead(&mut self, heartbeat: &Heartbeat, tick: u64) -> MetadataError {
        self.admission.refuse_ahead(heartbeat, tick)
    }

    /// The refused nodes.
    pub(super) fn admission(&self) -> &NodeAdmission {
        &self.admission
    }
}

/// The cluster at one moment: its replicated state, and the health of its nodes.
#[derive(Clone, Copy)]
pub(super) struct Liveness<'a> {
    pub(super) machine: &'a Cluster,
    pub(super) config: &'a Config,
    pub(super) ticks: u64,
    now: Instant,
    heartbeats: &'a Heartbeats,
}

impl<'a> Liveness<'a> {
    /// Each node's last heartbeat.
    pub(super) fn heard(&self) -> &'a BTreeMap<NodeId, Heard> {
        &self.heartbeats.heard
    }

    /// The tick at which this server became leader, or `None` if it does not lead.
    pub(super) fn since(&self) -> Option<u64> {
        self.heartbeats.since
    }

    /// Whether a node's peers have reported that its process has ended.
    pub(super) fn is_reported_gone(&self, node: NodeId) -> bool {
        self.heartbeats.gone.has(node)
    }

    /// The ticks since a node's last heartbeat, or since this server became leader.
    pub(super) fn silent_for(&self, node: NodeId) -> u64 {
        if self.config.bugs.has(InjectedBug::PauseCountedAsSilence)
            && let Some(heard) = self.heard().get(&node)
        {
            return ticks(self.now.since(heard.at));
        }
        let since = self.since().unwrap_or(self.ticks);
        let heard = self.heard().get(&node).map_or(since, |heard| heard.tick.max(since));
        self.ticks - heard
    }

    /// The ticks since a node's last heartbeat, which may have come before the election.
    fn heartbeat_age(&self, node: NodeId) -> Option<u64> {
        if self.heard().contains_key(&node) {
            return Some(self.silent_for(node));
        }
        self.heartbeats.overheard.silent_for(node, self.ticks).filter(|_| self.since().is_some())
    }

    /// [`Self::is_silent`], without what this server has seen before its election.
    pub(super) fn is_silent_in_term(&self, node: NodeId) -> bool {
        self.is_reported_gone(node) || self.is_silent(node) && self.silent_for(node) >= ticks(NODE_SUSPECT_AFTER)
    }

    pub(super) fn is_silent(&self, node: NodeId) -> bool {
        self.silent_for(node) > ticks(NODE_TTL) || self.is_reported_gone(node) || self.heartbeats.frozen.has(node)
    }

    /// Whether a node has been up long enough to receive groups or primaries.
    pub(super) fn is_steady(&self, node: NodeId) -> bool {
        let heard = self.heard().get(&node);
        heard.is_some_and(|heard| !heard.is_leaving() && self.ticks >= heard.incarnations_since + STEADY_TICKS)
    }

    /// Whether a member's disk says that its journal ended before the position that is on record for that incarnation.
    pub(super) fn is_rolled_back(&self, member: MemberId) -> bool {
        let heard = self.heard().get(&member.node);
        let end = heard.and_then(|heard| heard.extras.journals.0.get(&(member.disk, member.incarnation)));
        end.zip(self.machine.timeline.position(member)).is_some_and(|(end, recorded)| *end < recorded)
    }

    pub(super) fn health(&self, member: MemberId) -> DiskHealth {
        if self.is_silent(member.node) {
            return DiskHealth::Gone;
        }
        let heard = self.heard().get(&member.node);
        heard.map_or(DiskHealth::Unknown, |heard| {
            heard.health(member, self.config.bugs.has(InjectedBug::OtherIncarnationAccepted))
        })
    }
}
