//! What `/proc` tells about the thread that sent a request. Where it tells nothing, the mount waits instead.
//!
//! The kernel applies a reply in the calling thread, once that thread runs again, and does not report it. Sending the
//! reply makes the thread runnable. So a thread that is found asleep afterwards has applied the reply.

use std::io::ErrorKind;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// A caller that was never found asleep is assumed to have run after this long. An estimate that covers two periods of
/// a throttled control group.
pub const APPLY_TIME_MAX: Duration = Duration::from_millis(250);
/// How often a waiting thread looks at the caller.
pub const POLL: Duration = Duration::from_micros(500);

/// The bit of `CAP_SYS_PTRACE` in a capability set.
const TRACE_CAPABILITY: u64 = 1 << 19;

/// Whether the mount can read the stack and the system call of its callers.
#[derive(Default)]
pub struct Callers {
    /// One was outside this process's PID namespace.
    any_hidden: AtomicBool,
}

impl Callers {
    /// Records the caller of a path walk.
    pub fn saw(&self, thread: u32) {
        if thread == 0 {
            self.any_hidden.store(true, Ordering::Relaxed);
        }
    }

    /// Whether all callers so far could be inspected.
    pub fn are_visible(&self) -> bool {
        !self.any_hidden.load(Ordering::Relaxed) && can_inspect()
    }
}

/// Whether this process is root, and `/proc` shows its own PID namespace.
fn can_inspect() -> bool {
    static CAN: LazyLock<bool> = LazyLock::new(|| {
        let status = holdfast_mounts::read_proc("/proc/self/status").unwrap_or_default();
        let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:")).unwrap_or_default();
        u64::from_str_radix(effective.trim(), 16).is_ok_and(|set| set & TRACE_CAPABILITY != 0)
            && std::fs::read_link("/proc/self").is_ok_and(|link| link.as_os_str() == &*std::process::id().to_string())
            && std::fs::read("/proc/thread-self/stack").is_ok()
    });
    *CAN
}

/// A reply that was sent to a thread. Ask about it only after the send.
#[derive(Clone, Copy, Debug)]
pub struct Delivery {
    /// The caller, or 0 if it is not visible in our PID namespace.
    pub thread: u32,
    /// When the reply was sent.
    pub at: Instant,
}

impl Delivery {
    /// A reply that is sent now.
    pub fn to(thread: u32) -> Self {
        Self { thread, at: Instant::now() }
    }

    /// Whether the kernel has applied the reply.
    pub fn is_applied(self) -> bool {
        self.at.elapsed() >= APPLY_TIME_MAX || (self.thread != 0 && sleeps(self.thread))
    }

    /// Blocks until it has, for at most [`APPLY_TIME_MAX`].
    pub fn wait(self) {
        while !self.is_applied() {
            std::thread::sleep(POLL);
        }
    }
}

/// Whether a thread has exited, is stopped or sleeps interruptibly. Applying a reply sleeps only uninterruptibly.
fn sleeps(thread: u32) -> bool {
    match std::fs::read(format!("/proc/{thread}/task/{thread}/stat")) {
        // The state follows the command's name, which may contain anything.
        Ok(stat) => {
            stat.rsplit(|byte| *byte == b')').next().is_some_and(|rest| !matches!(rest, [b' ', b'R' | b'D', ..]))
        }
        Err(error) => error.kind() == ErrorKind::NotFound,
    }
}

/// Whether a thread that waits for a reply is in `lseek(2)`. False if we may not inspect it.
pub fn is_seeking(thread: u32) -> bool {
    let call = std::fs::read_to_string(format!("/proc/{thread}/syscall")).unwrap_or_default();
    call.split(' ').next().is_some_and(|number| number.parse() == Ok(libc::SYS_lseek))
}

/// Whether a thread that waits for a directory's attributes is known to have finished its path walk, and so may hold
/// the directory's lock. Only root may read the stack.
pub fn is_past_path_walk(thread: u32) -> bool {
    std::fs::read_to_string(format!("/proc/{thread}/stack")).is_ok_and(|stack| shows_finished_walk(&stack))
}

/// Whether a thread that sleeps in a lookup is known to be checking a name that the kernel has.
pub fn is_revalidating(thread: u32) -> bool {
    std::fs::read_to_string(format!("/proc/{thread}/stack")).is_ok_and(|stack| stack.contains("fuse_dentry_revalidate"))
}

fn shows_finished_walk(stack: &str) -> bool {
    const CALLS: [&str; 10] = [
        "path_openat",
        "iterate_dir",
        "vfs_create",
        "vfs_mknod",
        "vfs_mkdir",
        "vfs_symlink",
        "vfs_link",
        "vfs_unlink",
        "vfs_rmdir",
        "vfs_rename",
    ];
    // A line is `[<0>] function.suffix+0x12/0x34`.
    let functions = || stack.lines().filter_map(|line| line.split_once(' ')?.1.split(['.', '+']).next());
    functions().any(|function| function.starts_with("fuse_"))
        && functions().any(|function| CALLS.contains(&function))
        && !functions().any(|function| function.contains("walk") || function.starts_with("lookup_one"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_known_call_outside_the_walk_is_past_it() {
        let past = |functions: &[&str]| {
            shows_finished_walk(
                &functions.iter().map(|name| format!("[<0>] {name}+0x1/0x2\n")).collect::<Vec<_>>().concat(),
            )
        };
        assert!(past(&["fuse_permission", "may_create", "vfs_mkdir"]) && past(&["fuse_permission", "path_openat"]));
        assert!(!past(&["fuse_permission", "link_path_walk.part.0", "path_openat"]));
        assert!(!past(&["fuse_permission", "vfs_statx"]) && !past(&["path_openat"]) && !past(&[]));
    }

    #[test]
    fn only_a_thread_that_does_not_run_counts_as_asleep() {
        let this = || std::fs::read_link("/proc/thread-self").ok()?.file_name()?.to_str()?.parse::<u32>().ok();
        assert!(!sleeps(this().expect("a thread id")));
        let ended = std::thread::spawn(this).join().expect("ends").expect("a thread id");
        while !sleeps(ended) {
            std::thread::yield_now();
        }
    }
}
