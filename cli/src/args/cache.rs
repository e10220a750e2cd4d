//! The arguments of `holdfast cache`.

use clap::Subcommand;
use std::path::PathBuf;

/// `holdfast cache`
#[derive(Debug, Subcommand)]
pub enum Cache {
    /// Read files into the disk cache of their mount, ahead of their use.
    ///
    /// Exits with 1 if a file cannot be read, or the cache could not take everything.
    Warm {
        /// Files and directories in mounts with the option disk_cache. Symbolic links within a directory are not followed.
        #[arg(required = true, value_name = "PATH")]
        paths: Vec<PathBuf>,
    },
    /// Show a disk cache's entries, and the hits of the mounts that use it.
    Status {
        /// A cache's directory, or a path in a mount that uses it. Default: $HOLDFAST_DISK_CACHE, else all mounts' caches.
        path: Option<PathBuf>,
        /// Print JSON: a list with `directory`, `entries`, `used_bytes` and `mounts` for each cache.
        #[arg(long)]
        json: bool,
    },
    /// Remove all entries of a disk cache. Mounts may go on using it.
    Clear {
        /// A cache's directory, or a path in a mount that uses it. Default: $HOLDFAST_DISK_CACHE, else all mounts' caches.
        path: Option<PathBuf>,
    },
    /// Check and create a cache's directory, for a plugin's mount.
    #[command(hide = true)]
    Check {
        /// The cache's directory.
        directory: PathBuf,
        /// The mount point.
        point: PathBuf,
    },
}
