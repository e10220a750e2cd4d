//! The build that this process announces in every hello.

use holdfast_wire::build::{Build, Commit};
use std::sync::OnceLock;

static COMMIT: OnceLock<Commit> = OnceLock::new();

/// Sets the commit that this program was built from. Only the first call counts, and it must precede the creation of
/// any [`crate::Identity`].
pub fn set_commit(commit: Commit) {
    COMMIT.get_or_init(|| commit);
}

/// The build of this process.
pub fn this_build() -> Build {
    Build { commit: COMMIT.get().copied().unwrap_or(Commit::UNKNOWN), ..Build::THIS }
}
