//! The command line, which the README and scripts rely on. The doc comments here are the `--help` texts.
//!
//! The arguments that other crates read are in `holdfast_args`.

mod cache;
mod definition;
mod examples;
mod guesses;
mod mount;
mod parse;
mod plugins;
mod slips;
mod top;

pub use cache::Cache;
pub use definition::{DAILY, definition, summary};
pub use mount::Mount;
pub use parse::parse;
pub use plugins::{Csi, CsiRole, DockerPlugin, FailoverController};
pub use slips::warn_of_mount_options;
pub use top::Top;

use clap::{Parser, Subcommand};
use holdfast_args::{Admin, HelmHook, HostArguments, Init, Join, Secrets, Server, Storage, Up};
use std::path::PathBuf;

/// A fault-tolerant distributed POSIX file system for containers.
#[derive(Debug, Parser)]
#[command(name = "holdfast", version = crate::version::TEXT.as_str(), about, propagate_version = true)]
pub struct Cli {
    /// The command to run.
    #[command(subcommand)]
    pub command: Command,
    /// Inject the faults listed in FILE, which is reloaded when it changes. For tests.
    #[cfg(feature = "faults")]
    #[arg(long, value_name = "FILE", global = true)]
    pub fault_plan: Option<PathBuf>,
}

/// One subcommand per role.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a replicated cluster in one process and mount its volume `main`, for a laptop, a demo or a test.
    Up(Up),
    /// Create a cluster on this host, join it to one, or take it out again, with its services.
    Host(HostArguments),
    /// Write the configuration and certificates of a new cluster into a directory.
    Init(Init),
    /// Fetch the certificate and configuration of one server or credential, with a token from `admin token create`.
    ///
    /// To join a cluster that `holdfast host create` made, use `holdfast host join` instead.
    Join(Join),
    /// Print a cluster's configuration and certificates as Kubernetes Secrets, for `kubectl apply -f -`.
    Secrets(Secrets),
    /// Run a metadata server in the foreground.
    Metadata(Server),
    /// Run a storage node in the foreground.
    Storage(Storage),
    /// Mount a volume.
    Mount(Mount),
    /// Show a mount's operations, throughput, latency, cache hits and busiest files, live.
    Top(Top),
    /// Fill, inspect or empty this host's disk cache.
    #[command(subcommand)]
    Cache(Cache),
    /// Serve volumes to this host's Docker engine, in the foreground.
    DockerPlugin(DockerPlugin),
    /// Serve volumes to Kubernetes or another orchestrator over the Container Storage Interface.
    Csi(Csi),
    /// Move pods with Holdfast volumes off lost Kubernetes nodes, after fencing their mounts.
    FailoverController(FailoverController),
    /// Run a hook of the Helm chart.
    #[command(subcommand, hide = true)]
    HelmHook(HelmHook),
    /// Inspect and manage a running cluster: its servers, schedules, credentials, upgrades and more.
    Admin(Admin),
    /// Print the completion script for a shell.
    ///
    /// For example, in bash: source <(holdfast completions bash)
    Completions {
        /// The shell that will load the script.
        shell: clap_complete::Shell,
    },
    /// Write the man pages into DIRECTORY/man1 and DIRECTORY/man8, for packaging.
    #[command(hide = true)]
    Manual {
        /// Created if it is missing.
        directory: PathBuf,
    },
    /// Print the manual's command reference, as Markdown.
    #[command(hide = true)]
    Reference,
    /// Wait until everything written to this host's mounts is durable, also where sync(1) does not wait.
    Sync {
        /// A file or directory of each mount to sync. Default: all mounts.
        paths: Vec<PathBuf>,
    },
    /// Abort a mount's FUSE connection when its supervisor ends. Used internally by the mount.
    #[command(name = holdfast_fuse_client::WATCHDOG_SUBCOMMAND, hide = true)]
    Watchdog {
        /// This process has left the mount's process tree.
        #[arg(long)]
        detached: bool,
    },
    /// Make sync wait for a mount before Linux 6.18. Used internally by the mount.
    #[command(name = holdfast_fuse_client::TRIPWIRE_SUBCOMMAND, hide = true)]
    Tripwire,
    /// Lock a mount's directories in place of other hosts. Used internally by the mount.
    #[command(name = holdfast_fuse_client::STAND_INS_SUBCOMMAND, hide = true)]
    StandIns,
    /// Make one scheduled backup. Used internally by the metadata server.
    #[command(name = holdfast_scheduler::BACKUP_SUBCOMMAND, hide = true)]
    ScheduledBackup,
    /// Flush the kernel's write-back cache for a mount. Used internally by the mount.
    #[command(name = holdfast_fuse_client::SYNCFS_SUBCOMMAND, hide = true)]
    Syncfs {
        /// The mount point.
        directory: PathBuf,
    },
}
