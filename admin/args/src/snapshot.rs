//! The arguments of `holdfast snapshot` and `holdfast admin schedule`.

use crate::backup::ExtractArguments;
use clap::{Args, Subcommand};
use holdfast_wire::rules_change::RulesChange;
use holdfast_wire::schedule::split_zone;
use holdfast_wire::snapshot::split_name;

/// A snapshot's two names, as two arguments or as one.
#[derive(Clone, Debug, Args)]
pub struct SnapshotName {
    /// Name of the volume, or VOLUME@NAME.
    pub volume: String,
    /// Name of the snapshot.
    pub name: Option<String>,
}

impl SnapshotName {
    /// The volume's name and the snapshot's.
    pub fn split(&self) -> anyhow::Result<(&str, &str)> {
        let both = self.name.as_deref().map(|name| (self.volume.as_str(), name)).or_else(|| split_name(&self.volume));
        both.ok_or_else(|| anyhow::anyhow!("{:?} names no snapshot; write VOLUME NAME or VOLUME@NAME", self.volume))
    }
}

/// The subcommands of `holdfast snapshot`.
#[derive(Debug, Subcommand)]
pub enum SnapshotCommand {
    /// Take a snapshot: one instant across all hosts, with every write that has returned. It copies no data.
    ///
    /// Fails, and fences no session, if a mount that may have unflushed writes does not flush in time.
    Create {
        /// The snapshot.
        #[command(flatten)]
        which: SnapshotName,
        /// Fence such a mount if it is silent, and take the snapshot without its unflushed writes. It can resume.
        #[arg(long)]
        fence_silent: bool,
    },
    /// Take a snapshot of up to 32 volumes at one instant, all or none. Each is an ordinary snapshot called NAME.
    ///
    /// The volumes must be in one metadata shard.
    CreateGroup {
        /// Name of the snapshots.
        name: String,
        /// Names of the volumes.
        #[arg(value_name = "VOLUME", required = true)]
        volumes: Vec<String>,
        /// Fence a silent mount that may have unflushed writes, and take the snapshots without those. It can resume.
        #[arg(long)]
        fence_silent: bool,
    },
    /// List the snapshots, oldest first, with the space that each alone holds.
    List {
        /// Only the snapshots of this volume, or only VOLUME@NAME.
        volume: Option<String>,
        /// Do not ask the storage nodes for the space that each alone holds.
        #[arg(long)]
        quick: bool,
    },
    /// Delete a snapshot that is not mounted. Its clones keep their data.
    Delete(SnapshotName),
    /// Restore one file or directory of a snapshot to a local path, which may be in the mounted volume.
    Extract {
        /// The snapshot.
        #[arg(value_name = "VOLUME@NAME")]
        snapshot: String,
        /// What to extract, and to where.
        #[command(flatten)]
        what: ExtractArguments,
    },
}

/// One rule, of a task that has no results to keep.
fn when(text: &str) -> Result<RulesChange, String> {
    if split_zone(text).1.contains('=') {
        return Err("give only an interval or a time of day, without a count".into());
    }
    if text == "none" { Ok(RulesChange::NONE) } else { format!("none,{text}=1").parse() }
}

/// A volume's schedule. Omitted settings are unchanged.
#[derive(Clone, Debug, Default, Args)]
pub struct ScheduleArguments {
    /// How often the cluster takes snapshots and how many it keeps, such as `hourly=24,daily=7,weekly=4` or `15min=8`;
    /// a time of day as for cron, such as `30 2 * * * Europe/Berlin=7`; or `none`. Rules that are not named stay:
    /// `weekly=0` removes one, and `none,daily=7` replaces all.
    #[arg(long, value_name = "RULES")]
    pub snapshots: Option<RulesChange>,
    /// The same for backups.
    #[arg(long, value_name = "RULES")]
    pub backups: Option<RulesChange>,
    /// Where backups go: a name from `schedule target list` (at first `default`), or for administrators a URL.
    #[arg(long, value_name = "TARGET")]
    pub to: Option<String>,
    /// Let that target start a repository without a key, although the cluster is encrypted.
    #[arg(long, requires = "to")]
    pub plain: bool,
}

