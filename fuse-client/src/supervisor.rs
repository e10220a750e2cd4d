//! The supervisor: the process that `holdfast mount` starts. It starts a *worker* process, which serves the mount, and
//! replaces the worker if it exits while the mount exists.
//!
//! The supervisor holds the worker's `/dev/fuse` and shared-memory descriptors, so the kernel does not notice a
//! restart. It treats them as opaque, so an upgrade does not need to restart the supervisor.
//!
//! ```text
//! worker ──exits, no descriptors held──▶ the mount has ended, with the worker's exit status
//!    ▲ └──exits, descriptors held──▶ pause, if workers keep exiting early ──┐
//!    └──────────────────────────────────────────────────────────────────────┘
//! ```
//! Invariants:
//! * A mount has one worker at a time. The next starts only when no thread of the previous one runs user code.
//! * Only a worker's explicit message ends a mount. After any other exit, the next worker resumes it, and calls wait
//!   until one can.
//! * If a mount must end and no worker can shut it down cleanly, a last worker unmounts it and quarantines the unsent
//!   writes.
//! * If the supervisor dies, its worker is killed and the watchdog aborts the connection. The mount is then dead, and
//!   mounting again repairs it.

mod keeper;

pub use keeper::Keeper;

use crate::device::is_cut_off;
use keeper::{Begin, DONE, NamedDescriptors, Said, receive, send_failure, send_kept};
use procfs_core::process::Stat;
use procfs_core::{FromRead, VmStat};
use rustix::fd::{AsFd, AsRawFd, OwnedFd};
use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType};
use rustix::process::{Pid, Signal, kill_process};
use std::ffi::OsString;
use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::{Duration, Instant};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};

/// A worker that runs for less than this has exited *early*. Other workers are always replaced at once.
const SOON: Duration = Duration::from_secs(1);
/// An upgrade is rolled back if the new worker fails or has not taken over within this time. Calls wait meanwhile.
const TRIAL: Duration = Duration::from_secs(10);
/// The number of consecutive early exits after which the supervisor logs an error and pauses between workers.
const ENDS_WITHOUT_PAUSE: u32 = 10;
/// The first pause, which doubles each time, and the longest. Half of each pause is random.
const PAUSE: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// The longest pause while the mount is shutting down.
const PAUSE_ENDS: Duration = Duration::from_millis(500);
/// A crash within this time may have been caused by a request that was in flight when the worker started.
const SUSPICIOUS: Duration = Duration::from_mins(1);
/// How long workers may fail to shut a mount down before it is abandoned. Callers often send `SIGKILL` after 30 s.
const ENDS_TIMEOUT: Duration = Duration::from_secs(20);
/// How often to check for a worker that has exited but cannot be reaped yet.
const LOOK: Duration = Duration::from_secs(1);
/// How long the last worker may take to finish exiting. Freeing a large cache takes seconds on a busy host.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
/// Exit status of a Rust program that panicked.
const PANICKED: i32 = 101;

/// The worker of a `fuseblk` mount sends its mount namespace under this name, followed by the mount's device number.
pub(crate) const NAMESPACE_OF: &str = "namespace-of-";

/// The executable that workers run.
struct Program {
    /// The path from which the supervisor was started.
    path: PathBuf,
    /// The last two executables that upgrades found at that path, newest last. An open file survives its replacement.
    newer: Vec<File>,
    /// No worker of the newest executable has outlasted the trial period yet.
    on_trial: bool,
    /// Why the last upgrade failed. Workers report it to the cluster.
    failure: Option<String>,
}

impl Program {
    fn command(&self) -> Command {
        let mut command = match self.newer.last() {
            Some(file) => Command::new(format!("/proc/self/fd/{}", file.as_raw_fd())),
            // The supervisor's own executable, even if its path now holds another.
            None => Command::new("/proc/self/exe"),
        };
        command.arg0(&self.path);
        command
    }

    /// Switches to the executable now at the path. `soon` means that the outgoing worker has run only briefly.
    fn upgrade(&mut self, soon: bool) -> std::io::Result<()> {
        let program = File::open(&self.path)
            .inspect_err(|error| self.failure = Some(format!("the new program cannot be opened: {error}")))?;
        self.failure = None;
        if self.on_trial && soon {
            // Drop the executable that is still on trial, so that no rollback returns to it.
            self.newer.pop();
        }
        self.newer.push(program);
        if self.newer.len() > 2 {
            self.newer.remove(0);
        }
        self.on_trial = true;
        Ok(())
    }

