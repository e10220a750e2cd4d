//! Replaces a file atomically and durably: write a temporary file, sync it, rename it, and sync the directory.
//!
//! Invariants:
//! * A reader, also after a crash, finds the old content or the new content, never a mix.
//! * After a success the new content is durable. After an error the file may have either content.

use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

/// The mode that [`File::create`] uses. The umask reduces it.
const MODE_DEFAULT: u32 = 0o666;

/// Creates or replaces a file that has a single writer, as [`Replacement::begin`] does.
///
/// # Errors
/// What the file system reports.
pub fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    Replacement::begin(path, MODE_DEFAULT)?.commit(content)
}

/// An empty temporary file that will take the place of another.
#[derive(Debug)]
#[must_use = "only `commit` replaces the file"]
pub struct Replacement {
    file: File,
    temporary: PathBuf,
    target: PathBuf,
}

impl Replacement {
    /// Begins to replace a file that has a single writer. The temporary file is `NAME.new`, so the next replacement
    /// reuses one that a crash has left. The umask reduces `mode`.
    ///
    /// # Errors
    /// What the file system reports.
    pub fn begin(path: &Path, mode: u32) -> io::Result<Self> {
        let target = std::path::absolute(path)?;
        let mut temporary = target.clone();
        temporary.as_mut_os_string().push(".new");
        let file = File::options().write(true).create(true).truncate(true).mode(mode).open(&temporary)?;
        Ok(Self { file, temporary, target })
    }

    /// Begins to replace a file that several processes or users may replace at once. The temporary file has a unique
    /// name. It gets exactly `mode`, and the old file's owner if the caller may give it away.
    ///
    /// # Errors
    /// What the file system reports.
    pub fn begin_shared(path: &Path, mode: u32) -> io::Result<Self> {
        static BEGUN: AtomicU64 = AtomicU64::new(0);
        let target = std::path::absolute(path)?;
        let count = BEGUN.fetch_add(1, Ordering::Relaxed);
        let temporary = target.with_file_name(format!(".partial-{}-{count}", std::process::id()));
        // `create_new` follows no link that another user of the directory has put there.
        let file = File::options().write(true).create_new(true).mode(mode).open(&temporary)?;
        if let Some(old) = target.symlink_metadata().ok().filter(Metadata::is_file) {
            let _ = fchown(&file, Some(old.uid()), Some(old.gid()));
        }
        if let Err(error) = file.set_permissions(Permissions::from_mode(mode)) {
            let _ = fs::remove_file(&temporary);
            return Err(error);
        }
        Ok(Self { file, temporary, target })
    }

    /// The path of the temporary file, whose inode the replaced file will have.
    pub fn temporary(&self) -> &Path {
        &self.temporary
    }

    /// Writes the content and replaces the file.
    ///
    /// # Errors
    /// What the file system reports. The temporary file is then removed, if possible.
    pub fn commit(mut self, content: &[u8]) -> io::Result<()> {
        if let Err(error) = self.write_and_rename(content) {
            let _ = fs::remove_file(&self.temporary);
            return Err(error);
        }
        File::open(self.target.parent().unwrap_or(Path::new("/")))?.sync_all()
    }

    fn write_and_rename(&mut self, content: &[u8]) -> io::Result<()> {
        self.file.write_all(content)?;
        self.file.sync_all()?;
        fs::rename(&self.temporary, &self.target)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(directory: &Path) -> Vec<std::ffi::OsString> {
        fs::read_dir(directory).expect("listed").map(|entry| entry.expect("read").file_name()).collect()
    }

    #[test]
    fn a_replacement_reuses_the_temporary_file_of_an_interrupted_one() {
        let directory = tempfile::tempdir().expect("created");
        let path = directory.path().join("state.json");
        replace(&path, b"old").expect("created");
        fs::write(directory.path().join("state.json.new"), "left by a crash").expect("written");
        replace(&path, b"new").expect("replaced");
        assert_eq!(fs::read(&path).expect("read"), b"new");
        assert_eq!(names(directory.path()), ["state.json"]);
    }

    #[test]
    fn shared_replacements_may_overlap_and_ignore_the_umask() {
        let directory = tempfile::tempdir().expect("created");
        let path = directory.path().join("ca.pem");
        let first = Replacement::begin_shared(&path, 0o600).expect("begun");
        let second = Replacement::begin_shared(&path, 0o666).expect("begun");
        first.commit(b"the first").expect("replaced");
        assert_eq!(fs::read(&path).expect("read"), b"the first");
        second.commit(b"second").expect("replaced");
        assert_eq!(fs::read(&path).expect("read"), b"second");
        assert_eq!(path.metadata().expect("there").mode() & 0o777, 0o666);
    }

    #[test]
    fn a_failed_replacement_leaves_no_temporary_file() {
        let directory = tempfile::tempdir().expect("created");
        fs::create_dir(directory.path().join("taken")).expect("created");
        replace(&directory.path().join("taken"), b"new").expect_err("a directory has the name");
        assert_eq!(names(directory.path()), ["taken"]);
    }
}
