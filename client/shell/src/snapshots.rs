//! Takes, lists and deletes snapshots, and makes clones and rollbacks from them.

use crate::cluster::{Cluster, RequestError};
use holdfast_types::{ShardId, VolumeId, escape};
use holdfast_wire::family::Held;
use holdfast_wire::metadata::{MetadataError, Request, Response};
use holdfast_wire::open::OpenPolicy;
use holdfast_wire::reply::Reply;
use holdfast_wire::snapshot::{
    FLUSH_TIMEOUT, NewGroup, NewSnapshot, PAUSE_TIMEOUT, Snapshot, SnapshotRequest, check_members,
};
use holdfast_wire::volume::{Labels, Limits, VolumeFacts, VolumeRecord};
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

/// The longest pause between two requests for a survey's result.
const POLL_MAX: Duration = Duration::from_millis(250);

/// A cluster's snapshots. Every method fails with [`RequestError`].
#[derive(Clone, Copy)]
pub struct Snapshots<'a> {
    cluster: &'a Cluster,
    timeout: Duration,
}

impl<'a> Snapshots<'a> {
    /// `timeout` is how long each request waits for a leader.
    pub fn of(cluster: &'a Cluster, timeout: Duration) -> Self {
        Self { cluster, timeout }
    }

    /// Takes a snapshot. It may take the mounts' time to flush and pause longer than other requests.
    pub async fn create(self, volume: &str, name: &str, labels: Labels) -> Result<Snapshot, RequestError> {
        let new =
            NewSnapshot { volume: self.volume(volume).await?.record.id, name: name.into(), labels, nonce: nonce() };
        new.check().map_err(invalid)?;
        // The service would find that out only after it has paused the writers.
        if let Some(found) = self.find(volume, name).await? {
            return Err(RequestError::Refused(MetadataError::SnapshotExists { name: found.full_name() }));
        }
        Ok(self.take(SnapshotRequest::Create(new), 1).await?.remove(0))
    }

    /// Takes a snapshot of each volume at one instant, all or none, and returns them in the order of the volumes. No
    /// writer pauses for a group that the cluster would refuse as it is now.
    pub async fn create_group(
        self,
        volumes: &[String],
        name: &str,
        labels: Labels,
    ) -> Result<Vec<Snapshot>, RequestError> {
        check_members(volumes).map_err(invalid)?;
        let mut records = Vec::new();
        for volume in volumes {
            records.push(self.volume(volume).await?.record);
        }
        require_one_shard(&records)?;
        let volumes = records.iter().map(|record| record.id).collect();
        let new = NewGroup { volumes, name: name.into(), labels, nonce: nonce() };
        new.check().map_err(invalid)?;
        self.ask::<Response>(SnapshotRequest::CheckGroup(new.clone())).await?;
        self.take(SnapshotRequest::CreateGroup(new), records.len()).await
    }

    /// Sends a request for `count` snapshots, and allows for the mounts' time to flush and pause.
    async fn take(self, request: SnapshotRequest, count: usize) -> Result<Vec<Snapshot>, RequestError> {
        let patient = Self { timeout: self.timeout + FLUSH_TIMEOUT + PAUSE_TIMEOUT, ..self };
        match patient.ask(request).await? {
            Response::Snapshots(taken) if taken.len() == count => Ok(taken),
            other => Err(other.unexpected().into()),
        }
    }

    /// All snapshots, or those with a volume name, oldest first.
    pub async fn list(self, volume: Option<&str>) -> Result<Vec<Snapshot>, RequestError> {
        let mut all: Vec<Snapshot> = Vec::new();
        loop {
            let page = self.page(volume, None, all.last().map_or(VolumeId(0), |last| last.id)).await?;
            if page.is_empty() {
                return Ok(all);
            }
            all.extend(page);
        }
    }

    /// The next snapshots after an id that have these names. Empty only if there are no more.
    pub async fn page(
        self,
        volume: Option<&str>,
        name: Option<&str>,
        after: VolumeId,
    ) -> Result<Vec<Snapshot>, RequestError> {
        let volume = volume.map(str::to_owned);
        let name = name.map(str::to_owned);
        self.ask(SnapshotRequest::List { volume, name, after }).await
    }

