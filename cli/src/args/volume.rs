//! The arguments of `holdfast admin volume`.

use clap::{Args, Subcommand};
use holdfast_config::{Size, Span};
use holdfast_wire::open::{OPEN_WAIT_MAX, OpenPolicy, OpenRule};
use std::str::FromStr;

/// A volume's limits.
#[derive(Clone, Copy, Debug, Args)]
pub struct LimitArguments {
    /// Maximum size, such as `20 GiB`, or `none` for no limit other than the cluster's capacity.
    #[arg(long, value_name = "SIZE", value_parser = limit::<Size>)]
    pub bytes: Option<Limit<Size>>,
    /// Maximum number of inodes (files, directories and symbolic links), or `none` for no limit.
    #[arg(long, value_name = "N", value_parser = limit::<u64>)]
    pub inodes: Option<Limit<u64>>,
}

/// A number, or `none`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limit<T>(pub Option<T>);

fn limit<T: FromStr>(text: &str) -> Result<Limit<T>, T::Err> {
    if text == "none" { Ok(Limit(None)) } else { text.parse().map(|limit| Limit(Some(limit))) }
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

impl OpenArguments {
    /// Returns `before` with the given settings replaced.
    pub fn after(self, before: OpenPolicy) -> OpenPolicy {
        OpenPolicy { rule: self.rule.unwrap_or(before.rule), wait: self.wait.unwrap_or(before.wait) }
    }
}

/// The subcommands of `holdfast admin volume`.
#[derive(Debug, Subcommand)]
pub enum VolumeCommand {
    /// Create a volume.
    Create {
        /// Name of the volume.
        name: String,
        #[command(flatten)]
        limits: LimitArguments,
        #[command(flatten)]
        open: OpenArguments,
    },
    /// Change a volume's open policy: which hosts may have a file open at once.
    ///
    /// Takes effect within a second, for later opens. The extended attributes holdfast.open and holdfast.open_wait
    /// override it for a file or directory.
    Open {
        /// Name of the volume.
        name: String,
        #[command(flatten)]
        open: OpenArguments,
    },
    /// Change a volume's limits. Takes effect within a second; data already stored is kept.
    Limit {
        /// Name of the volume.
        name: String,
        #[command(flatten)]
        limits: LimitArguments,
    },
    /// List the volumes, one per line.
    List {
        /// Also show each volume's limits (`none` for no limit) and open policy.
        #[arg(long)]
        long: bool,
        /// Also show each volume's usage. This is the default on a terminal.
        #[arg(long)]
        usage: bool,
    },
    /// Show a volume's usage, limits, open policy, mounts and health.
    Info {
        /// Name of the volume.
        name: String,
    },
    /// Delete a volume and everything in it.
    Delete {
        /// Name of the volume.
        name: String,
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
