//! The arguments of `holdfast volume`.

use crate::snapshot::{ScheduleArguments, SnapshotName};
use crate::typed;
use clap::{Args, Subcommand};
use holdfast_config::{Count, Size, Span, UnitError, slips};
use holdfast_types::pool::parse_pool;
use holdfast_types::sets::parse_replicas;
use holdfast_volume::{RateChange, Resource, parse_burst, parse_rate};
use holdfast_wire::deletion::RETENTION_SECONDS_MAX;
use holdfast_wire::open::{OPEN_WAIT_MAX, OpenPolicy, OpenRule};
use std::str::FromStr;
use std::time::Duration;

/// A volume's limits.
#[derive(Clone, Copy, Debug, Args)]
pub struct LimitArguments {
    /// Maximum size, such as `20 GiB`, or `none` for no limit other than the cluster's capacity.
    #[arg(long, visible_alias = "size", value_name = "SIZE", value_parser = bytes)]
    pub bytes: Option<Limit<Size>>,
    /// Maximum number of inodes (files, directories and symbolic links), such as `1M`, or `none` for no limit.
    #[arg(long, value_name = "N", value_parser = inodes)]
    pub inodes: Option<Limit<u64>>,
}

/// A volume's rate limits. Each holds for the sum of its mounts.
#[derive(Clone, Copy, Debug, Args)]
pub struct RateArguments {
    /// Bytes that programs may write, such as `10MiB/s`, or `none`.
    #[arg(long, value_name = "RATE", value_parser = |text: &str| rate(Resource::WriteBytes, text))]
    write_rate: Option<Limit<u64>>,
    /// Bytes that programs may read, except from the kernel's cache.
    #[arg(long, value_name = "RATE", value_parser = |text: &str| rate(Resource::ReadBytes, text))]
    read_rate: Option<Limit<u64>>,
    /// Reads, writes, lookups and pages of listings, such as `500/s`, or `none`.
    #[arg(long, value_name = "RATE", value_parser = |text: &str| rate(Resource::Requests, text))]
    request_rate: Option<Limit<u64>>,
    /// Changes of names and attributes: creates, removals, renames, `chmod` and the like.
    #[arg(long, value_name = "RATE", value_parser = |text: &str| rate(Resource::Changes, text))]
    change_rate: Option<Limit<u64>>,
    /// How much unused time the volume may save up under its rates, and spend at once. By default 1s, at most 1h.
    #[arg(long, value_name = "DURATION", value_parser = parse_burst)]
    burst: Option<Duration>,
}

impl RateArguments {
    /// The settings that are given.
    pub fn change(self) -> RateChange {
        let limits = [self.write_rate, self.read_rate, self.request_rate, self.change_rate];
        RateChange { limits: limits.map(|given| given.map(|Limit(limit)| limit)), burst: self.burst }
    }
}

fn rate(resource: Resource, text: &str) -> Result<Limit<u64>, String> {
    let rate = parse_rate(resource, typed::absolute(text)?)?;
    typed::refuse(text, slips::rate(text)).map(|()| Limit(rate))
}

/// A number, or `none`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limit<T>(pub Option<T>);

fn limit<T: FromStr<Err = UnitError>>(text: &str) -> Result<Limit<T>, String> {
    if text.trim().eq_ignore_ascii_case("none") {
        return Ok(Limit(None));
    }
    let limit = typed::absolute(text)?.parse().map_err(|error| format!("{error}. For no limit, write `none`"))?;
    let is_zero = text.parse() == Ok(Size(0));
    typed::refuse(text, is_zero.then(|| "leaves the volume no room at all; for no limit, write none".into()))?;
    Ok(Limit(Some(limit)))
}

fn bytes(text: &str) -> Result<Limit<Size>, String> {
    let limit = limit(text)?;
    typed::refuse(text, slips::size(text, "GiB")).map(|()| limit)
}

fn inodes(text: &str) -> Result<Limit<u64>, String> {
    limit(text).map(|Limit(limit)| Limit(limit.map(|Count(inodes)| inodes)))
}

