//! Decides when the leader purges deleted volumes: when their retention ends, or earlier if their pool needs the space.
//!
//! * The leader continues the replicated retention clock with its own ticks, and records it now and then. An election
//!   or a restart loses the ticks since the last record, so it can only lengthen a retention.
//! * While purging can still free space, the leader says so in its answers to heartbeats. Writers to a full disk then
//!   wait. So the leader purges only when a disk is about to be full, and no writer is too fast for it.
//! * It purges the oldest volumes that should suffice, and sees their effect before it purges more.
//! * Each pool is short of space by itself, and costs only its own deleted volumes.
//! * A move costs none: the leader cancels it instead (`moves/move_guard.rs`), and waits for the space of its copy.

use super::retired::{self, Backups, purgeable};
use crate::api::{Effect, TICK, ticks};
use crate::cluster::Cluster;
use crate::cluster::context::ClusterContext;
use crate::cluster::liveness::heard::Heard;
use crate::cluster::nodes::space::shortfall;
use crate::command::{ClusterCommand, Purge};
use crate::report::Report;
use crate::tables::deleted::DeletedRow;
use holdfast_types::{NodeId, PoolId, SetId, VolumeId, prng, readable};
use holdfast_wire::deletion::{DeletedPage, DeletedVolume};
use holdfast_wire::events::{Actor, ClusterEvent, Phase};
use holdfast_wire::extensions::Extensions;
use holdfast_wire::health::{Severity, volume_subject};
use holdfast_wire::level::Feature;
use holdfast_wire::quorum;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The most deleted volumes. Each stays in the memory of every server, with its labels.
const DELETED_MAX: usize = 10_000;
/// The time between two decisions: that between two heartbeats of a node.
const LOOK_TICKS: u64 = ticks(Duration::from_millis(500));
/// How long freed space takes to show in heartbeats, and at the primaries of the groups.
const SETTLE_TICKS: u64 = ticks(Duration::from_secs(3));
/// How long a purge delays further ones if its set is blocked. By then the other groups should have freed their share.
const BLOCKED_TICKS: u64 = ticks(Duration::from_secs(60));
/// The clock is recorded after 1 % of the shortest retention that is left, within these bounds.
const RECORD_MS: (u64, u64) = (1_000, 10_000);
/// The most volumes in one command, each with its event.
const PURGED_AT_ONCE: usize = 64;
/// The most volumes in one answer.
const LISTED_MAX: usize = 1000;

/// Why the leader purges a volume.
#[derive(Clone, Copy, Debug)]
enum Cause {
    Expired,
    PoolFull,
    TooMany,
}

/// The purges whose space has not shown yet.
#[derive(Debug)]
struct Freeing {
    volumes: BTreeSet<VolumeId>,
    /// The tick from which heartbeats show all of their space, unless one is still being removed.
    until: u64,
    /// The tick at which the wait began.
    since: u64,
}

/// What the leader knows about the space that purges can free in one pool.
#[derive(Debug, Default)]
struct PoolRoom {
    freeing: Option<Freeing>,
    /// Whether the pool was short of space at the last decision.
    is_short: bool,
    /// Whether it was, and a deleted volume held data.
    was_purging: bool,
    /// Whether a deleted volume held data at the last decision.
    holds_data: bool,
}

/// The leader's in-memory state of the deleted volumes.
#[derive(Debug, Default)]
pub(crate) struct Retention {
    /// The retention clock and the tick at which this server became leader.
    began: Option<(u64, u64)>,
    pools: BTreeMap<PoolId, PoolRoom>,
    /// The deleted volumes at the last decision. Further ones may hold data.
    examined: usize,
    /// The events of the command in flight.
    unlogged: Vec<ClusterEvent>,
}

impl Retention {
    /// Starts when this server becomes leader. Its predecessor may have purged volumes for writers that still wait.
    pub(crate) fn begin(&mut self, cx: &ClusterContext<'_>) {
        let machine = &cx.replica.machine;
        let began = Some((machine.deleted.retention().clock_ms, cx.clock.ticks()));
        *self = Self { began, ..Self::default() };
        for row in machine.deleted.rows().values() {
            self.pools.entry(row.entry.record.pool()).or_default().holds_data = true;
        }
        for pool in machine.pools_with_groups() {
            self.pools.entry(pool).or_default().await_purges(cx, pool);
        }
    }

