//! Real applications on the mount of `holdfast up`, each verifying its own data.
//!
//! Run them with `cargo xtask test --only applications`. All tests share one `up`, and each has its own folder.

mod archive;
mod databases;
mod git;

use parking_lot::Mutex;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

use holdfast_tests::{Up, can_mount};

/// The timeout for each command.
pub const LIMIT: Duration = Duration::from_secs(180);

static UP: OnceLock<Result<Mutex<Up>, String>> = OnceLock::new();

/// A new folder on the shared mount, named after the test `name`. `None` if the test is skipped.
pub fn folder(name: &str, programs: &[&str]) -> Option<PathBuf> {
    if !can_mount(name, programs) {
        return None;
    }
    // The test process owns it, and the janitor removes it when the process ends.
    let up = UP.get_or_init(|| Up::start(&[]).map(Mutex::new).map_err(|error| format!("{error:#}")));
    let up = up.as_ref().unwrap_or_else(|error| panic!("{error}"));
    let mut up = up.lock();
    assert!(up.process().is_running(), "up died during an earlier test\n{}", up.process().log_tail());
    let folder = up.mount().join(name);
    std::fs::create_dir(&folder).expect("a folder for this test");
    Some(folder)
}

/// A new folder on the local disk, removed when dropped, that other users may read.
pub fn local_folder() -> tempfile::TempDir {
    use std::os::unix::fs::PermissionsExt;
    let folder = tempfile::tempdir().expect("a temporary folder");
    std::fs::set_permissions(folder.path(), std::fs::Permissions::from_mode(0o755)).expect("opened to others");
    folder
}
