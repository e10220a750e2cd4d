//! Decides when the leader purges deleted volumes.
//!
//! * A volume with files stays until its retention ends, or an administrator purges it. Neither a full pool nor other
//!   deletions shorten that, because they may be another tenant's doing.
//! * The leader continues the replicated retention clock with its own ticks, and records it now and then. An election
//!   or a restart loses the ticks since the last record, so it can only lengthen a retention.

use super::retired::purgeable;
use crate::api::{Effect, TICK, ticks};
use crate::cluster::context::ClusterContext;
use crate::command::{ClusterCommand, Purge};
use crate::report::Report;
use crate::tables::deleted::DeletedRow;
use holdfast_types::{VolumeId, prng, readable};
use holdfast_wire::deletion::{DeletedPage, DeletedVolume, UNRETAINED_LABEL};
use holdfast_wire::events::{Actor, ClusterEvent, Phase};
use holdfast_wire::extensions::Extensions;
use holdfast_wire::health::{Severity, volume_subject};
use holdfast_wire::metadata::MetadataError;
use std::time::Duration;

/// The most deleted volumes. Each stays in the memory of every server, with its labels.
const DELETED_MAX: usize = 10_000;
/// The time between two decisions. By eye: the shortest retention is a second.
const LOOK_TICKS: u64 = ticks(Duration::from_millis(500));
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
    TooMany,
}

/// The leader's in-memory state of the deleted volumes.
#[derive(Debug, Default)]
pub(crate) struct Retention {
    /// The retention clock and the tick at which this server became leader.
    began: Option<(u64, u64)>,
    /// The events of the command in flight.
    unlogged: Vec<ClusterEvent>,
}

impl Retention {
    /// Starts when this server becomes leader.
    pub(crate) fn begin(&mut self, cx: &ClusterContext<'_>) {
        let began = Some((cx.replica.machine.deleted.retention().clock_ms, cx.clock.ticks()));
        *self = Self { began, ..Self::default() };
    }

    /// The reading of the retention clock.
    pub(crate) fn clock_ms(&self, cx: &ClusterContext<'_>) -> u64 {
        let counted = |(clock_ms, tick)| clock_ms + (cx.clock.ticks() - tick) * TICK.as_millis() as u64;
        self.began.map_or(cx.replica.machine.deleted.retention().clock_ms, counted)
    }

    /// The command that deletes a volume. `seen` is as in the request.
    ///
    /// # Errors
    /// If the volume is to be kept, and the cluster has no room for another.
    pub(crate) fn delete(
        &self,
        cx: &ClusterContext<'_>,
        name: String,
        seen: Option<(VolumeId, u64)>,
    ) -> Result<ClusterCommand, MetadataError> {
        let machine = &cx.replica.machine;
        if let Some(entry) = machine.named(&name) {
            let found = (entry.record.id, entry.labels_version);
            if entry.labels.contains_key(UNRETAINED_LABEL) && seen.is_none_or(|seen| seen == found) {
                // The command must not reach another volume of this name, or this one with other labels.
                return Ok(ClusterCommand::DeleteVolume { name, seen: Some(found) });
            }
            let rows = machine.deleted.rows();
            let with_files = || rows.values().filter(|row| !is_empty(cx, row)).count();
            if machine.is_retained(entry) && rows.len() >= DELETED_MAX && with_files() >= DELETED_MAX {
                let reason = format!(
                    "the cluster already keeps {DELETED_MAX} deleted volumes, which is its limit; purge some with \
                     `holdfast volume purge`, or wait for their retention to end"
                );
                return Err(MetadataError::Invalid { reason });
            }
        }
        Ok(ClusterCommand::RetainVolume { name, seen, clock_ms: self.clock_ms(cx) })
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
            retention_seconds: machine.deleted.retention().seconds,
            volumes: later.take(LISTED_MAX).map(describe).collect(),
        }
    }

    /// The next command, if one is due. Called at each tick at which none is in flight.
    pub(crate) fn tick(&mut self, cx: &ClusterContext<'_>) -> Option<ClusterCommand> {
        let command = cx.clock.ticks().is_multiple_of(LOOK_TICKS).then(|| self.decide(cx))??;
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

    fn decide(&self, cx: &ClusterContext<'_>) -> Option<ClusterCommand> {
        let machine = &cx.replica.machine;
        let clock_ms = self.clock_ms(cx);
        let rows = machine.deleted.rows();
        let expired = purgeable(machine).filter(|row| row.left_ms(clock_ms) == 0);
        let purge = |rows: Vec<&DeletedRow>, cause| {
            let volumes: Vec<Purge> = rows.into_iter().take(PURGED_AT_ONCE).map(|row| purge(cx, row, cause)).collect();
            (!volumes.is_empty()).then_some(ClusterCommand::PurgeVolumes { volumes })
        };
        purge(expired.collect(), Cause::Expired).or_else(|| purge(surplus(cx), Cause::TooMany)).or_else(|| {
            let shortest = rows.values().map(|row| row.left_ms(clock_ms)).filter(|left_ms| *left_ms > 0).min()?;
            let unrecorded = clock_ms.saturating_sub(machine.deleted.retention().clock_ms);
            let is_due = unrecorded >= (shortest / 100).clamp(RECORD_MS.0, RECORD_MS.1);
            is_due.then_some(ClusterCommand::AdvanceRetention { clock_ms })
        })
    }
}

/// Whether a volume is known to have no file and no snapshot, so that its purge loses no data.
fn is_empty(cx: &ClusterContext<'_>, row: &DeletedRow) -> bool {
    let volume = row.entry.record.id;
    cx.shards.used(volume).is_some_and(|(_, inodes)| inodes <= 1)
        && cx.replica.machine.snapshots_of(volume).next().is_none()
}

/// The oldest empty volumes, as far as the limit is exceeded.
fn surplus<'a>(cx: &'a ClusterContext<'_>) -> Vec<&'a DeletedRow> {
    let excess = cx.replica.machine.deleted.rows().len().saturating_sub(DELETED_MAX);
    if excess == 0 {
        return Vec::new();
    }
    let mut empty: Vec<&DeletedRow> = purgeable(&cx.replica.machine).filter(|row| is_empty(cx, row)).collect();
    empty.sort_unstable_by_key(|row| row.order);
    empty.truncate(excess);
    empty
}

fn purge(cx: &ClusterContext<'_>, row: &DeletedRow, cause: Cause) -> Purge {
    let volume = row.entry.record.id;
    let subject = volume_subject(&row.entry.record.name);
    let (code, when, cause) = match cause {
        Cause::Expired => ("volume_purged", "", "its retention has ended".into()),
        Cause::TooMany => (
            "volume_purged_early",
            " before its retention ended",
            format!("it is empty, and the cluster keeps at most {DELETED_MAX} deleted volumes"),
        ),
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
        severity: Severity::Notice,
        cause,
        actor: Actor { role: "metadata".into(), name: Some(cx.config.id.0.to_string()) },
        extensions: Extensions::default(),
    };
    Purge { volume, order: row.order, event }
}
