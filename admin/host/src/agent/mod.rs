//! `holdfast host serve`: the service on every host that `holdfast host` has set up.
//!
//! It keeps the metadata servers in cluster.toml current and the certificate for mounts renewed, and follows the
//! registrar's decisions about this host. On a voter it also runs a registrar. It ends when the host has left.
//!
//! | module | loop |
//! | --- | --- |
//! | `poll` | asks a registrar what this host should run |
//! | `cluster_file` | follows the cluster map |
//! | `keys` | follows the keys of this host's metadata server |
//!
//! `retry` has what the loops share, and `copies` clears up after a former metadata server.

mod cluster_file;
mod copies;
mod keys;
mod poll;
mod retry;

use crate::local::host_dir::HostDir;
use crate::local::services::Services;
use crate::migration::old_drop_ins;
use crate::{caller, registrar};
use anyhow::{Context, Result};
use holdfast_args::terminal::error::format_chain;
use holdfast_args::terminal::signals;

/// Runs `holdfast host serve`.
pub async fn run(host_dir: &HostDir) -> Result<()> {
    host_dir.record_if_joined()?.context("this host is in no cluster; run `holdfast host create` or `join` first")?;
    caller::identity(&host_dir.cluster_file()?)?;
    let (_stop, mut stopped) = signals::shutdown()?;
    if Services::of(host_dir).has_systemd()
        && let Err(error) = old_drop_ins::mend()
    {
        tracing::warn!(error = format_chain(&error), "a failed disk would keep this host's storage node from starting");
    }
    println!("ready role=host");
    tokio::select! {
        ended = registrar::run(host_dir) => ended,
        ended = poll::follow_registrar(host_dir) => ended,
        () = cluster_file::follow_servers(host_dir) => Ok(()),
        () = keys::follow_keys(host_dir) => Ok(()),
        _ = stopped.wait_for(|stopped| *stopped) => Ok(()),
    }
}
