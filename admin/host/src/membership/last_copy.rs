//! Keeps `host leave` and `host update --remove-disk` from deleting blocks that were given up. No group is placed on a
//! disk for them, so its drain would not wait.

use crate::local::host_dir::HostDir;
use anyhow::{Result, bail};
use holdfast_client::Cluster;
use holdfast_metadata_server::health::{Code, disk_subject, node_subject};
use holdfast_types::{DiskId, NodeId};
use holdfast_wire::health::{Finding, Health};
use holdfast_wire::metadata::{Request, Response};
use std::time::Duration;

/// Enough for an election.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// The way on for groups whose only replica cannot be read.
pub const STRANDED: &str = "Start its node with that disk, or run `holdfast host join TOKEN --disk DIR` on a machine that has \
                            it. If it is lost for good, give up its data on a voter: holdfast admin storage recover \
                            --accept-data-loss";

/// Refuses to let go of a node's disks if one has, or may have, the last copy of a block.
pub async fn refuse_loss(host_dir: &HostDir, node: NodeId, disks: impl IntoIterator<Item = DiskId>) -> Result<()> {
    let cluster = Cluster::connect(&host_dir.cluster_file()?)?;
    // Without a leader no drain completes. A host that is out already is judged by the registrar's answer.
    let Ok(Response::StatusV2(status)) = cluster.request(Request::StatusV2, LEADER_TIMEOUT).await else {
        return Ok(());
    };
    check(&status.extensions.get::<Health>()?.unwrap_or_default().findings, node, disks)
}

fn check(findings: &[Finding], node: NodeId, disks: impl IntoIterator<Item = DiskId>) -> Result<()> {
    let about = |code: Code, subject: String| findings.iter().find(|it| code.matches(it) && it.subject == subject);
    if let Some(kept) = disks.into_iter().find_map(|disk| about(Code::ReplicaKept, disk_subject(node, disk))) {
        bail!("{}; nothing was changed. {}", kept.summary, kept.action);
    }
    if about(Code::NodeDown, node_subject(node)).is_some() && findings.iter().any(|it| Code::BlocksDamaged.matches(it))
    {
        bail!(
            "storage node {} is down, and may have the only copy of blocks that the cluster lacks; nothing was changed. \
             Start it, and follow `holdfast status`",
            node.0
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_stays_if_it_keeps_blocks_or_cannot_be_asked_for_missing_ones() {
        let node = NodeId(3);
        let kept = Code::ReplicaKept.finding(disk_subject(node, DiskId(2)), "", "");
        let down = Code::NodeDown.finding(node_subject(node), "", "");
        let damage = Code::BlocksDamaged.finding(disk_subject(NodeId(1), DiskId(1)), "", "");
        let may_go = |findings: &[&Finding], disk| {
            check(&findings.iter().copied().cloned().collect::<Vec<_>>(), node, [DiskId(disk)]).is_ok()
        };
        assert_eq!([1, 2].map(|disk| may_go(&[&kept, &damage], disk)), [true, false]);
        assert_eq!([may_go(&[&down], 1), may_go(&[&down, &damage], 1)], [true, false]);
    }
}
