//! The leader's watch over the targets of moves. A copy can be made again, so it yields to everything else.
//!
//! | the target | the leader |
//! | --- | --- |
//! | takes no writes | keeps the volume open, and refuses the switch |
//! | runs short of space | cancels the move |
//! | loses data | cancels the move, because the mover would not notice what the copy lacks |
//!
//! These are decisions about which commands to propose, so they hold at every feature level and for every mover.

use crate::api::{Effect, ticks};
use crate::cluster::Cluster;
use crate::cluster::attempts::move_rules;
use crate::cluster::context::ClusterContext;
use crate::cluster::groups::pools::Pool;
use crate::cluster::liveness::Liveness;
use crate::cluster::liveness::heard::Heard;
use crate::cluster::nodes::space::shortfall_of;
use crate::command::{ClusterCommand, MoveCommand};
use crate::report::Report;
use crate::shard_facts::ShardFacts;
use holdfast_types::{GroupId, NodeId, PoolId, SetId, ShardId, VolumeId, prng};
use holdfast_wire::events::{Actor, ClusterEvent, Phase};
use holdfast_wire::extensions::Extensions;
use holdfast_wire::health::{Severity, volume_subject};
use holdfast_wire::metadata::MetadataError;
use holdfast_wire::moves::{Activity, Move, MoveChange, headroom_bytes};
use holdfast_wire::quorum;
use std::collections::BTreeMap;
use std::time::Duration;

/// The time between two looks at the targets' space.
const LOOK_TICKS: u64 = ticks(Duration::from_millis(250));

/// Commands that cancel moves, each with the id of the copy. [`MoveGuard::settle`] must get their outcomes.
pub(crate) type Cancellations = Vec<(VolumeId, ClusterCommand)>;

/// What becomes of a mover's request.
pub(crate) enum MoverVerdict {
    Propose(MoveChange),
    /// The switch must not happen now. The mover gets the move's state, as for any other such switch.
    Decline(Box<Move>),
}

/// The leader's in-memory state of the moves. Each has at most one entry in each map, by the id of its copy.
#[derive(Debug, Default)]
pub(crate) struct MoveGuard {
    /// The switches that wait for heartbeats, each with the tick of its first request.
    switches: BTreeMap<VolumeId, (MoveChange, u64)>,
    /// The events of the cancellations in flight.
    unrecorded: BTreeMap<VolumeId, ClusterEvent>,
}

impl MoveGuard {
    /// Checks a mover's request against the state of its target.
    pub(crate) fn screen(
        &mut self,
        cx: &ClusterContext<'_>,
        live: Liveness<'_>,
        volume: VolumeId,
        change: MoveChange,
    ) -> Result<MoverVerdict, MetadataError> {
        let Some(row) = live.machine.moves.get(volume) else { return Ok(MoverVerdict::Propose(change)) };
        let is_out = || outage(live, cx.shards, row.copy).is_some();
        match change {
            MoveChange::Renew { attempt, activity: Activity::Ready } if is_out() => {
                Ok(MoverVerdict::Propose(MoveChange::Renew { attempt, activity: Activity::Copying }))
            }
            MoveChange::Switch { attempt, .. } if attempt == row.attempt => {
                let earlier = self.switches.remove(&row.copy).filter(|(asked, _)| *asked == change);
                if is_out() || shortage_for(live, cx.shards, row.copy).is_some() {
                    let status = move_rules::status(live.machine, volume, &row, cx.clock.stamp());
                    return Ok(MoverVerdict::Decline(Box::new(status)));
                }
                // Earlier heartbeats show neither a node that has just died nor the space that the last pass took.
                let since = earlier.map_or(live.ticks, |(_, tick)| tick);
                if is_heard_after(live, SetId::of(row.copy), since) {
                    return Ok(MoverVerdict::Propose(change));
                }
                self.switches.insert(row.copy, (change, since));
                Err(MetadataError::Unavailable { reason: "the move waits for the heartbeats of its target".into() })
            }
            MoveChange::Renew { .. } | MoveChange::Switch { .. } | MoveChange::Cancel { .. } => {
                Ok(MoverVerdict::Propose(change))
            }
        }
    }

    /// The commands that cancel the moves whose targets are short of space, if a look is due.
    pub(crate) fn cancel_crowded(&mut self, cx: &ClusterContext<'_>, live: Liveness<'_>) -> Cancellations {
        if !live.ticks.is_multiple_of(LOOK_TICKS) {
            return Vec::new();
        }
        self.switches.retain(|copy, _| live.machine.moves.involving(*copy).is_some());
        self.cancel(cx, |copy| shortage_for(live, cx.shards, copy))
    }

