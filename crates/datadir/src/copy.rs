//! Copies a store for a conversion, verifies the copy, and overwrites the original. Holes stay holes.
//!
//! Invariant: a file counts as copied only after it was synced, read back from the disk, and found equal.

use rustix::fs::{Advice, SeekFrom};
use rustix::io::Errno;
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

const PIECE_BYTES: u64 = 1 << 20;

/// Some entries of a directory, with all that is below them.
pub(crate) struct Tree {
    root: PathBuf,
    /// Relative to the root, parents first.
    directories: Vec<PathBuf>,
    files: Vec<PathBuf>,
    /// The space that the files take.
    pub bytes: u64,
}

impl Tree {
    /// Fails for a link or a mount, which puts data outside of the directory.
    pub fn list(root: &Path, names: Vec<PathBuf>) -> io::Result<Self> {
        let mut tree = Self { root: root.into(), directories: Vec::new(), files: Vec::new(), bytes: 0 };
        let device = root.metadata()?.dev();
        let mut pending = names;
        while let Some(name) = pending.pop() {
            let found = match root.join(&name).symlink_metadata() {
                // A server may still run while its directory is measured.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                found => found?,
            };
            tree.bytes += found.blocks() * 512;
            if found.dev() != device || !(found.is_dir() || found.is_file()) {
                let reason = format!("{name:?} is a link, a mount or a special file; put its data into the directory");
                return Err(io::Error::other(reason));
            } else if found.is_dir() {
                for entry in fs::read_dir(root.join(&name))? {
                    pending.push(name.join(entry?.file_name()));
                }
                tree.directories.push(name);
            } else {
                tree.files.push(name);
            }
        }
        Ok(tree)
    }

    /// The files with this name.
    pub fn named<'a>(&'a self, name: &'a str) -> impl Iterator<Item = PathBuf> + 'a {
        self.files.iter().filter(move |file| file.ends_with(name)).map(|file| self.root.join(file))
    }

    /// Copies it into an empty directory. Durable and verified on return.
    pub fn copy_to(&self, target: &Path, stop: &AtomicBool) -> io::Result<()> {
        for name in &self.directories {
            fs::DirBuilder::new().mode(0o700).create(target.join(name))?;
        }
        for name in &self.files {
            let copy = File::options().read(true).write(true).create_new(true).mode(0o600).open(target.join(name))?;
            copy_file(&File::open(self.root.join(name))?, &copy, stop)
                .map_err(|error| io::Error::new(error.kind(), format!("cannot copy {name:?}: {error}")))?;
        }
        self.directories.iter().try_for_each(|name| File::open(target.join(name))?.sync_all())?;
        File::open(target)?.sync_all()
    }
}

/// Overwrites the data of a file, or of all files below a directory, with zeros. Durable on return. It follows no link,
/// and spares a file with a further name, which is not the server's to destroy.
pub(crate) fn overwrite(path: &Path, stop: &AtomicBool) -> io::Result<()> {
    let found = match path.symlink_metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        found => found?,
    };
    if found.is_dir() {
        return fs::read_dir(path)?.try_for_each(|entry| overwrite(&entry?.path(), stop));
    }
    if !found.is_file() || found.nlink() > 1 {
        return Ok(());
    }
    write_zeros(&File::options().write(true).open(path)?, stop)
}

/// Has `replace` put a new file at a path, and then overwrites the former one if it can, so that no key survives in a freed
/// block. A conversion could not reach it there.
///
/// # Errors
/// Those of `replace`.
pub fn replace_secret<E>(path: &Path, replace: impl FnOnce() -> Result<(), E>) -> Result<(), E> {
    let former = File::options().write(true).open(path);
    replace()?;
    if let Ok(former) = former
        && former.metadata().is_ok_and(|found| found.nlink() == 0)
    {
        let _ = write_zeros(&former, &AtomicBool::new(false));
    }
    Ok(())
}

fn write_zeros(file: &File, stop: &AtomicBool) -> io::Result<()> {
    for piece in pieces(file)? {
        check_running(stop)?;
        file.write_all_at(&vec![0; (piece.end - piece.start) as usize], piece.start)?;
    }
    // The deletion would discard pages that are still dirty.
    file.sync_data()
}

fn check_running(stop: &AtomicBool) -> io::Result<()> {
    match stop.load(Ordering::Relaxed) {
        true => Err(io::Error::new(io::ErrorKind::Interrupted, "the server is stopping")),
        false => Ok(()),
    }
}

fn copy_file(original: &File, copy: &File, stop: &AtomicBool) -> io::Result<()> {
    let read = |file: &File, piece: &Range<u64>| {
        check_running(stop)?;
        let mut bytes = vec![0; (piece.end - piece.start) as usize];
        file.read_exact_at(&mut bytes, piece.start).map(|()| bytes)
    };
    let pieces = pieces(original)?;
    copy.set_len(original.metadata()?.len())?;
    for piece in &pieces {
        copy.write_all_at(&read(original, piece)?, piece.start)?;
    }
    copy.sync_all()?;
    rustix::fs::fadvise(copy, 0, None, Advice::DontNeed)?;
    for piece in &pieces {
        if read(original, piece)? != read(copy, piece)? {
            return Err(io::Error::other(format!("the copy differs near byte {}; check the disk", piece.start)));
        }
    }
    Ok(())
}

/// The parts of a file that are not holes.
fn pieces(file: &File) -> io::Result<Vec<Range<u64>>> {
    let mut pieces = Vec::new();
    let mut end = 0;
    loop {
        let start = match rustix::fs::seek(file, SeekFrom::Data(end)) {
            Err(Errno::NXIO) => return Ok(pieces),
            start => start?,
        };
        end = rustix::fs::seek(file, SeekFrom::Hole(start))?;
        pieces.extend((start..end).step_by(PIECE_BYTES as usize).map(|at| at..end.min(at + PIECE_BYTES)));
    }
}
