//! The arguments of `holdfast backup`.

use clap::{Args, Subcommand};
use holdfast_config::{Size, Span};
use std::path::PathBuf;
use std::str::FromStr;

/// What has made a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BackupMaker {
    /// `backup create`, or the console.
    Manual,
    /// A cluster's schedule, of a volume or of the metadata.
    Schedule,
}

impl BackupMaker {
    /// Its word in `--owner` and in reports.
    pub fn name(self) -> &'static str {
        match self {
            Self::Manual => "manual",
            Self::Schedule => "schedule",
        }
    }
}

/// One value of `--owner`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupOwners {
    /// Every owner in the repository.
    All,
    /// One owner.
    Of {
        /// What makes its backups.
        maker: BackupMaker,
        /// The first eight digits of its cluster's id. `None` is the cluster of the command.
        cluster: Option<u32>,
    },
}

impl FromStr for BackupOwners {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const EXPECTED: &str = "give manual, schedule, all, or an OWNER from `backup list`, such as manual:3fa9c2d1";
        let (name, digits) = text.split_once(':').map_or((text, None), |(name, digits)| (name, Some(digits)));
        let cluster = |digits: &str| u32::from_str_radix(digits, 16).ok().filter(|_| digits.len() == 8).ok_or(EXPECTED);
        match [BackupMaker::Manual, BackupMaker::Schedule].into_iter().find(|maker| maker.name() == name) {
            Some(maker) => Ok(Self::Of { maker, cluster: digits.map(cluster).transpose()? }),
            None if text == "all" => Ok(Self::All),
            None => Err(EXPECTED),
        }
    }
}

/// Where backups are, and how to open them.
#[derive(Clone, Debug, Args)]
pub struct RepositoryArguments {
    /// `s3://BUCKET/PREFIX`, a directory, or the name of a target, which brings its key and its options. S3 credentials
    /// come from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or from ~/.aws/credentials.
    pub url: String,
    /// The URL of an S3 server other than Amazon's. By default AWS_ENDPOINT_URL.
    #[arg(long, value_name = "URL")]
    pub endpoint: Option<String>,
    /// The bucket's region. By default AWS_REGION, or us-east-1.
    #[arg(long)]
    pub region: Option<String>,
    /// Without other S3 credentials, ask the cloud's instance metadata service for some.
    #[arg(long)]
    pub instance_credentials: bool,
    /// A file with the encryption key, which may instead be in HOLDFAST_BACKUP_KEY. The first backup to a URL decides
    /// whether all are encrypted.
    #[arg(long, env = "HOLDFAST_BACKUP_KEY_FILE", value_name = "FILE")]
    pub key_file: Option<PathBuf>,
}

/// One path to copy out of a backup or a snapshot.
#[derive(Clone, Debug, Args)]
pub struct ExtractArguments {
    /// The file or directory, from the volume's root. `/` is everything.
    pub path: PathBuf,
    /// The copy's local path, which must not exist. It appears once it is complete and durable.
    #[arg(long, value_name = "NEW-PATH")]
    pub to: PathBuf,
}

/// How many backups of each volume `prune` keeps.
#[derive(Clone, Copy, Debug, Args)]
#[group(id = "keep", multiple = true)]
pub struct KeepArguments {
    /// Keep the N newest backups.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub keep_last: Option<u32>,
    /// Keep the newest backup of each of the last N hours that have one.
    #[arg(long, value_name = "N")]
    pub keep_hourly: Option<u32>,
    /// The same for days, in UTC.
    #[arg(long, value_name = "N")]
    pub keep_daily: Option<u32>,
    /// The same for weeks, from Monday.
    #[arg(long, value_name = "N")]
    pub keep_weekly: Option<u32>,
    /// The same for months.
    #[arg(long, value_name = "N")]
    pub keep_monthly: Option<u32>,
}

