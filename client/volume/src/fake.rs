//! An in-memory cluster for tests of this crate and of the plugins. It checks names and labels as the metadata service
//! does, and can disconnect at any request, before or after the request takes effect.

use crate::cluster::{Cluster, Refusal};
use holdfast_types::{
    ClusterId, GroupRange, InstanceGeneration, MapVersion, PoolId, SessionId, SetId, ShardId, SnapshotNumber,
    Timestamp, VolumeId,
};
use holdfast_wire::admin::{ClusterStatus, RebuildStatus, SessionState, SessionStatus};
use holdfast_wire::credential::Publication;
use holdfast_wire::health::{CLUSTER, Finding, GROUPS_BLOCKED, Health, Severity};
use holdfast_wire::lineage::{self, SNAPSHOT_LABEL, VOLUME_LABEL};
use holdfast_wire::open::OpenPolicy;
use holdfast_wire::places::FormerPlaces;
use holdfast_wire::pools::{Placement, PoolStatus, Pools};
use holdfast_wire::snapshot::{NewGroup, NewSnapshot, Snapshot};
use holdfast_wire::volume::{Labels, Limits, VolumeFacts, VolumeRecord, check_labels, check_volume_name};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The bytes in the files of every snapshot.
const SNAPSHOT_BYTES: u64 = 10;

/// When the fake cluster stops answering requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cut {
    /// The number of requests that are still answered.
    pub after: u32,
    /// Whether the next request takes effect although its answer is lost.
    pub takes_effect: bool,
}

#[derive(Debug, Default)]
struct State {
    volumes: BTreeMap<String, VolumeFacts>,
    snapshots: BTreeMap<VolumeId, Snapshot>,
    newest: u64,
    sessions: Vec<SessionStatus>,
    least: BTreeMap<(VolumeId, String), u64>,
    publications: BTreeMap<(VolumeId, String), Publication>,
    groups_waiting: u32,
    asked: u32,
    cut: Option<Cut>,
    moving: Option<Moving>,
}

/// A move that ends after some more requests. It carries only the generations that were raised before the last change of
/// the volume's labels, which is all that the metadata service guarantees.
#[derive(Debug)]
struct Moving {
    name: String,
    requests_left: u32,
    labels_version: u64,
    least: BTreeMap<(VolumeId, String), u64>,
}

/// The cluster. Clones share its state.
#[derive(Clone, Debug, Default)]
pub struct FakeCluster(Arc<Mutex<State>>);

impl FakeCluster {
    /// Sets the disconnection point, counted from now; `None` reconnects. Returns the number of requests since the last
    /// call.
    pub fn cut(&self, cut: Option<Cut>) -> u32 {
        let mut state = self.0.lock();
        state.cut = cut;
        std::mem::take(&mut state.asked)
    }

    /// Moves a volume and its snapshots just before the request that follows this many others.
    pub fn move_after(&self, requests: u32, name: &str) {
        let mut state = self.0.lock();
        let labels_version = state.volumes[name].labels_version;
        let least = state.least.clone();
        state.moving = Some(Moving { name: name.into(), requests_left: requests, labels_version, least });
    }

    /// Sets the number of groups that wait for replicas.
    pub fn set_waiting(&self, groups: u32) {
        self.0.lock().groups_waiting = groups;
    }

    /// Mounts a volume as a mount process would.
    ///
    /// # Errors
    /// When there is no such volume, or the instance has already reached a higher generation.
    pub fn open(&self, volume: &str, instance: &str, generation: u64) -> Result<SessionId, String> {
        let mut state = self.0.lock();
        let volume = state.volumes.get(volume).ok_or("no such volume")?.record.id;
        state.raise(volume, instance, generation)?;
        state.newest += 1;
        let id = SessionId(state.newest);
        state.sessions.push(SessionStatus {
            id,
            volume,
            host: "host".into(),
            pid: std::process::id(),
            mount_point: "/mnt".into(),
            instance: instance.into(),
            instance_generation: InstanceGeneration(generation),
            state: SessionState::Attached { holds_volume: true },
            since: Timestamp::default(),
        });
        Ok(id)
    }

    /// Whether a session may still change something.
    pub fn is_open(&self, session: SessionId) -> bool {
        self.0.lock().sessions.iter().any(|known| known.id == session)
    }

    /// Marks a session as silent, as if its client had stopped renewing it.
    pub fn silence(&self, session: SessionId) {
        for known in self.0.lock().sessions.iter_mut().filter(|known| known.id == session) {
            known.state = SessionState::Silent { since: Timestamp::default() };
        }
    }

