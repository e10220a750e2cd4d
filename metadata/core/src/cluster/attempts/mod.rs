//! The fence around [outside writers](holdfast_wire::outside_writer): a standby's follower, and a volume's mover.
//!
//! Invariants:
//! * Only the current attempt mounts the volume that is being filled, or takes snapshots of it. No user rolls it back.
//! * An attempt that is over opens no session and adds no snapshot anywhere.
//! * The command that begins an attempt leaves no session of an earlier one.
//!
//! The submodules say what a move and a standby mean for the other users of their volumes.

pub(super) mod move_rules;
pub(crate) mod standby_rules;

use super::Cluster;
use crate::error::{Applied, Fail};
use crate::machine::Context;
use crate::revisions::Revision;
use crate::txn::Txn;
use holdfast_types::{SessionId, VolumeId};
use holdfast_wire::credential::CredentialId;
use holdfast_wire::metadata::{ClientRecord, MetadataError};
use holdfast_wire::moves::Activity;
use holdfast_wire::outside_writer::OutsideWriter;
use holdfast_wire::scheduler::CREDENTIAL;
use holdfast_wire::snapshot::Snapshot;

/// An outside writer's claim on a volume. A standby's row and a move's row each state one.
struct Claim {
    writer: OutsideWriter,
    /// The volume that users know: the standby, or the one that moves.
    volume: VolumeId,
    /// The volume that the writer fills: the standby, or the copy.
    filled: VolumeId,
    /// `None` between two attempts.
    attempt: Option<u64>,
    /// An attempt has begun, so the filled volume may be half written.
    has_begun: bool,
    /// A snapshot whose sessions all end with the attempt.
    inventory: Option<VolumeId>,
}

impl Claim {
    /// The claim that involves a volume. No volume is part of two.
    fn on(cluster: &Cluster, id: VolumeId) -> Option<Self> {
        if let Some(standby) = cluster.schedules.standbys().get(&id) {
            return Some(Self {
                writer: OutsideWriter::Follower,
                volume: id,
                filled: id,
                attempt: (standby.is_applying && !standby.is_stopped).then_some(standby.attempt),
                has_begun: standby.attempt > 0,
                inventory: standby.point.as_ref().map(|point| point.inventory.0),
            });
        }
        cluster.moves.involving(id).map(|(volume, row)| Self {
            writer: OutsideWriter::Mover,
            volume,
            filled: row.copy,
            attempt: (row.activity != Activity::Stopped).then_some(row.attempt),
            has_begun: true,
            inventory: None,
        })
    }

    /// Whether the writer mounts `id`, which is one of the claim's volumes or a snapshot of one.
    fn is_used(&self, id: VolumeId) -> bool {
        match self.writer {
            OutsideWriter::Follower => id == self.filled,
            OutsideWriter::Mover => id != self.volume,
        }
    }

    /// The answer to a user who wants the filled volume.
    fn refusal(&self, cluster: &Cluster) -> Fail {
        let name = cluster.volume_or_deleted(self.volume).map_or("", |record| &record.name);
        invalid(match self.writer {
            OutsideWriter::Follower => format!(
                "{name:?} is a standby, which only its follower writes. Mount it read-only, use the snapshot of its \
                 last point, or run: holdfast admin standby promote"
            ),
            OutsideWriter::Mover => format!(
                "this is the unfinished copy of volume {name:?}, which is being moved. Finish that with `holdfast \
                 volume move`, or give it up with --cancel"
            ),
        })
    }
}

/// Whether this is the current attempt of the writer that works on a volume.
pub(super) fn is_current(cluster: &Cluster, volume: VolumeId, writer: OutsideWriter, attempt: u64) -> bool {
    Claim::on(cluster, volume).is_some_and(|claim| claim.writer == writer && claim.attempt == Some(attempt))
}

/// The answer to a writer whose attempt is over.
pub(super) fn ended(writer: OutsideWriter) -> Fail {
    let reason = match writer {
        OutsideWriter::Follower => "the volume no longer follows its source, or is a standby with a later follower",
        OutsideWriter::Mover => "the move was cancelled, or another command has taken it over",
    };
    invalid(reason.into())
}

