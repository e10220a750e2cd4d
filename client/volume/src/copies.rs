//! Removes the copies of a mount that other mount namespaces keep after its unmount.
//!
//! A container that mounts the host's root gets a private copy of every mount, and the mount lives as long as any copy.
//! Linux detaches all copies when the directory beneath them is removed.

use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::Path;

/// Replaces the directory of an unmounted mount by one with the same owner, mode and content. The path never stops
/// existing, and another call completes one that was interrupted.
pub(crate) fn detach(point: &Path) -> io::Result<()> {
    let old = match point.symlink_metadata() {
        Ok(old) if old.is_dir() => old,
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        Ok(_) | Err(_) => return Ok(()),
    };
    let new = point.with_file_name(format!(".holdfast-{}", crate::ledger::digest(&point.to_string_lossy())));
    DirBuilder::new().recursive(true).mode(0o700).create(&new)?;
    let replace = || {
        std::os::unix::fs::chown(&new, Some(old.uid()), Some(old.gid()))?;
        fs::set_permissions(&new, old.permissions())?;
        move_entries(point, &new)?;
        fs::rename(&new, point)
    };
    replace().inspect_err(|_| drop(move_entries(&new, point).and_then(|()| fs::remove_dir(&new))))
}

fn move_entries(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let name = entry?.file_name();
        fs::rename(from.join(&name), to.join(&name))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn the_directory_is_a_new_one_with_the_old_mode_and_content() {
        let folder = tempfile::tempdir().unwrap();
        let point = folder.path().join("staging");
        detach(&point).unwrap();
        assert!(!point.exists());
        DirBuilder::new().mode(0o750).create(&point).unwrap();
        fs::write(point.join("stray"), "kept").unwrap();
        let old = fs::File::open(&point).unwrap();
        detach(&point).unwrap();
        let new = point.metadata().unwrap();
        assert_ne!(new.ino(), old.metadata().unwrap().ino());
        assert_eq!(new.permissions().mode() & 0o777, 0o750);
        assert_eq!(fs::read_to_string(point.join("stray")).unwrap(), "kept");
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }
}
