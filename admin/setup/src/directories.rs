//! Asks the metadata servers what each server has reported about the encryption of its data directories.

use holdfast_client::Cluster;
use holdfast_types::ServerId;
use holdfast_wire::admin::{AdminAnswer, AdminRequest, ClusterStatus, ServerPlace};
use holdfast_wire::authority::Holder;
use holdfast_wire::encryption::{Directories, DiskKeyRequest};
use holdfast_wire::metadata::{Request, Response};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::task::JoinSet;

const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);

/// The newest report of each server that any of the `asked` metadata servers has.
pub async fn recorded(cluster: &Cluster, asked: impl Iterator<Item = ServerId>) -> BTreeMap<Holder, Directories> {
    let list = |cluster: Cluster, id| async move {
        match cluster.ask_server(id, AdminRequest::DiskKeys(DiskKeyRequest::List), PROBE_TIMEOUT).await {
            Some(AdminAnswer::Directories(reports)) => reports,
            _ => Vec::new(),
        }
    };
    let answers: JoinSet<_> = asked.map(|id| list(cluster.clone(), id)).collect();
    let mut all = answers.join_all().await.concat();
    all.sort_by_key(|report| report.stamp);
    let mut newest = BTreeMap::new();
    for mut report in all {
        report.recall(newest.get(&report.server));
        newest.insert(report.server, report);
    }
    newest
}

/// The servers of a cluster, with their addresses.
pub fn members(status: &ClusterStatus) -> BTreeMap<Holder, String> {
    let metadata = status.metadata.iter().filter(|server| server.place != ServerPlace::Gone);
    let storage = status.storage.iter().map(|node| (Holder::Storage(node.id), node.address.clone()));
    metadata.map(|server| (Holder::Metadata(server.id), server.address.clone())).chain(storage).collect()
}

/// Whether any server has a disk key or a declaration, so that no new directory may be plain. Only a leader knows the
/// servers that were removed, so without one their last reports count too.
pub async fn is_cluster_encrypted(cluster: &Cluster) -> bool {
    let Ok(Response::StatusV2(answer)) = cluster.request(Request::StatusV2, LEADER_TIMEOUT).await else {
        return recorded(cluster, cluster.servers().into_iter()).await.values().any(|it| it.wants_encryption);
    };
    let servers = &answer.status.metadata;
    cluster.learn(&servers.iter().map(|server| (server.id, server.address.clone())).collect());
    let voters = servers.iter().filter(|server| server.place == ServerPlace::Voter).map(|server| server.id);
    let members = members(&answer.status);
    recorded(cluster, voters).await.values().any(|it| it.wants_encryption && members.contains_key(&it.server))
}
