//! Stores a metadata backup in a repository, as the only file of a volume that no cluster has.

use anyhow::{Context, Result};
use holdfast_admin::backup::{FILE_NAME, VOLUME_NAME};
use holdfast_backup::{Control, Origin, Repository, Spool, branch_labels, temporary_directory};
use holdfast_client::{Cluster, ClusterFile};
use holdfast_types::{FileName, Timestamp, VolumeId};
use holdfast_wire::branches::{Branch, Branches, Cause, FIRST_BRANCH, Moment};
use holdfast_wire::volume::Labels;

/// The id that stands for the metadata.
pub const VOLUME: VolumeId = VolumeId(0);

pub async fn back_up(
    repository: &Repository,
    file: &ClusterFile,
    cluster: &Cluster,
    taken: Timestamp,
    labels: &Labels,
    control: &Control,
) -> Result<()> {
    let mut temporary = Spool::new().with_context(|| {
        let directory = temporary_directory();
        format!("cannot write a temporary file in {directory:?}; give the metadata servers a directory in TMPDIR")
    })?;
    let bytes = holdfast_admin::backup::write_metadata(file, cluster, &mut temporary).await?.bytes;
    let origin =
        Origin { cluster: file.cluster, volume: VOLUME_NAME.into(), source: VOLUME, taken, bytes, ..Origin::default() };
    let mut labels = labels.clone();
    labels.extend(branch_labels(last_restore(cluster).await?.as_ref()));
    repository.create_of_file(FileName::new(FILE_NAME.as_bytes())?, temporary, &origin, &labels, control).await?;
    Ok(())
}

/// The metadata's branch, which its last restore has started. If the operator has restored the wrong backup,
/// the schedule must not prune the right one.
async fn last_restore(cluster: &Cluster) -> Result<Option<Branch>> {
    if let Some(time) = holdfast_admin::common::ask_map(cluster).await?.breaks.restored {
        let id = (time.as_nanos() as u64).max(FIRST_BRANCH + 1);
        let began = Moment { serial: VOLUME, time };
        return Ok(Some(Branch { id, parent: FIRST_BRANCH, cause: Cause::MetadataRestore, began, intact_until: None }));
    }
    // Only the volumes record a restore that was made below feature level 4.
    let volumes = holdfast_admin::common::labelled_volumes(cluster).await?;
    let branches = volumes.iter().flat_map(|volume| Branches::of(&volume.labels).0);
    let last =
        branches.filter(|branch| branch.cause == Cause::MetadataRestore).max_by_key(|branch| branch.began.serial);
    Ok(last.map(|branch| Branch { parent: FIRST_BRANCH, intact_until: None, ..branch }))
}
