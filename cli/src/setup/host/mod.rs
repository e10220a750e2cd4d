//! `holdfast host`: one command makes a host the first of a cluster, joins it to one, or takes it out again.
//!
//! ```text
//! first host                                     other hosts
//!   create ──▶ ca/, admin/, the roster
//!   registrar ◀──────── token, public keys ──────── join ──▶ certificates, services
//!      │      ◀──────── "have I a seat?" ────────── agent ──▶ starts or stops a metadata server
//!      └──▶ as administrator: adds voters, drains and removes servers
//! ```
//!
//! The metadata servers' own tokens cannot serve here: they need a formed pool, and each stands for one known server.
//!
//! Invariants:
//! * No private key crosses the network, except that the voters share the signing key as in any cluster.
//! * A command can be killed at any point. Its next run finishes the work, and `leave` undoes it.
//! * Mounts and servers never depend on the registrar or an agent.

mod address;
mod agent;
mod create;
mod findings;
mod home;
mod join;
mod leave;
mod offer;
mod paths;
mod protocol;
mod registrar;
mod roster;
mod seat;
mod servers;
mod services;
mod shards;
mod start;
mod tokens;

pub use findings::{Habit, Managed, explain};

use crate::args::{HostArguments, HostCommand};
use crate::runtime;
use anyhow::Result;
use home::Home;
use std::process::ExitCode;

/// Runs a subcommand of `holdfast host`. `confirm` gets `--yes` and a consequence, and fails unless the user agrees.
pub fn run(arguments: HostArguments, confirm: fn(bool, &str) -> Result<()>) -> Result<ExitCode> {
    // The servers' user must be able to enter the new directories. Those with keys get a mode of their own.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    let home = Home::new(&arguments.directory)?;
    let role = matches!(arguments.command, HostCommand::Serve).then_some("host");
    runtime::start(role)?.block_on(async {
        match arguments.command {
            HostCommand::Create(new) => create::run(&home, &new).await,
            HostCommand::Join(join) => join::run(&home, join).await,
            HostCommand::Token(token) => tokens::run(&home, &token),
            HostCommand::Leave { yes } => leave::this_host(&home, &|text| confirm(yes, text)).await,
            HostCommand::Remove { id, yes } => leave::other_host(&home, id, &|text| confirm(yes, text)).await,
            HostCommand::Shards { count } => shards::run(&home, count).await,
            HostCommand::Serve => agent::run(&home).await,
        }
    })?;
    Ok(ExitCode::SUCCESS)
}
