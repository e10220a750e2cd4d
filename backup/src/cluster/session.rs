//! A session without a kernel above it, and the requests that go with one.

use crate::control::joined;
use crate::error::{Error, Result};
use holdfast_client::{
    Call, Client, ClientError, Cluster, ClusterFile, MountError, MountOptions, Notice, Notices, Reply, RequestError,
};
use holdfast_types::{InstanceGeneration, MapVersion, SessionId, VolumeId};
use holdfast_wire::map::{ClusterMap, MapUpdate};
use holdfast_wire::metadata::{ClientRecord, MetadataError, Request, Response};
use holdfast_wire::moves::BACKUP_MOUNT_POINT;
use holdfast_wire::namespace::Attributes;
use holdfast_wire::outside_writer::OutsideWriter;
use holdfast_wire::reply;
use holdfast_wire::volume::{VolumeFacts, VolumeRecord};
use std::time::Duration;
use tokio::task::JoinHandle;

/// How long a request waits for a leader.
pub const LEADER_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a call waits for the cluster. It rides out an election or a restart.
const CALL_TIMEOUT: Duration = Duration::from_mins(2);
/// How long a session that has nothing worth keeping may take to end. After that it is fenced.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The time between two looks at whether a fence is committed.
const FENCE_POLL: Duration = Duration::from_millis(500);
/// A backup needs each name once, soon after it has listed it, and a restore soon after it has created it.
const CACHED_NAMES: usize = 8192;
/// Several times what a client sends at once. A restore writes each byte once, so more would not speed it up.
const WRITE_BUFFER_BYTES: u64 = 64 << 20;

/// What `holdfast sessions` shows as the mount point.
pub const EXTRACT_MOUNT_POINT: &str = "(extract)";
const RESTORE_MOUNT_POINT: &str = "(restore)";
const FOLLOWER_MOUNT_POINT: &str = "(standby)";
const MOVER_MOUNT_POINT: &str = "(move)";

pub struct Session {
    pub client: Client,
    pub volume: VolumeRecord,
    pub root: Attributes,
    /// Ends with the session, and says whether all changes are durable.
    watcher: JoinHandle<Result<(), ClientError>>,
}

impl Session {
    /// Opens a session on a snapshot or, exclusively, on a volume. `id` guards against a reused name.
    pub async fn open(file: &ClusterFile, name: &str, id: VolumeId, read_only: bool) -> Result<Self> {
        let mount_point = if read_only { BACKUP_MOUNT_POINT } else { RESTORE_MOUNT_POINT }.into();
        Self::open_as(file, name, id, read_only, ClientRecord { mount_point, ..ClientRecord::default() }).await
    }

    /// Opens a snapshot to copy files out of it. Unlike a backup, that cannot go on after a move.
    pub async fn to_extract(file: &ClusterFile, name: &str, id: VolumeId) -> Result<Self> {
        let record = ClientRecord { mount_point: EXTRACT_MOUNT_POINT.into(), ..ClientRecord::default() };
        Self::open_as(file, name, id, true, record).await
    }

    /// Opens a volume or a snapshot for one attempt of an outside writer.
    pub async fn in_attempt(
        file: &ClusterFile,
        name: &str,
        id: VolumeId,
        read_only: bool,
        writer: OutsideWriter,
        attempt: u64,
    ) -> Result<Self> {
        let mount_point = match writer {
            OutsideWriter::Follower => FOLLOWER_MOUNT_POINT,
            OutsideWriter::Mover => MOVER_MOUNT_POINT,
        };
        let record = ClientRecord {
            mount_point: mount_point.into(),
            instance: writer.instance().into(),
            instance_generation: InstanceGeneration(attempt),
            ..ClientRecord::default()
        };
        Self::open_as(file, name, id, read_only, record).await
    }

