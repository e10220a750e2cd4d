//! `holdfast mount`: runs in the foreground, or moves to the background once the mount is usable.
//!
//! A mount is two processes: a worker that serves it, and a supervisor that replaces the worker if it exits
//! unexpectedly.

use crate::args::Mount;
use crate::{cache, mount_log, role, runtime};
use anyhow::{Context, Result, bail};
use holdfast_args::terminal::signals;
use holdfast_fuse_client::options::{disk_cache, disk_cache_size};
use holdfast_fuse_client::{Keeper, protection};
use holdfast_types::escape;
use holdfast_volume::{DISK_CACHE_SIZE_VARIABLE, DISK_CACHE_VARIABLE, ZONE_VARIABLE};
use std::ffi::OsString;
use std::fs::File;
use std::io::{BufRead, BufReader, Read, Seek, SeekFrom, Write};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

/// The first word of the line that says that the mount is usable.
const READY: &str = "ready";
/// How often a background mount that is not ready yet is checked for its exit.
const EXIT_POLL: Duration = Duration::from_secs(1);

/// Mounts and serves until umount(8), SIGINT or SIGTERM. `arguments` are those of this program.
pub fn foreground(arguments: &[OsString]) -> Result<ExitCode> {
    holdfast_telemetry::init(Some("mount"))?;
    protection::as_supervisor();
    let mut arguments = arguments[1..].to_vec();
    let at =
        arguments.iter().position(|word| word == "mount").context("the command line lacks the `mount` subcommand")?;
    arguments.insert(at + 1, "--worker".into());
    // Use a single thread: the worker dies with the thread that spawned it.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    // Only `background` sets it.
    if std::env::var_os(holdfast_telemetry::NOTICES_VARIABLE).is_some() {
        runtime.spawn(mount_log::keep_short(std::io::stderr()));
    }
    let status =
        runtime.block_on(holdfast_fuse_client::supervise(arguments)).context("cannot start the mount's process")?;
    Ok(ExitCode::from(status))
}

/// Serves a mount under a supervisor.
pub fn worker(mount: Mount) -> Result<ExitCode> {
    // The worker was started as `/proc/self/exe`. Restore the program's name so that process listings show it.
    if let Some(name) = std::env::args_os().next().as_deref().and_then(|path| Path::new(path).file_name()) {
        let _ = std::fs::write("/proc/self/comm", name.as_encoded_bytes());
    }
    protection::as_worker();
    let keeper = Arc::new(Keeper::of_this_process()?);
    if keeper.gives_up() {
        holdfast_telemetry::init(Some("mount"))?;
        holdfast_fuse_client::give_up(&mount.volume, &options(&mount)?, &keeper)?;
        return Ok(ExitCode::SUCCESS);
    }
    runtime::start(Some("mount"))?.block_on(serve(mount, keeper))
}

fn options(mount: &Mount) -> Result<holdfast_fuse_client::Options> {
    let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
    let mut defaults = holdfast_fuse_client::Options::default();
    if let Some(directory) = variable(DISK_CACHE_VARIABLE) {
        defaults.disk_cache = Some(disk_cache(&directory).context(DISK_CACHE_VARIABLE)?);
    }
    let mut options = defaults.with(&mount.options)?;
    if let (Some(_), None, Some(size)) =
        (&options.disk_cache, options.disk_cache_bytes, variable(DISK_CACHE_SIZE_VARIABLE))
    {
        options.disk_cache_bytes = Some(disk_cache_size(&size).context(DISK_CACHE_SIZE_VARIABLE)?);
    }
    options.exclusive |= mount.exclusive;
    if let Some(name) = variable(ZONE_VARIABLE).filter(|_| options.zone.is_none()) {
        options.zone = Some(holdfast_fuse_client::options::zone(&name).context(ZONE_VARIABLE)?);
    }
    Ok(options)
}

async fn serve(mount: Mount, keeper: Arc<Keeper>) -> Result<ExitCode> {
    let options = options(&mount)?;
    let config = holdfast_fuse_client::Config::new(&mount.cluster, &mount.volume, &mount.directory, options)?;
    let (stop, stopped) = signals::shutdown()?;
    if keeper.ends() {
        stop.send_replace(true);
    }
    let volume = escape::name(&mount.volume).into_owned();
    let ready = move |at: &Path, telemetry: Option<SocketAddr>| {
        let mut output = std::io::stdout();
        // A closed stdout is no reason to stop.
        let _ =
            writeln!(output, "{READY} mount={} volume={volume}{}", escape::path(at), role::telemetry_field(telemetry))
                .and_then(|()| output.flush());
    };
    holdfast_fuse_client::run_supervised(config, stopped, keeper, Box::new(ready)).await?;
    Ok(ExitCode::SUCCESS)
}