/// A volume's open policy. Omitted settings are unchanged.
#[derive(Clone, Copy, Debug, Args)]
pub struct OpenArguments {
    /// Which hosts may have a file open at once: `shared` (any), `single-writer` (one writer, any readers) or
    /// `exclusive` (one host). Programs on the same mount never exclude each other.
    #[arg(long = "open", value_name = "RULE")]
    pub rule: Option<OpenRule>,
    /// How long open(2) waits for a live host to close the file before it fails with EBUSY (whole seconds, up to 1h).
    #[arg(long = "open-wait", value_name = "DURATION", value_parser = open_wait)]
    pub wait: Option<u16>,
}

fn open_wait(text: &str) -> Result<u16, String> {
    let wait = text.parse::<Span>().map_err(|error| error.to_string())?;
    wait.whole_seconds(OPEN_WAIT_MAX).ok_or_else(|| format!("use whole seconds, from 0 to {OPEN_WAIT_MAX}"))
}

fn retention(text: &str) -> Result<u64, String> {
    let Span(span) = typed::days(typed::absolute(text)?)?.fitted_to_years(1);
    let is_valid = span.subsec_nanos() == 0 && span.as_secs() <= RETENTION_SECONDS_MAX;
    is_valid.then_some(span.as_secs()).ok_or_else(|| "use whole seconds, from 0 to 365 days".into())
}

impl OpenArguments {
    /// Returns `before` with the given settings replaced.
    pub fn after(self, before: OpenPolicy) -> OpenPolicy {
        OpenPolicy { rule: self.rule.unwrap_or(before.rule), wait: self.wait.unwrap_or(before.wait) }
    }
}

/// `holdfast volume create`
#[derive(Debug, Args)]
pub struct NewVolume {
    /// Name of the volume.
    pub name: String,
    /// Start with the contents of this snapshot, without copying them. Its limits and open policy are the defaults.
    #[arg(long, value_name = "VOLUME@NAME")]
    pub from: Option<String>,
    /// Copies of each chunk. By default the cluster's number; a clone has its source's.
    #[arg(long, value_name = "N", value_parser = parse_replicas, conflicts_with = "from")]
    pub replicas: Option<u32>,
    /// The storage pool. By default the default pool; a clone is in its source's.
    #[arg(long, value_name = "NAME", value_parser = parse_pool, conflicts_with = "from")]
    pub pool: Option<String>,
    /// The limits on size and inodes.
    #[command(flatten)]
    pub limits: LimitArguments,
    /// The rate limits.
    #[command(flatten)]
    pub rates: RateArguments,
    /// The open policy.
    #[command(flatten)]
    pub open: OpenArguments,
    /// When snapshots and backups are made, and which are kept.
    #[command(flatten)]
    pub schedule: ScheduleArguments,
    /// Show the volume's snapshots in `.snapshots` at the root of each mount. Its users can then read what was removed
    /// since, under the permissions of that time.
    #[arg(long)]
    pub browse_snapshots: bool,
}

/// `holdfast volume move`
#[derive(Debug, Args)]
pub struct MoveArguments {
    /// Name of the volume.
    pub name: String,
    /// Its new storage pool.
    #[arg(long, value_name = "NAME", value_parser = parse_pool)]
    pub pool: Option<String>,
    /// Its new number of copies of each chunk.
    #[arg(long, value_name = "N", value_parser = parse_replicas)]
    pub replicas: Option<u32>,
    /// Its new metadata shard.
    #[arg(long, value_name = "N", value_parser = holdfast_types::shards::parse_shard)]
    pub shard: Option<holdfast_types::ShardId>,
    /// Give an unfinished move up, and purge its copy. The volume stays as it is.
    #[arg(long, conflicts_with_all = ["pool", "replicas", "shard"])]
    pub cancel: bool,
}

