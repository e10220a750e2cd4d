//! The controller's calls about snapshots, and the content sources of volumes.

use crate::params;
use crate::proto::volume_content_source::{SnapshotSource, Type, VolumeSource};
use crate::proto::{
    CreateSnapshotRequest, CreateSnapshotResponse, DeleteSnapshotRequest, DeleteSnapshotResponse, ListSnapshotsRequest,
    ListSnapshotsResponse, Snapshot, VolumeContentSource, list_snapshots_response,
};
use crate::status::status;
use holdfast_volume::{Clones, Cluster, Snapshots, Source, VolumeError, Volumes, snapshot_id, snapshot_size};
use std::collections::BTreeSet;
use std::time::Duration;
use tonic::Status;

/// The time between two sweeps of temporary snapshots: far longer than a clone needs one.
const SWEEP_PAUSE: Duration = Duration::from_mins(5);

pub(crate) fn snapshot(of: &holdfast_volume::Snapshot) -> Snapshot {
    Snapshot {
        size_bytes: i64::try_from(snapshot_size(of)).unwrap_or(i64::MAX),
        snapshot_id: snapshot_id(of),
        source_volume_id: of.volume.clone(),
        creation_time: Some(prost_types::Timestamp {
            seconds: of.created.seconds,
            nanos: i32::try_from(of.created.nanos).unwrap_or(0),
        }),
        ready_to_use: true,
        group_snapshot_id: of.group().map(|group| group.id.into()).unwrap_or_default(),
    }
}

/// Parses the content source of a new volume.
pub(crate) fn source(given: &VolumeContentSource) -> Result<Source, Status> {
    match &given.r#type {
        Some(Type::Snapshot(of)) => Ok(Source::Snapshot(params::required("snapshot_id", &of.snapshot_id)?.into())),
        Some(Type::Volume(of)) => Ok(Source::Volume(params::required("volume_id", &of.volume_id)?.into())),
        None => Err(Status::invalid_argument("volume_content_source names neither a snapshot nor a volume")),
    }
}

/// The inverse of [`source`].
pub(crate) fn content_source(source: Source) -> VolumeContentSource {
    let kind = match source {
        Source::Snapshot(snapshot_id) => Type::Snapshot(SnapshotSource { snapshot_id }),
        Source::Volume(volume_id) => Type::Volume(VolumeSource { volume_id }),
    };
    VolumeContentSource { r#type: Some(kind) }
}

pub(crate) async fn create<C: Cluster>(
    volumes: Volumes<C>,
    request: CreateSnapshotRequest,
) -> Result<CreateSnapshotResponse, Status> {
    let name = params::name(&request.name)?;
    let volume = params::required("source_volume_id", &request.source_volume_id)?;
    params::snapshot_parameters(&request.parameters)?;
    let taken = Snapshots::of(&volumes).take(volume, name).await.map_err(status)?;
    Ok(CreateSnapshotResponse { snapshot: Some(snapshot(&taken)) })
}

pub(crate) async fn delete<C: Cluster>(
    volumes: Volumes<C>,
    request: DeleteSnapshotRequest,
) -> Result<DeleteSnapshotResponse, Status> {
    let id = params::required("snapshot_id", &request.snapshot_id)?;
    Snapshots::of(&volumes).delete(id).await.map_err(status)?;
    Ok(DeleteSnapshotResponse {})
}

pub(crate) async fn list<C: Cluster>(
    volumes: Volumes<C>,
    request: ListSnapshotsRequest,
) -> Result<ListSnapshotsResponse, Status> {
    let (count, after) = params::page::<u64>(request.max_entries, &request.starting_token)?;
    let volume = Some(request.source_volume_id.as_str()).filter(|volume| !volume.is_empty());
    let entry = |snapshot| list_snapshots_response::Entry { snapshot: Some(snapshot) };
    if request.snapshot_id.is_empty() {
        let (found, has_more) = Snapshots::of(&volumes).list(volume, after, count).await.map_err(status)?;
        let next_token = params::token(found.last().filter(|_| has_more).map(|last| last.id.0));
        return Ok(ListSnapshotsResponse { entries: found.iter().map(snapshot).map(entry).collect(), next_token });
    }
    let found = match Snapshots::of(&volumes).find(&request.snapshot_id).await {
        Err(VolumeError::Foreign { .. }) => None,
        found => found.map_err(status)?,
    };
    let found = found.filter(|found| found.id.0 > after && volume.is_none_or(|volume| volume == found.volume));
    // The id may be `VOLUME@NAME`.
    let found = found.map(|found| entry(Snapshot { snapshot_id: request.snapshot_id.clone(), ..snapshot(&found) }));
    Ok(ListSnapshotsResponse { entries: found.into_iter().collect(), next_token: String::new() })
}

/// Deletes the temporary snapshots of abandoned clones. Never returns.
pub(crate) async fn sweep<C: Cluster>(volumes: Volumes<C>) {
    let mut seen = BTreeSet::new();
    loop {
        match Clones::of(&volumes).sweep(&seen).await {
            Ok(new) => seen = new,
            Err(error) => tracing::debug!(%error, "cannot look for abandoned temporary snapshots"),
        }
        tokio::time::sleep(SWEEP_PAUSE).await;
    }
}
