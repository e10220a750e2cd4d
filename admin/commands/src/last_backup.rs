//! Keeps the time of a volume's newest unscheduled backup in one of its labels. The scheduler knows only its own.
//!
//! The time only rises. It stays if that backup is removed from its repository.

use crate::common::labelled_volumes;
use crate::schedule;
use anyhow::Result;
use holdfast_backup::Origin;
use holdfast_client::Cluster;
use holdfast_types::{Timestamp, VolumeId};
use holdfast_wire::volume::Labels;
use std::collections::BTreeMap;

/// Its value is when the backup's snapshot was taken, in seconds since 1970.
const LABEL: &str = "holdfast.io/backed-up";

/// Records a complete backup, unless its volume is deleted or has a newer one.
pub(crate) async fn record(cluster: &Cluster, origin: &Origin) -> Result<()> {
    let volumes = labelled_volumes(cluster).await?;
    let Some(mut facts) = volumes.into_iter().find(|facts| facts.first_id() == origin.source) else { return Ok(()) };
    while read(&facts.labels).is_none_or(|at| at.seconds < origin.taken.seconds) {
        let mut labels = facts.labels.clone();
        labels.insert(LABEL.into(), origin.taken.seconds.to_string());
        facts = schedule::relabel(cluster, &facts, labels).await?;
    }
    Ok(())
}

/// The recorded times of all volumes that have one.
pub async fn all(cluster: &Cluster) -> Result<BTreeMap<VolumeId, Timestamp>> {
    let volumes = labelled_volumes(cluster).await?;
    Ok(volumes.iter().filter_map(|facts| Some((facts.record.id, read(&facts.labels)?))).collect())
}

fn read(labels: &Labels) -> Option<Timestamp> {
    Some(Timestamp { seconds: labels.get(LABEL)?.parse().ok()?, nanos: 0 })
}
