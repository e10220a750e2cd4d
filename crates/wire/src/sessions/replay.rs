//! Replaying what a mount had buffered when its session was ended for silence.
//!
//! ```text
//! Resume ──admitted──▶ Regain ──no other session has changed the inodes──▶ the mount commits under write leases
//!                         └──refused──▶ the mount drops its changes
//! ```
//! `Regain` is the first mutation of the new session. The leader recalls the readers' leases for it, as for any change.
//! One command then repeats the check and grants all write leases, so no other session comes between the two.

use holdfast_types::{FileName, InodeId, Sequence, SessionId};
use serde::{Deserialize, Serialize};

/// A request for the write leases of everything that a replay touches. It is granted as a whole, or refused with `Stale`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Regain {
    /// The ended session under which the changes were made.
    pub origin: SessionId,
    /// The sequence of its unanswered batch of asynchronous directory operations.
    pub batch: Option<Sequence>,
    /// The changed inodes. Those that do not exist are skipped.
    pub inodes: Vec<InodeId>,
    /// More inodes, which count only if `origin` held the volume lease. A new worker does not know whether it did.
    pub if_volume_held: Vec<InodeId>,
    /// The entries that are removed, moved or replaced. A new worker does not know their inodes.
    pub entries: Vec<(InodeId, FileName)>,
    /// The files whose content changes. No other session may guard one, as it does while it runs the file.
    pub written: Vec<InodeId>,
}

/// The answer to a [`Regain`] that was granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Regained {
    /// The unanswered batch was applied, and must not be sent again.
    pub is_batch_applied: bool,
    /// The ended session held the volume lease.
    pub held_volume: bool,
}
