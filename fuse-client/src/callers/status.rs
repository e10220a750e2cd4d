//! A thread's `status` and `stat` files, as proc(5) describes them. Reading them needs no privilege.

use super::source::Thread;
use foldhash::HashMap;
use holdfast_mounts::proc_field;
use parking_lot::Mutex;
use std::time::{Duration, Instant};

/// How long a thread's id is taken to name the same thread. The kernel goes through all ids before it reuses one.
const ID_LASTS: Duration = Duration::from_millis(100);
/// The most threads that are remembered. By eye: more than open files within that time.
const THREADS_MAX: usize = 1024;

/// The signals pending for a waiting thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pending {
    /// The thread is being killed, or is gone.
    Kill,
    /// A termination signal that the thread handles.
    End,
    /// Only other signals that the thread handles, or none.
    Harmless,
    /// A signal that it does not handle.
    Other,
}

/// A set of signals or capabilities in `status`.
pub fn bits(status: &str, name: &str) -> Option<u64> {
    u64::from_str_radix(proc_field(status, name)?, 16).ok()
}

pub fn parent(status: &str) -> Option<u32> {
    proc_field(status, "PPid:")?.parse().ok()
}

/// A field of `stat`, counted from the end of the name. That is in parentheses, and may contain anything.
fn stat_field<T: std::str::FromStr>(thread: Thread<'_>, index: usize) -> Option<T> {
    thread.read("stat")?.rsplit_once(')')?.1.split_whitespace().nth(index)?.parse().ok()
}

/// The letter of a thread's state. `X` if it has exited.
pub fn state(thread: Thread<'_>) -> Option<char> {
    stat_field(thread, 0).or_else(|| thread.source.has_exited(thread.id).then_some('X'))
}

/// Reads a file of a thread that has sent a request, until its text shows that the thread sleeps. Blocks.
pub fn once_asleep(thread: Thread<'_>, file: &str, is_asleep: impl Fn(&str) -> bool) -> Option<String> {
    /// How long to wait for a caller that was preempted before it went to sleep.
    const PREEMPTION_MAX: Duration = Duration::from_secs(2);
    /// A thread that has used this much processor time since its request has gone on without waiting for the reply. The
    /// kernel accounts for that time up to a clock tick late.
    const RUN_TIME_MAX: Duration = Duration::from_millis(30);
    const POLL: Duration = Duration::from_micros(50);
    let mut first_seen_running = None;
    loop {
        let text = thread.read(file)?;
        if is_asleep(&text) {
            return Some(text);
        }
        let run_time = run_time(thread).unwrap_or_default();
        let (since, run_time_then) = *first_seen_running.get_or_insert((Instant::now(), run_time));
        if run_time > run_time_then + RUN_TIME_MAX || since.elapsed() > PREEMPTION_MAX {
            return None;
        }
        std::thread::sleep(POLL);
    }
}

fn run_time(thread: Thread<'_>) -> Option<Duration> {
    thread.read("schedstat")?.split_whitespace().next()?.parse().ok().map(Duration::from_nanos)
}

pub fn was_killed(thread: Thread<'_>) -> Option<bool> {
    const PF_SIGNALED: u32 = 0x400;
    stat_field(thread, 6).map(|flags: u32| flags & PF_SIGNALED != 0)
}

/// Which threads are io_uring's. Reading that for each of many small files would slow their opens.
#[derive(Default)]
pub struct RingWorkers(Mutex<HashMap<u32, (bool, Instant)>>);

impl RingWorkers {
    pub fn has(&self, thread: Thread<'_>) -> Option<bool> {
        const PF_IO_WORKER: u32 = 0x10;
        if let Some((is_worker, _)) = self.0.lock().get(&thread.id).filter(|(_, read)| read.elapsed() < ID_LASTS) {
            return Some(*is_worker);
        }
        let is_worker = stat_field::<u32>(thread, 6)? & PF_IO_WORKER != 0;
        let mut threads = self.0.lock();
        if threads.len() >= THREADS_MAX {
            threads.clear();
        }
        threads.insert(thread.id, (is_worker, Instant::now()));
        Some(is_worker)
    }
}

pub fn pending(thread: Thread<'_>) -> Option<Pending> {
    match thread.read("status") {
        Some(status) => Some(pending_in(&status)),
        None => thread.source.has_exited(thread.id).then_some(Pending::Kill),
    }
}

fn pending_in(status: &str) -> Pending {
    let bit = |signal: i32| 1u64 << (signal - 1);
    let set = |name: &str| bits(status, name).unwrap_or(0);
    let blocked = set("SigBlk:");
    let all = set("SigPnd:") | set("ShdPnd:");
    // The kernel does not turn a signal that dumps core into SIGKILL.
    let dumps_core =
        [libc::SIGQUIT, libc::SIGABRT, libc::SIGSEGV, libc::SIGBUS, libc::SIGXCPU].map(bit).iter().sum::<u64>();
    let fatal = bit(libc::SIGKILL) | (dumps_core & !blocked & !set("SigCgt:") & !set("SigIgn:"));
    if all & fatal != 0 {
        Pending::Kill
    } else if all & !blocked & (bit(libc::SIGINT) | bit(libc::SIGTERM) | bit(libc::SIGQUIT)) != 0 {
        Pending::End
    } else if all & !blocked & !set("SigCgt:") != 0 {
        Pending::Other
    } else {
        Pending::Harmless
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pending_signals_are_read_from_proc() {
        let read = |own: &str, shared: &str, blocked: &str| {
            pending_in(&format!(
                "Name:\tdd\nSigPnd:\t{own}\nShdPnd:\t{shared}\nSigBlk:\t{blocked}\nSigCgt:\t0000000000002000\n"
            ))
        };
        assert_eq!(read("0000000000000100", "0000000000000000", "0000000000000000"), Pending::Kill);
        assert_eq!(read("0000000000000000", "0000000000000100", "0000000000000000"), Pending::Kill);
        assert_eq!(read("0000000000000000", "0000000000004000", "0000000000000000"), Pending::End);
        assert_eq!(read("0000000000000002", "0000000000000000", "0000000000000000"), Pending::End);
        assert_eq!(
            read("0000000000000002", "0000000000000000", "0000000000000002"),
            Pending::Harmless,
            "it is blocked"
        );
        assert_eq!(read("0000000000002000", "0000000000000000", "0000000000000000"), Pending::Harmless, "a timer");
        assert_eq!(read("0000000000002020", "0000000000000000", "0000000000000000"), Pending::Kill, "SIGABRT");
    }
}
