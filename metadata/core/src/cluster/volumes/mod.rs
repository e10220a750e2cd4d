//! Shard 0's volume records: names, limits, and the labels set by management tools.
//!
//! The submodules index the records, look up rate limits, and record the data that an operator gives up.

pub(super) mod loss_table;
pub(super) mod losses;
mod rates;
pub(super) mod volume_table;

use super::deleted::retired;
use super::parameters::NewVolume;
use super::snapshots::branches;
use super::{Cluster, attempts, moves};
use crate::command::Purge;
use crate::error::{Applied, Fail};
use crate::machine::Context;
use crate::revisions::Revision;
use crate::tables::cluster::{self as rows, VolumeEntryRow};
use crate::txn::Txn;
use holdfast_types::{GroupRange, ShardId, SnapshotNumber, VolumeId};
use holdfast_wire::deletion::{INLINE_LABEL, NAME_LABEL};
use holdfast_wire::lineage;
use holdfast_wire::metadata::{MetadataError, Response};
use holdfast_wire::open::{OPEN_WAIT_MAX, OpenPolicy};
use holdfast_wire::outside_writer::OutsideWriter;
use holdfast_wire::volume::{Labels, Limits, VolumeFacts, VolumeRecord, check_labels, check_volume_name, labels_bytes};

/// Version of the placement function `GroupId::of`.
const PLACEMENT_VERSION: u32 = 1;
/// Maximum volumes in one answer.
const DESCRIBED_MAX: usize = 1000;
/// Approximate maximum label bytes in one answer, which bounds the message's size and its encoding time.
const DESCRIBED_BYTES: usize = 256 * 1024;

impl Cluster {
    /// The volume with this name, unless it is being deleted.
    pub(crate) fn volume_named(&self, name: &str) -> Option<&VolumeRecord> {
        self.named(name).map(|row| &row.record)
    }

    /// The volume with this id, also while it can be undeleted. A replica that lags may have missed the undeletion.
    pub(crate) fn volume_or_deleted(&self, id: VolumeId) -> Option<&VolumeRecord> {
        let deleted = || self.deleted.rows().get(&id).map(|row| &row.entry);
        self.volumes.get(&id).or_else(deleted).map(|entry| &entry.record)
    }

    pub(crate) fn named(&self, name: &str) -> Option<&VolumeEntryRow> {
        self.volumes.named(name)
    }

    /// A copy of the row with this name, to be changed. Refuses if there is no such volume.
    fn to_change(&self, name: &str) -> Applied<VolumeEntryRow> {
        self.named(name).cloned().ok_or_else(|| Fail::Refused(MetadataError::NoVolume { name: name.into() }))
    }

    /// A volume in use, by its name.
    pub(crate) fn described(&self, name: &str) -> Option<VolumeFacts> {
        self.named(name).map(VolumeEntryRow::facts)
    }

    /// The volumes whose names follow `after`, in order. Returns at least one if any exists.
    pub(crate) fn described_after(
        &self,
        after: &str,
        limit: u32,
        is_seen: impl Fn(VolumeId) -> bool,
    ) -> Vec<VolumeFacts> {
        let mut bytes = 0;
        (self.volumes.named_after(after))
            .filter(|row| is_seen(row.record.id))
            .take((limit as usize).clamp(1, DESCRIBED_MAX))
            .take_while(|row| {
                let fits = bytes < DESCRIBED_BYTES;
                bytes += labels_bytes(&row.labels);
                fits
            })
            .map(VolumeEntryRow::facts)
            .collect()
    }

    pub(super) fn create_volume(
        &mut self,
        txn: &mut Txn<'_>,
        new: NewVolume<'_>,
        range: GroupRange,
        shard: ShardId,
    ) -> Applied<Response> {
        let NewVolume { name, limits, open, labels } = new;
        sound(check_volume_name(name))?;
        sound(check_labels(labels))?;
        wait_is_sound(open)?;
        if self.settings.groups == 0 {
            let reason = "the pool is not formed yet: too few storage nodes have registered".into();
            return Err(Fail::Unkept(MetadataError::Unavailable { reason }));
        }
        if self.volume_named(name).is_some() {
            return Err(Fail::Refused(MetadataError::VolumeExists { name: name.into() }));
        }
        if self.families.with_full_name(name).is_some() {
            return Err(Fail::Refused(MetadataError::SnapshotExists { name: name.into() }));
        }
        self.settings.volume_newest = self.settings.volume_newest.next();
        let id = range.volume(shard.volume(self.settings.volume_newest), self.settings.groups);
        let record = self.new_record(id, name, limits, open);
        txn.put(rows::settings(), &self.settings);
        let labels = self.with_lineage(labels, &Labels::new());
        let row = VolumeEntryRow { record: record.clone(), deleting: false, labels_version: 0, labels };
        self.put_volume(txn, row);
        Ok(Response::Volume(record))
    }

