//! The arguments of the Helm chart's hooks.

use clap::{Args, Subcommand};
use holdfast_config::Size;
use std::path::PathBuf;

/// The hooks of the Helm chart.
#[derive(Debug, Subcommand)]
pub enum HelmHook {
    /// Create the cluster's Secrets, or change its servers and rotate its authority to match the chart's values.
    Servers(HelmServers),
    /// Annotate the servers' claims, so that Argo CD never deletes them.
    Claims {
        /// The name of the Helm release.
        #[arg(long, value_name = "NAME")]
        release: String,
    },
    /// Fail if a node still has a volume mounted, or is lost and may return with mounts. Otherwise remove the driver's
    /// labels from the nodes.
    Uninstall {
        /// The name of the CSI driver.
        #[arg(long, value_name = "NAME")]
        driver_name: String,
    },
    /// Write a node's zone to a file, for `holdfast storage --zone-file`. The file is empty if the node has no zone.
    Zone {
        /// The name of the Kubernetes node.
        #[arg(long, value_name = "NAME")]
        node: String,
        /// The file to write.
        #[arg(long, value_name = "FILE")]
        out: PathBuf,
    },
}

/// `holdfast helm-hook servers`
#[derive(Debug, Args)]
pub struct HelmServers {
    /// The name of the Helm release.
    #[arg(long, value_name = "NAME")]
    pub release: String,
    /// An empty directory in memory, for the cluster's files.
    #[arg(long, value_name = "DIR")]
    pub scratch: PathBuf,
    /// Number of metadata servers in each shard.
    #[arg(long, value_name = "N")]
    pub metadata: u32,
    /// Number of metadata shards for volumes.
    #[arg(long, value_name = "N", default_value = "1", value_parser = holdfast_types::shards::parse_shard)]
    pub shards: holdfast_types::ShardId,
    /// Number of storage nodes.
    #[arg(long, value_name = "N")]
    pub storage: u32,
    /// A metadata server whose disk is gone. Can be repeated.
    #[arg(long, value_name = "ID")]
    pub replace_metadata: Vec<u64>,
    /// A storage node whose disk is gone. Can be repeated.
    #[arg(long, value_name = "ID")]
    pub replace_storage: Vec<u64>,
    /// Enlarge the metadata servers' claims to this size.
    #[arg(long, value_name = "SIZE", value_parser = quantity)]
    pub metadata_size: Option<u64>,
    /// Enlarge the storage nodes' claims to this size.
    #[arg(long, value_name = "SIZE", value_parser = quantity)]
    pub storage_size: Option<u64>,
    /// Refuse to give a metadata server a new disk, for this reason.
    #[arg(long, value_name = "TEXT")]
    pub no_new_metadata: Option<String>,
    /// Refuse to give a storage node a new disk, for this reason.
    #[arg(long, value_name = "TEXT")]
    pub no_new_storage: Option<String>,
    /// The rotations of the authority that the values ask for.
    #[command(flatten)]
    pub rotations: HelmRotations,
}

/// The rotations of the certificate authority that the chart's values ask for. They are numbered from 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Args)]
pub struct HelmRotations {
    /// The last rotation of the certificate authority to begin.
    #[arg(long, default_value_t, value_name = "N")]
    pub ca_rotate: u64,
    /// The last rotation to finish.
    #[arg(long, default_value_t, value_name = "N")]
    pub ca_finish: u64,
    /// The last rotation to finish even if that cuts off a server or a mount.
    #[arg(long, default_value_t, value_name = "N")]
    pub ca_force: u64,
}

/// Parses a positive size as Kubernetes does, for which `1G` is a power of 1000. Also takes `1 GiB` and `1GB`.
///
/// # Errors
/// If it is no such size.
pub fn quantity(text: &str) -> Result<u64, String> {
    let text = text.trim();
    let bytes = match text.parse::<f64>() {
        Ok(number) => Some(number as u64),
        Err(_) if text.ends_with(['b', 'B']) => text.parse().ok().map(|Size(bytes)| bytes),
        Err(_) => format!("{text}B").parse().ok().map(|Size(bytes)| bytes),
    };
    bytes.filter(|bytes| *bytes > 0).ok_or_else(|| format!("{text:?} is not a size above 0, such as 100Gi"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantities_mean_what_they_mean_to_kubernetes() {
        for (text, bytes) in
            [("2Gi", 2 << 30), ("2 GiB", 2 << 30), ("1.5Ti", 3 << 39), ("2G", 2_000_000_000), ("2e+09", 2_000_000_000)]
        {
            assert_eq!(quantity(text), Ok(bytes), "{text}");
        }
        assert!(["", "0", "-1", "much"].iter().all(|text| quantity(text).is_err()));
    }
}