    /// The commands that cancel the moves whose copies may have data in these groups.
    pub(crate) fn cancel_damaged(&mut self, cx: &ClusterContext<'_>, lost: &[GroupId]) -> Cancellations {
        self.cancel(cx, |copy| {
            let is_hit = lost.iter().any(|group| group.set() == SetId::of(copy));
            is_hit.then(|| "data of its target was given up".into())
        })
    }

    fn cancel(&mut self, cx: &ClusterContext<'_>, cause: impl Fn(VolumeId) -> Option<String>) -> Cancellations {
        let mut commands = Vec::new();
        for (volume, row) in cx.replica.machine.moves.all() {
            if !self.unrecorded.contains_key(&row.copy)
                && let Some(cause) = cause(row.copy)
            {
                self.unrecorded.insert(row.copy, cancellation(cx, volume, row.attempt, cause));
                let change = MoveChange::Cancel { copy: row.copy };
                // Only a switch reads the clock.
                commands.push((row.copy, ClusterCommand::Move(MoveCommand::Change { volume, change, clock_ms: 0 })));
            }
        }
        commands
    }

    /// Takes the outcome of a cancellation. If it has taken effect, logs it and returns the command that records it.
    pub(crate) fn settle(&mut self, cx: &mut ClusterContext<'_>, copy: VolumeId) -> Option<ClusterCommand> {
        let event = self.unrecorded.remove(&copy).filter(|_| is_purged(&cx.replica.machine, copy))?;
        cx.out.push(Effect::Report(Report::Event(Box::new(event.clone()))));
        Some(ClusterCommand::Record { events: vec![event] })
    }
}

/// Why a copy takes no writes, if it takes none.
pub(crate) fn outage(live: Liveness<'_>, shards: ShardFacts<'_>, copy: VolumeId) -> Option<String> {
    let set = SetId::of(copy);
    if live.machine.is_sharded() && !shards.is_early() && shards.leader(copy.shard()).is_none() {
        return Some(format!("metadata shard {} has no leader", copy.shard().0));
    }
    is_blocked(live.machine, live.heard(), set)
        .then(|| format!("groups in pool {} take no writes", live.machine.pool_name(Pool::Numbered(set.pool()))))
}

/// Whether a group of a set takes no writes.
fn is_blocked(machine: &Cluster, heard: &BTreeMap<NodeId, Heard>, set: SetId) -> bool {
    machine.groups.in_set(set).any(|(group, row)| {
        let primary = row.view.primary;
        row.view.in_sync.len() < quorum::members_needed(group, machine.min_in_sync(group), row.kept().len())
            || machine.nodes.get(&primary.node).is_none_or(|node| !node.record.alive)
            || heard.get(&primary.node).is_some_and(|node| node.usable(primary.disk) != Some(primary.incarnation))
    })
}

/// Why a copy in this pool and shard would take space that other volumes need, if it would.
pub(super) fn shortage(
    live: Liveness<'_>,
    shards: ShardFacts<'_>,
    pool: Option<PoolId>,
    shard: ShardId,
) -> Option<String> {
    if shards.is_short_of_room(shard) {
        return Some(format!("the servers of metadata shard {} are short of space", shard.0));
    }
    let pool = pool.filter(|pool| shortfall_of(live.machine, live.heard(), *pool, headroom_bytes) > 0)?;
    Some(format!("pool {} is short of space", live.machine.pool_name(Pool::Numbered(pool))))
}

fn shortage_for(live: Liveness<'_>, shards: ShardFacts<'_>, copy: VolumeId) -> Option<String> {
    shortage(live, shards, Some(SetId::of(copy).pool()), copy.shard())
}

/// Whether every node that is in sync in a set, and is not known to be dead, has sent a heartbeat after a tick.
fn is_heard_after(live: Liveness<'_>, set: SetId, tick: u64) -> bool {
    let members = live.machine.groups.in_set(set).flat_map(|(_, row)| &row.view.in_sync);
    let mut alive = members.filter(|member| live.machine.nodes.get(&member.node).is_some_and(|row| row.record.alive));
    alive.all(|member| live.heard().get(&member.node).is_some_and(|heard| heard.tick > tick))
}

fn is_purged(machine: &Cluster, copy: VolumeId) -> bool {
    machine.volumes.get(&copy).is_some_and(|row| row.deleting)
}

fn cancellation(cx: &ClusterContext<'_>, volume: VolumeId, attempt: u64, cause: String) -> ClusterEvent {
    let subject = volume_subject(&cx.replica.machine.volumes[&volume].record.name);
    ClusterEvent {
        // An attempt is cancelled once.
        id: prng::mix(prng::mix(attempt) ^ volume.0),
        at: cx.clock.stamp(),
        code: "volume_move_cancelled".into(),
        message: format!("{subject} is no longer being moved"),
        subject,
        phase: Phase::Once,
        severity: Severity::Warning,
        cause,
        actor: Actor { role: "metadata".into(), name: Some(cx.config.id.0.to_string()) },
        extensions: Extensions::default(),
    }
}