/// The subcommands of `holdfast volume`.
#[derive(Debug, Subcommand)]
pub enum VolumeCommand {
    /// Create a volume: an empty one, or a clone of a snapshot.
    Create(NewVolume),
    /// Create a volume with the contents of a local directory. Needs no mount.
    ///
    /// The volume appears once it is complete and durable. Fails if a file changes while it is read.
    Import {
        /// Name of the new volume.
        name: String,
        /// The directory, which becomes the volume's root.
        directory: std::path::PathBuf,
        /// Copies of each chunk. By default the cluster's number.
        #[arg(long, value_name = "N", value_parser = holdfast_types::sets::parse_replicas)]
        replicas: Option<u32>,
        /// The storage pool. By default the default pool.
        #[arg(long, value_name = "NAME", value_parser = parse_pool)]
        pool: Option<String>,
    },
    /// Move a volume and its snapshots to another pool, number of replicas or metadata shard.
    ///
    /// Copies the volume while it is in use, and then waits until it is unmounted. New mounts wait for the last step,
    /// and get the moved volume. If it is interrupted, run it again; it needs no options then.
    Move(MoveArguments),
    /// Give an unmounted volume the contents of one of its snapshots. Later snapshots stay.
    Rollback(SnapshotName),
    /// Change a volume's open policy: which hosts may have a file open at once.
    ///
    /// Takes effect within a second, for later opens. The extended attributes holdfast.open and holdfast.open_wait
    /// override it for a file or directory.
    Open {
        /// Name of the volume.
        name: String,
        /// The open policy.
        #[command(flatten)]
        open: OpenArguments,
    },
    /// Show or hide a volume's snapshots in `.snapshots` at the root of each mount.
    ///
    /// Takes effect on running mounts within a second. The volume's users can then read what was removed since each
    /// snapshot, under the permissions of that time.
    BrowseSnapshots {
        /// Name of the volume.
        name: String,
        /// `on` or `off`.
        #[arg(value_name = "on|off", action = clap::ArgAction::Set, value_parser = holdfast_volume::parse_switch)]
        is_on: bool,
    },
    /// Change a volume's limits. Sizes take effect within a second and rates within four; stored data is kept.
    #[command(visible_alias = "resize")]
    Limit {
        /// Name of the volume.
        name: String,
        /// The limits on size and inodes.
        #[command(flatten)]
        limits: LimitArguments,
        /// The rate limits.
        #[command(flatten)]
        rates: RateArguments,
    },
    /// List the volumes, one per line.
    List {
        /// Also show each volume's limits (`none` for no limit) and open policy.
        #[arg(long)]
        long: bool,
        /// Also show each volume's usage. This is the default on a terminal.
        #[arg(long)]
        usage: bool,
        /// List the deleted volumes that can be undeleted instead, oldest first.
        #[arg(long, conflicts_with = "long")]
        deleted: bool,
    },
    /// Show a volume's usage, limits, open policy, snapshots, schedule, mounts and health.
    Info {
        /// Name of the volume.
        name: String,
    },
    /// Delete a volume. Its name is free at once, and its data is kept for `undelete`: by default for a day.
    Delete {
        /// Name of the volume.
        name: String,
        /// Purge its data at once. That cannot be undone.
        #[arg(long)]
        now: bool,
    },
    /// Put a deleted volume back into use, with its files, limits and open policy.
    Undelete {
        /// The name that the volume had.
        name: String,
        /// Its id in `volume list --deleted`, if several have that name. By default the one that was deleted last.
        #[arg(long)]
        id: Option<u64>,
        /// Give it this name instead.
        #[arg(long = "as", value_name = "NEW-NAME")]
        new_name: Option<String>,
    },
    /// Free the space of a deleted volume now. That cannot be undone.
    Purge {
        /// The name that the volume had.
        name: String,
        /// Its id in `volume list --deleted`. Required if several have that name.
        #[arg(long)]
        id: Option<u64>,
    },
    /// Let the data that `storage recover --accept-data-loss` has given up read as zeros. That cannot be undone.
    ///
    /// It applies to the volume and its snapshots, and not to its clones. `admin fsck` lists the files beforehand.
    AcceptZeros {
        /// The volume's name.
        name: String,
    },
    /// Show or set how long deleted volumes are kept. A change applies to later deletions.
    Retention {
        /// Such as `12h` or `7d`, up to `1y`. `0` purges volumes when they are deleted.
        #[arg(value_name = "DURATION", value_parser = retention)]
        seconds: Option<u64>,
    },
    /// Delete the inline volumes, with their data, of a Kubernetes node that is permanently gone.
    ///
    /// A volume that still has a live mount is kept. Exits with 1 if any volume is kept.
    Prune {
        /// The node's name, as given to the CSI driver's `--node-id`.
        #[arg(long, value_name = "ID")]
        node: String,
    },
}
