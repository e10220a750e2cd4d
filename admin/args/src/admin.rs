//! The arguments of `holdfast admin`.

use crate::backup::BackupCommand;
use crate::certificates::{CaCommand, TokenCommand};
use crate::console::{ConsoleChanges, Loopback};
use crate::credential::CredentialCommand;
use crate::snapshot::{ScheduleCommand, SnapshotCommand};
use crate::standby::StandbyCommand;
use crate::volume::VolumeCommand;
use clap::{Args, Subcommand};
use std::path::PathBuf;

/// `holdfast admin`
#[derive(Debug, Args)]
#[command(next_help_heading = "Common options")]
pub struct Admin {
    /// The cluster's cluster.toml; by default /etc/holdfast/cluster.toml.
    #[arg(long, env = "HOLDFAST_CLUSTER", value_name = "FILE", global = true)]
    pub cluster: Option<PathBuf>,
    /// Print the result as JSON. Errors and progress go to standard error as text.
    #[arg(long, global = true)]
    pub json: bool,
    /// Do not ask before a destructive command. Without a terminal, only `upgrade finalize` needs this.
    #[arg(long, short, global = true)]
    pub yes: bool,
    /// The command to run.
    #[command(subcommand)]
    pub command: AdminCommand,
}

/// The subcommands of `holdfast admin`.
#[derive(Debug, Subcommand)]
pub enum AdminCommand {
    /// Show the cluster's health. Exits with 0 if it is healthy, 1 if not, and 2 if it cannot be queried.
    Status {
        /// Exit with 1 for a warning too, such as a failed backup or a nearly full pool.
        #[arg(long)]
        strict: bool,
    },
    /// List failures, recoveries, takeovers and administrative changes, oldest first. Works without a quorum.
    Events(EventOptions),
    /// Serve a live web console on loopback until Ctrl-C. It uses this command's certificate.
    ///
    /// The printed address contains a token, without which the console refuses every request.
    Console {
        /// The port, or a loopback address and port. By default 7410, or a free port if that is taken.
        #[arg(long, value_name = "[HOST:]PORT")]
        listen: Option<Loopback>,
        /// Whether the console may change the cluster.
        #[command(flatten)]
        changes: ConsoleChanges,
    },
    /// Check names, links, totals, chunks and replicas while the cluster is in use.
    ///
    /// Exits with 0 if all is clean, 1 if there are findings, and 2 if the check is incomplete.
    Fsck {
        /// Compare only lengths and digests; do not read the data to verify its checksums.
        #[arg(long)]
        quick: bool,
    },
    /// Show when each group was last scrubbed (read in full and verified) and what was found.
    ///
    /// Exits with 0 if all is well, 1 if damage remains unrepaired, and 2 if a storage node is unreachable.
    Scrub {
        /// Scrub all groups now, and wait until that has finished.
        #[arg(long)]
        now: bool,
    },
    /// List the sessions (one per mount) with their volume, host, mount point and state.
    Sessions {
        /// Which sessions are meant.
        #[command(flatten)]
        which: SessionFilter,
    },
    /// Show which sessions have a file or directory open, cached or locked, and which are waiting for it.
    Leases {
        /// A path in a volume that is mounted on this host, or VOLUME:PATH for any volume.
        path: PathBuf,
    },
    /// List the flock(2) and fcntl(2) locks with their holders and waiters.
    Locks {
        /// Show only the locks in this volume.
        #[arg(long, value_name = "NAME")]
        volume: Option<String>,
    },
    /// End sessions immediately. On success, storage nodes refuse their writes and their leases and locks are free.
    ///
    /// Exits with 0 on success, 1 if no session matches, and 2 if a session's fence could not be confirmed.
    Fence {
        /// Session ids, as shown by `holdfast sessions`.
        ids: Vec<u64>,
        /// Which sessions are meant.
        #[command(flatten)]
        which: SessionFilter,
    },
    /// Create, clone, list, change, move, roll back, delete and undelete volumes.
    #[command(subcommand)]
    Volume(VolumeCommand),
    /// Take, list and delete snapshots of volumes.
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    /// Let the cluster take snapshots and backups regularly, and prune the old ones.
    #[command(subcommand)]
    Schedule(ScheduleCommand),
    /// Create, list and revoke the credentials of mounts, plugins and operators.
    #[command(subcommand)]
    Credential(CredentialCommand),
    /// Back up volumes to S3 or a directory, and list, verify, restore and prune those backups.
    #[command(subcommand)]
    Backup(BackupCommand),
    /// Let a volume follow the backups of one in another cluster, and promote it when that is lost.
    #[command(subcommand)]
    Standby(StandbyCommand),
    /// Add, remove, replace, back up and restore metadata servers.
    #[command(subcommand)]
    Metadata(MetadataCommand),
    /// List, add, drain, remove and replace storage nodes.
    #[command(subcommand)]
    Storage(StorageCommand),
    /// Let a new host join without copying a key to it.
    ///
    /// These tokens are for `holdfast join`. A cluster that `holdfast host create` made uses `holdfast host token`.
    #[command(subcommand)]
    Token(TokenCommand),
    /// Show, renew and rotate certificates and their authority.
    #[command(subcommand)]
    Ca(CaCommand),
    /// Show, rotate and retire the keys of encrypted data directories.
    #[command(subcommand)]
    DiskKey(crate::DiskKeyCommand),
    /// Decrypt the unsent writes that a mount of an encrypted cluster has saved.
    Quarantine {
        /// The folder that the mount's log names, or a copy of it.
        folder: PathBuf,
        /// A new directory for the files. They are plain, so choose one in a volume or in memory.
        #[arg(long, value_name = "DIRECTORY")]
        to: PathBuf,
    },
    /// Show the progress of an upgrade, or finalize it.
    #[command(subcommand)]
    Upgrade(UpgradeCommand),
}

