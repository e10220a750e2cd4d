//! The arguments of `holdfast host`.

use crate::disk_key::DiskEncryption;
use crate::hosts::Host;
use clap::{Args, Subcommand};
use holdfast_config::Span;
use std::path::PathBuf;
use std::time::Duration;

/// Where a host keeps its configuration.
pub const DIRECTORY_DEFAULT: &str = "/etc/holdfast";
/// The cluster file in that directory.
pub const CLUSTER_DEFAULT: &str = "/etc/holdfast/cluster.toml";
/// The replicas of each chunk, unless `--replicas` says otherwise.
pub const REPLICAS_DEFAULT: u32 = 3;
/// How long a token lasts by default.
pub const TOKEN_LIFETIME: Span = Span(Duration::from_hours(1));

/// `holdfast host`
#[derive(Debug, Args)]
pub struct HostArguments {
    /// Where this host keeps its configuration and keys. With another directory, systemd is not used.
    #[arg(long, default_value = DIRECTORY_DEFAULT, value_name = "DIR", global = true)]
    pub directory: PathBuf,
    /// The command to run.
    #[command(subcommand)]
    pub command: HostCommand,
}

/// The subcommands of `holdfast host`. Each can be repeated, also after an interruption.
#[derive(Debug, Subcommand)]
pub enum HostCommand {
    /// Create a cluster with this host as its first, start its services, and print the command for the other hosts.
    Create(NewCluster),
    /// Join this host to a cluster, and start its services. Also for a host that was reinstalled, cloned or removed.
    Join(HostJoin),
    /// Give this host another address, more or fewer disks, other labels, or a disk key. It keeps what is not given.
    Update(HostUpdate),
    /// List the cluster's hosts: their names, addresses, disks, votes, versions and last contacts.
    List {
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// On a voter: print a new command with which hosts join.
    Token(HostToken),
    /// Move this host's data and vote to the other hosts, then stop its services and delete its data and keys.
    Leave {
        /// Only delete the files, without moving the data. For a host that the cluster no longer accepts.
        #[arg(long)]
        force: bool,
        /// Do not ask first.
        #[arg(long, short)]
        yes: bool,
    },
    /// Restore the metadata from the data disks after all of it was lost, and print the command for the other hosts.
    ///
    /// Run it on one host that was a voter, even a reinstalled one. With a BACKUP, any host that has a data disk will do.
    /// It needs no keys of the cluster.
    /// The cluster starts once the storage nodes of all hosts answer.
    Restore(HostRestore),
    /// On a voter: take another host out of the cluster, and revoke its credential.
    Remove(HostRemoval),
    /// On a voter: set the number of metadata shards. Each takes three hosts that have no metadata server yet.
    Shards {
        /// The number of shards, from 1 to 8.
        #[arg(value_parser = holdfast_types::shards::parse_shard)]
        count: holdfast_types::ShardId,
    },
    /// Keep this host in step with the cluster, in the foreground. On a voter, also admit the others.
    Serve,
    /// Rewrite the systemd drop-ins of earlier releases. The package and `serve` do that by themselves.
    #[command(hide = true)]
    MendUnits,
}

/// `holdfast host create`
#[derive(Debug, Args)]
pub struct NewCluster {
    /// What this host brings to the cluster.
    #[command(flatten)]
    pub resources: Resources,
    /// Number of replicas of each chunk; by default 3. Volumes can be used once as many hosts have joined.
    #[arg(long, value_name = "N")]
    pub replicas: Option<u32>,
    /// Number of groups that chunks are placed in: a power of two, about 100 per disk.
    #[arg(long, default_value_t = 256, value_name = "N")]
    pub groups: u32,
}

/// `holdfast host join`
#[derive(Debug, Args)]
pub struct HostJoin {
    /// The token from a voter. By default it is read from standard input, which `ps` does not show.
    #[arg(env = "HOLDFAST_TOKEN", hide_env_values = true)]
    pub token: Option<String>,
    /// Only mount volumes, and run no server.
    #[arg(long, conflicts_with_all = ["address", "disks", "pools", "labels", "metrics_port"])]
    #[arg(conflicts_with_all = ["disk_key_file", "disk_key_command", "disk_encrypted"])]
    pub client: bool,
    /// Join through the voter with this --address, if those that the token names are gone.
    #[arg(long, value_name = "HOST[:PORT]")]
    pub via: Option<Host>,
    /// What this host brings to the cluster.
    #[command(flatten)]
    pub resources: Resources,
}

/// `holdfast host update`
#[derive(Debug, Args)]
pub struct HostUpdate {
    /// What this host brings to the cluster.
    #[command(flatten)]
    pub resources: Resources,
    /// Move the data off this disk, or rebuild it if the disk has failed, and stop using the disk. Can be repeated.
    #[arg(long = "remove-disk", value_name = "DIR")]
    pub removed_disks: Vec<PathBuf>,
    /// The former and the new address of each host, if most voters have moved. Give it on every host; it needs no quorum.
    #[arg(long, value_name = "OLD=NEW", value_delimiter = ',', value_parser = moved, conflicts_with = "removed_disks")]
    pub moved: Vec<(Host, Host)>,
}

fn moved(text: &str) -> Result<(Host, Host), String> {
    let address =
        |text: &str| text.parse::<Host>().ok().filter(|host| host.first_port().is_none() && host.name() != "NEW");
    let pair = text.split_once('=').and_then(|(old, new)| address(old).zip(address(new)));
    pair.ok_or_else(|| "give a host's former and new address without ports, such as 10.0.0.1=10.1.0.1".into())
}

/// `holdfast host restore`
#[derive(Debug, Args)]
#[command(mut_arg("url", |url| url.value_name("BACKUP").required(false).default_value("").hide_default_value(true).help(
    "An older state to restore in place of the copies on the data disks: the file of a metadata backup, or a repository, \
     `s3://BUCKET/PREFIX` or a directory, for its newest one"
)))]
pub struct HostRestore {
    #[command(flatten)]
    backup: crate::backup::RepositoryArguments,
    /// What this host brings to the cluster.
    #[command(flatten)]
    pub resources: Resources,
    /// Do not wait for this storage node. If it returns, its groups are compared first, and files may lose what was
    /// appended there since the backup. Can be repeated.
    #[arg(long, value_name = "ID")]
    pub without_storage: Vec<u64>,
    /// If it is unknown which replicas of a group are complete, use the most recently written one.
    #[arg(long)]
    pub accept_unknown: bool,
    /// Go on even if all copies on the data disks are outdated. The files that were made since are deleted.
    #[arg(long, conflicts_with = "url")]
    pub accept_data_loss: bool,
    /// Do not ask first.
    #[arg(long, short)]
    pub yes: bool,
}