    /// The snapshot `volume@name`, if it exists.
    pub async fn find(self, volume: &str, name: &str) -> Result<Option<Snapshot>, RequestError> {
        Ok(self.page(Some(volume), Some(name), VolumeId(0)).await?.pop())
    }

    /// Like [`Self::find`], but the snapshot must exist.
    pub async fn get(self, volume: &str, name: &str) -> Result<Snapshot, RequestError> {
        let missing = || RequestError::Refused(MetadataError::NoSnapshot { name: format!("{volume}@{name}") });
        self.find(volume, name).await?.ok_or_else(missing)
    }

    /// Deletes a snapshot, if it still exists. It must not be mounted.
    pub async fn delete(self, snapshot: VolumeId) -> Result<(), RequestError> {
        self.ask::<Response>(SnapshotRequest::Delete { snapshot }).await.map(drop)
    }

    /// Creates a volume with the contents of a snapshot.
    pub async fn clone_volume(
        self,
        snapshot: VolumeId,
        name: &str,
        limits: Limits,
        open: OpenPolicy,
        labels: Labels,
    ) -> Result<VolumeRecord, RequestError> {
        let request = SnapshotRequest::Clone { snapshot, name: name.into(), limits, open, labels, nonce: nonce() };
        self.ask(request).await
    }

    /// Gives a snapshot's volume its contents back. The volume must not be mounted.
    pub async fn roll_back(self, snapshot: &Snapshot) -> Result<(), RequestError> {
        // The volume may have been undeleted under another name.
        let all: Vec<VolumeRecord> = self.cluster.ask(Request::ListVolumes, self.timeout).await?;
        let current = all.into_iter().find(|record| record.id == snapshot.source);
        let labels_version =
            self.volume(current.as_ref().map_or(&snapshot.volume, |record| &record.name)).await?.labels_version;
        self.ask::<Response>(SnapshotRequest::Rollback { snapshot: snapshot.id, labels_version, nonce: nonce() })
            .await
            .map(drop)
    }

    /// Surveys the space that each member of a family alone holds. `None` if that takes longer than `patience`.
    pub async fn measure(self, family: VolumeId, patience: Duration) -> Result<Option<Held>, RequestError> {
        let started = tokio::time::Instant::now();
        let mut pause = Duration::from_millis(20);
        loop {
            let age_ms_max = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
            match self.ask(SnapshotRequest::Measure { family, age_ms_max }).await? {
                None if started.elapsed() < patience => tokio::time::sleep(pause).await,
                held => return Ok(held),
            }
            pause = (pause * 2).min(POLL_MAX);
        }
    }

    async fn volume(self, name: &str) -> Result<VolumeFacts, RequestError> {
        let request = Request::DescribeVolume { name: name.into() };
        self.cluster.ask(request, self.timeout).await
    }

    async fn ask<R: Reply>(self, request: SnapshotRequest) -> Result<R, RequestError> {
        self.cluster.ask(Request::Snapshot(Box::new(request)), self.timeout).await
    }
}

/// Refuses volumes of several shards, with the fewest moves that join them.
fn require_one_shard(volumes: &[VolumeRecord]) -> Result<(), RequestError> {
    let count = |shard: &ShardId| volumes.iter().filter(|volume| volume.shard == *shard).count();
    let Some(shard) = volumes.iter().rev().map(|volume| volume.shard).max_by_key(count) else { return Ok(()) };
    let moves: Vec<String> = volumes
        .iter()
        .filter(|volume| volume.shard != shard)
        .map(|volume| format!("`holdfast volume move --shard {} {}`", shard.0, escape::argument(&volume.name)))
        .collect();
    if moves.is_empty() {
        return Ok(());
    }
    let reason = format!("a group's volumes must be in one metadata shard. To join them, run {}", moves.join(" and "));
    Err(RequestError::Refused(MetadataError::SnapshotFailed { reason }))
}

fn invalid(reason: String) -> RequestError {
    RequestError::Refused(MetadataError::Invalid { reason })
}

pub(crate) fn nonce() -> u128 {
    let half = || u128::from(RandomState::new().hash_one(0));
    half() << 64 | half()
}