    /// The reading of the retention clock.
    pub(crate) fn clock_ms(&self, cx: &ClusterContext<'_>) -> u64 {
        let counted = |(clock_ms, tick)| clock_ms + (cx.clock.ticks() - tick) * TICK.as_millis() as u64;
        self.began.map_or(cx.replica.machine.deleted.retention().clock_ms, counted)
    }

    /// Whether a writer to a full disk of this node should wait for space. The answer holds for all its disks, so it is
    /// no if one of its pools is short of space that no purge can free: that pool's writers would wait for ever.
    pub(crate) fn is_reclaimable(&self, machine: &Cluster, node: NodeId) -> bool {
        let rooms = || machine.pools_of(node).into_iter().filter_map(|pool| self.pools.get(&pool.id()?));
        machine.deleted.rows().len() > self.examined
            || (rooms().any(PoolRoom::can_free) && rooms().all(|room| room.can_free() || !room.is_short))
    }

    /// The deleted volumes with ids above `after`.
    pub(crate) fn page(&self, cx: &ClusterContext<'_>, after: VolumeId) -> DeletedPage {
        let machine = &cx.replica.machine;
        let clock_ms = self.clock_ms(cx);
        let describe = |(id, row): (&VolumeId, &DeletedRow)| {
            let (bytes, inodes) = cx.used(*id);
            let record = row.entry.record.clone();
            let seconds_left = row.left_ms(clock_ms).div_ceil(1000);
            DeletedVolume { record, order: row.order.0, at: row.at, seconds_left, bytes, inodes }
        };
        let later = machine.deleted.rows().range(after..).filter(|(id, _)| **id > after);
        DeletedPage {
            retention_seconds: if machine.level().has(Feature::RetainedVolumes) {
                machine.deleted.retention().seconds
            } else {
                0
            },
            volumes: later.take(LISTED_MAX).map(describe).collect(),
        }
    }

    /// The next command, if one is due. Called at each tick at which none is in flight.
    pub(crate) fn tick(&mut self, cx: &ClusterContext<'_>, heard: &BTreeMap<NodeId, Heard>) -> Option<ClusterCommand> {
        let command = cx.clock.ticks().is_multiple_of(LOOK_TICKS).then(|| self.decide(cx, heard))??;
        if let ClusterCommand::PurgeVolumes { volumes } = &command {
            self.unlogged = volumes.iter().map(|purge| purge.event.clone()).collect();
        }
        Some(command)
    }

    /// Logs the purges that the last command has made.
    pub(crate) fn log_purges(&mut self, cx: &mut ClusterContext<'_>) {
        let recorded = self.unlogged.drain(..).filter(|event| cx.replica.machine.events.has(event.id));
        cx.out.extend(recorded.map(|event| Effect::Report(Report::Event(Box::new(event)))));
    }

