//! An earlier mount of the same volume, of which a new mount has found a record on its host. Feature level 5.

use holdfast_types::SessionId;
use serde::{Deserialize, Serialize};

/// What the record says of the earlier mount.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Predecessor {
    /// Its last session.
    pub session: SessionId,
    /// Its [`crate::metadata::ClientRecord::pid`]. A copy of a cluster gives the same session ids to other mounts.
    pub pid: u32,
    /// Why it seems to be dead.
    pub evidence: Evidence,
}

/// Why a mount seems to be dead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Evidence {
    /// It has locked this very record under the running kernel, and the lock is free. So all its processes have ended.
    Exited,
    /// The record is from another boot, or is a copy. The mount may still run on the machine that this one is a clone of.
    Inherited,
}
