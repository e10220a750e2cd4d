//! Tells whether the kernel has applied a reply. If its caller cannot be seen, the mount waits instead.
//!
//! The kernel applies a reply in the calling thread, once that thread runs again, and does not report it. Sending the
//! reply makes the thread runnable. So a thread that is found asleep afterwards has applied the reply.

use crate::callers::{Callers, Unknown};
use std::time::{Duration, Instant};

/// A caller that was never found asleep is assumed to have run after this long. An estimate that covers two periods of
/// a throttled control group.
pub const APPLY_TIME_MAX: Duration = Duration::from_millis(250);
/// How often a waiting thread looks at the caller.
pub const POLL: Duration = Duration::from_micros(500);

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

    /// Whether the kernel has applied the reply. Applying it sleeps only uninterruptibly.
    pub fn is_applied(self) -> bool {
        self.at.elapsed() >= APPLY_TIME_MAX || Callers::host().sleeps(self.thread) == Ok(true)
    }

    /// Blocks until it has, for at most [`APPLY_TIME_MAX`].
    pub fn wait(self) {
        while let Some(left) = APPLY_TIME_MAX.checked_sub(self.at.elapsed()) {
            match Callers::host().sleeps(self.thread) {
                Ok(true) => return,
                Ok(false) => std::thread::sleep(POLL),
                Err(Unknown) => std::thread::sleep(left),
            }
        }
    }
}