    /// The labels to store for those that a user has given, on or for the volume that has the labels `of`.
    pub(super) fn with_lineage(&self, given: &Labels, of: &Labels) -> Labels {
        if Revision::Moves.holds_at(self.level()) { lineage::inherit(given, of) } else { given.clone() }
    }

    pub(super) fn new_record(&self, id: VolumeId, name: &str, limits: Limits, open: OpenPolicy) -> VolumeRecord {
        VolumeRecord {
            id,
            name: name.into(),
            groups: self.range_of(id).groups,
            placement_version: PLACEMENT_VERSION,
            snapshot: SnapshotNumber(0),
            origin: None,
            bytes_max: limits.bytes,
            inodes_max: limits.inodes,
            open,
            limits_version: 0,
            shard: id.shard(),
        }
    }

    pub(super) fn label_volume(
        &mut self,
        txn: &mut Txn<'_>,
        volume: VolumeId,
        version: u64,
        labels: &Labels,
    ) -> Applied<Response> {
        let (labels, _) = branches::split(self, labels);
        sound(check_labels(&labels))?;
        let row = self.volumes.get(&volume).filter(|row| !row.deleting).cloned();
        let mut row =
            row.ok_or_else(|| Fail::Refused(MetadataError::NoVolume { name: format!("of id {}", volume.0) }))?;
        if row.labels_version == version {
            row.labels_version += 1;
            let (_, history) = branches::split(self, &row.labels);
            row.labels = self.with_lineage(&labels, &row.labels);
            row.labels.extend(history);
            self.put_volume(txn, row.clone());
        }
        Ok(Response::VolumeFacts(vec![row.facts()]))
    }

    pub(super) fn set_open_policy(&mut self, txn: &mut Txn<'_>, name: &str, open: OpenPolicy) -> Applied<Response> {
        wait_is_sound(open)?;
        let mut row = self.to_change(name)?;
        if row.record.open != open {
            row.record.open = open;
            row.record.limits_version += 1;
            self.put_volume(txn, row.clone());
        }
        Ok(Response::Volume(row.record))
    }

    pub(super) fn limit_volume(&mut self, txn: &mut Txn<'_>, name: &str, limits: Limits) -> Applied<Response> {
        let mut row = self.to_change(name)?;
        if row.record.limits() != limits {
            row.record.bytes_max = limits.bytes;
            row.record.inodes_max = limits.inodes;
            row.record.limits_version += 1;
            self.put_volume(txn, row.clone());
        }
        Ok(Response::Volume(row.record))
    }

    /// Deletes a volume. With a reading of the retention clock, it keeps the data of any but an inline volume.
    pub(super) fn delete_volume(
        &mut self,
        txn: &mut Txn<'_>,
        context: &mut Context<'_>,
        name: &str,
        seen: Option<(VolumeId, u64)>,
        clock_ms: Option<u64>,
    ) -> Applied<Response> {
        // A volume that was recreated under the same name is not the one that the caller saw.
        let meant = |row: &&VolumeEntryRow| seen.is_none_or(|(id, _)| row.record.id == id);
        let Some(row) = self.named(name).filter(meant) else {
            return Err(Fail::Refused(MetadataError::NoVolume { name: name.into() }));
        };
        let id = row.record.id;
        if seen.is_some_and(|(_, version)| row.labels_version != version) {
            return Ok(Response::VolumeFacts(vec![row.facts()]));
        }
        let entry = row.clone();
        attempts::require_unclaimed(self, id, &[OutsideWriter::Mover])?;
        attempts::fence(self, txn, context, id, OutsideWriter::Follower);
        let sessions = self.live.of(id).count() as u32;
        if sessions > 0 {
            return Err(Fail::Refused(MetadataError::Busy { name: name.into(), sessions }));
        }
        moves::cancel(self, txn, context, id);
        self.retire_volume(txn, context, entry, clock_ms);
        Ok(Response::Done)
    }

