//! Keeps this program's memory out of core dumps. It holds keys, names and contents, and a dump is a plain file.
//!
//! The rule has no exception, because a process often cannot know whether its cluster is encrypted. Both settings pass to
//! child processes, such as a key command. `PR_SET_DUMPABLE` would not, and would hide a mount's entries in `/proc` from
//! the plugins.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Too small for any file. The kernel ignores all other limits if it pipes dumps to a program, even 0.
const LIMIT_BYTES: u64 = 1;

/// Call it before the process has any secret.
pub fn forbid() {
    let Rlimit { maximum, .. } = getrlimit(Resource::Core);
    let current = Some(LIMIT_BYTES.min(maximum.unwrap_or(LIMIT_BYTES)));
    // Each of the two covers the other's failure: a dump that ignores the limit then has no mapping.
    let _ = setrlimit(Resource::Core, Rlimit { current, maximum });
    let _ = std::fs::write("/proc/self/coredump_filter", "0");
}
