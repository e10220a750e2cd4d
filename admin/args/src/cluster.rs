//! The arguments of the subcommands that create a cluster or run its servers.

use crate::console::{ConsoleAddress, ConsoleChanges};
use crate::disk_key::DiskEncryption;
use crate::hosts::Host;
use clap::Args;
use holdfast_config::Span;
use std::path::PathBuf;

const SIZE_DEFAULT: u32 = 3;

/// The numbers of servers and replicas in a cluster.
#[derive(Clone, Debug, Args)]
pub struct Sizes {
    /// Number of metadata servers: 1, 3, 5 or 7.
    #[arg(long, default_value_t = SIZE_DEFAULT, value_name = "N")]
    pub metadata: u32,
    /// Number of storage nodes.
    #[arg(long, default_value_t = SIZE_DEFAULT, value_name = "N")]
    pub storage: u32,
    /// Number of replicas of each chunk.
    #[arg(long, default_value_t = SIZE_DEFAULT, value_name = "N")]
    pub replicas: u32,
}

impl Sizes {
    /// The flags that ask for neither the default nor what a cluster has, with the value asked for and the actual one.
    pub fn differences(&self, actual: &Self) -> impl Iterator<Item = (&'static str, u32, u32)> {
        let flags = [
            ("--metadata", self.metadata, actual.metadata),
            ("--storage", self.storage, actual.storage),
            ("--replicas", self.replicas, actual.replicas),
        ];
        flags.into_iter().filter(|(_, asked, is)| asked != is && *asked != SIZE_DEFAULT)
    }
}

/// `holdfast up`
#[derive(Debug, Args)]
pub struct Up {
    /// The directory that holds the cluster's configuration and data. Reuse it to restart the same cluster.
    #[arg(long, default_value = "./holdfast-data", value_name = "DIR")]
    pub data: PathBuf,
    /// The mount point; by default `mnt` in the data directory.
    #[arg(long, value_name = "DIR")]
    pub mount: Option<PathBuf>,
    /// The web console's port or loopback address, or `off`. By default 7410, or a free port if that is taken.
    #[arg(long, value_name = "[HOST:]PORT")]
    pub console: Option<ConsoleAddress>,
    /// Whether the console may change the cluster.
    #[command(flatten)]
    pub console_changes: ConsoleChanges,
    /// Used only when the data directory is new.
    #[command(flatten)]
    pub sizes: Sizes,
    /// Encryption at rest.
    #[command(flatten)]
    pub encryption: DiskEncryption,
}

/// `holdfast init`
#[derive(Debug, Args)]
pub struct Init {
    /// New or empty directory to write to.
    pub directory: PathBuf,
    /// The numbers of servers and replicas.
    #[command(flatten)]
    pub sizes: Sizes,
    /// Number of groups that chunks are placed in: a power of two, about 100 per disk.
    #[arg(long, default_value_t = 256, value_name = "N")]
    pub groups: u32,
    /// How long a storage disk may be unreachable before its data is rebuilt on other disks.
    #[arg(long, default_value = "10 min", value_name = "TIME", value_parser = crate::typed::minutes)]
    pub out_after: Span,
    /// The servers' hosts, separated by commas or repeated; by default 127.0.0.1. They get the servers round-robin.
    ///
    /// With a port, a host's servers use it and the following ports, the metadata servers first. Without one they get
    /// ports that are free on this machine.
    #[arg(long = "address", value_name = "HOST[:PORT]", value_delimiter = ',')]
    pub addresses: Vec<Host>,
    /// Configure the servers as the pods of deploy/kubernetes, in this namespace. Then run `holdfast secrets`.
    #[arg(long, value_name = "NAMESPACE", conflicts_with = "addresses")]
    #[arg(conflicts_with_all = ["disk_key_file", "disk_key_command", "disk_encrypted"])]
    pub kubernetes: Option<String>,
    /// The prefix of the pods' names.
    #[arg(long, default_value = "holdfast", value_name = "NAME", requires = "kubernetes")]
    pub release: String,
    /// Encryption at rest.
    #[command(flatten)]
    pub encryption: DiskEncryption,
}

/// `holdfast secrets`
#[derive(Debug, Args)]
pub struct Secrets {
    /// Directory that `holdfast init --kubernetes` wrote.
    pub directory: PathBuf,
}

/// `holdfast metadata`, `holdfast storage`
#[derive(Debug, Args)]
pub struct Server {
    /// The server's config.toml, as written by `holdfast init`.
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,
    /// Encryption at rest, in place of the settings in config.toml.
    #[command(flatten)]
    pub encryption: DiskEncryption,
}

/// `holdfast storage`
#[derive(Debug, Args)]
pub struct Storage {
    /// The arguments of any server.
    #[command(flatten)]
    pub server: Server,
    /// A file with the name of this node's zone. It applies unless it is empty or config.toml has a `zone` label.
    #[arg(long, value_name = "FILE")]
    pub zone_file: Option<PathBuf>,
    /// The size of the Kubernetes claim that holds this node's disk. It limits a new disk that shares its file system.
    #[arg(long, env = "HOLDFAST_CLAIM_SIZE", value_name = "SIZE", value_parser = crate::quantity)]
    pub claim_size: Option<u64>,
    /// What such a disk leaves free on the file system: a size or a percentage.
    #[arg(long, env = "HOLDFAST_CLAIM_RESERVE", value_name = "SIZE", default_value = "20%")]
    pub claim_reserve: String,
    /// Apply both limits to an existing disk too. It counts as full while it exceeds one.
    #[arg(long, env = "HOLDFAST_LIMIT_EXISTING")]
    pub limit_existing: bool,
}
