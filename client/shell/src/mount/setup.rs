//! Turns a cluster file and mount options into the core's configuration and a transport.

use crate::clock::now;
use crate::cluster_file::ClusterFile;
use crate::metadata_peers::FOLLOWER_UNUSED_MAX;
use crate::options::{MountError, MountOptions};
use crate::transport::Transport;
use holdfast_client_core::Config;
use holdfast_types::ServerId;
use std::sync::Arc;

pub(super) fn prepare(
    cluster: &ClusterFile,
    options: &MountOptions,
) -> Result<(Config, Arc<dyn Transport>), MountError> {
    let transport = crate::transport::connect(cluster, Some(FOLLOWER_UNUSED_MAX)).map_err(MountError::Identity)?;
    let servers = cluster.metadata.iter().map(|m| m.server()).collect();
    Ok((configure(servers, options), transport.into()))
}

pub(super) fn configure(servers: Vec<ServerId>, options: &MountOptions) -> Config {
    let serves_kernel = options.invalidator.is_some();
    Config {
        servers,
        nonce: random_u128(),
        host_epoch: crate::clock::host_epoch(),
        kernel: holdfast_rpc::kernel_label(),
        has_disk_cache: options.disk_cache.is_some(),
        keeps_journal: options.journal.is_some(),
        expires_kernel_cache: serves_kernel,
        lists_adaptively: serves_kernel,
        writes_back_mappings: serves_kernel,
        hands_over_files: serves_kernel,
        ..options.config.clone()
    }
}

/// Not cryptographically secure. It only has to differ between mounts.
pub(super) fn random_u128() -> u128 {
    use std::hash::{BuildHasher, RandomState};
    let half = || u128::from(RandomState::new().hash_one(now().0));
    half() << 64 | half()
}