impl ScheduleArguments {
    /// Whether any setting is given.
    pub fn is_given(&self) -> bool {
        self.snapshots.is_some() || self.backups.is_some() || self.to.is_some()
    }
}

/// The subcommands of `holdfast admin schedule`.
#[derive(Debug, Subcommand)]
pub enum ScheduleCommand {
    /// Set a volume's schedule. Omitted settings are unchanged. What changes runs at once, and then at its intervals.
    Set {
        /// Name of the volume.
        volume: String,
        /// When snapshots and backups are made, and which are kept.
        #[command(flatten)]
        schedule: ScheduleArguments,
    },
    /// List the schedules, with their last success, their next run and their errors.
    List {
        /// Only the schedule of this volume.
        volume: Option<String>,
    },
    /// Remove a volume's schedule. Its snapshots and backups stay.
    Clear {
        /// Name of the volume.
        volume: String,
    },
    /// Back up the cluster's metadata to a target on a schedule. The backups are listed as the volume `.metadata`.
    Metadata {
        /// How often, and how many to keep, such as `hourly=24,daily=7`; or `none`. Rules that are not named stay, as in
        /// `schedule set`.
        rules: RulesChange,
        /// A name from `schedule target list`, or a URL. By default the only target with such a schedule, or else `default`.
        #[arg(long, value_name = "TARGET")]
        to: Option<String>,
        /// Let that target start a repository without a key, although the cluster is encrypted.
        #[arg(long)]
        plain: bool,
    },
    /// Read and check all backups of a target on a schedule. Damage is a finding.
    Verify {
        /// An interval such as `weekly`, a time of day such as `0 3 * * sun Europe/Berlin`, or `none`.
        #[arg(value_name = "WHEN", value_parser = when)]
        rules: RulesChange,
        /// A name from `schedule target list`, or a URL. By default the only target with such a schedule, or else `default`.
        #[arg(long, visible_alias = "to", value_name = "TARGET")]
        target: Option<String>,
    },
    /// Define where scheduled backups may go.
    #[command(subcommand)]
    Target(TargetCommand),
}

/// The subcommands of `holdfast admin schedule target`.
#[derive(Debug, Subcommand)]
pub enum TargetCommand {
    /// Define or change a target. Omitted settings are unchanged.
    ///
    /// The metadata servers take the keys for S3 from their own environment.
    Set(TargetArguments),
    /// List the targets.
    List,
    /// Remove a target that no schedule names. Its backups stay.
    Remove {
        /// Its name.
        name: String,
    },
}

/// The arguments of `holdfast admin schedule target set`.
#[derive(Debug, Default, Args)]
pub struct TargetArguments {
    /// Its name. Schedules that name no target use `default`.
    pub name: String,
    /// `s3://BUCKET/PREFIX`, or a directory that is the same one on every metadata server. A new target needs it.
    pub url: Option<String>,
    /// Encrypt the backups with the key in this file, which every metadata server must have. For a target without a
    /// repository, by default HOLDFAST_BACKUP_KEY_FILE.
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<String>,
    /// Drop the key file, and let the next repository start without a key, even in an encrypted cluster.
    #[arg(long, conflicts_with = "key_file")]
    pub plain: bool,
    /// The S3 server's URL, or `none` for the metadata servers' AWS_ENDPOINT_URL. At first this command's AWS_ENDPOINT_URL.
    #[arg(long, value_name = "URL")]
    pub endpoint: Option<String>,
    /// The bucket's region, or `none`. At first AWS_REGION, likewise.
    #[arg(long)]
    pub region: Option<String>,
    /// Let a metadata server without S3 keys use its cloud instance's role. `--instance-credentials=false` ends that.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub instance_credentials: Option<bool>,
    /// Give up the repository that was in this place. The next backup uses the one that is there, or starts one.
    #[arg(long)]
    pub new_repository: bool,
}