/// The options of `holdfast events`.
#[derive(Clone, Copy, Debug, Args)]
pub struct EventOptions {
    /// Keep running, and print each new event. With --json, print one object per line.
    #[arg(long, short)]
    pub follow: bool,
    /// Start with the last N events instead of all.
    #[arg(long, value_name = "N")]
    pub last: Option<usize>,
}

/// Selects the sessions that match all the given filters.
#[derive(Clone, Debug, Default, Args)]
pub struct SessionFilter {
    /// Only sessions of this volume.
    #[arg(long, value_name = "NAME")]
    pub volume: Option<String>,
    /// Only sessions on this host, by the host name that `holdfast sessions` shows.
    #[arg(long, value_name = "NAME")]
    pub host: Option<String>,
    /// Only sessions mounted with `-o instance=NAME`.
    #[arg(long, value_name = "NAME")]
    pub instance: Option<String>,
}

/// Manages storage nodes. The cluster moves the data, which stays available, and continues after the command exits.
#[derive(Debug, Subcommand)]
pub enum StorageCommand {
    /// List the storage nodes, their groups, the groups still to move off them, and the estimated time left.
    List,
    /// Wait until every group has all its replicas and no data is moving, and show the progress.
    Wait,
    /// Add a storage node, which then receives its share of the groups.
    ///
    /// Writes the node's directory beside cluster.toml and prints the command that starts it.
    Add {
        /// The new node's id: a number that no storage node of this cluster has ever had.
        id: u64,
        /// The HOST:PORT that the node will listen on (TCP).
        address: String,
        /// The storage pool of its disk. If it is repeated, the node gets a disk in each. Default: the default pool.
        #[arg(long = "pool", value_name = "NAME", value_parser = holdfast_types::pool::parse_pool)]
        pools: Vec<String>,
    },
    /// Move all data off a node but keep it in the cluster. It can then be stopped without losing a replica.
    Drain {
        /// The node's id.
        id: u64,
        /// Put the node back into use.
        #[arg(long)]
        undo: bool,
        /// Wait until the node is empty.
        #[arg(long)]
        wait: bool,
    },
    /// Move all data off a node and remove it permanently. The data of a dead node is rebuilt at once.
    Remove {
        /// The node's id.
        id: u64,
        /// Wait until the node has been removed.
        #[arg(long)]
        wait: bool,
    },
    /// Replace a lost or retiring node: `add` the new node and, once it has joined, `remove` the old one.
    ///
    /// The new node gets a disk in each of the old node's pools.
    Replace {
        /// The old node's id.
        old: u64,
        /// The new node's id: a number that no storage node of this cluster has ever had. Default: the next one.
        new: Option<u64>,
        /// The HOST:PORT that the new node will listen on (TCP). Default: the old node's, which must be down.
        address: Option<String>,
    },
    /// Restart groups that wait for members which will not come back. `holdfast status` says when this is needed.
    ///
    /// After all members of a group have crashed, it waits for two of them, so that a disk restored from an older copy
    /// cannot win. This command trusts the one that is back. Members that return later are overwritten from it.
    Recover {
        /// Also restart groups with only an outdated replica or an empty disk left. Newer writes are given up.
        #[arg(long)]
        accept_data_loss: bool,
    },
    /// Take given-up blocks back from the disks that have returned with them.
    ///
    /// No later write, truncation or removal is undone. The bytes are as their disk last had them, so they may be
    /// outdated. Start every disk that still works first, because each block comes from the newest one.
    Salvage {
        /// Also read the directory of a disk that no node runs with, such as a removed node's. It can be repeated.
        #[arg(long = "disk", value_name = "DIRECTORY", conflicts_with = "drop")]
        disks: Vec<std::path::PathBuf>,
        /// The key of those directories, if they are encrypted. Default: this host's.
        #[command(flatten)]
        key: crate::DiskKeySource,
        /// Delete the blocks on those disks instead, so that the disks can serve again.
        #[arg(long)]
        drop: bool,
    },
}