impl HostRestore {
    /// Where the backup is. `None` for the copies on the data disks.
    pub fn backup(&self) -> Option<&crate::backup::RepositoryArguments> {
        Some(&self.backup).filter(|backup| !backup.url.is_empty())
    }
}

/// `holdfast host remove`
#[derive(Debug, Args)]
pub struct HostRemoval {
    /// Its id, name or address, as `holdfast host list` shows them.
    pub id: String,
    /// Also end every certificate that is not in use, in case a thief has made some. Keep the host off the network meanwhile.
    #[arg(long)]
    pub rotate_ca: bool,
    /// Do not ask first.
    #[arg(long, short)]
    pub yes: bool,
}

/// What a host brings to the cluster.
#[derive(Clone, Debug, Args)]
pub struct Resources {
    /// A directory for file data, usually the mount point of a disk. Can be repeated. Default: below /var/lib/holdfast.
    #[arg(long = "disk", visible_alias = "disks", value_name = "DIR", value_delimiter = ',')]
    pub disks: Vec<PathBuf>,
    /// The storage pool of all disks, such as nvme. Or repeat it for each disk, in their order. Default: the default pool.
    #[arg(long = "pool", value_name = "NAME", value_delimiter = ',', value_parser = holdfast_types::pool::parse_pool)]
    pub pools: Vec<String>,
    /// Where the other hosts reach this one. Default: the address of its route to a voter, or to its gateway.
    ///
    /// The ports are 4100 (UDP), 4200 (TCP) and, on a voter, 4300 (TCP). With PORT, they are that and the next two.
    #[arg(long, value_name = "HOST[:PORT]")]
    pub address: Option<Host>,
    /// A failure domain of this host, such as zone=a. Can be repeated, with the widest first. `NAME=` removes one.
    #[arg(long = "label", value_name = "NAME=VALUE", value_delimiter = ',', value_parser = label)]
    pub labels: Vec<(String, String)>,
    /// Serve metrics at this host's address: the metadata server's on this port, and the storage node's on the next.
    ///
    /// They need no credential. Default, and with 0: on free loopback ports.
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(..65535))]
    pub metrics_port: Option<u16>,
    /// Encryption at rest.
    #[command(flatten)]
    pub encryption: DiskEncryption,
}

impl Resources {
    /// The `former` labels with the given ones. The given order counts only if it places all of them.
    pub fn labels_after(&self, former: &[(String, String)]) -> Vec<(String, String)> {
        let given = |name: &String| self.labels.iter().find(|label| label.0 == *name);
        let mut labels = self.labels.clone();
        if !former.iter().all(|(name, _)| given(name).is_some()) {
            labels.retain(|(name, _)| former.iter().all(|old| old.0 != *name));
            labels.splice(..0, former.iter().map(|old| given(&old.0).unwrap_or(old).clone()));
        }
        labels.retain(|(_, value)| !value.is_empty());
        labels
    }
}

fn label(text: &str) -> Result<(String, String), String> {
    match text.split_once('=').map(|(name, value)| (name.trim(), value.trim())) {
        Some((name, value)) if !name.is_empty() => Ok((name.into(), value.into())),
        Some(_) | None => Err("use NAME=VALUE, such as zone=a".into()),
    }
}

/// `holdfast host token`
#[derive(Debug, Args)]
pub struct HostToken {
    /// Admit only hosts that mount.
    #[arg(long)]
    pub client: bool,
    /// How long the token admits hosts, at most 24 h.
    #[arg(long, default_value_t = TOKEN_LIFETIME, value_name = "TIME", value_parser = crate::typed::minutes)]
    pub expires: Span,
    /// Make no token, and end all earlier ones.
    #[arg(long, conflicts_with_all = ["client", "expires"])]
    pub revoke: bool,
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::FromArgMatches;

    #[test]
    fn a_label_that_is_not_given_stays() {
        let former = ["zone=a", "rack=1"].map(|text| label(text).unwrap());
        for (given, expected) in [
            ("rack=2", "zone=a rack=2"),
            ("row=x", "zone=a rack=1 row=x"),
            ("zone=", "rack=1"),
            ("region=r,zone=a,rack=1", "region=r zone=a rack=1"),
        ] {
            let matches =
                Resources::augment_args(clap::Command::new("host")).get_matches_from(["host", "--label", given]);
            let labels = Resources::from_arg_matches(&matches).unwrap().labels_after(&former);
            assert_eq!(
                Vec::from_iter(labels.iter().map(|(name, value)| format!("{name}={value}"))).join(" "),
                expected
            );
        }
    }
}