/// Starts this program again without a terminal and waits until the mount is usable. Prints `ready` if `verbose`.
pub fn background(mount: &Mount, verbose: bool) -> Result<ExitCode> {
    if mount.leave_cgroup {
        holdfast_volume::leave_cgroup()?;
    }
    let log = log_file(&mount.directory)?;
    let errors = mount_log::open(&log).with_context(|| format!("cannot write {}", log.display()))?;
    // Open the log now: its path is unreachable after the root changes.
    let mut logged = File::open(&log).with_context(|| format!("cannot read {}", log.display()))?;
    // Skip the lines of earlier mounts. A device may have no end.
    let _ = logged.seek(SeekFrom::End(0));
    let cluster = std::path::absolute(&mount.cluster)?;
    let point = std::path::absolute(&mount.directory)?;
    let (mut command, cluster) = match &mount.leave_root {
        Some(home) => leave_root(mount, home, &cluster, &point)?,
        None => (Command::new(std::env::current_exe()?), cluster),
    };
    command.arg("mount").arg("--cluster").arg(cluster);
    for options in &mount.options {
        command.arg("-o").arg(options);
    }
    command.args(mount.exclusive.then_some("--exclusive"));
    // A name that looks like a flag needs the separator.
    command.args(mount.volume.starts_with('-').then_some("--")).arg(&mount.volume).arg(point);
    command.env(holdfast_telemetry::NOTICES_VARIABLE, "1");
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(errors);
    // Use a new process group, so that Ctrl-C at the terminal does not reach the mount.
    command.process_group(0);
    let mut child = command.spawn().context("cannot start the mount's process")?;
    let Some(line) = wait_ready(&mut child)? else {
        let status = child.wait()?;
        bail!("the mount did not start ({status}): {}", last_line(logged));
    };
    if verbose {
        println!("{line}");
    }
    Ok(ExitCode::SUCCESS)
}

/// Leaves the plugin's container with the host's directories that the mount needs. Returns the command that starts the
/// program there, and the cluster file's new path.
fn leave_root(mount: &Mount, home: &Path, cluster: &Path, point: &Path) -> Result<(Command, PathBuf)> {
    let options = options(mount)?;
    let mut cache = options.disk_cache;
    if let Some(directory) = &cache
        && !cache::check::apart(directory, point)?
    {
        eprintln!("holdfast: warning: this mount has no disk cache, because the disk of {directory:?} does not work");
        cache = None;
    }
    let key = cache.as_ref().and_then(|_| holdfast_cache::key_directory());
    let kept: Vec<_> = [options.quarantine.folder(), cache.clone(), key.clone()].into_iter().flatten().collect();
    let (mut command, cluster) = holdfast_volume::leave_root(home, cluster, point, &kept)?;
    command.envs(key.map(|directory| (holdfast_cache::KEY_DIRECTORY_VARIABLE, directory)));
    if cache.is_none() {
        // The mount would create the directory in its private root, which is memory.
        command.env_remove(DISK_CACHE_VARIABLE);
    }
    Ok((command, cluster))
}

/// Waits for the mount's `ready` line. Returns `None` if the mount has exited. The lines before it are notices, such as
/// what the mount is waiting for. They go to the terminal, because the user is unlikely to read the log.
fn wait_ready(mount: &mut Child) -> Result<Option<String>> {
    let output = mount.stdout.take().context("cannot read the output of the mount's process")?;
    let (sender, lines) = mpsc::channel();
    std::thread::Builder::new().spawn(move || BufReader::new(output).lines().try_for_each(|line| sender.send(line)))?;
    loop {
        let line = match lines.recv_timeout(EXIT_POLL) {
            Ok(line) => line?,
            // A worker with a thread that hangs in a disk keeps the pipe open after its supervisor has exited.
            Err(RecvTimeoutError::Timeout) if mount.try_wait()?.is_none() => continue,
            Err(_) => return Ok(None),
        };
        if line.split(' ').next() == Some(READY) {
            return Ok(Some(line));
        }
        let _ = writeln!(std::io::stderr(), "{line}");
    }
}

/// The last line of a log, where a mount that has failed says why.
fn last_line(mut log: File) -> String {
    let mut text = Vec::new();
    // An unreadable log costs only this message.
    let _ = log.read_to_end(&mut text);
    String::from_utf8_lossy(&text).lines().last().unwrap_or("its log is empty").trim().to_owned()
}

/// Where a background mount writes its log.
fn log_file(directory: &Path) -> Result<PathBuf> {
    let log = holdfast_mounts::log_file(&std::path::absolute(directory)?);
    let log = log.context("cannot choose a directory for the mount's log; set HOME or XDG_STATE_HOME")?;
    let base = log.parent().context("the log file has no parent directory")?;
    std::fs::create_dir_all(base).with_context(|| format!("cannot create {}", base.display()))?;
    Ok(log)
}
