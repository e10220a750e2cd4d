//! Restores a metadata backup with what the storage nodes know and hold, and tells the operator what that has found.

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use holdfast_client::{Cluster, Member};
use holdfast_metadata_server::backup::Head;
use holdfast_metadata_server::config::Config;
use holdfast_metadata_server::restore::{self, Before, Lister, Outcome, Plan, Progress, Survey};
use holdfast_types::{GroupId, MapVersion, MemberId, NodeId, ServerId, escape};
use holdfast_wire::admin::{AdminAnswer, AdminRequest, HeldByNode};
use holdfast_wire::group::KeyRange;
use holdfast_wire::inventory::{KnownFamilies, Listing};
use holdfast_wire::level::Feature;
use holdfast_wire::map::ClusterMap;
use holdfast_wire::metadata_copy::{CopyAnswer, CopyRequest, HeldCopies};
use holdfast_wire::revocations::Revocations;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;
use tokio::task::JoinSet;

/// How long a storage node may take to answer.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);

/// A verified backup.
pub struct Backup<'a> {
    /// Its file.
    pub path: &'a Path,
    /// Its first record.
    pub head: &'a Head,
    /// What a first pass over its rows has found.
    pub survey: Survey,
}

/// The storage nodes that a restore has asked.
pub struct Nodes<'a> {
    cluster: &'a Cluster,
    /// What each has answered.
    held: BTreeMap<NodeId, HeldByNode>,
    /// Where each has answered.
    addresses: BTreeMap<NodeId, String>,
    /// The nodes that are needed and have not answered, each with its newest known address.
    pub silent: BTreeMap<NodeId, String>,
}

impl<'a> Nodes<'a> {
    /// Fetches the map and the replicas of each node that is not `lost`, including the nodes that only another's map
    /// names. A node is looked for at its `given` address, and then at each other that is known, the newest first.
    pub async fn ask(
        cluster: &'a Cluster,
        before: &Before,
        given: &BTreeMap<NodeId, String>,
        lost: &BTreeSet<NodeId>,
    ) -> Result<Self> {
        let mut nodes = Self { cluster, held: BTreeMap::new(), addresses: BTreeMap::new(), silent: BTreeMap::new() };
        let is_wanted = |node: &NodeId| !lost.contains(node) && !before.storage_gone.contains(node);
        let mut tried = BTreeSet::new();
        loop {
            let mut untried = BTreeMap::new();
            for (node, address) in given.clone().into_iter().chain(recorded(before, nodes.maps())) {
                if is_wanted(&node) && !nodes.held.contains_key(&node) && !tried.contains(&(node, address.clone())) {
                    untried.entry(node).or_insert(address);
                }
            }
            if untried.is_empty() {
                break;
            }
            tried.extend(untried.clone());
            nodes.ask_each(untried).await?;
        }
        for (node, address) in recorded(before, nodes.maps()) {
            if is_wanted(&node) && !nodes.held.contains_key(&node) && !was_removed(node, before.version, nodes.maps()) {
                nodes.silent.entry(node).or_insert_with(|| given.get(&node).cloned().unwrap_or(address));
            }
        }
        Ok(nodes)
    }

    async fn ask_each(&mut self, nodes: BTreeMap<NodeId, String>) -> Result<()> {
        let ask = |(node, address): (NodeId, String)| {
            let cluster = self.cluster.clone();
            async move { (node, cluster.ask_storage(node, &address, AdminRequest::HeldMap, NODE_TIMEOUT).await, address) }
        };
        for (node, answer, address) in nodes.into_iter().map(ask).collect::<JoinSet<_>>().join_all().await {
            match answer {
                Some(AdminAnswer::Node(state)) => {
                    self.held.insert(node, *state);
                    self.addresses.insert(node, address);
                }
                None => {}
                other => bail!(failure(node, other)),
            }
        }
        Ok(())
    }

