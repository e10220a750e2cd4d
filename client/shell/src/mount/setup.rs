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
    let mut config = Config::new(options.volume.clone(), options.client.clone(), servers, random_u128());
    config.predecessors.clone_from(&options.predecessors);
    config.read_only = options.read_only;
    config.soft = options.soft;
    config.write_buffer_bytes = options.write_buffer_bytes.unwrap_or(config.write_buffer_bytes);
    config.metadata_cache_entries = options.metadata_cache_entries.unwrap_or(config.metadata_cache_entries);
    config.read_cache_bytes = options.read_cache_bytes.unwrap_or(config.read_cache_bytes);
    config.writeback_delay = options.writeback_delay.unwrap_or(config.writeback_delay);
    if options.dirsync {
        config.async_ops_max = 0;
    }
    config.flush_on_close = options.flush_on_close;
    config.strict_fence = options.strict_fence;
    config.host_epoch = crate::clock::host_epoch();
    config.kernel_write_back = options.kernel_write_back;
    config.relatime = options.relatime;
    config.kernel = holdfast_rpc::kernel_label();
    config.zone.clone_from(&options.zone);
    config.has_disk_cache = options.disk_cache.is_some();
    config.block_when_over = options.block_when_over;
    config.keeps_journal = options.journal.is_some();
    config.follows_crash = options.follows_crash;
    config.expires_kernel_cache = options.invalidator.is_some();
    config.lists_adaptively = options.invalidator.is_some();
    config.writes_back_mappings = options.invalidator.is_some();
    config.hands_over_files = options.invalidator.is_some();
    config
}

/// Not cryptographically secure. It only has to differ between mounts.
pub(super) fn random_u128() -> u128 {
    use std::hash::{BuildHasher, RandomState};
    let half = || u128::from(RandomState::new().hash_one(now().0));
    half() << 64 | half()
}
