//! The watchdog: a process that aborts a mount's FUSE connection once the supervisor is gone.
//!
//! The kernel aborts a connection when its last `/dev/fuse` descriptor closes. But an invalidation waits uninterruptibly
//! for locked or dirty pages and for directory locks, and so for replies. If the mount is killed meanwhile, that thread
//! cannot exit, its descriptors stay open, and every call hangs. Only another process can end that wait.
//!
//! Invariants:
//! * The watchdog holds no `/dev/fuse` descriptor and no file of the mount.
//! * It is in neither the mount's session nor its process tree, so that a signal to those does not reach it. If it
//!   may, it also leaves the mount's cgroup.
//! * It holds descriptors of the supervisor and of the connection, so a reused number cannot mislead it.

use holdfast_mounts::Cgroup;
use rustix::event::{PollFd, PollFlags};
use rustix::fd::OwnedFd;
use rustix::fs::{Mode, OFlags};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags};
use rustix::process::{Pid, PidfdFlags};
use std::io;
use std::process::{Command, Stdio};

/// The subcommand that calls [`watchdog`].
pub const WATCHDOG_SUBCOMMAND: &str = "watchdog";

/// Where the FUSE control file system is usually mounted.
const CONNECTIONS: &str = "/sys/fs/fuse/connections";
/// The kernel's own device numbers, which name the connections, have this many bits for the minor number.
const MINOR_BITS: u32 = 20;

/// Starts the watchdog of the mount with this device number (`MAJOR:MINOR`). Blocks until it runs.
pub(crate) fn start(supervisor: u32, device: &str) -> io::Result<()> {
    let supervisor = Pid::from_raw(supervisor.cast_signed()).ok_or(io::ErrorKind::InvalidInput)?;
    let supervisor = rustix::process::pidfd_open(supervisor, PidfdFlags::empty())?;
    let status = command().stdin(supervisor).stdout(open_abort_file(device)?).status()?;
    if status.success() { Ok(()) } else { Err(io::Error::other(format!("it ended ({status})"))) }
}

fn command() -> Command {
    let mut command = Command::new("/proc/self/exe");
    command.arg(WATCHDOG_SUBCOMMAND).current_dir("/").stderr(Stdio::null());
    command
}

fn open_abort_file(device: &str) -> io::Result<OwnedFd> {
    let numbers =
        device.split_once(':').and_then(|(major, minor)| major.parse::<u32>().ok().zip(minor.parse::<u32>().ok()));
    let (major, minor) = numbers.ok_or(io::ErrorKind::InvalidInput)?;
    let name = format!("{}/abort", major << MINOR_BITS | minor);
    let flags = OFlags::WRONLY | OFlags::CLOEXEC;
    if let Ok(file) = rustix::fs::open(format!("{CONNECTIONS}/{name}"), flags, Mode::empty()) {
        return Ok(file);
    }
    // Containers rarely have the control file system. This mount of it appears in no mount table.
    let context = rustix::mount::fsopen("fusectl", FsOpenFlags::FSOPEN_CLOEXEC)?;
    rustix::mount::fsconfig_create(&context)?;
    let connections = rustix::mount::fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?;
    Ok(rustix::fs::openat(connections, name, flags, Mode::empty())?)
}

/// The watchdog's program. Standard input is the supervisor's pidfd, and standard output the connection's `abort` file.
/// Unless `is_detached`, it only starts itself again, with `--detached`, and returns.
///
/// # Errors
/// If it cannot start or wait.
pub fn watchdog(is_detached: bool) -> io::Result<()> {
    if !is_detached {
        rustix::process::setsid()?;
        // Without the privilege to move, the watchdog still covers every kill but that of the whole cgroup.
        let _ = Cgroup::WATCHDOGS.join();
        return command().arg("--detached").spawn().map(drop);
    }
    let supervisor = io::stdin();
    rustix::io::retry_on_intr(|| rustix::event::poll(&mut [PollFd::new(&supervisor, PollFlags::IN)], None))?;
    // This does nothing if the connection has ended.
    rustix::io::write(io::stdout(), b"1")?;
    Ok(())
}
