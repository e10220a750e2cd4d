//! One lease that the Raft log records: the volume lease, or a write lease or a delegation on an inode.
//!
//! ```text
//! granted, or inherited ──▶ Held ──recalled, or idle──▶ Draining ──all is committed──▶ Releasing ──answer──▶ gone
//! ```

use holdfast_types::Instant;
use holdfast_wire::lease::{Rights, Scope};

/// See the diagram above.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    Held,
    /// The mount buffers nothing new, and commits what it has buffered.
    Draining,
    /// The release is in flight, so other hosts may already use the scope.
    Releasing,
}

/// What the leases mean for the writes of one file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cover {
    /// Other hosts may write to it.
    None,
    /// The mount may buffer its writes.
    Held,
    /// Its own lease is [`State::Draining`].
    Draining,
    /// Its own lease is [`State::Releasing`].
    Releasing,
    /// The volume lease is ending, or the mount is unmounting. That may take long, so no call waits for it.
    Unusable,
}

impl Cover {
    /// Whether no other host can have seen what the mount has buffered.
    pub fn keeps_others_out(self) -> bool {
        matches!(self, Self::Held | Self::Draining | Self::Unusable)
    }
}

/// What a recall has found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WhenRecalled {
    /// The mount was using the lease.
    InUse,
    /// The mount did not know of the lease, and has nothing to commit under it.
    Unknown,
    /// The lease was recalled before.
    Ending,
}

/// What the answer to a release means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Released {
    /// The lease is gone. `rights`: those that it had.
    Done { rights: Rights, is_regranted: bool },
    /// The lease drains again, and another release follows.
    Refused,
    /// A newer recall has outdated the release.
    Outdated,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Lease {
    pub scope: Scope,
    /// As granted.
    pub rights: Rights,
    /// The number that its release names.
    pub seq: u64,
    /// The mount has created the inode, and has held this lease ever since.
    pub is_inherited: bool,
    pub state: State,
    /// When the mount last used a right that a read lease lacks.
    pub(super) used: Instant,
    /// Its release waits until the shell has emptied the kernel cache for the recall with this number.
    pub(super) invalidating: Option<u64>,
    /// The service has granted it again, and the answer to its release is still in flight.
    pub(super) is_regranted: bool,
    /// It begins to drain once the kernel has given its file up.
    pub(super) is_handing_over: bool,
}

impl Lease {
    pub(super) fn new(scope: Scope, rights: Rights, seq: u64, state: State) -> Self {
        Self {
            scope,
            rights,
            seq,
            is_inherited: false,
            state,
            used: Instant(0),
            invalidating: None,
            is_regranted: false,
            is_handing_over: false,
        }
    }

    /// The rights that the mount may use now. While an inode's lease drains, its file finishes what it has begun.
    pub(super) fn usable(&self) -> Rights {
        match (self.state, self.scope) {
            (State::Held, _) => self.rights,
            (State::Draining, Scope::Inode(_)) => self.rights.within(Rights::DELEGATION),
            (State::Draining, Scope::Volume) | (State::Releasing, _) => Rights::NONE,
        }
    }
}