    /// Whether a node has answered.
    pub fn has_answered(&self, node: NodeId) -> bool {
        self.held.contains_key(&node)
    }

    fn maps(&self) -> impl Iterator<Item = &ClusterMap> {
        self.held.values().map(|held| &held.map)
    }

    /// The metadata servers that the nodes' maps name. Some may have joined after the backup.
    pub fn servers(&self) -> impl Iterator<Item = &BTreeMap<ServerId, String>> {
        self.maps().map(|map| &map.servers)
    }

    /// Writes the data directories of the `configs`. `amend` adds the operator's choices to the plan.
    pub async fn restore(
        &self,
        configs: &[Config],
        Backup { path, head, survey }: Backup<'_>,
        accept_unknown: bool,
        amend: impl FnOnce(&mut Plan),
        progress: Progress<'_>,
    ) -> Result<Outcome> {
        if self.maps().any(ClusterMap::is_encrypted) {
            configs.iter().try_for_each(crate::encryption::refuse_plain)?;
        }
        let families = self.families().await?;
        let revocations = self.revocations().await?;
        let before = survey.before()?;
        ensure!(
            accept_unknown || !before.has_snapshots || !self.held.is_empty(),
            "no storage node answers, so it is unknown whether a snapshot was deleted or a volume rolled back since the \
             backup. Those would show wrong contents. Start a storage node, or pass --accept-unknown"
        );
        let plan = |plan: &mut Plan| {
            plan.accept_unknown = accept_unknown;
            plan.held.clone_from(&self.held);
            plan.families = families;
            plan.revocations = revocations;
            amend(plan);
        };
        let list: Lister<'_> = &mut |member, group, range| self.list(member, group, range);
        Ok(restore::restore(configs, path, head, survey, plan, Some(list), progress)?)
    }

    /// The newest families that a node knows.
    async fn families(&self) -> Result<KnownFamilies> {
        let mut newest = KnownFamilies::default();
        for (node, address) in &self.addresses {
            match self.cluster.ask_storage(*node, address, AdminRequest::HeldFamilies, NODE_TIMEOUT).await {
                Some(AdminAnswer::Families(known)) => {
                    newest = std::cmp::max_by_key(newest, known, |known| known.version)
                }
                other => bail!("{}. Run the restore again", failure(*node, other)),
            }
        }
        Ok(newest)
    }

    /// The copies of the metadata on the nodes' disks.
    pub async fn copies(&self) -> Result<BTreeMap<NodeId, HeldCopies>> {
        let mut all = BTreeMap::new();
        for (node, address) in &self.addresses {
            let build = self.cluster.build_of(&Member::Storage(*node, address.clone()), NODE_TIMEOUT).await;
            ensure!(
                build.is_none_or(|build| build.knows(Feature::MetadataCopies)),
                "storage node {} runs a release that cannot send its copy of the metadata; upgrade it",
                node.0
            );
            let request = AdminRequest::MetadataCopies(CopyRequest::List);
            match self.cluster.ask_storage(*node, address, request, NODE_TIMEOUT).await {
                Some(AdminAnswer::MetadataCopies(CopyAnswer::Held(held))) => all.insert(*node, held),
                other => bail!(failure(*node, other)),
            };
        }
        Ok(all)
    }

    /// Reads a piece of a node's copy of the metadata. It blocks its thread of the runtime.
    pub fn read_copy(&self, node: NodeId, request: CopyRequest) -> Result<Bytes, String> {
        match self.ask_blocking(node, AdminRequest::MetadataCopies(request)) {
            Some(AdminAnswer::MetadataCopies(CopyAnswer::Piece(piece))) => Ok(piece),
            other => Err(failure(node, other)),
        }
    }

