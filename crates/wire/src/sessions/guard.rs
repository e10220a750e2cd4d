//! Guards: what a session does with an open file that other hosts must not disturb.
//!
//! | a session that | keeps other sessions from | error |
//! | --- | --- | --- |
//! | runs the file as a program | opening it for writing, truncating it | `TextBusy` |
//! | has it open for writing | running it | `TextBusy` |
//! | uses it as shared memory, below level 6 | opening it for writing, truncating it, locking it | `Busy` |
//! | has unfinished stores in some pages, from level 6 | giving those pages to their kernels, if they write the file | `Busy` |
//! | overwrites it with `O_DIRECT` and without a turn, from level 6 | taking a turn at it | none: they wait until it yields |
//!
//! A mount of release 0.5.0 does not ask which pages are guarded. So that guard has the effect of shared memory on a
//! session that has not sent [`HonorPageGuards`](crate::namespace::Mutation::HonorPageGuards).
//!
//! A guard is part of the session's open record, and ends with it. Processes of one session never exclude each other:
//! their kernel does that.

use crate::encoding::range::ByteRange;
use crate::open::Access;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The least that a call waits for a live session before a guard makes it fail. The kernel reports the last `close` of a
/// file and the exit of a program asynchronously, and the mount then needs a commit. Both take milliseconds on an idle host.
pub const GUARD_WAIT_MIN: Duration = Duration::from_secs(1);

/// The most ranges in [`Guard::Pages`]. They take 4 KiB in the open record.
pub const GUARDED_RANGES_MAX: usize = 256;

/// What a session does with an open file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Guard {
    /// A process runs it.
    Program,
    /// Processes coordinate through a shared mapping of it. Has no effect on a file whose own open policy is `shared`.
    SharedMemory,
    // ---- feature level 6 ----
    /// Processes have stored into these pages, and have not synced, unlocked or closed the file since. At most
    /// [`GUARDED_RANGES_MAX`]. Has no effect on a file whose own open policy is `shared`.
    Pages(Vec<ByteRange>),
    /// Its direct overwrites go to storage without a turn. Any number of sessions may have this guard at once.
    Overwrites,
}

/// What a session is about to do with a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Intent {
    /// Open it. A truncation counts as an open for writing.
    Open(Access),
    /// Run it.
    Execute,
    Lock,
    // ---- feature level 6 ----
    /// Give these pages to its kernel.
    Pages(ByteRange),
}

impl Guard {
    /// Whether this guard of one session blocks another session. `honors_pages`: that one asks which pages are guarded.
    pub fn excludes(&self, intent: Intent, honors_pages: bool) -> bool {
        match (self, intent) {
            (Self::Overwrites, _) => false,
            (Self::Pages(guarded), Intent::Pages(wanted)) => guarded.iter().any(|pages| pages.overlaps(wanted)),
            (Self::Pages(_), Intent::Open(Access::Write) | Intent::Lock) => !honors_pages,
            (_, Intent::Open(Access::Write)) | (Self::SharedMemory, Intent::Lock) => true,
            (_, Intent::Open(Access::Read) | Intent::Execute | Intent::Lock | Intent::Pages(_)) => false,
        }
    }
}
