//! The `holdfast` binary, with one subcommand per role.
//!
//! It is a library so that the tests can have their own builds of it, in `examples/`.

mod admin;
mod args;
mod cache;
mod claim;
mod core_dumps;
mod csi;
mod helper;
mod launch;
mod manual;
mod mount;
mod mount_log;
mod reference;
mod role;
mod runtime;
mod sync;
mod top;
mod up;
mod version;

use anyhow::{Context, Result};
use args::{Cli, Command};
use clap::error::ErrorKind;
use clap::parser::ValueSource;
use holdfast_admin::confirm::Prompt;
use holdfast_args::terminal::error::format_chain;
use holdfast_args::{HostArguments, HostCommand};
use std::ffi::OsString;
use std::process::ExitCode;

/// Runs the program and returns its exit status.
pub fn main() -> ExitCode {
    core_dumps::forbid();
    version::announce();
    let arguments: Vec<_> = std::env::args_os().collect();
    let done =
        if helper::is_called(&arguments) { helper::run(arguments) } else { run(args::parse(&arguments), &arguments) };
    holdfast_telemetry::trace::flush();
    match done {
        Ok(code) => code,
        Err(error) => {
            eprintln!("holdfast: {}", format_chain(&error));
            ExitCode::FAILURE
        }
    }
}

/// Whether the arguments of `mount`, or its environment, name a cluster file.
fn names_cluster(arguments: &[OsString]) -> bool {
    let matches = args::definition().get_matches_from(arguments);
    let source = matches.subcommand_matches("mount").and_then(|mount| mount.value_source("cluster"));
    source != Some(ValueSource::DefaultValue)
}

fn run(cli: Cli, arguments: &[OsString]) -> Result<ExitCode> {
    #[cfg(feature = "faults")]
    if let Some(plan) = cli.fault_plan {
        runtime::set_fault_plan(plan);
    }
    match cli.command {
        Command::Up(up) => {
            holdfast_fuse_client::protection::from_reclaim();
            up::run(up)
        }
        Command::Host(HostArguments { directory, command: HostCommand::List { json } }) => {
            runtime::start(None)?.block_on(holdfast_admin::hosts::list(&directory, json))
        }
        Command::Host(HostArguments { directory, command: HostCommand::Restore(restore) }) => {
            let confirm = |taken, consequence: &str| {
                let taken = holdfast_admin::clock::date(taken);
                Prompt::new(restore.yes).ask(&format!("The backup is from {taken}. {consequence}"))
            };
            let run = holdfast_host::restore(&directory, &restore, holdfast_admin::backup::fetch, confirm);
            runtime::start(None)?.block_on(run).map(|()| ExitCode::SUCCESS)
        }
        Command::Host(host) => {
            let role = matches!(host.command, HostCommand::Serve).then_some("host");
            runtime::start(role)?.block_on(holdfast_host::run(
                host,
                |yes, consequence| Prompt::new(yes).ask(consequence),
                holdfast_admin::ca::lock_out,
            ))
        }
        Command::Init(init) => holdfast_setup::init::run(&init),
        Command::Join(join) => runtime::start(None)?.block_on(holdfast_setup::join::run(join)),
        Command::Secrets(secrets) => {
            println!("{:#}", holdfast_setup::secrets::pack(&secrets.directory)?);
            Ok(ExitCode::SUCCESS)
        }
        Command::Metadata(server) => runtime::start(Some("metadata"))?.block_on(role::metadata(&server)),
        Command::Storage(node) => runtime::start(Some("storage"))?.block_on(role::storage(&node)),
        Command::Mount(mount) if !mount.worker && !mount.cluster.exists() && !names_cluster(arguments) => {
            let message = "no cluster file given; pass --cluster FILE or set HOLDFAST_CLUSTER\n";
            clap::Error::raw(ErrorKind::MissingRequiredArgument, message).exit()
        }
        Command::Mount(mount) if mount.background => mount::background(&mount, true),
        Command::Mount(mount) if mount.worker => mount::worker(mount),
        Command::Mount(mount) => {
            if let Err(error) = holdfast_host::before_mount(&mount.cluster) {
                eprintln!("holdfast: warning: {}", format_chain(&error));
            }
            mount::foreground(arguments)
        }
        Command::DockerPlugin(plugin) => runtime::start(Some("docker-plugin"))?.block_on(role::docker_plugin(plugin)),
        Command::Csi(csi) => runtime::start(Some("csi"))?.block_on(csi::run(&csi)),
        Command::FailoverController(controller) => {
            runtime::start(Some("failover-controller"))?.block_on(role::failover_controller(controller))
        }
        Command::HelmHook(hook) => runtime::start(None)?.block_on(holdfast_helm_hooks::run(hook)),
        Command::Top(top) => runtime::start(None)?.block_on(top::run(top)),
        Command::Cache(cache) => runtime::start(None)?.block_on(cache::run(cache)),
        Command::Sync { paths } => sync::run(paths),
        Command::Watchdog { detached } => {
            holdfast_fuse_client::watchdog(detached).context("the mount's watchdog failed")?;
            Ok(ExitCode::SUCCESS)
        }
        Command::Tripwire => Ok(holdfast_fuse_client::tripwire().map(|()| ExitCode::SUCCESS)?),
        Command::StandIns => Ok(holdfast_fuse_client::hold_stand_ins().map(|()| ExitCode::SUCCESS)?),
        Command::ScheduledBackup => runtime::start(None)?.block_on(holdfast_scheduler::run_backup()),
        Command::Syncfs { directory } => {
            holdfast_fuse_client::syncfs(&directory).with_context(|| format!("cannot open {}", directory.display()))?;
            Ok(ExitCode::SUCCESS)
        }
        Command::Completions { shell } => manual::print_completions(shell).map(|()| ExitCode::SUCCESS),
        Command::Manual { directory } => manual::write_pages(&directory).map(|()| ExitCode::SUCCESS),
        Command::Reference => manual::print_reference().map(|()| ExitCode::SUCCESS),
        Command::Admin(admin) => runtime::start(None)?.block_on(admin::run(admin)),
    }
}
