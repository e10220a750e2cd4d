//! Makes a cluster's servers match the chart's values, before Helm changes the StatefulSets.
//!
//! Invariants:
//! * A storage node is empty and removed before the hook lets Helm delete its pod.
//! * A claim is deleted only while its pod is still configured as the server to replace, never under the successor.
//! * If the values change no server, the hook succeeds without the cluster, so that an upgrade can repair a broken one.

use crate::authority;
use crate::claims;
use crate::directory::Directory;
use crate::plan::{Change, Servers, State, new_shard_pods};
use anyhow::{Context, Result, bail, ensure};
use holdfast_args::{HelmServers, ServerKind};
use holdfast_client::{Cluster, MetadataAddress};
use holdfast_kubernetes::hooks::Kubernetes;
use holdfast_rpc::{PeerIdentity, Role};
use holdfast_setup::pods::Pods;
use holdfast_setup::{layout, signing};
use holdfast_types::{NodeId, ServerId, ShardId};
use holdfast_wire::admin::{AdminAnswer, AdminRequest, ClusterStatus, ServerPlace, StoragePlace};
use holdfast_wire::metadata::Request;
use holdfast_wire::shards::NewServer;
use std::time::Duration;

/// How long the leader may take to answer, and one server.
const LEADER_TIMEOUT: Duration = Duration::from_secs(15);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Creates the cluster's Secrets, or changes the cluster.
pub async fn reconcile(kubernetes: &Kubernetes, wanted: &HelmServers) -> Result<()> {
    let Some(directory) = Directory::open(kubernetes, wanted).await? else { return Ok(()) };
    let metadata = directory.configured(ServerKind::Metadata)?;
    let storage = directory.configured(ServerKind::Storage)?;
    for (kind, pods, bytes) in
        [(ServerKind::Metadata, &metadata, wanted.metadata_size), (ServerKind::Storage, &storage, wanted.storage_size)]
    {
        let Some(bytes) = bytes else { continue };
        for ordinal in pods.keys() {
            claims::enlarge(kubernetes, &directory.pods().claim(kind, *ordinal), bytes).await?;
        }
    }
    // A StatefulSet must reach the highest ordinal, also if servers before it were removed by hand.
    let last = storage.keys().next_back().copied().unwrap_or_default();
    // Without the authority, an operator adds the metadata servers.
    let new_pods = match directory.has_authority() {
        true => new_shard_pods(&directory.shards()?, wanted.metadata.into(), wanted.shards)?,
        false => Vec::new(),
    };
    // First, because a new server does not run before the hook has ended, and would miss the rotation.
    authority::reconcile(&directory, wanted.rotations).await?;
    let is_unchanged = last == u64::from(wanted.storage)
        && new_pods.is_empty()
        && !metadata.values().any(|id| wanted.replace_metadata.contains(id))
        && !storage.values().any(|id| wanted.replace_storage.contains(id));
    let cluster = Cluster::connect(&directory.cluster_file()?)?;
    let release = Release { kubernetes, directory, cluster, wanted };
    let copies = match release.status().await {
        Ok(status) => status.replicas,
        Err(error) if is_unchanged => {
            println!("the cluster does not answer, but these values change no server: {error}");
            return Ok(());
        }
        Err(error) => return Err(error.context(format!("cannot change the servers ({last} storage nodes) now"))),
    };
    for old in &wanted.replace_metadata {
        release
            .apply(ServerKind::Metadata, release.replacement(release.metadata(ServerId(*old)).await?, *old).await?)
            .await?;
    }
    release.add_shards(new_pods, wanted.metadata.into()).await?;
    for old in &wanted.replace_storage {
        release.apply(ServerKind::Storage, release.replacement(release.storage().await?, *old).await?).await?;
    }
    release.apply(ServerKind::Storage, release.storage().await?.resize(wanted.storage.into(), copies.into())?).await
}

/// A running release.
struct Release<'a> {
    kubernetes: &'a Kubernetes,
    directory: Directory<'a>,
    cluster: Cluster,
    wanted: &'a HelmServers,
}