/// Manages metadata servers. Membership changes one server at a time, without interrupting clients.
#[derive(Debug, Subcommand)]
pub enum MetadataCommand {
    /// Add a metadata server, which votes once it has caught up.
    ///
    /// Writes the server's directory beside cluster.toml and prints the command that starts it.
    Add {
        /// The new server's id: a number that no metadata server of this cluster has ever had.
        id: u64,
        /// The HOST:PORT that the server will listen on (UDP).
        address: String,
        /// The shard of volumes that it holds. A number that no server has yet adds that shard.
        #[arg(long, value_name = "N", default_value = "1", value_parser = holdfast_types::shards::parse_shard)]
        shard: holdfast_types::ShardId,
    },
    /// Remove a metadata server permanently.
    ///
    /// A further shard without volumes is abandoned with all its servers if this is its last one, or if this one is
    /// down and the shard has no majority.
    Remove {
        /// The server's id.
        id: u64,
    },
    /// Replace a lost, damaged or retiring server. The old one remains a voter until the new one has caught up.
    Replace {
        /// The old server's id.
        old: u64,
        /// The new server's id: a number that no metadata server of this cluster has ever had. Default: the next one.
        new: Option<u64>,
        /// The HOST:PORT that the new server will listen on (UDP). Default: the old server's, which must have stopped.
        address: Option<String>,
    },
    /// Continue without lost servers, when `holdfast status` says that the others are waiting for them.
    ///
    /// If a remaining server's directory was rolled back, changes that only the lost servers hold are lost too.
    Proceed {
        /// A lost metadata server to stop waiting for. Can be repeated.
        #[arg(long, value_name = "ID", required = true)]
        without: Vec<u64>,
    },
    /// Write a point-in-time backup of the metadata while the cluster is in use. File data is not included.
    Backup {
        /// The file to create, or `-` for standard output.
        file: PathBuf,
        /// Back up this server's state without confirming with a leader that it is current. Use this when the quorum is
        /// lost. The most recently acknowledged changes may be missing. Each other shard comes from its most advanced
        /// server that answers.
        #[arg(long, value_name = "ID")]
        unconfirmed: Option<u64>,
    },
    /// Restore a backup after the metadata servers are lost.
    ///
    /// Writes the data directory of one server of each shard, which runs alone until you add others. The storage nodes keep their
    /// data, and are queried for their cluster maps and replicas. In a cluster of `holdfast host`, use `holdfast host restore`.
    Restore {
        /// The backup file.
        file: PathBuf,
        /// The config.toml of the server to restore. Its data directory must be empty. Give one for each shard.
        #[arg(long, value_name = "FILE", required = true)]
        config: Vec<PathBuf>,
        /// Encryption at rest, if the servers get it on their command line, as in the chart.
        #[command(flatten)]
        encryption: crate::DiskEncryption,
        /// The address of a storage node that has moved since the backup. Its map has the others. Can be repeated.
        #[arg(long, value_name = "ID=HOST:PORT", value_parser = node_address)]
        storage: Vec<(u64, String)>,
        /// A storage node that is not to be queried. If it returns, its groups are compared first, and files may lose
        /// what was appended there since the backup. Can be repeated.
        #[arg(long, value_name = "ID")]
        without_storage: Vec<u64>,
        /// If it is unknown which replicas of a group are complete, use the most recently written one. Also accept the
        /// server in --config even if no storage node knows it.
        #[arg(long)]
        accept_unknown: bool,
    },
    /// Read and verify a whole backup, and print its cluster, date and totals.
    Verify {
        /// The backup file.
        file: PathBuf,
    },
}

fn node_address(text: &str) -> Result<(u64, String), String> {
    let parsed = text.split_once('=').and_then(|(id, address)| Some((id.parse().ok()?, address.to_owned())));
    let has_port = |address: &str| address.parse::<crate::hosts::Host>().is_ok_and(|host| host.first_port().is_some());
    parsed.filter(|(_, address)| has_port(address)).ok_or_else(|| "use ID=HOST:PORT, such as 2=10.0.0.2:4200".into())
}

/// The subcommands of `holdfast admin upgrade`.
#[derive(Debug, Subcommand)]
pub enum UpgradeCommand {
    /// Show the feature level, the build of each server and mount, and the next step.
    Status,
    /// Raise the feature level once every server is upgraded.
    ///
    /// Afterwards no server can go back to the previous release, but mounts of that release keep working. Exits with 1
    /// while a server is older or unreachable.
    Finalize,
}
