//! What the shell reports of a directory, and what it must do for one.

use holdfast_wire::lock::LockKind;
use serde::{Deserialize, Serialize};

/// The strongest lock that a token or a stand-in lets this host's programs take.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Allowed {
    /// No token, or an exclusive stand-in.
    Nothing,
    /// A shared token, or a shared stand-in.
    Shared,
    /// An exclusive token, or no stand-in.
    Exclusive,
}

impl Allowed {
    /// What a token of this kind allows.
    pub fn by_token(kind: Option<LockKind>) -> Self {
        match kind {
            None => Self::Nothing,
            Some(LockKind::Shared) => Self::Shared,
            Some(LockKind::Exclusive) => Self::Exclusive,
        }
    }

    /// The kind of the token that allows this.
    pub fn token(self) -> Option<LockKind> {
        match self {
            Self::Nothing => None,
            Self::Shared => Some(LockKind::Shared),
            Self::Exclusive => Some(LockKind::Exclusive),
        }
    }
}

/// A program's open of a directory.
#[derive(Clone, Copy, Debug)]
pub struct Open {
    /// The number of the new handle.
    pub handle: u64,
    /// The calling thread, or 0 if it is unknown.
    pub thread: u32,
    /// Those of `open(2)`.
    pub flags: u32,
    /// They include `O_NONBLOCK`, as those of `opendir(3)` and `sync(1)` do.
    pub is_nonblocking: bool,
    /// The kernel has a listing with which it would serve the handle without a request.
    pub is_cached: bool,
    /// The mount has the volume lease, so a token costs no message.
    pub is_sole: bool,
}

/// What happened to a directory.
#[derive(Clone, Copy, Debug)]
pub enum Event {
    /// It waits for [`Action::Admit`] or [`Action::Refuse`].
    Opening(Open),
    /// A program has listed or synced it through this handle.
    Used(u64),
    /// This handle is closed, or its open was interrupted.
    Closed(u64),
    /// Another host wants the token.
    Wanted,
    /// The answer to [`Action::Test`]: the strongest token that the other hosts leave.
    Tested(Allowed),
    /// The answer to [`Action::SetToken`]: whether it was granted. `None` if that is unknown.
    TokenSet(Option<bool>),
    /// The answer to [`Action::SetStandIn`]: what the stand-in allows now.
    StandInSet(Allowed),
    /// The stand-in is gone with the process that held it, and an [`Action::SetStandIn`] gets no answer.
    StandInLost,
}

/// What the shell must do for a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Record the handle in the recovery journal, and answer its open.
    Admit {
        handle: u64,
        /// The kernel must not serve it from a cached listing, so that its use shows.
        is_observed: bool,
    },
    /// Fail the open of this handle: the mount can have neither the token nor a stand-in.
    Refuse(u64),
    /// Test for the token, which also asks its holder for it.
    Test {
        /// See [`holdfast_wire::lock::Lock::is_demanded`].
        is_demanded: bool,
    },
    /// Take, lower or release the token, without waiting for another holder.
    SetToken {
        /// What it is to allow.
        to: Allowed,
        /// As above.
        is_demanded: bool,
    },
    /// Change the stand-in. A program's lock may keep it from allowing as little as asked.
    SetStandIn {
        /// What it is to allow.
        to: Allowed,
        /// Wait a moment for such a lock.
        is_patient: bool,
    },
}
