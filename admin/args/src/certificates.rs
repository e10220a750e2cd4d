//! The arguments of `holdfast admin ca`, `holdfast admin token` and `holdfast join`.

use crate::disk_key::DiskEncryption;
use crate::typed;
use clap::{Args, Subcommand, ValueEnum};
use holdfast_config::Span;
use std::path::PathBuf;

/// The subcommands of `holdfast admin ca`.
#[derive(Debug, Subcommand)]
pub enum CaCommand {
    /// Show the certificate authority, the progress of a rotation, and when each server's certificate expires.
    Status,
    /// Begin to replace the authority. Both are trusted until `finish`, and running processes follow by themselves.
    ///
    /// Run it where `init` was run: the new key is kept in ca/ too.
    Rotate,
    /// Bring the certificate files that --cluster names up to date. Any credential may do so.
    ///
    /// Between `rotate` and `finish`, run it for each credential directory that no running process uses.
    Renew,
    /// Stop trusting the old authority. Exits with 1 while that would cut off a server or a connected client.
    Finish {
        /// Go on although some are cut off. Each then needs new certificate files.
        #[arg(long)]
        force: bool,
    },
    /// Set how long servers' certificates last; by default 90 d. Each server then renews its own.
    ///
    /// A storage node that is down for two thirds of that time may need `ca issue`.
    Lifetime {
        /// From 10 s to 3650 d.
        #[arg(value_name = "TIME", value_parser = |text: &str| typed::days(typed::absolute(text)?).map(|span| span.fitted_to_years(10)))]
        lifetime: Span,
    },
    /// Write new certificate files for a server that has missed a renewal or a rotation. Then restart it.
    ///
    /// If the cluster is down, the key in ca/ signs a certificate that does not expire.
    Issue {
        /// The kind of server.
        kind: ServerKind,
        /// The server's id.
        id: u64,
        /// Where to write cert.pem, key.pem and ca.pem.
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
    },
    /// Give the key in ca/ to the metadata servers, after an upgrade from release 0.1.0 or a restore.
    Import,
}

/// A kind of server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ServerKind {
    /// A metadata server.
    Metadata,
    /// A storage node.
    Storage,
}

impl ServerKind {
    /// Both kinds.
    pub const ALL: [Self; 2] = [Self::Metadata, Self::Storage];

    /// The word for it in commands, and in the names of directories and pods.
    pub fn name(self) -> &'static str {
        match self {
            Self::Metadata => "metadata",
            Self::Storage => "storage",
        }
    }
}

impl std::fmt::Display for ServerKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name())
    }
}

/// The subcommands of `holdfast admin token`.
#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Print a secret token with which one host can run `holdfast join`, once.
    Create {
        /// How long the token lasts, at most 24 h.
        #[arg(long, default_value = "15 min", value_name = "TIME", global = true, value_parser = typed::minutes)]
        expires: Span,
        /// What the host becomes.
        #[command(subcommand)]
        joiner: Joiner,
    },
}

/// What a host joins as.
#[derive(Debug, Subcommand)]
pub enum Joiner {
    /// A new storage node.
    Storage {
        /// A number that no storage node of this cluster has ever had.
        id: u64,
        /// The HOST:PORT that the node will listen on (TCP).
        address: String,
    },
    /// A new metadata server. The cluster waits for it from now on, as after `metadata add`.
    Metadata {
        /// A number that no metadata server of this cluster has ever had.
        id: u64,
        /// The HOST:PORT that the server will listen on (UDP).
        address: String,
        /// The shard of volumes that it holds. A number that no server has yet adds that shard.
        #[arg(long, value_name = "N", default_value = "1", value_parser = holdfast_types::shards::parse_shard)]
        shard: holdfast_types::ShardId,
    },
    /// A host that uses an existing credential, with a key of its own.
    Credential {
        /// The credential's name.
        name: String,
    },
}

/// `holdfast join`
#[derive(Debug, Args)]
pub struct Join {
    /// New or empty directory for the key, the certificate and the configuration.
    pub directory: PathBuf,
    /// The output of `holdfast admin token create`. By default it is read from standard input, which `ps` does not show.
    #[arg(long, env = "HOLDFAST_TOKEN", hide_env_values = true)]
    pub token: Option<String>,
    /// Where this host reaches the token's metadata server, if not at the address in the token.
    #[arg(long, value_name = "HOST:PORT")]
    pub server: Option<String>,
    /// Encryption at rest, for a server.
    #[command(flatten)]
    pub encryption: DiskEncryption,
}
