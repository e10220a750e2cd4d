//! The faults that a world can suffer.

use crate::actor::Actor;
use crate::network::LinkConfig;

/// A fault, or the recovery from one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// An actor loses its memory. The harness decides whether that is a power loss or a process crash.
    Crash(Actor),
    /// A crashed actor restarts.
    Restart(Actor),
    /// An actor is paused, as by `SIGSTOP`.
    Stop(Actor),
    /// A paused actor resumes.
    GoOn(Actor),
    /// One direction is cut.
    Block {
        /// Sender.
        from: Actor,
        /// Receiver.
        to: Actor,
    },
    /// One direction is restored.
    Unblock {
        /// Sender.
        from: Actor,
        /// Receiver.
        to: Actor,
    },
    /// A clock changes its rate. This fault is never undone.
    Drift {
        /// Whose clock.
        actor: Actor,
        /// How much faster the clock runs, in parts per million. A negative rate makes it slow.
        rate_ppm: i32,
    },
    /// One direction of a link gets its own configuration.
    Link {
        /// Sender.
        from: Actor,
        /// Receiver.
        to: Actor,
        /// `None` restores the default.
        config: Option<LinkConfig>,
    },
}
