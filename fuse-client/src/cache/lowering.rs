//! Whether the mount can lower the kernel's size of a file. No notification does that, so it opens the file by its handle.

use crate::callers::{Callers, Capability};
use crate::device::Caller;
use rustix::io::Errno;

/// What the mount knows of that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lowering {
    /// Nothing speaks against it.
    Works,
    /// The mount point does not lead to this mount now.
    Unreachable,
    /// The mount lacks `CAP_DAC_READ_SEARCH`.
    Forbidden,
}

impl Lowering {
    pub(super) fn at_start() -> Self {
        let (uid, gid) = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
        let credentials = Callers::host().credentials(Caller { uid, gid, pid: std::process::id() });
        if credentials.has(Capability::ReadAnyFile) { Self::Works } else { Self::Forbidden }
    }

    /// What an attempt has shown, which may have failed.
    pub fn after(error: Option<Errno>) -> Self {
        match error {
            Some(Errno::PERM) => Self::Forbidden,
            Some(Errno::NODEV | Errno::XDEV | Errno::NOENT) => Self::Unreachable,
            _ => Self::Works,
        }
    }
}