    /// Takes a volume without sessions out of use.
    pub(super) fn retire_volume(
        &mut self,
        txn: &mut Txn<'_>,
        context: &Context<'_>,
        entry: VolumeEntryRow,
        clock_ms: Option<u64>,
    ) {
        match clock_ms.filter(|_| self.is_retained(&entry)) {
            Some(clock_ms) => self.keep_deleted(txn, context, entry, clock_ms, self.deleted.retention().seconds),
            None => self.put_volume(txn, VolumeEntryRow { deleting: true, ..entry }),
        }
    }

    /// Makes a volume without sessions a deleted one, for so many seconds from the reading `clock_ms` on.
    pub(super) fn keep_deleted(
        &mut self,
        txn: &mut Txn<'_>,
        context: &Context<'_>,
        entry: VolumeEntryRow,
        clock_ms: u64,
        seconds: u64,
    ) {
        self.volumes.remove(&entry.record.id);
        txn.remove(rows::volume(entry.record.id));
        self.deleted.keep(txn, context, entry, clock_ms, seconds);
    }

    /// Whether a volume would keep its data if it were deleted now.
    pub(crate) fn is_retained(&self, entry: &VolumeEntryRow) -> bool {
        Revision::RetainedVolumes.holds_at(self.level())
            && self.deleted.retention().seconds > 0
            && !entry.labels.contains_key(INLINE_LABEL)
    }

    pub(super) fn undelete_volume(&mut self, txn: &mut Txn<'_>, volume: VolumeId, name: &str) -> Applied<Response> {
        sound(check_volume_name(name))?;
        match self.volume_named(name) {
            Some(record) if record.id == volume => return Ok(Response::Volume(record.clone())),
            Some(_) => return Err(Fail::Refused(MetadataError::VolumeExists { name: name.into() })),
            None => {}
        }
        let Some(mut entry) = self.deleted.take(txn, volume) else {
            let reason = format!("volume {} is not among the deleted volumes: it was purged or undeleted", volume.0);
            return Err(Fail::Refused(MetadataError::Invalid { reason }));
        };
        if entry.record.name != name {
            entry.record.name = name.into();
            entry.labels.remove(NAME_LABEL);
        }
        // A delayed retry of the conditional deletion must not delete it again.
        entry.labels_version += 1;
        let record = entry.record.clone();
        self.put_volume(txn, entry);
        retired::revive(self, txn, volume);
        Ok(Response::Volume(record))
    }

    pub(super) fn purge_volume(&mut self, txn: &mut Txn<'_>, volume: VolumeId) -> Applied<Response> {
        if let Some(row) = self.volumes.get(&volume).filter(|row| !row.deleting) {
            let reason = format!("volume {:?} is not deleted; delete it first", row.record.name);
            return Err(Fail::Refused(MetadataError::Invalid { reason }));
        }
        if let Some(entry) = self.deleted.take(txn, volume) {
            self.put_volume(txn, VolumeEntryRow { deleting: true, ..entry });
        }
        Ok(Response::Done)
    }

    pub(super) fn purge_volumes(&mut self, txn: &mut Txn<'_>, purges: &[Purge]) -> Applied<Response> {
        for Purge { volume, order, event } in purges {
            if self.deleted.rows().get(volume).is_some_and(|row| row.order == *order) {
                self.purge_volume(txn, *volume)?;
                self.events.record(txn, std::slice::from_ref(event));
            }
        }
        Ok(Response::Done)
    }

    pub(super) fn put_volume(&mut self, txn: &mut Txn<'_>, row: VolumeEntryRow) {
        txn.put(rows::volume(row.record.id), &row);
        self.volumes.put(row);
    }
}

impl VolumeEntryRow {
    /// The volume as its callers see it.
    pub(super) fn facts(&self) -> VolumeFacts {
        VolumeFacts { record: self.record.clone(), labels_version: self.labels_version, labels: self.labels.clone() }
    }
}

/// Turns a failed validation by the wire crate into a refusal.
fn sound(checked: Result<(), String>) -> Applied<()> {
    checked.map_err(|reason| Fail::Refused(MetadataError::Invalid { reason }))
}

fn wait_is_sound(open: OpenPolicy) -> Applied<()> {
    if open.wait > OPEN_WAIT_MAX {
        let reason = format!("an open can wait at most {OPEN_WAIT_MAX} seconds, not {}", open.wait);
        return Err(Fail::Refused(MetadataError::Invalid { reason }));
    }
    Ok(())
}