/// The subcommands of `holdfast backup`.
#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// Back up a volume while it is in use, or one of its snapshots. Only new data is sent.
    ///
    /// If it is interrupted, run it again: what has arrived is not sent twice. If data is damaged in the volume, it
    /// stores the rest as a partial backup, names those files, and exits with 1.
    Create {
        /// The volume, or one of its snapshots.
        #[arg(value_name = "VOLUME[@NAME]")]
        volume: String,
        /// Where the backups are.
        #[command(flatten)]
        repository: RepositoryArguments,
        /// The size of the objects to write, up to 64 MiB. By default 4 to 32 MiB, by the volume's size.
        #[arg(long, value_name = "SIZE", value_parser = crate::typed::mebibytes)]
        pack_size: Option<Size>,
        /// Fail if there is no repository, even in a place that is new to the cluster.
        #[arg(long)]
        existing: bool,
        /// Start a repository, or use the one that is there, although the cluster has used another in this place.
        #[arg(long)]
        new_repository: bool,
        /// Start a repository without a key, although the cluster is encrypted, or earlier backups in this place were.
        #[arg(long)]
        plain: bool,
    },
    /// List the complete backups, oldest first. Needs no cluster.
    List {
        /// Where the backups are.
        #[command(flatten)]
        repository: RepositoryArguments,
        /// Only the backups of this volume: its name, or its VOLUME ID in the list.
        #[arg(long, value_name = "NAME")]
        volume: Option<String>,
    },
    /// Read and check backups, and name the files that damage affects. Needs no cluster.
    ///
    /// Exits with 1 if a backup cannot be restored in full, or a marker or a copy of the configuration is lost. The next
    /// backup replaces those, and sends damaged data again.
    Verify {
        /// Where the backups are.
        #[command(flatten)]
        repository: RepositoryArguments,
        /// Ids, or the beginnings of ids. By default all backups.
        #[arg(value_name = "ID")]
        ids: Vec<String>,
        /// Only check that the files' data is present; do not read it.
        #[arg(long)]
        quick: bool,
    },
    /// Restore a backup as a new volume, in any cluster. It never overwrites a volume.
    ///
    /// The volume appears once it is complete and durable. If the command is interrupted, run it again.
    Restore {
        /// Where the backups are.
        #[command(flatten)]
        repository: RepositoryArguments,
        /// A backup's id, or a volume's name or VOLUME ID for its newest backup. Optional if all backups are of one volume.
        #[arg(value_name = "ID|VOLUME[@NAME]")]
        backup: Option<String>,
        /// The new volume's name. By default the name of the volume that was backed up.
        #[arg(long = "as", value_name = "NEW-NAME")]
        new_name: Option<String>,
        /// Copies of each chunk. By default the backed-up volume's own number, or else the cluster's.
        #[arg(long, value_name = "N", value_parser = holdfast_types::sets::parse_replicas)]
        replicas: Option<u32>,
        /// The storage pool. By default the backed-up volume's, if this cluster has one of that name that is up.
        #[arg(long, value_name = "NAME", value_parser = holdfast_types::pool::parse_pool)]
        pool: Option<String>,
        /// Restore a damaged or partial backup with holes in place of the lost data, name those files, and exit with 1.
        #[arg(long)]
        salvage: bool,
    },
    /// Restore one file or directory of a backup to a local path, which may be in a mounted volume. Needs no cluster.
    Extract {
        /// Where the backups are.
        #[command(flatten)]
        repository: RepositoryArguments,
        /// A backup's id, or a volume's name or VOLUME ID for its newest backup.
        #[arg(value_name = "ID|VOLUME[@NAME]")]
        backup: String,
        /// What to extract, and to where.
        #[command(flatten)]
        what: ExtractArguments,
        /// Restore damaged files with holes in place of the lost data, name them, and exit with 1.
        #[arg(long)]
        salvage: bool,
    },
    /// Remove backups by id or by rules, and delete the data that no backup needs. Needs no cluster.
    ///
    /// It is safe beside any other command. Without ids and rules, it removes no backup. The rules apply only to
    /// this cluster's manual backups, unless you name another owner.
    Prune {
        /// Where the backups are.
        #[command(flatten)]
        repository: RepositoryArguments,
        /// The backups to remove: ids, or the beginnings of ids.
        #[arg(value_name = "ID", conflicts_with = "keep")]
        ids: Vec<String>,
        /// Which backups to keep.
        #[command(flatten)]
        keep: KeepArguments,
        /// Apply the rules only to this volume: its name, or its VOLUME ID in `list`.
        #[arg(long, value_name = "NAME", requires = "keep")]
        volume: Option<String>,
        /// Apply the rules to the backups of these owners: `manual` or `schedule` for this cluster's, an OWNER in `list`,
        /// or `all`.
        #[arg(long, value_name = "OWNER", value_delimiter = ',', default_value = "manual", requires = "keep")]
        owner: Vec<BackupOwners>,
        /// Only show which backups would be removed.
        #[arg(long)]
        dry_run: bool,
        /// Delete what an unfinished backup has sent once it has been silent for this long.
        #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = crate::typed::minutes)]
        abandon_after: Span,
    },
    /// Give up what a volume has lost in a metadata restore, a failover or a loss of disks. Needs no cluster.
    ///
    /// Its held backups then expire by the usual rules, and its standbys go on to the newest backup. Restore or extract
    /// what you need first. It does not cover later losses.
    Accept {
        /// Where the backups are.
        #[command(flatten)]
        repository: RepositoryArguments,
        /// The volume: its name, or its VOLUME ID in `list`.
        volume: String,
    },
    /// Give an encrypted repository a new key or passphrase, without rewriting its data. Needs no cluster.
    ///
    /// The old key together with an old copy of the file holdfast-backup.json can still decrypt all backups there,
    /// including later ones. If it is interrupted, run it again.
    ChangeKey {
        /// Where the backups are.
        #[command(flatten)]
        repository: RepositoryArguments,
        /// A file with the new key.
        #[arg(long, value_name = "FILE")]
        new_key_file: PathBuf,
    },
}

impl BackupCommand {
    /// Where its backups are.
    pub fn repository(&self) -> &RepositoryArguments {
        match self {
            Self::Create { repository, .. }
            | Self::List { repository, .. }
            | Self::Verify { repository, .. }
            | Self::Restore { repository, .. }
            | Self::Extract { repository, .. }
            | Self::Prune { repository, .. }
            | Self::Accept { repository, .. }
            | Self::ChangeKey { repository, .. } => repository,
        }
    }
}
