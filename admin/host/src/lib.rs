//! `holdfast host`: one command makes a host the first of a cluster, joins it to one, or takes it out again.
//!
//! ```text
//! every voter                                    any host
//!   registrar ◀──────── token, public keys ──────── join ──▶ certificates, services
//!      │      ◀──────── "what should I run?" ────── agent ──▶ starts or stops a metadata server
//!      └──▶ as administrator: changes the roster in shard 0, adds voters, drains and removes servers
//! ```
//!
//! The tokens of `admin token create` cannot serve here: each stands for one known server, and ends with the process that
//! has made it.
//!
//! Each module uses only those below it:
//!
//! | module | holds |
//! | --- | --- |
//! | `commands` | the subcommands that an operator runs |
//! | `agent` | `holdfast host serve`, the service on every host |
//! | `registrar` | the part of a voter's agent that answers the hosts |
//! | `restore` | `holdfast host restore`, and the agent's part in it |
//! | `findings` | what this host adds to `holdfast status` |
//! | `membership` | the steps that those share, such as adding a disk or starting a metadata server |
//! | `migration` | the changes to a directory that an earlier release has written |
//! | `caller`, `candidates` | the calls to the registrars, and to metadata servers that the cluster does not list yet |
//! | `local` | this machine's files, addresses and services |
//! | `protocol` | the registrar's messages |
//! | `rules` | the decisions about the roster, free of I/O |
//!
//! Invariants:
//! * No private key crosses the network, except that the voters share the signing key as in any cluster.
//! * A command can be killed at any point. Its next run finishes the work, and `leave` undoes it.
//! * Mounts and servers never depend on the registrar or an agent.

mod agent;
mod caller;
mod candidates;
mod commands;
mod findings;
mod local;
mod membership;
mod migration;
mod protocol;
mod registrar;
mod restore;
mod rules;

pub use candidates::Candidates;
pub use findings::{Habit, Managed, explain};
pub use local::disk_key::of_host as disk_key_of;
pub use local::paths::host_command;
pub use migration::shared_credential::before_mount;
pub use restore::{explain as explain_restore, run as restore};

use anyhow::Result;
use commands::{create, join, leave, remove, shards, token, update};
use holdfast_args::{HostArguments, HostCommand};
use holdfast_wire::hosts::Host;
use local::host_dir::HostDir;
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
    let host_dir = HostDir::new(&arguments.directory)?;

    match arguments.command {
        HostCommand::Create(new) => create::run(&host_dir, &new).await,
        HostCommand::Join(join) => join::run(&host_dir, join).await,
        HostCommand::Token(token) => token::run(&host_dir, &token).await,
        HostCommand::Update(update) => update::run(&host_dir, &update).await,
        HostCommand::Leave { yes, force } => leave::this_host(&host_dir, force, &|text| confirm(yes, text)).await,
        HostCommand::Remove(removal) => {
            remove::run(&host_dir, &removal, &|text| confirm(removal.yes, text), rotate).await
        }
        HostCommand::Shards { count } => shards::run(&host_dir, count).await,
        HostCommand::List { .. } => unreachable!("`admin::hosts` lists the hosts"),
        HostCommand::Restore(_) => unreachable!("`restore` takes other callbacks"),
        HostCommand::MendUnits => migration::old_drop_ins::mend(),
        HostCommand::Serve => agent::run(&host_dir).await,
    }?;
    Ok(ExitCode::SUCCESS)
}
