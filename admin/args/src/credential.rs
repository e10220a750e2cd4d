//! The arguments of `holdfast admin credential`.

use clap::{Args, Subcommand, ValueEnum};
use holdfast_config::Span;
use std::path::PathBuf;

/// The subcommands of `holdfast admin credential`.
#[derive(Debug, Subcommand)]
pub enum CredentialCommand {
    /// Create a credential, and write a directory with its key and a cluster.toml that uses it.
    Create(NewCredential),
    /// List the credentials, including those of servers and the revoked ones.
    List,
    /// Revoke a credential. On success its mounts are fenced, and servers refuse it on open connections too.
    Revoke {
        /// Its name, as shown by `credential list`.
        name: String,
    },
}

/// The arguments of `holdfast admin credential create`.
#[derive(Debug, Args)]
pub struct NewCredential {
    /// A name for lists and events: letters, digits and ._-/:@
    pub name: String,
    /// What it may do.
    #[arg(long, value_enum, default_value = "mount")]
    pub role: CredentialRole,
    /// For the role mount: the only volume that it reaches.
    #[arg(long, value_name = "VOLUME")]
    pub volume: Option<String>,
    /// For the role mount: whether it may change the volume.
    #[arg(long, value_enum)]
    pub access: Option<CredentialAccess>,
    /// For the role mount: treat root as the user nobody.
    #[arg(long)]
    pub root_squash: bool,
    /// For the role node: the node that it stands for.
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
    /// Revoke it after the cluster has run for this long, such as 12h or 30d.
    #[arg(id = "lifetime", long = "expires", value_name = "DURATION", value_parser = crate::typed::days)]
    pub expires: Option<Span>,
    /// The directory to write. It must be new or empty.
    #[arg(long, value_name = "DIR")]
    pub out: PathBuf,
}

/// The roles that can be issued.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum CredentialRole {
    /// Mounts one volume.
    Mount,
    /// Sees the cluster's state, and changes nothing.
    Observer,
    /// Manages and mounts all volumes, as the CSI controller and the Docker plugin do.
    Provisioner,
    /// A CSI node plugin: mounts what is published to its node.
    Node,
    /// May do everything.
    Administrator,
}

/// A mount's access to its volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum CredentialAccess {
    /// Read only.
    Read,
    /// Read and write.
    Write,
}
