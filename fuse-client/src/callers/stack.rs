//! The questions that only a caller's kernel stack answers. FUSE sends the same request in either case.
//!
//! The names of kernel functions are no stable interface. So `sight` checks that this kernel has those of a path walk. The
//! others only spare a caller an error or a retry, and a stack that lacks them spares nothing.

use super::source::Thread;
use super::status;

const PATH_WALK: &str = "link_path_walk";
/// Begins the names of the functions by which overlayfs and the NFS server look up a single name.
const SINGLE_LOOKUP: &str = "lookup_one";
/// The functions without which a stack tells nothing.
pub const FUNCTIONS: [&str; 1] = [PATH_WALK];

/// A system call whose requests look like those of others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SystemCall {
    Link,
    /// Any that walks a path, or makes or removes a name. A rename looks its two names up by other means.
    NoRename,
    OpenByHandle,
    Seek,
    /// `ftruncate`
    Truncate,
}

impl SystemCall {
    /// Parts of the names of the functions that only this call runs. The compiler may have inlined some.
    fn functions(self) -> &'static [&'static str] {
        match self {
            Self::Link => &["_linkat", "_sys_link"],
            Self::NoRename => &[PATH_WALK, "path_lookupat", "path_openat", "filename_create", "_unlinkat", "_rmdir"],
            Self::OpenByHandle => &["do_handle_open", "open_by_handle_at"],
            Self::Seek => &["lseek"],
            Self::Truncate => &["ftruncate"],
        }
    }
}

/// Whether a thread that has sent a request is in this call. Waits until it sleeps.
pub fn is_in(thread: Thread<'_>, call: SystemCall) -> Option<bool> {
    // A thread that is still on its processor shows no stack, even if its state says that it sleeps.
    let stack = status::once_asleep(thread, "stack", |stack| stack.contains("fuse_"))?;
    Some(call.functions().iter().any(|function| stack.contains(function)))
}

/// False also for a thread that is not asleep yet, because its stack may be incomplete.
pub fn is_past_path_walk(thread: Thread<'_>) -> Option<bool> {
    if !matches!(status::state(thread)?, 'S' | 'D') {
        return Some(false);
    }
    let stack = thread.read("stack")?;
    // A line is `[<0>] function+0x12/0x34`. A stacked file system looks names up inside another's walk.
    Some(stack.contains('+') && !stack.contains("walk") && !stack.contains(SINGLE_LOOKUP))
}