    /// Closes a session, as an unmount does.
    pub fn close(&self, session: SessionId) {
        self.0.lock().sessions.retain(|known| known.id != session);
    }

    /// The nodes that have a publication, with its generation.
    pub fn published(&self) -> Vec<(String, u64)> {
        self.0.lock().publications.iter().map(|((_, node), given)| (node.clone(), given.generation.0)).collect()
    }

    /// The names of all volumes, including internal ones.
    pub fn names(&self) -> Vec<String> {
        self.0.lock().volumes.keys().cloned().collect()
    }

    /// All snapshots as `VOLUME@NAME`, including temporary ones.
    pub fn snapshot_names(&self) -> Vec<String> {
        self.0.lock().snapshots.values().map(Snapshot::full_name).collect()
    }

    async fn ask<T>(&self, act: impl FnOnce(&mut State) -> Result<T, Refusal>) -> Result<T, Refusal> {
        // Let other tasks run between requests, as with a real cluster.
        tokio::task::yield_now().await;
        let mut state = self.0.lock();
        state.asked += 1;
        state.advance_move();
        let asked = state.asked;
        let lost = Err(Refusal::Unavailable("cut off".into()));
        match state.cut {
            Some(Cut { after, takes_effect }) if asked > after => {
                if takes_effect && asked == after + 1 {
                    drop(act(&mut state));
                }
                lost
            }
            _ => act(&mut state),
        }
    }
}

impl State {
    fn take_snapshot(&mut self, volume: &str, name: &str, labels: &Labels) -> Result<Snapshot, Refusal> {
        let VolumeFacts { record, labels: of_volume, .. } = self.volume(volume)?.clone();
        let mut labels = lineage::inherit(labels, &of_volume);
        FormerPlaces::of(&of_volume).write(&mut labels);
        if self.snapshots.values().any(|other| other.volume == volume && other.name == name) {
            return Err(Refusal::Exists);
        }
        self.newest += 1;
        let snapshot = Snapshot {
            id: VolumeId(self.newest),
            source: record.id,
            volume: volume.into(),
            name: name.into(),
            family: record.family(),
            created: Timestamp::default(),
            bytes: SNAPSHOT_BYTES,
            inodes: 1,
            limits: record.limits(),
            open: record.open,
            labels,
        };
        self.snapshots.insert(snapshot.id, snapshot.clone());
        Ok(snapshot)
    }

    fn advance_move(&mut self) {
        let Some(mut moving) = self.moving.take() else { return };
        let Some(facts) = self.volumes.get_mut(&moving.name) else { return };
        if facts.labels_version != moving.labels_version {
            moving.labels_version = facts.labels_version;
            moving.least = self.least.clone();
        }
        if let Some(requests_left) = moving.requests_left.checked_sub(1) {
            self.moving = Some(Moving { requests_left, ..moving });
            return;
        }
        self.newest += 1;
        let new = VolumeId(self.newest);
        let mut places = FormerPlaces::of(&facts.labels);
        places.add(if facts.record.pool().0 == 0 { "default" } else { "hdd" }, facts.record.replicas().unwrap_or(3));
        places.write(&mut facts.labels);
        let old = std::mem::replace(&mut facts.record.id, new);
        facts.labels.entry(VOLUME_LABEL.into()).or_insert(old.0.to_string());
        let own = moving.least.into_iter().filter(|((volume, _), _)| *volume == old);
        self.least.extend(own.map(|((_, instance), least)| ((new, instance), least)));
        let (moved, others): (BTreeMap<_, _>, _) =
            std::mem::take(&mut self.snapshots).into_iter().partition(|(_, one)| one.source == old);
        self.snapshots = others;
        for (id, mut snapshot) in moved {
            self.newest += 1;
            snapshot.labels.entry(VOLUME_LABEL.into()).or_insert(old.0.to_string());
            places.write(&mut snapshot.labels);
            snapshot.labels.entry(SNAPSHOT_LABEL.into()).or_insert(id.0.to_string());
            self.snapshots.insert(
                VolumeId(self.newest),
                Snapshot { id: VolumeId(self.newest), source: new, family: new, ..snapshot },
            );
        }
    }

    fn raise(&mut self, volume: VolumeId, instance: &str, generation: u64) -> Result<(), String> {
        let least = self.least.entry((volume, instance.to_owned())).or_default();
        if generation < *least {
            return Err(format!("superseded by generation {least}"));
        }
        *least = generation;
        self.sessions.retain(|session| {
            let same = session.volume == volume && session.instance == instance;
            !same || session.instance_generation.0 >= generation
        });
        Ok(())
    }