/// Checks a new session on a volume or a snapshot. Returns whether it is an outside writer's.
pub(super) fn admit(cluster: &Cluster, by: CredentialId, id: VolumeId, client: &ClientRecord) -> Applied<bool> {
    let owner = cluster.families.listed(id).map_or(id, |snapshot| snapshot.source);
    let claim = Claim::on(cluster, owner);
    let is_used_by = |writer| claim.as_ref().is_some_and(|claim| claim.writer == writer && claim.is_used(id));
    let writer = OutsideWriter::of(client).filter(|writer| match writer {
        OutsideWriter::Follower => cluster.credentials.named(CREDENTIAL).is_some_and(|(scheduler, _)| scheduler == by),
        OutsideWriter::Mover => Revision::StrictAttempts.holds_at(cluster.level()) || is_used_by(*writer),
    });
    if let Some(writer) = writer {
        let is_admitted = is_used_by(writer) && is_current(cluster, owner, writer, client.instance_generation.0);
        return if is_admitted { Ok(true) } else { Err(ended(writer)) };
    }
    match claim {
        Some(claim) if claim.filled == owner && claim.is_used(id) => Err(claim.refusal(cluster)),
        Some(_) | None => Ok(false),
    }
}

/// Refuses a snapshot of an attempt that is over, and one that could hold half of an attempt's work.
pub(super) fn may_take(cluster: &Cluster, snapshot: &Snapshot) -> Applied<()> {
    if let Some(writer) = outdated_taker(cluster, snapshot) {
        return Err(ended(writer));
    }
    let Some(claim) = filling(cluster, snapshot.source) else { return Ok(()) };
    match claim.writer.attempt_of(snapshot) {
        Some(attempt) if claim.attempt != Some(attempt) => Err(ended(claim.writer)),
        None if claim.has_begun => Err(claim.refusal(cluster)),
        Some(_) | None => Ok(()),
    }
}

/// The writer that took a snapshot, if that attempt is over.
pub(super) fn outdated_taker(cluster: &Cluster, snapshot: &Snapshot) -> Option<OutsideWriter> {
    OutsideWriter::ALL.into_iter().find(|writer| {
        let is_over = |attempt| !is_current(cluster, snapshot.source, *writer, attempt);
        Revision::confining(*writer).holds_at(cluster.level()) && writer.attempt_of(snapshot).is_some_and(is_over)
    })
}

/// Refuses to take over a volume that one of these writers fills.
pub(super) fn require_unclaimed(cluster: &Cluster, volume: VolumeId, writers: &[OutsideWriter]) -> Applied<()> {
    match filling(cluster, volume) {
        Some(claim) if writers.contains(&claim.writer) => Err(claim.refusal(cluster)),
        Some(_) | None => Ok(()),
    }
}

/// Fences the sessions of a volume's writer. Does nothing if the volume has no writer of that kind.
pub(super) fn fence(
    cluster: &mut Cluster,
    txn: &mut Txn<'_>,
    context: &mut Context<'_>,
    volume: VolumeId,
    writer: OutsideWriter,
) {
    let Some(claim) = Claim::on(cluster, volume).filter(|claim| claim.writer == writer) else { return };
    let snapshots = [claim.volume, claim.filled].into_iter().flat_map(|id| cluster.snapshots_of(id));
    let read = snapshots.map(|row| row.snapshot.id).filter(|id| claim.is_used(*id));
    let readers = read.flat_map(|id| cluster.live.of(id)).filter(|(_, row)| row.client.instance == writer.instance());
    let own = claim.inventory.into_iter().chain([claim.filled]).flat_map(|id| cluster.live.of(id));
    let sessions: Vec<SessionId> = readers.chain(own).map(|(session, _)| session).collect();
    cluster.fence(txn, context, &sessions);
}

fn filling(cluster: &Cluster, volume: VolumeId) -> Option<Claim> {
    Claim::on(cluster, volume).filter(|claim| claim.filled == volume)
}

pub(super) fn invalid(reason: String) -> Fail {
    Fail::Refused(MetadataError::Invalid { reason })
}