    /// Handles a worker's exit. Rolls back if the executable on trial failed.
    fn judge(&mut self, end: End, within_trial: bool, how: &str) {
        if !within_trial {
            self.on_trial = false;
        } else if end != End::Killed && self.on_trial {
            self.reject(how);
        }
    }

    /// Rolls back the executable on trial. `how` completes "the new program ...".
    fn reject(&mut self, how: &str) {
        tracing::error!("the new program {how}; the previous program continues to serve the mount");
        self.newer.pop();
        self.on_trial = false;
        self.failure = Some(format!("the new program {how}"));
    }

    /// Tells a worker why the last upgrade failed, if it did.
    fn tell_failure(&self, socket: &OwnedFd) {
        if let Some(failure) = &self.failure {
            send_failure(socket.as_fd(), failure);
        }
    }
}

/// How a worker ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    /// Another process killed it.
    Killed,
    /// It exited because it cannot serve the mount right now.
    Unable,
    /// It crashed or ran out of memory.
    Fault,
}

impl End {
    /// `short` means that the OOM killer ran during the worker's lifetime.
    fn of(status: ExitStatus, short: bool) -> Self {
        let faults = [Signal::SEGV, Signal::ABORT, Signal::BUS, Signal::ILL, Signal::FPE].map(Signal::as_raw);
        let fault = status.code() == Some(PANICKED) || status.signal().is_some_and(|signal| faults.contains(&signal));
        let for_memory = short && status.signal() == Some(Signal::KILL.as_raw());
        match status.code() {
            _ if fault || for_memory => Self::Fault,
            Some(_) => Self::Unable,
            None => Self::Killed,
        }
    }
}

/// The number of processes that the kernel's OOM killer has killed.
fn killed_for_memory() -> Option<u64> {
    VmStat::from_file("/proc/vmstat").ok()?.0.remove("oom_kill")?.try_into().ok()
}

/// Converts a status to an exit code, as shells do.
fn exit_status(status: ExitStatus) -> u8 {
    let code = status.code().or_else(|| status.signal().map(|signal| 128 + signal));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(u8::MAX)
}

/// The pause before the next worker, after `ends` consecutive early exits.
fn pause(ends: u32, random: u64) -> Duration {
    let Some(further) = ends.checked_sub(ENDS_WITHOUT_PAUSE + 1) else { return Duration::ZERO };
    let full = PAUSE.saturating_mul(1 << further.min(10)).min(PAUSE_MAX);
    full / 2 + full.mul_f64((random % 1000) as f64 / 2000.0)
}

