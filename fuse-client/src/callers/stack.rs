//! The question that only a caller's kernel stack answers. FUSE sends the same request in either case.
//!
//! The names of kernel functions are no stable interface. So `sight` checks that this kernel has them.

use super::source::Thread;
use super::status;

const PATH_WALK: &str = "link_path_walk";
/// Begins the names of the functions by which overlayfs and the NFS server look up a single name.
const SINGLE_LOOKUP: &str = "lookup_one";
/// The functions without which a stack tells nothing.
pub const FUNCTIONS: [&str; 1] = [PATH_WALK];

/// False also for a thread that is not asleep yet, because its stack may be incomplete.
pub fn is_past_path_walk(thread: Thread<'_>) -> Option<bool> {
    if !matches!(status::state(thread)?, 'S' | 'D') {
        return Some(false);
    }
    let stack = thread.read("stack")?;
    // A line is `[<0>] function+0x12/0x34`. A stacked file system looks names up inside another's walk.
    Some(stack.contains('+') && !stack.contains("walk") && !stack.contains(SINGLE_LOOKUP))
}
