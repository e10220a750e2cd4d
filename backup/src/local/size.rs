//! Measures a local directory, so that an import that cannot fit is refused before it begins.

use super::blocking;
use holdfast_types::limits::BLOCK_BYTES;
use rustix::fs::{Dir, Mode, OFlags};
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// A lower bound for the space that a copy of a directory takes. It leaves out what cannot be read, which the copy
/// reports, and other users' directories unless root calls it. It follows no symbolic link below the top.
pub async fn stored_bytes(top: &Path) -> u64 {
    let mut sum = 0_u64;
    let mut due = vec![top.to_path_buf()];
    // One directory at a time, so that the caller can cancel.
    while let Some(directory) = due.pop() {
        if let Ok((bytes, below)) = blocking(move || measure(&directory)).await {
            sum = sum.saturating_add(bytes);
            due.extend(below);
        }
    }
    sum
}

/// The space of a directory's own files, and its subdirectories.
fn measure(directory: &Path) -> io::Result<(u64, Vec<PathBuf>)> {
    let mut bytes = 0_u64;
    let mut below = Vec::new();
    // The copy must find the directory's access time as it was.
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOATIME | OFlags::CLOEXEC;
    for entry in Dir::new(rustix::fs::open(directory, flags, Mode::empty())?)? {
        let entry = entry?;
        let name = OsStr::from_bytes(entry.file_name().to_bytes());
        if name == "." || name == ".." {
            continue;
        }
        let path = directory.join(name);
        let found = path.symlink_metadata()?;
        if found.is_dir() {
            below.push(path);
        } else if found.is_file() {
            // Holes take nothing, and the names of one file share its space.
            let stored = found.len().next_multiple_of(BLOCK_BYTES).min(found.blocks().saturating_mul(512));
            bytes = bytes.saturating_add(stored / found.nlink().max(1));
        }
    }
    Ok((bytes, below))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn holes_and_further_names_take_no_space() {
        let top = tempfile::tempdir().expect("a folder");
        let at = |name| top.path().join(name);
        std::fs::create_dir(at("below")).expect("made");
        std::fs::write(at("below/file"), vec![1; 1 << 20]).expect("written");
        std::fs::File::open(at("below/file")).and_then(|file| file.sync_all()).expect("synced");
        std::fs::hard_link(at("below/file"), at("link")).expect("linked");
        std::os::unix::fs::symlink(at("below"), at("symlink")).expect("linked");
        std::fs::File::create(at("hole")).and_then(|file| file.set_len(1 << 30)).expect("made");
        assert_eq!(stored_bytes(top.path()).await, 1 << 20);
    }
}