    /// The newest revocations that a node knows.
    async fn revocations(&self) -> Result<Revocations> {
        let mut newest = Revocations::default();
        for (node, address) in &self.addresses {
            let build = self.cluster.build_of(&Member::Storage(*node, address.clone()), NODE_TIMEOUT).await;
            if build.is_some_and(|build| !build.knows(Feature::KeptRevocations)) {
                continue;
            }
            match self.cluster.ask_storage(*node, address, AdminRequest::HeldRevocations, NODE_TIMEOUT).await {
                Some(AdminAnswer::Revocations(known)) => {
                    newest = std::cmp::max_by_key(newest, *known, |known| known.version)
                }
                other => bail!("{}. Run the restore again", failure(*node, other)),
            }
        }
        Ok(newest)
    }

    /// Lists the first chunks of a range on one disk. It blocks its thread of the runtime.
    fn list(&self, member: MemberId, group: GroupId, range: KeyRange) -> Result<Listing, String> {
        match self.ask_blocking(member.node, AdminRequest::ListVersions { member, group, range }) {
            Some(AdminAnswer::Versions(listing)) => Ok(listing),
            other => Err(failure(member.node, other)),
        }
    }

    fn ask_blocking(&self, node: NodeId, request: AdminRequest) -> Option<AdminAnswer> {
        let asked = self.cluster.ask_storage(node, self.addresses.get(&node)?, request, NODE_TIMEOUT);
        tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(asked))
    }
}

/// Every address that the backup or a map records for a node, the newest first.
fn recorded<'a>(before: &Before, maps: impl Iterator<Item = &'a ClusterMap>) -> Vec<(NodeId, String)> {
    let addresses = |map: &ClusterMap| map.nodes.iter().map(|(id, node)| (*id, node.address.clone())).collect();
    let mut lists: BTreeMap<_, BTreeMap<_, _>> = maps.map(|map| (map.version, addresses(map))).collect();
    lists.insert(before.version, before.storage.clone());
    lists.into_values().rev().flatten().collect()
}

/// Whether an unreachable node was removed after the backup. An older map proves nothing: it may predate the node.
fn was_removed<'a>(node: NodeId, backup: MapVersion, maps: impl Iterator<Item = &'a ClusterMap>) -> bool {
    let newest = maps.max_by_key(|map| map.version);
    newest.is_some_and(|map| map.version > backup && !map.nodes.contains_key(&node))
}

fn failure(node: NodeId, answer: Option<AdminAnswer>) -> String {
    match answer {
        Some(AdminAnswer::Refused(reason)) => format!("storage node {}: {reason}", node.0),
        Some(other) => format!("storage node {} sent an unexpected response: {other:?}", node.0),
        None => format!("storage node {} does not answer", node.0),
    }
}

/// What a restore has decided and found, one line for each kind.
pub fn report(outcome: &Outcome) -> Vec<String> {
    let mut lines = placement(outcome);
    lines.extend(changes(outcome));
    lines.extend(ended_rights(outcome));
    for shard in &outcome.shards_dropped {
        lines.push(format!("metadata shard {} had no volumes and has got no server, so it is dropped", shard.0));
    }
    if outcome.deleted > 0 {
        lines.push(format!(
            "{} volumes are deleted, and their retention starts again: see `holdfast volume list --deleted`",
            outcome.deleted
        ));
    }
    lines.push(format!("{} earlier sessions were ended: mount their volumes again", outcome.sessions));
    lines
}

fn placement(outcome: &Outcome) -> Vec<String> {
    let mut lines = vec![match outcome.learned_from {
        Some(node) => format!("group placement comes from the cluster map of storage node {}", node.0),
        None => "group placement comes from the backup: no storage node has a newer cluster map".into(),
    }];
    if !outcome.compared.is_empty() {
        lines.push(format!(
            "{} of {} groups had unknown membership changes after the backup: each restarts from its most recently written replica, and the other replicas resync from it",
            outcome.compared.len(),
            outcome.groups
        ));
    }
    if !outcome.unknown.is_empty() {
        lines.push(format!(
            "in {} of these groups that replica may be incomplete: check with `holdfast admin fsck`",
            outcome.unknown.len()
        ));
    }
    lines
}