impl Release<'_> {
    async fn status(&self) -> Result<ClusterStatus> {
        Ok(holdfast_volume::Cluster::status(&self.cluster).await?)
    }

    async fn request(&self, request: Request) -> Result<()> {
        self.cluster.request(request, LEADER_TIMEOUT).await?;
        Ok(())
    }

    async fn place(&self, id: u64, place: StoragePlace) -> Result<()> {
        self.request(Request::PlaceStorage { node: NodeId(id), place }).await
    }

    /// The metadata servers, as they matter to the replacement of `old`.
    async fn metadata(&self, old: ServerId) -> Result<Servers> {
        let records = self.status().await?.metadata;
        let shards = self.cluster.shards(LEADER_TIMEOUT).await?;
        let configured = self.directory.configured(ServerKind::Metadata)?;
        let mut servers = Servers::new(ServerKind::Metadata, configured);
        for record in &records {
            let is_superseded =
                records.iter().any(|other| other.place == ServerPlace::Joining { replaces: Some(record.id) });
            let state = match record.place {
                ServerPlace::Gone => {
                    servers.gone.insert(record.id.0);
                    continue;
                }
                _ if is_superseded => State::Superseded,
                ServerPlace::Leaving => State::Leaving,
                ServerPlace::Voter | ServerPlace::Joining { .. } => {
                    match self.cluster.ask_server(record.id, AdminRequest::ServerStatus, PROBE_TIMEOUT).await {
                        Some(AdminAnswer::Server(status)) if status.halted.is_none() => State::Up,
                        _ => State::Down,
                    }
                }
            };
            if record.place != ServerPlace::Voter && shards.shard_of(record.id) == shards.shard_of(old) {
                servers.fragile = Some(format!("metadata server {} is still joining or leaving", record.id.0));
            }
            servers.members.extend(Pods::ordinal(&record.address).map(|ordinal| (record.id.0, (ordinal, state))));
        }
        Ok(servers)
    }

    async fn storage(&self) -> Result<Servers> {
        let status = self.status().await?;
        let members = status.storage.iter().filter_map(|node| {
            let state = match node.place {
                StoragePlace::Leaving { successor: Some(_) } => State::Superseded,
                StoragePlace::Leaving { successor: None } | StoragePlace::Gone => State::Leaving,
                _ if node.alive && node.disks.iter().any(|disk| !disk.failed) => State::Up,
                StoragePlace::In | StoragePlace::Draining => State::Down,
            };
            Some((node.id.0, (Pods::ordinal(&node.address)?, state)))
        });
        let waiting = status.groups_waiting;
        Ok(Servers {
            members: members.collect(),
            is_managed_by_hand: !self.directory.has_authority(),
            gone: status.storage_gone.iter().map(|id| id.0).collect(),
            fragile: (waiting > 0).then(|| format!("{waiting} groups have too few replicas, and may need its disk")),
            ..Servers::new(ServerKind::Storage, self.directory.configured(ServerKind::Storage)?)
        })
    }

    /// Plans the replacement of server `old`, given the state of its claim.
    async fn replacement(&self, mut servers: Servers, old: u64) -> Result<Option<Change>> {
        if let Some(&(ordinal, _)) = servers.members.get(&old) {
            let claim = self.directory.pods().claim(servers.kind, ordinal);
            let is_terminating = self.kubernetes.is_claim_terminating(&claim).await? == Some(true);
            servers.terminating.extend(is_terminating.then_some(ordinal));
        }
        servers.replace(old)
    }

    /// Fails if the chart has found that a new claim would be a Holdfast volume.
    fn check_new_disk(&self, kind: ServerKind) -> Result<()> {
        match if kind == ServerKind::Metadata { &self.wanted.no_new_metadata } else { &self.wanted.no_new_storage } {
            Some(reason) => bail!("{reason}. Change the servers in a later upgrade"),
            None => Ok(()),
        }
    }

    async fn apply(&self, kind: ServerKind, changes: impl IntoIterator<Item = Change>) -> Result<()> {
        for change in changes {
            ensure!(
                self.directory.has_authority() || matches!(change, Change::Remove { .. } | Change::Keep { .. }),
                "a new server needs the certificate authority's key from `holdfast init`; add it with \
                 `kubectl -n {} create secret generic {}-authority --from-file=cluster/ca`, or set the values \
                 to the servers that `holdfast status` shows",
                self.kubernetes.namespace(),
                self.wanted.release
            );
            if matches!(change, Change::Add { .. } | Change::Replace { .. }) {
                self.check_new_disk(kind)?;
            }
            match change {
                Change::Add { ordinal, id } => {
                    self.configure(kind, ordinal, id, None).await?;
                    self.directory.save().await?;
                    // A pod is left only if its former node was removed and Helm then did not scale down.
                    self.kubernetes.delete_pod(&self.directory.pods().name(kind, ordinal)).await?;
                }
                Change::Keep { id } => self.place(id, StoragePlace::In).await?,
                Change::Remove { id } => self.remove(id).await?,
                Change::Replace { ordinal, old, new } => self.replace(kind, ordinal, old, new).await?,
            }
        }
        Ok(())
    }

    /// Gives a pod the configuration and certificate of a new server, in the unpacked directory only. A metadata server
    /// joins the shard of the pod's former server, unless `new` describes it.
    async fn configure(&self, kind: ServerKind, ordinal: u64, id: u64, new: Option<NewServer>) -> Result<()> {
        let path = self.directory.path();
        let address = self.directory.pods().address(kind, ordinal);
        let mut file = self.directory.cluster_file()?;
        let former = self.directory.configured(kind)?.remove(&ordinal);
        if kind == ServerKind::Metadata {
            file.metadata.retain(|server| server.address != address);
            file.metadata.push(MetadataAddress { id, address: address.clone() });
            layout::rewrite(&path.join(layout::CLUSTER_FILE), &file.metadata)?;
        }
        if former != Some(id) {
            let who =
                PeerIdentity { role: if kind == ServerKind::Metadata { Role::Metadata } else { Role::Storage }, id };
            let issued = signing::obtain(&self.cluster, path, file.cluster, who).await?;
            if kind == ServerKind::Metadata {
                let shard = self.directory.shards()?.remove(&ordinal).unwrap_or(ShardId::VOLUMES);
                let new = new.unwrap_or(NewServer { server: ServerId(id), address, shard, founds: false });
                layout::add_metadata(path, &file, &new, &issued)?;
            } else {
                layout::add_storage(path, &file, id, &address, &[], &issued)?;
            }
            former.map_or(Ok(()), |former| layout::retire(path, kind.name(), former))?;
        }
        println!("pod {} is {kind} server {id}", self.directory.pods().name(kind, ordinal));
        Ok(())
    }

    /// Announces the servers of new shards, and configures their pods. They join once Helm has started those.
    async fn add_shards(&self, pods: Vec<(u64, ShardId)>, replicas: u64) -> Result<()> {
        for (ordinal, shard) in &pods {
            self.check_new_disk(ServerKind::Metadata)?;
            let address = self.directory.pods().address(ServerKind::Metadata, *ordinal);
            let founds = (ordinal - 1) % replicas == 0;
            let new = NewServer { server: ServerId(*ordinal), address, shard: *shard, founds };
            // The request comes first: a run that is interrupted before the Secret is saved repeats it.
            let added = self.request(new.clone().request(None)).await;
            added.with_context(|| format!("cannot add metadata shard {}", shard.0))?;
            self.configure(ServerKind::Metadata, *ordinal, *ordinal, Some(new)).await?;
        }
        if pods.is_empty() { Ok(()) } else { self.directory.save().await }
    }

    async fn remove(&self, id: u64) -> Result<()> {
        for poll in 0u32.. {
            let status = self.status().await?;
            let Some(node) = status.storage.iter().find(|node| node.id.0 == id) else { break };
            if poll == 0 {
                self.place(id, StoragePlace::Leaving { successor: None }).await?;
            } else if node.place == StoragePlace::In {
                bail!("storage node {id} is back in use: another command cancelled the drain");
            } else if poll.is_multiple_of(10) {
                println!("draining storage node {id}: {} groups remain", node.leaving_of);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        println!("storage node {id} is removed");
        layout::retire(self.directory.path(), "storage", id)?;
        self.directory.save().await
    }

    async fn replace(&self, kind: ServerKind, ordinal: u64, old: u64, new: u64) -> Result<()> {
        let pods = self.directory.pods();
        let claim = pods.claim(kind, ordinal);
        let is_resumed = self.directory.configured(kind)?.get(&ordinal) == Some(&new);
        // This may fail, and so comes before the step that cannot be undone.
        self.configure(kind, ordinal, new, None).await?;
        if !is_resumed {
            self.kubernetes.delete_claim(&claim).await?;
        }
        self.directory.save().await?;
        // The pod keeps the old claim from going. A pod that has a new claim may be the successor already.
        if !is_resumed || self.kubernetes.is_claim_terminating(&claim).await? != Some(false) {
            self.kubernetes.delete_pod(&pods.name(kind, ordinal)).await?;
        }
        if kind == ServerKind::Storage {
            // The cluster copies the data and removes the old node by itself, which may take hours.
            return self.place(old, StoragePlace::Leaving { successor: Some(NodeId(new)) }).await;
        }
        let address = pods.address(kind, ordinal);
        let replaces = Some(ServerId(old));
        let added = self.request(Request::AddServer { server: ServerId(new), address, replaces }).await;
        added.with_context(|| format!("cannot add metadata server {new}; run the upgrade again"))?;
        while self.status().await?.metadata.iter().any(|server| server.id.0 == old && server.place != ServerPlace::Gone)
        {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}