    fn create(&mut self, name: &str, limits: Limits, open: OpenPolicy, labels: Labels) -> Result<(), Refusal> {
        check_volume_name(name).and_then(|()| check_labels(&labels)).map_err(Refusal::Invalid)?;
        if self.volumes.contains_key(name) {
            return Err(Refusal::Exists);
        }
        self.newest += 1;
        let record = VolumeRecord {
            id: VolumeId(self.newest),
            name: name.into(),
            groups: 1,
            placement_version: 1,
            snapshot: SnapshotNumber(0),
            origin: None,
            bytes_max: limits.bytes,
            inodes_max: limits.inodes,
            open,
            limits_version: 0,
            shard: ShardId::VOLUMES,
        };
        self.volumes.insert(name.into(), VolumeFacts { record, labels_version: 0, labels });
        Ok(())
    }

    fn volume(&mut self, name: &str) -> Result<&mut VolumeFacts, Refusal> {
        self.volumes.get_mut(name).ok_or(Refusal::NoVolume)
    }

    /// Returns the current state of the volume in `facts`. Compares ids, because the name may have been reused.
    fn seen(&mut self, facts: &VolumeFacts) -> Result<&mut VolumeFacts, Refusal> {
        self.volume(&facts.record.name)
            .and_then(|now| if now.record.id == facts.record.id { Ok(now) } else { Err(Refusal::NoVolume) })
    }
}

impl Cluster for FakeCluster {
    async fn create(&self, name: &str, limits: Limits, open: OpenPolicy, labels: Labels) -> Result<(), Refusal> {
        self.ask(|state| state.create(name, limits, open, labels)).await
    }

    async fn create_placed(
        &self,
        name: &str,
        limits: Limits,
        open: OpenPolicy,
        labels: Labels,
        placement: &Placement,
    ) -> Result<(), Refusal> {
        let pools = self.pools().await?;
        let pool = placement.named_pool().map_or(Some(PoolId::DEFAULT), |name| pools.named(name)?.id);
        let set = SetId::with(pool.expect("the tests name only these pools"), placement.replicas.unwrap_or(3), 3);
        self.ask(|state| {
            state.create(name, limits, open, labels)?;
            let record = &mut state.volume(name)?.record;
            record.id = GroupRange { set, groups: 1 }.volume(record.id, 1);
            Ok(())
        })
        .await
    }

    async fn pools(&self) -> Result<Pools, Refusal> {
        let pool = |(id, name): (u32, &str)| PoolStatus {
            name: name.into(),
            id: Some(PoolId(id)),
            disks: Vec::new(),
            nodes: 3,
            nodes_needed: 3,
            space: None,
        };
        self.ask(|_| Ok(Pools((0..).zip(["default", "hdd"]).map(pool).collect()))).await
    }

    async fn describe(&self, name: &str) -> Result<Option<VolumeFacts>, Refusal> {
        self.ask(|state| Ok(state.volumes.get(name).cloned())).await
    }

    async fn describe_after(&self, after: &str, limit: u32) -> Result<Vec<VolumeFacts>, Refusal> {
        let later = (std::ops::Bound::Excluded(after.to_owned()), std::ops::Bound::Unbounded);
        self.ask(|state| Ok(state.volumes.range(later).take(limit as usize).map(|(_, facts)| facts.clone()).collect()))
            .await
    }

    async fn label(&self, seen: &VolumeFacts, labels: Labels) -> Result<bool, Refusal> {
        self.ask(|state| {
            check_labels(&labels).map_err(Refusal::Invalid)?;
            let facts = state.seen(seen)?;
            if facts.labels_version != seen.labels_version {
                return Ok(false);
            }
            facts.labels_version += 1;
            facts.labels = labels;
            Ok(true)
        })
        .await
    }

    async fn set_open(&self, name: &str, open: OpenPolicy) -> Result<(), Refusal> {
        self.ask(|state| {
            state.volume(name)?.record.open = open;
            Ok(())
        })
        .await
    }

    async fn limit(&self, name: &str, limits: Limits) -> Result<(), Refusal> {
        self.ask(|state| {
            let facts = state.volume(name)?;
            facts.record.bytes_max = limits.bytes;
            facts.record.inodes_max = limits.inodes;
            Ok(())
        })
        .await
    }

    async fn delete(&self, seen: &VolumeFacts) -> Result<bool, Refusal> {
        self.ask(|state| {
            let id = seen.record.id;
            if state.seen(seen)?.labels_version != seen.labels_version {
                return Ok(false);
            }
            let sessions = state.sessions.iter().filter(|session| session.volume == id).count() as u32;
            if sessions > 0 {
                return Err(Refusal::Busy { sessions });
            }
            state.volumes.remove(&seen.record.name);
            Ok(true)
        })
        .await
    }