/// The credentials and hosts that have ended since the backup.
fn ended_rights(outcome: &Outcome) -> Vec<String> {
    let mut lines = Vec::new();
    if !outcome.revoked.is_empty() {
        let names = outcome.revoked.join(", ");
        lines.push(format!("revoked or expired after the backup, and still so: {}", escape::line(&names)));
    }
    if !outcome.hosts_removed.is_empty() {
        let ids: Vec<String> = outcome.hosts_removed.iter().map(u64::to_string).collect();
        lines.push(format!("hosts that have left or were removed after the backup, and stay out: {}", ids.join(", ")));
    }
    if outcome.are_revocations_unknown {
        lines.push(
            "no storage node has a record of revocations, as before the upgrade to release 0.6.0 is finalized. Revoke \
             again each credential, and remove again each host, that you have ended since the backup"
                .into(),
        );
    }
    lines
}

/// What has happened to volumes and files since the backup.
fn changes(outcome: &Outcome) -> Vec<String> {
    let mut lines = Vec::new();
    let names = |names: &[String]| escape::line(&names.join(", ")).to_string();
    if !outcome.gone.is_empty() {
        lines.push(format!("not restored, because their data was deleted after the backup: {}", names(&outcome.gone)));
    }
    if !outcome.rolled_back.is_empty() {
        lines.push(format!("rolled back after the backup, and still so: {}", names(&outcome.rolled_back)));
    }
    if outcome.are_snapshots_unverified {
        lines.push(
            "warning: no storage node has a record of the snapshots. One that was deleted after the backup shows wrong \
             contents, and so does a volume that was rolled back: delete such snapshots, and roll such volumes back again"
                .into(),
        );
    }
    if !outcome.volumes_uncompared.is_empty() {
        let groups = format!("too few storage nodes have listed {} groups", outcome.uncompared.len());
        lines.push(format!(
            "{groups}: each is compared when it returns, before it serves. A file keeps what was appended there since \
                 the backup only if its volume is not mounted then"
        ));
    }
    if outcome.files_lost > 0 {
        lines.push(format!(
            "{} files were removed, replaced or truncated after the backup: what is lost of them reads as EIO, and \
             `holdfast admin fsck` names them",
            outcome.files_lost
        ));
    }
    if let Some(level) = outcome.raised_to {
        lines.push(format!(
            "the feature level was raised to {level}, so the release that wrote the backup cannot run this cluster"
        ));
    }
    if outcome.files_extended > 0 {
        lines.push(format!("{} files grew after the backup, and keep what was added", outcome.files_extended));
    }
    if outcome.files_dropped > 0 {
        lines.push(format!(
            "the data of {} files that the backup does not know is deleted once the server runs",
            outcome.files_dropped
        ));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_map_newer_than_the_backup_shows_a_node_as_removed() {
        let map = |version| ClusterMap { version: MapVersion(version), ..ClusterMap::default() };
        let removed = |maps: &[ClusterMap]| was_removed(NodeId(4), MapVersion(9), maps.iter());
        assert!(!removed(&[]) && !removed(&[map(0)]) && !removed(&[map(8), map(9)]));
        assert!(removed(&[map(8), map(10)]));
    }

    #[test]
    fn the_newest_record_of_an_address_comes_first() {
        let id = NodeId(2);
        let map = |version, address: &str| {
            let (address, labels, disks) = (address.into(), Vec::new(), Vec::new());
            let node = holdfast_wire::map::NodeRecord { id, address, labels, disks, alive: true };
            ClusterMap { version: MapVersion(version), nodes: [(id, node)].into(), ..ClusterMap::default() }
        };
        let before = Before { version: MapVersion(9), storage: [(id, "backup".into())].into(), ..Before::default() };
        let found = recorded(&before, [map(8, "older"), map(10, "newer")].iter());
        assert_eq!(found, ["newer", "backup", "older"].map(|address| (id, address.to_owned())));
    }
}