/// Starts workers with these arguments until the mount has ended; returns its exit status.
///
/// `SIGINT`, `SIGTERM` and `SIGHUP` end the mount. `SIGUSR2` replaces the worker with one that runs the executable now
/// at the supervisor's path. Must be called in a single-threaded runtime on the main thread, because a worker dies with
/// the thread that started it.
///
/// # Errors
/// When the first worker cannot be started.
pub async fn supervise(arguments: Vec<OsString>) -> std::io::Result<u8> {
    let mut signals = Signals::new()?;
    let mut program = Program { path: std::env::current_exe()?, newer: Vec::new(), on_trial: false, failure: None };
    let mut held = NamedDescriptors::new();
    let mut begin = Begin { supervisor: std::process::id(), ..Begin::default() };
    let mut ends_soon = 0u32;
    let mut ending = None;
    loop {
        let begun = Instant::now();
        let killed = killed_for_memory();
        let (end, upgraded, how) = match start(&program, &arguments, &held, &begin) {
            Ok((mut worker, socket)) => {
                let (status, upgraded) =
                    signals.wait(&mut worker, &socket, &mut program, &mut begin, &mut held).await?;
                take_out(&socket, &mut held);
                // An unmount sends no signal, but earlier writes must still be flushed.
                begin.ends |= held.values().any(|descriptor| is_cut_off(descriptor.as_fd()));
                if held.is_empty() {
                    return Ok(exit_status(status));
                }
                if begin.gives_up {
                    tracing::error!(
                        "no worker can shut the mount down and unflushed writes are lost; remove it with `umount -l`"
                    );
                    return Ok(exit_status(status).max(1));
                }
                tracing::warn!(%status, "the mount's worker exited; starting another");
                (End::of(status, killed_for_memory() != killed), upgraded, format!("ended ({status})"))
            }
            Err(error) if held.is_empty() || begin.gives_up => return Err(error),
            Err(error) => {
                tracing::error!(%error, "cannot start a worker for the mount");
                (End::Unable, false, format!("cannot be started: {error}"))
            }
        };
        let lived = begun.elapsed();
        let soon = lived < SOON && !upgraded;
        if !upgraded {
            // A worker that did not take over has been killed within this time.
            program.judge(end, lived < TRIAL + 2 * LOOK, &how);
        }
        ends_soon = if soon { ends_soon.saturating_add(1) } else { 0 };
        // `umount` of a `fuseblk` mount waits for a worker, and must not wait forever if none can start.
        begin.ends |= ends_soon >= ENDS_WITHOUT_PAUSE && is_detached(&held);
        begin.failed = end == End::Fault && lived < SUSPICIOUS && !upgraded;
        if lived >= ENDS_TIMEOUT || upgraded {
            // That worker did not fail early, so restart the deadline.
            ending = None;
        } else if begin.ends {
            begin.gives_up = ending.get_or_insert_with(Instant::now).elapsed() >= ENDS_TIMEOUT;
        }
        if ends_soon.is_multiple_of(ENDS_WITHOUT_PAUSE) && ends_soon > 0 {
            let pid = begin.supervisor;
            tracing::error!(
                ends = ends_soon,
                "workers of the mount exit as soon as they start (see their errors above), so calls wait. Fix the \
                 cause and the next worker resumes; `kill -USR2 {pid}` reloads the program from its path, \
                 `kill {pid}` ends the mount"
            );
        }
        let pause = pause(ends_soon, RandomState::new().hash_one(ends_soon));
        let pause = if begin.ends { pause.min(PAUSE_ENDS) } else { pause };
        if !begin.gives_up {
            begin.ends |= tokio::time::timeout(pause, signals.end.told()).await.is_ok();
        }
    }
}

/// Whether the mount is `fuseblk` and has left the mount table.
fn is_detached(held: &NamedDescriptors) -> bool {
    held.keys().filter_map(|name| name.strip_prefix(NAMESPACE_OF)).any(|device| !holdfast_mounts::is_mounted(device))
}

/// Starts a worker and passes it the held descriptors.
fn start(
    program: &Program,
    arguments: &[OsString],
    held: &NamedDescriptors,
    begin: &Begin,
) -> std::io::Result<(Child, OwnedFd)> {
    let (ours, theirs) =
        rustix::net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
    send_kept(ours.as_fd(), held.iter().map(|(name, descriptor)| (name.as_str(), descriptor.as_fd())))?;
    begin.say(ours.as_fd())?;
    program.tell_failure(&ours);
    let mut command = program.command();
    if begin.gives_up {
        // Terminal signals must not stop the worker that quarantines the last writes.
        command.process_group(0);
    }
    let worker = command.args(arguments).stdin(Stdio::from(theirs)).spawn()?;
    Ok((worker, ours))
}

/// Receives the descriptors that an exited worker had sent. Returns whether it has ended the mount without an error.
fn take_out(socket: &OwnedFd, held: &mut NamedDescriptors) -> bool {
    let mut is_done = false;
    loop {
        match receive(socket.as_fd(), RecvFlags::DONTWAIT) {
            Ok(Some(Said::Keep(more))) => held.extend(more),
            Ok(Some(Said::Text(text))) => {
                held.clear();
                is_done = text == DONE;
            }
            Ok(None) => return is_done,
            Err(errno) => {
                tracing::error!(%errno, "cannot read a message from the worker");
                return false;
            }
        }
    }
}

/// The signals that the supervisor handles.
struct Signals {
    end: Ends,
    upgrade: tokio::signal::unix::Signal,
}

