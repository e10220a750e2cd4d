//! The ids that a volume and its snapshots had before their first [move](crate::moves). Backups and orchestrators know
//! them by those. From feature level 3, only the metadata service sets these labels.

use crate::snapshot::Snapshot;
use crate::volume::{Labels, VolumeFacts};
use holdfast_types::VolumeId;

/// The label with a volume's first id. Its snapshots have it too.
pub const VOLUME_LABEL: &str = "holdfast.io/first-volume-id";
/// The label with a snapshot's first id.
pub const SNAPSHOT_LABEL: &str = "holdfast.io/first-snapshot-id";

fn read(labels: &Labels, label: &str, present: VolumeId) -> VolumeId {
    labels.get(label).and_then(|text| text.parse().ok()).map_or(present, VolumeId)
}

/// The first id of the volume with these labels and this id.
pub fn first_volume_id(labels: &Labels, present: VolumeId) -> VolumeId {
    read(labels, VOLUME_LABEL, present)
}

/// A user's labels, with the lineage of the volume that has the labels `of` in place of any that the user gave.
pub fn inherit(given: &Labels, of: &Labels) -> Labels {
    let own = given.iter().filter(|(name, _)| ![VOLUME_LABEL, SNAPSHOT_LABEL].contains(&name.as_str()));
    own.chain(of.get_key_value(VOLUME_LABEL)).map(|(name, value)| (name.clone(), value.clone())).collect()
}

impl VolumeFacts {
    /// Its id before its first move.
    pub fn first_id(&self) -> VolumeId {
        first_volume_id(&self.labels, self.record.id)
    }
}

impl Snapshot {
    /// Its id before its first move.
    pub fn first_id(&self) -> VolumeId {
        read(&self.labels, SNAPSHOT_LABEL, self.id)
    }

    /// Its volume's id before that volume's first move.
    pub fn first_source(&self) -> VolumeId {
        first_volume_id(&self.labels, self.source)
    }
}
