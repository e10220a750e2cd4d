//! The arguments of `holdfast admin standby`.

use clap::{Args, Subcommand};
use holdfast_config::Span;

/// The subcommands of `holdfast admin standby`.
#[derive(Debug, Subcommand)]
pub enum StandbyCommand {
    /// Create a volume that follows the backups of another, or change a standby's settings.
    ///
    /// Only the cluster writes it until it is promoted. A read-only mount shows its last complete backup.
    Create(NewStandby),
    /// List the standbys with their last complete backup and their lag.
    List,
    /// Wait until a standby holds the newest backup that its source has now. Fails if it cannot follow.
    Wait {
        /// The standby.
        name: String,
    },
    /// Let a held standby give up its point, and follow its source across a break that has lost data.
    ///
    /// To keep the point's files, first clone its snapshot with `volume create NEW --from`. It needs no write access to
    /// the repository, and does nothing to a standby that is not held.
    Accept {
        /// The standby.
        name: String,
    },
    /// Make a standby an ordinary volume with its last complete backup. Needs neither the source nor the repository.
    ///
    /// It warns of newer backups if it can reach the repository. It cannot stop the writers at the other site. It is safe
    /// to repeat.
    Promote {
        /// The standby.
        name: String,
    },
    /// Make a standby an ordinary volume with the files that it has, if it has not begun to apply a backup.
    Cancel {
        /// The standby.
        name: String,
    },
}

/// The arguments of `holdfast admin standby create`.
#[derive(Debug, Args)]
pub struct NewStandby {
    /// The standby's name.
    pub name: String,
    /// Where the backups are: a backup target of this cluster, or a URL.
    #[arg(long, value_name = "TARGET|URL")]
    pub from: String,
    /// The volume to follow: its name, or its VOLUME ID in `backup list`. By default the standby's name.
    #[arg(long, value_name = "VOLUME")]
    pub source: Option<String>,
    /// How often to look for a new backup. By default 10s.
    #[arg(long, value_name = "DURATION")]
    pub every: Option<Span>,
    /// A greater lag is a finding. By default 1h.
    #[arg(long, value_name = "DURATION", value_parser = crate::typed::minutes)]
    pub max_lag: Option<Span>,
    /// Turn an existing, unmounted volume into the standby, to fail back, or give a standby another source. A snapshot
    /// keeps its present contents.
    #[arg(long)]
    pub replace: bool,
    /// Copies of each chunk. By default the cluster's number.
    #[arg(long, value_name = "N", value_parser = holdfast_types::sets::parse_replicas, conflicts_with = "replace")]
    pub replicas: Option<u32>,
    /// The storage pool. By default the default pool.
    #[arg(long, value_name = "NAME", value_parser = holdfast_types::pool::parse_pool, conflicts_with = "replace")]
    pub pool: Option<String>,
}