    async fn open_as(
        file: &ClusterFile,
        name: &str,
        id: VolumeId,
        read_only: bool,
        record: ClientRecord,
    ) -> Result<Self> {
        let record = ClientRecord {
            host: std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().into(),
            pid: std::process::id(),
            exclusive: !read_only,
            ..record
        };
        let mut options = MountOptions::new(name, record);
        options.config.read_only = read_only;
        options.config.relatime = false;
        options.config.soft = Some(CALL_TIMEOUT);
        options.config.metadata_cache_entries = CACHED_NAMES;
        options.config.write_buffer_bytes = WRITE_BUFFER_BYTES;
        let connected = tokio::time::timeout(CALL_TIMEOUT, Client::connect(file, options)).await;
        let (client, notices) = connected.map_err(|_| MountError::Client(ClientError::TimedOut))??;
        let watcher = tokio::spawn(watch(client.clone(), notices));
        match client.ask(Call::Mount).await {
            Ok(Reply::Mounted { volume, root, .. }) if volume.id == id => Ok(Self { client, volume, root, watcher }),
            other => {
                client.call(Call::Unmount, drop);
                let reason = format!("{name:?} was replaced meanwhile; try again");
                Err(MountError::Client(other.err().unwrap_or(ClientError::Refused { reason })).into())
            }
        }
    }

    /// Ends the session. On success, every change that it has made is durable.
    pub async fn commit(mut self) -> Result<()> {
        let failed = |source: ClientError| Error::File { action: "write", path: "/".into(), source: source.into() };
        self.client.sync_all().await.map_err(failed)?;
        self.client.unmount().await.map_err(failed)?;
        joined((&mut self.watcher).await)?.map_err(failed)
    }

    /// Ends the session if that is quick.
    pub async fn close(self) {
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, self.client.unmount()).await;
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        // Once the last clone of the client is gone, the session is no longer renewed.
        self.watcher.abort();
    }
}

async fn watch(client: Client, mut notices: Notices) -> Result<(), ClientError> {
    let mut verdict = Ok(());
    while let Some(notice) = notices.recv().await {
        match notice {
            Notice::VolumeRecalled { event } => client.invalidated(event),
            Notice::WriteLost { error, .. } | Notice::ChangeLost { error, .. } => verdict = verdict.and(Err(error)),
            Notice::Dropped { .. } => verdict = verdict.and(Err(ClientError::Dropped)),
            Notice::SessionOver { unmounted: true, lost_bytes: 0, lost_changes: 0, .. } => return verdict,
            Notice::SessionOver { reason, .. } => return Err(ClientError::SessionOver { reason }),
            _ => {}
        }
    }
    Err(ClientError::Internal)
}

pub async fn ask<R: reply::Reply>(cluster: &Cluster, request: Request) -> Result<R, RequestError> {
    cluster.ask(request, LEADER_TIMEOUT).await
}

pub async fn describe(cluster: &Cluster, name: &str) -> Result<VolumeFacts, RequestError> {
    ask(cluster, Request::DescribeVolume { name: name.into() }).await
}

pub async fn ask_map(cluster: &Cluster) -> Result<ClusterMap, RequestError> {
    match ask(cluster, Request::GetMap { have: MapVersion(0), wait: false }).await? {
        Response::Map(MapUpdate::Full(map)) => Ok(std::sync::Arc::unwrap_or_clone(map)),
        other => Err(other.unexpected().into()),
    }
}

/// Sends a request that deletes a temporary volume or snapshot. Fences its sessions if they are in the way.
pub async fn delete(cluster: &Cluster, id: VolumeId, request: Request) -> Result<Response, RequestError> {
    match ask(cluster, request.clone()).await {
        Err(RequestError::Refused(MetadataError::Busy { .. })) => {
            let mut sessions = ask_map(cluster).await?.sessions;
            sessions.retain(|_, grant| grant.volume == id);
            for session in sessions.into_keys() {
                // The answer waits for the storage nodes, which may be dead. A deletion needs only the committed fence.
                tokio::select! {
                    fenced = ask::<Response>(cluster, Request::FenceSession { session }) => drop(fenced?),
                    ended = until_ended(cluster, session) => ended?,
                }
            }
            ask(cluster, request).await
        }
        answer => answer,
    }
}

async fn until_ended(cluster: &Cluster, session: SessionId) -> Result<(), RequestError> {
    loop {
        tokio::time::sleep(FENCE_POLL).await;
        if !ask_map(cluster).await?.sessions.contains_key(&session) {
            return Ok(());
        }
    }
}
