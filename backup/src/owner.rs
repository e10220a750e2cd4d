//! Gives what root adds to a repository in a directory to the user who owns that repository.
//!
//! A schedule runs as the servers' user, and the console or a command as root. The schedule would otherwise fail at an
//! object that it cannot read, or in a folder that it cannot change.
//!
//! Invariants:
//! * The owner is that of the repository's configuration, not of its directory. So root's own repository stays root's.
//! * No symbolic link in the repository is followed, because the owner may have put it there.

use crate::format::CONFIGS;
use rustix::fs::{AtFlags, Gid, Mode, OFlags, Uid, chownat, fchown, open, openat, statat};
use std::path::Path;

/// Changes the owner of `NAME`, or of `FOLDER/NAME` and its folder.
pub fn give(repository: &Path, path: &str) -> rustix::io::Result<()> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let top = open(repository, flags, Mode::empty())?;
    // Root may just have replaced one of the copies.
    let mut configs = CONFIGS.iter().filter_map(|name| statat(&top, *name, AtFlags::SYMLINK_NOFOLLOW).ok());
    let Some(config) = configs.find(|config| config.st_uid != 0) else { return Ok(()) };
    let (user, group) = (Some(Uid::from_raw(config.st_uid)), Some(Gid::from_raw(config.st_gid)));
    let (parent, name) = match path.split_once('/') {
        Some((folder, name)) => {
            let folder = openat(&top, folder, flags | OFlags::NOFOLLOW, Mode::empty())?;
            fchown(&folder, user, group)?;
            (folder, name)
        }
        None => (top, path),
    };
    chownat(&parent, name, user, group, AtFlags::SYMLINK_NOFOLLOW)
}