    async fn snapshot(&self, volume: &str, name: &str, labels: Labels) -> Result<Snapshot, Refusal> {
        NewSnapshot { volume: VolumeId(0), name: name.into(), labels: labels.clone(), nonce: 0 }
            .check()
            .map_err(Refusal::Invalid)?;
        self.ask(|state| state.take_snapshot(volume, name, &labels)).await
    }

    async fn snapshot_group(&self, volumes: &[String], name: &str, labels: Labels) -> Result<Vec<Snapshot>, Refusal> {
        self.ask(|state| {
            let ids =
                volumes.iter().map(|volume| Ok(state.volume(volume)?.record.id)).collect::<Result<_, Refusal>>()?;
            let new = NewGroup { volumes: ids, name: name.into(), labels, nonce: state.newest.into() };
            new.check().map_err(Refusal::Invalid)?;
            if state.snapshots.values().any(|other| volumes.contains(&other.volume) && other.name == name) {
                return Err(Refusal::Exists);
            }
            let labels = new.labelled().labels;
            volumes.iter().map(|volume| state.take_snapshot(volume, name, &labels)).collect()
        })
        .await
    }

    async fn snapshots(
        &self,
        volume: Option<&str>,
        name: Option<&str>,
        after: VolumeId,
    ) -> Result<Vec<Snapshot>, Refusal> {
        let is_wanted = |snapshot: &&Snapshot| {
            snapshot.id > after
                && volume.is_none_or(|volume| volume == snapshot.volume)
                && name.is_none_or(|name| name == snapshot.name)
        };
        // Short pages, so that tests cross their ends.
        self.ask(|state| Ok(state.snapshots.values().filter(is_wanted).take(2).cloned().collect())).await
    }

    async fn delete_snapshot(&self, snapshot: VolumeId) -> Result<(), Refusal> {
        self.ask(|state| {
            state.snapshots.remove(&snapshot);
            Ok(())
        })
        .await
    }

    async fn clone_volume(
        &self,
        snapshot: VolumeId,
        name: &str,
        limits: Limits,
        open: OpenPolicy,
        labels: Labels,
    ) -> Result<(), Refusal> {
        self.ask(|state| {
            state.snapshots.get(&snapshot).ok_or(Refusal::NoSnapshot)?;
            state.create(name, limits, open, labels)
        })
        .await
    }

    async fn publish(
        &self,
        volume: VolumeId,
        node: &str,
        publication: Option<Publication>,
        key: String,
        text: String,
    ) -> Result<(), Refusal> {
        self.ask(|state| {
            if publication.is_some() && state.volumes.values().all(|facts| facts.record.id != volume) {
                return Err(Refusal::NoVolume);
            }
            if state.volumes.values().any(|facts| facts.record.id == volume && facts.labels.get(&key) == Some(&text)) {
                match publication {
                    Some(publication) => state.publications.insert((volume, node.into()), publication),
                    None => state.publications.remove(&(volume, node.into())),
                };
            }
            Ok(())
        })
        .await
    }

    async fn has_credential(&self, _: &str) -> Result<bool, Refusal> {
        self.ask(|_| Ok(false)).await
    }

    async fn raise_generation(&self, volume: VolumeId, instance: &str, generation: u64) -> Result<(), Refusal> {
        self.ask(|state| {
            // Raising to a lower generation succeeds without effect.
            let _ = state.raise(volume, instance, generation);
            Ok(())
        })
        .await
    }

    async fn health(&self) -> Result<Health, Refusal> {
        self.ask(|state| {
            let blocked = (state.groups_waiting > 0).then(|| Finding {
                code: GROUPS_BLOCKED.into(),
                subject: CLUSTER.into(),
                severity: Severity::Unavailable,
                summary: format!("{} of 8 groups have too few copies", state.groups_waiting),
                effect: "Writes to them wait.".into(),
                action: String::new(),
                since: None,
            });
            Ok(Health { findings: Vec::from_iter(blocked), ..Health::default() })
        })
        .await
    }

    async fn status(&self) -> Result<ClusterStatus, Refusal> {
        self.ask(|state| {
            Ok(ClusterStatus {
                cluster: ClusterId(255),
                version: MapVersion(1),
                replicas: 3,
                groups_total: 8,
                groups_degraded: state.groups_waiting,
                groups_waiting: state.groups_waiting,
                degraded: Vec::new(),
                metadata: Vec::new(),
                storage: Vec::new(),
                storage_gone: Vec::new(),
                rebuild: RebuildStatus::default(),
                sessions: state.sessions.clone(),
            })
        })
        .await
    }
}
