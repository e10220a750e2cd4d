//! `holdfast host`: one command makes a host the first of a cluster, joins it to one, or takes it out again.
//!
//! ```text
//! every voter                                    any host
//!   registrar ◀──────── token, public keys ──────── join ──▶ certificates, services
//!      │      ◀──────── "have I a seat?" ────────── agent ──▶ starts or stops a metadata server
//!      └──▶ as administrator: changes the roster in shard 0, adds voters, drains and removes servers
//! ```
//!
//! The tokens of `admin token create` cannot serve here: each stands for one known server, and ends with the process that
//! has made it.
//!
//! Invariants:
//! * No private key crosses the network, except that the voters share the signing key as in any cluster.
//! * A command can be killed at any point. Its next run finishes the work, and `leave` undoes it.
//! * Mounts and servers never depend on the registrar or an agent.

mod address;
mod admission;
mod agent;
mod application;
mod caller;
mod contact;
mod create;
mod credential;
mod desk;
mod disks;
mod drop_in;
mod findings;
mod growth;
mod handover;
mod home;
mod join;
mod last_copy;
mod leave;
mod mount_certificate;
mod offer;
mod office;
mod old_drop_ins;
mod paths;
mod protocol;
mod reconfigure;
mod registrar;
mod registry;
mod rejoin;
mod remove;
mod renumber;
mod restore;
mod roster_file;
mod seat;
mod servers;
mod services;
mod shards;
mod shared_credential;
mod start;
mod stores;
mod succession;
mod token;
mod tokens;
mod update;
mod updatedb;

pub use findings::{Habit, Managed, explain};
pub use paths::host_command;
pub use restore::{explain as explain_restore, run as restore};
pub use shared_credential::before_mount;

use anyhow::Result;
use holdfast_args::{HostArguments, HostCommand};
use holdfast_wire::hosts::Host;
use home::Home;
use std::path::Path;
use std::process::ExitCode;

/// Runs a subcommand of `holdfast host`. `confirm` gets `--yes` and a consequence, and fails unless the user agrees.
/// `rotate` gets the cluster file and a removed host with its id, and rotates the authority.
pub async fn run(
    arguments: HostArguments,
    confirm: fn(bool, &str) -> Result<()>,
    rotate: impl AsyncFnOnce(&Path, u64, &Host) -> Result<()>,
) -> Result<ExitCode> {
    // The servers' user must be able to enter the new directories. Those with keys get a mode of their own.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    let home = Home::new(&arguments.directory)?;

    match arguments.command {
        HostCommand::Create(new) => create::run(&home, &new).await,
        HostCommand::Join(join) => join::run(&home, join).await,
        HostCommand::Token(token) => token::run(&home, &token).await,
        HostCommand::Update(update) => update::run(&home, &update).await,
        HostCommand::Leave { yes, force } => leave::this_host(&home, force, &|text| confirm(yes, text)).await,
        HostCommand::Remove(removal) => remove::run(&home, &removal, &|text| confirm(removal.yes, text), rotate).await,
        HostCommand::Shards { count } => shards::run(&home, count).await,
        HostCommand::List { .. } => unreachable!("`admin::hosts` lists the hosts"),
        HostCommand::Restore(_) => unreachable!("`restore` takes other callbacks"),
        HostCommand::MendUnits => old_drop_ins::mend(),
        HostCommand::Serve => agent::run(&home).await,
    }?;
    Ok(ExitCode::SUCCESS)
}
