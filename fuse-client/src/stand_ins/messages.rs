//! What a worker and the holder of its stand-ins say to each other.

use holdfast_client::directory_locks::Allowed;
use holdfast_types::InodeId;
use serde::{Deserialize, Serialize};

/// The holder opens directories with this flag, so that the worker need not check the caller of every open.
pub(crate) const OPEN_FLAG: i32 = libc::O_DSYNC;

/// A change of one directory's stand-in. The next follows its answer.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Order {
    pub directory: InodeId,
    /// The names from the mounted directory down to it. Only a new stand-in needs them.
    pub path: Option<Vec<Vec<u8>>>,
    pub to: Allowed,
    /// Wait a moment for a program's lock.
    pub is_patient: bool,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum ToHolder {
    /// A worker's first message. The orders of earlier workers change nothing from then on.
    Greeting {
        worker: u32,
        channel: i32,
        point: Vec<u8>,
        device: Option<String>,
    },
    Set(Order),
}

#[derive(PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ToWorker {
    /// Begins the answer to a greeting. `Set` follows for each stand-in, and then `Ready`.
    Greeted {
        worker: u32,
    },
    Ready {
        process: u32,
    },
    /// `None`: the path did not lead to the directory.
    Set {
        directory: InodeId,
        allowed: Option<Allowed>,
    },
}