/// The signals that end the mount.
struct Ends {
    interrupt: tokio::signal::unix::Signal,
    terminate: tokio::signal::unix::Signal,
    /// `None` if `SIGHUP` was ignored at the start, as under nohup(1).
    hangup: Option<tokio::signal::unix::Signal>,
}

impl Ends {
    /// Waits until this process is told to end.
    async fn told(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
            Some(()) = hung_up(&mut self.hangup) => {}
        }
    }
}

impl Signals {
    fn new() -> std::io::Result<Self> {
        let end = Ends {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            hangup: if ignores_hangup() { None } else { Some(signal(SignalKind::hangup())?) },
        };
        Ok(Self { end, upgrade: signal(SignalKind::user_defined2())? })
    }

    /// Waits until a worker has exited. Returns whether it was killed for an upgrade.
    async fn wait(
        &mut self,
        worker: &mut Child,
        socket: &OwnedFd,
        program: &mut Program,
        begin: &mut Begin,
        held: &mut NamedDescriptors,
    ) -> std::io::Result<(ExitStatus, bool)> {
        let begun = Instant::now();
        let mut upgraded = false;
        let look = holdfast_client::Timer::new()?;
        look.set(begun + LOOK);
        let mut ended = false;
        let mut exiting_since = None;
        let mut is_done = false;
        loop {
            let told = tokio::select! {
                status = worker.wait() => return Ok((status?, upgraded)),
                fired = look.fired() => {
                    fired?;
                    look.set(Instant::now() + LOOK);
                    // One of its threads may be blocked in the kernel on a FUSE request, which only the next worker can
                    // answer.
                    let before = std::mem::replace(&mut ended, worker.id().is_some_and(has_ended));
                    if before && ended {
                        is_done |= take_out(socket, held);
                        // If no worker follows, this one's exit status is the mount's, so it is worth a wait.
                        if held.is_empty() && exiting_since.get_or_insert_with(Instant::now).elapsed() < EXIT_TIMEOUT {
                            continue;
                        }
                        // A thread that hangs in the disk cache's disk hides the status, but has lost nothing.
                        let status = if is_done { 0 } else { Signal::KILL.as_raw() };
                        return Ok((ExitStatus::from_raw(status), upgraded));
                    }
                    // A worker of any release sends the descriptors back once it has read the recovery journal.
                    let is_silent = || rustix::io::ioctl_fionread(socket) == Ok(0);
                    if !(program.on_trial && !upgraded && !begin.gives_up && begun.elapsed() >= TRIAL && is_silent()) {
                        continue;
                    }
                    program.reject(&format!("did not take over within {} s", TRIAL.as_secs()));
                    Signal::KILL
                }
                // The last worker is already exiting as fast as it can.
                () = self.end.told(), if !begin.gives_up => Signal::TERM,
                _ = self.upgrade.recv(), if !begin.gives_up => match program.upgrade(upgraded || begun.elapsed() < SOON) {
                    // Its requests in flight are in the recovery journal, as after any kill.
                    Ok(()) => Signal::KILL,
                    Err(error) => {
                        tracing::error!(%error, program = %program.path.display(), "cannot open the new program; the current worker keeps running");
                        program.tell_failure(socket);
                        continue;
                    }
                },
            };
            if told == Signal::KILL {
                upgraded = true;
            } else {
                begin.ends = true;
            }
            let pid = worker.id().and_then(|id| Pid::from_raw(id.cast_signed()));
            // The worker may have exited already.
            let _ = pid.map(|pid| kill_process(pid, told));
        }
    }
}

/// Waits for `SIGHUP`. Never returns if that signal is ignored.
async fn hung_up(signal: &mut Option<tokio::signal::unix::Signal>) -> Option<()> {
    match signal {
        Some(signal) => signal.recv().await,
        None => std::future::pending().await,
    }
}

/// Whether this process was started with `SIGHUP` ignored.
fn ignores_hangup() -> bool {
    Stat::from_file("/proc/self/stat").is_ok_and(|stat| stat.sigignore & 1 == 1)
}

