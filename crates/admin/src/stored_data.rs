//! What a metadata restore learns of the stored data from the storage nodes, and what it tells the operator about it.

use crate::common::{PROBE_TIMEOUT, SERVER_TIMEOUT};
use anyhow::{Result, bail};
use holdfast_client::{Cluster, Member};
use holdfast_metadata_server::restore::Outcome;
use holdfast_types::{GroupId, MemberId, NodeId, escape};
use holdfast_wire::admin::{AdminAnswer, AdminRequest};
use holdfast_wire::group::KeyRange;
use holdfast_wire::inventory::{KnownFamilies, Listing};
use holdfast_wire::level::Feature;
use std::collections::BTreeMap;

/// The storage nodes that have answered.
pub(crate) struct Nodes<'a> {
    pub cluster: &'a Cluster,
    pub addresses: BTreeMap<NodeId, String>,
}

impl Nodes<'_> {
    /// The newest families that a node knows, and whether every node can list its chunks.
    pub async fn families(&self) -> Result<(KnownFamilies, bool)> {
        let mut newest = KnownFamilies::default();
        let mut can_list = true;
        for (node, address) in &self.addresses {
            let build = self.cluster.build_of(&Member::Storage(*node, address.clone()), PROBE_TIMEOUT).await;
            if build.is_some_and(|build| !build.knows(Feature::Inventories)) {
                can_list = false;
                continue;
            }
            match self.cluster.ask_storage(*node, address, AdminRequest::HeldFamilies, SERVER_TIMEOUT).await {
                Some(AdminAnswer::Families(known)) => {
                    newest = std::cmp::max_by_key(newest, known, |known| known.version)
                }
                other => bail!("{}. Run the restore again", failure(*node, other)),
            }
        }
        Ok((newest, can_list))
    }

    /// Lists the first chunks of a range on one disk. It blocks its thread of the runtime.
    pub fn list(&self, member: MemberId, group: GroupId, range: KeyRange) -> Result<Listing, String> {
        let address = self.addresses.get(&member.node).ok_or_else(|| failure(member.node, None))?;
        let request = AdminRequest::ListVersions { member, group, range };
        let asked = self.cluster.ask_storage(member.node, address, request, SERVER_TIMEOUT);
        match tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(asked)) {
            Some(AdminAnswer::Versions(listing)) => Ok(listing),
            other => Err(failure(member.node, other)),
        }
    }
}

fn failure(node: NodeId, answer: Option<AdminAnswer>) -> String {
    match answer {
        Some(AdminAnswer::Refused(reason)) => format!("storage node {}: {reason}", node.0),
        Some(other) => format!("storage node {} sent an unexpected response: {other:?}", node.0),
        None => format!("storage node {} does not answer", node.0),
    }
}

/// What has happened to volumes and files since the backup, one line for each kind.
pub(crate) fn changes(outcome: &Outcome) -> Vec<String> {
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
    if !outcome.are_files_compared {
        lines.push(
            "warning: a storage node runs release 0.2.0 or older, so data that was removed after the backup reads as \
             zeros. To have it found, upgrade the storage nodes and restore again"
                .into(),
        );
    }
    if outcome.files_lost > 0 {
        lines.push(format!(
            "{} files were removed, replaced or truncated after the backup: what is lost of them reads as EIO, and \
             `holdfast admin fsck` names them",
            outcome.files_lost
        ));
    }
    if let Some(level) = outcome.raised_to {
        lines.push(format!("to mark them, the upgrade was finalized at feature level {level}"));
    }
    if outcome.files_extended > 0 {
        lines.push(format!("{} files grew after the backup, and keep what was added", outcome.files_extended));
    }
    if outcome.files_dropped > 0 {
        lines.push(format!(
            "the data of {} files that the backup does not know is deleted once the server runs: if you have a newer \
             backup, empty the data directory and restore that one instead",
            outcome.files_dropped
        ));
    }
    lines
}