    fn decide(&mut self, cx: &ClusterContext<'_>, heard: &BTreeMap<NodeId, Heard>) -> Option<ClusterCommand> {
        let machine = &cx.replica.machine;
        let clock_ms = self.clock_ms(cx);
        let rows = machine.deleted.rows();
        let pools = machine.pools_with_groups();
        self.pools.retain(|pool, _| pools.contains(pool));
        for pool in pools {
            let room = self.pools.entry(pool).or_default();
            room.follow_purges(cx, heard);
            let copies = machine.moves.all().map(|(_, row)| row.copy);
            room.await_volumes(cx, copies.filter(|copy| SetId::of(*copy).pool() == pool).collect());
            room.holds_data = deleted_in(machine, pool).any(|row| held_bytes(cx, row) > 0);
        }
        self.examined = rows.len();
        let expired = purgeable(machine).filter(|row| row.left_ms(clock_ms) == 0);
        let purge = |rows: Vec<&DeletedRow>, cause| {
            let volumes: Vec<Purge> = rows.into_iter().take(PURGED_AT_ONCE).map(|row| purge(cx, row, cause)).collect();
            (!volumes.is_empty()).then_some(ClusterCommand::PurgeVolumes { volumes })
        };
        if let Some(command) = purge(expired.collect(), Cause::Expired) {
            // Their space may end a shortage, without an early purge.
            for (pool, room) in &mut self.pools {
                if room.freeing.is_none() && shortfall(machine, heard, *pool) > 0 {
                    let volumes = deleted_in(machine, *pool).filter(|row| row.left_ms(clock_ms) == 0);
                    room.await_volumes(cx, volumes.map(|row| row.entry.record.id).collect());
                }
            }
            return Some(command);
        }
        let is_any_free = self.pools.values().any(PoolRoom::can_free);
        let for_space = self.pools.iter_mut().flat_map(|(pool, room)| {
            let missing = if is_any_free { shortfall(machine, heard, *pool) } else { 0 };
            room.for_space(cx, *pool, missing)
        });
        let early = purge(for_space.collect(), Cause::PoolFull).or_else(|| purge(surplus(cx), Cause::TooMany));
        early.or_else(|| {
            let shortest = rows.values().map(|row| row.left_ms(clock_ms)).filter(|left_ms| *left_ms > 0).min()?;
            let unrecorded = clock_ms.saturating_sub(machine.deleted.retention().clock_ms);
            let is_due = unrecorded >= (shortest / 100).clamp(RECORD_MS.0, RECORD_MS.1);
            is_due.then_some(ClusterCommand::AdvanceRetention { clock_ms })
        })
    }
}

impl PoolRoom {
    fn can_free(&self) -> bool {
        self.holds_data || self.freeing.is_some()
    }

    /// The oldest volumes whose data should end a shortage of so many bytes.
    fn for_space<'a>(&mut self, cx: &'a ClusterContext<'_>, pool: PoolId, shortfall: u64) -> Vec<&'a DeletedRow> {
        self.is_short = shortfall > 0;
        let mut missing = if self.holds_data { shortfall } else { 0 };
        // Volumes that are being removed when a shortage begins may end it. Later ones do not delay the purge, because
        // short-lived volumes could do that for ever.
        if !std::mem::replace(&mut self.was_purging, missing > 0) && missing > 0 {
            self.await_purges(cx, pool);
        }
        if missing == 0 || self.freeing.is_some() {
            return Vec::new();
        }
        let mut oldest: Vec<&DeletedRow> = deleted_in(&cx.replica.machine, pool).collect();
        // A retired volume's data exists a second time, but only for a backup that knows of the move.
        oldest.sort_by_cached_key(|row| match retired::backups(&cx.replica.machine, row) {
            Some(Backups::Taken) => (0, row.order),
            None => (1, row.order),
            Some(Backups::Unknown | Backups::Awaited) => (2, row.order),
        });
        oldest.retain(|row| {
            let bytes = held_bytes(cx, row);
            let is_needed = missing > 0 && bytes > 0;
            missing = missing.saturating_sub(bytes);
            is_needed
        });
        self.await_volumes(cx, oldest.iter().map(|row| row.entry.record.id).collect());
        oldest
    }

    /// Waits for the volumes that are being removed now.
    fn await_purges(&mut self, cx: &ClusterContext<'_>, pool: PoolId) {
        let deleting = cx.replica.machine.volumes.deleting().filter(|row| row.record.pool() == pool);
        self.await_volumes(cx, deleting.map(|row| row.record.id).collect());
    }

    fn await_volumes(&mut self, cx: &ClusterContext<'_>, mut volumes: BTreeSet<VolumeId>) {
        if !volumes.is_empty() {
            let earlier = self.freeing.take().into_iter().flat_map(|freeing| freeing.volumes);
            volumes.extend(earlier.filter(|id| cx.replica.machine.volumes.contains_key(id)));
            let since = cx.clock.ticks();
            self.freeing = Some(Freeing { volumes, until: since + SETTLE_TICKS, since });
        }
    }