/// Whether a process runs no more user code. Some of its threads may still be in the kernel.
fn has_ended(process: u32) -> bool {
    Stat::from_file(format!("/proc/{process}/stat")).is_ok_and(|stat| stat.state == 'Z')
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The status of a worker whose main thread ends at once, and whose last thread exits with 3 after `seconds`.
    async fn status_after_slow_exit(seconds: u32, mut held: NamedDescriptors) -> u8 {
        let script = format!(
            "import ctypes, os, threading; threading.Timer({seconds}, os._exit, [3]).start(); \
             ctypes.CDLL(None).pthread_exit(0)"
        );
        let mut worker = Command::new("python3").args(["-c", &script]).kill_on_drop(true).spawn().expect("python3");
        let socket = OwnedFd::from(std::os::unix::net::UnixDatagram::unbound().expect("a socket"));
        let mut program = Program { path: PathBuf::new(), newer: Vec::new(), on_trial: false, failure: None };
        let mut signals = Signals::new().expect("signal handlers");
        let ended = signals.wait(&mut worker, &socket, &mut program, &mut Begin::default(), &mut held).await;
        exit_status(ended.expect("a status").0)
    }

    #[tokio::test]
    async fn a_last_worker_that_exits_slowly_keeps_its_status() {
        assert_eq!(status_after_slow_exit(4, NamedDescriptors::new()).await, 3);
    }

    #[tokio::test]
    async fn a_worker_with_a_stuck_thread_counts_as_killed() {
        let device = NamedDescriptors::from([("device".to_owned(), File::open("/dev/null").expect("opened").into())]);
        let statuses =
            tokio::join!(status_after_slow_exit(600, device), status_after_slow_exit(600, NamedDescriptors::new()));
        assert_eq!(statuses, (137, 137));
    }

    #[test]
    fn a_worker_crash_is_distinguished_from_a_kill() {
        let exit = |code: i32| ExitStatus::from_raw(code << 8);
        let killed = ExitStatus::from_raw;
        assert_eq!(
            [exit(0), exit(1), killed(9), killed(15)].map(|status| End::of(status, false)),
            [End::Unable, End::Unable, End::Killed, End::Killed]
        );
        assert_eq!([exit(101), killed(11), killed(6)].map(|status| End::of(status, false)), [End::Fault; 3]);
        assert_eq!([killed(9), killed(15)].map(|status| End::of(status, true)), [End::Fault, End::Killed]);
        assert!(killed_for_memory().is_some(), "as far as this kernel counts");
        assert_eq!([exit(0), exit(3), killed(9)].map(exit_status), [0, 3, 137]);
    }

    #[test]
    fn a_failed_upgrade_rolls_back_to_the_previous_program() {
        let path = std::env::current_exe().expect("a test runs");
        let mut program = Program { path, newer: Vec::new(), on_trial: false, failure: None };
        for _ in 0..3 {
            program.upgrade(true).expect("it is there");
        }
        program.judge(End::Unable, true, "ended");
        assert_eq!(program.newer.len(), 0, "none of them had worked");
        for _ in 0..3 {
            program.upgrade(true).expect("it is there");
            program.judge(End::Killed, false, "ended");
        }
        assert_eq!(program.newer.len(), 2, "only the newest two are kept");
        program.upgrade(true).expect("it is there");
        program.judge(End::Killed, true, "ended");
        program.judge(End::Unable, true, "ended");
        assert_eq!(program.newer.len(), 1);
        program.judge(End::Unable, true, "ended");
        assert_eq!(program.newer.len(), 1, "that one had worked");
        program.upgrade(true).expect("it is there");
        program.judge(End::Killed, false, "ended");
        program.judge(End::Fault, true, "ended");
        assert_eq!(program.newer.len(), 2, "and so had this one");
        program.newer.clear();
        for _ in 0..2 {
            program.upgrade(false).expect("it is there");
        }
        program.judge(End::Unable, true, "ended");
        assert_eq!(program.newer.len(), 1, "and one whose only worker served until the next upgrade");
    }

    #[test]
    fn pauses_begin_late_grow_and_are_bounded() {
        assert_eq!(pause(10, 999), Duration::ZERO);
        assert!((PAUSE / 2..=PAUSE).contains(&pause(11, 999)));
        assert!(pause(u32::MAX, 999) <= PAUSE_MAX && pause(30, 0) == PAUSE_MAX / 2);
    }
}
