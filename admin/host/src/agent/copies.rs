//! Deletes the copies of the metadata that this host's former servers have left on its data disks.

use crate::local::host_dir::{self, HostDir, Record};
use crate::local::servers;
use crate::protocol::PollResponse;
use holdfast_metadata_server::copy::copies_in;
use holdfast_wire::hosts::VOTERS;

/// Deletes those whose server the cluster no longer lists, once it has all its voters again. A running server replaces
/// the copy of its own shard itself. A data disk may hang, so this returns at once.
pub fn remove_former(host_dir: &HostDir, record: &Record, status: &PollResponse) {
    if status.servers.len() < VOTERS {
        return;
    }
    let own = status.metadata_id.map(|id| servers::read_metadata(host_dir, id).map(|config| config.shards()[1]));
    let (Ok(own), Ok(disks)) = (own.transpose(), servers::configured_disks(host_dir, record)) else { return };
    let (listed, cluster) = (status.servers.clone(), record.cluster.clone());
    std::thread::spawn(move || {
        for (directory, copy) in disks.iter().flat_map(|disk| copies_in(disk)) {
            let is_former = copy.cluster.to_string() == cluster && !listed.contains(&copy.server.0);
            if is_former
                && own != Some(copy.shard)
                && let Err(error) = host_dir::remove(directory.path())
            {
                tracing::warn!(%error, "cannot delete a former server's copy of the metadata");
            }
        }
    });
}
