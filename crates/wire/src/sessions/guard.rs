//! Guards: what a session does with an open file that other hosts must not disturb. They need feature level 3.
//!
//! | a session that | keeps other sessions from | error |
//! | --- | --- | --- |
//! | runs the file as a program | opening it for writing, truncating it | `TextBusy` |
//! | has it open for writing | running it | `TextBusy` |
//! | uses it as shared memory | opening it for writing, truncating it, locking it | `Busy` |
//!
//! A guard is part of the session's open record, and ends with it. Processes of one session never exclude each other:
//! their kernel does that.

use crate::open::Access;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The least that a call waits for a live session before a guard makes it fail. The kernel reports the last `close` of a
/// file and the exit of a program asynchronously, and the mount then needs a commit. Both take milliseconds on an idle host.
pub const GUARD_WAIT_MIN: Duration = Duration::from_secs(1);

/// What a session does with an open file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Guard {
    /// A process runs it.
    Program,
    /// Processes coordinate through a shared mapping of it. Has no effect on a file whose own open policy is `shared`.
    SharedMemory,
}

/// What a session is about to do with a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Intent {
    /// Open it. A truncation counts as an open for writing.
    Open(Access),
    /// Run it.
    Execute,
    /// Lock it.
    Lock,
}

impl Guard {
    /// Whether this guard of one session blocks another session.
    pub fn excludes(self, intent: Intent) -> bool {
        match intent {
            Intent::Open(Access::Write) => true,
            Intent::Lock => self == Self::SharedMemory,
            Intent::Open(Access::Read) | Intent::Execute => false,
        }
    }
}
