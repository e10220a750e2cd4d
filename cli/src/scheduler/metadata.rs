//! Stores a metadata backup in a repository, as the only file of a volume that no cluster has.

use anyhow::{Context, Result};
use holdfast_backup::{Control, Origin, Repository, temporary_directory};
use holdfast_client::{Cluster, ClusterFile};
use holdfast_types::{FileName, Timestamp, VolumeId};
use holdfast_wire::namespace::Labels;

/// The id and the name that stand for the metadata.
pub const VOLUME: VolumeId = VolumeId(0);
const NAME: &str = ".metadata";
const FILE: &str = "metadata.bak";

pub async fn back_up(
    repository: &Repository,
    file: &ClusterFile,
    cluster: &Cluster,
    taken: Timestamp,
    labels: &Labels,
    control: &Control,
) -> Result<()> {
    let directory = temporary_directory();
    let temporary = tempfile::tempfile_in(&directory).with_context(|| {
        format!("cannot write a temporary file in {directory:?}; give the metadata servers a directory in TMPDIR")
    })?;
    let bytes = crate::admin::write_metadata(file, cluster, &temporary).await?.bytes;
    let origin =
        Origin { cluster: file.cluster, volume: NAME.into(), source: VOLUME, taken, bytes, ..Origin::default() };
    repository.create_of_file(FileName::new(FILE.as_bytes())?, temporary, &origin, labels, control).await?;
    Ok(())
}