    fn follow_purges(&mut self, cx: &ClusterContext<'_>, heard: &BTreeMap<NodeId, Heard>) {
        let machine = &cx.replica.machine;
        let tick = cx.clock.ticks();
        let Some(Freeing { volumes, until, since }) = &mut self.freeing else { return };
        let deleting = volumes.iter().filter_map(|id| machine.volumes.get(id)).filter(|row| row.deleting);
        // A shard without a leader frees nothing, and must not keep the others from freeing space.
        let is_led =
            |shard| !machine.is_sharded() || tick < *since + BLOCKED_TICKS || cx.shards.leader(shard).is_some();
        let deleting = deleting.filter(|row| is_led(row.record.id.shard()));
        let sets: BTreeSet<SetId> = deleting.map(|row| SetId::of(row.record.family())).collect();
        let is_recent = tick < *since + BLOCKED_TICKS;
        if sets.into_iter().any(|set| is_recent || set == SetId::DEFAULT || !is_blocked(machine, heard, set)) {
            *until = tick + SETTLE_TICKS;
        }
        self.freeing.take_if(|freeing| tick >= freeing.until);
    }
}

/// An estimate of what a purge frees: the volume's files, or the largest of the snapshots that go with it.
fn held_bytes(cx: &ClusterContext<'_>, row: &DeletedRow) -> u64 {
    let volume = row.entry.record.id;
    let hidden = retired::hidden_snapshots(&cx.replica.machine, volume);
    hidden.iter().map(|row| row.snapshot.bytes).fold(cx.used(volume).0, u64::max)
}

fn deleted_in(machine: &Cluster, pool: PoolId) -> impl Iterator<Item = &DeletedRow> {
    purgeable(machine).filter(move |row| row.entry.record.pool() == pool)
}

/// Whether a group of a set takes no writes, so that no purge in that set can end.
pub(crate) fn is_blocked(machine: &Cluster, heard: &BTreeMap<NodeId, Heard>, set: SetId) -> bool {
    machine.groups.in_set(set).any(|(group, row)| {
        let primary = row.view.primary;
        row.view.in_sync.len() < quorum::members_needed(group, machine.min_in_sync(group), row.kept().len())
            || machine.nodes.get(&primary.node).is_none_or(|node| !node.record.alive)
            || heard.get(&primary.node).is_some_and(|node| node.usable(primary.disk) != Some(primary.incarnation))
    })
}

/// The volumes beyond the limit: the oldest of those that never had a file, and then of the others.
fn surplus<'a>(cx: &'a ClusterContext<'_>) -> Vec<&'a DeletedRow> {
    let rows = cx.replica.machine.deleted.rows();
    if rows.len() <= DELETED_MAX {
        return Vec::new();
    }
    let mut first: Vec<&DeletedRow> = purgeable(&cx.replica.machine).collect();
    first.sort_by_cached_key(|row| {
        (cx.shards.used(row.entry.record.id).is_none_or(|(_, inodes)| inodes > 1), row.order)
    });
    first.truncate(rows.len() - DELETED_MAX);
    first
}

fn purge(cx: &ClusterContext<'_>, row: &DeletedRow, cause: Cause) -> Purge {
    let volume = row.entry.record.id;
    let subject = volume_subject(&row.entry.record.name);
    let early = |cause: String| ("volume_purged_early", Severity::Warning, " before its retention ended", cause);
    let (code, severity, when, cause) = match cause {
        Cause::Expired => ("volume_purged", Severity::Notice, "", "its retention has ended".into()),
        Cause::PoolFull => early("the pool needs its space".into()),
        Cause::TooMany => early(format!("the cluster keeps at most {DELETED_MAX} deleted volumes")),
    };
    let bytes = readable::bytes(cx.used(volume).0);
    let event = ClusterEvent {
        // A deletion is purged once.
        id: prng::mix(prng::mix(row.order.0) ^ volume.0),
        at: cx.clock.stamp(),
        code: code.into(),
        message: format!("deleted {subject} (id {}, {bytes}) was purged{when}", volume.0),
        subject,
        phase: Phase::Once,
        severity,
        cause,
        actor: Actor { role: "metadata".into(), name: Some(cx.config.id.0.to_string()) },
        extensions: Extensions::default(),
    };
    Purge { volume, order: row.order, event }
}
