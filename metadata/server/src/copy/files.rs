//! The directory of one copy.
//!
//! Invariants:
//! * No file stays open between two appends, so the copy does not keep a disk from being unmounted.
//! * Nothing here creates the store itself, so nothing is written to the mount point of an absent disk.

use super::log;
use holdfast_types::ShardId;
use holdfast_wire::metadata_copy::{DIRECTORY, MANIFEST, Manifest, Part, directory_of};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// The copy leaves this much free, so that the storage node can still remove data.
const FREE_BYTES_MIN: u64 = 32 << 20;

/// Where the copy of one shard is, or would be, in a storage node's store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CopyDirectory(PathBuf);

/// The copies in a storage node's directory, which must be unlocked.
pub fn copies_in(disk: &Path) -> Vec<(CopyDirectory, Manifest)> {
    let entries = fs::read_dir(holdfast_datadir::store_of(disk).join(DIRECTORY)).into_iter().flatten().flatten();
    let directories = entries.map(|entry| CopyDirectory(entry.path()));
    directories.filter_map(|directory| directory.manifest().map(|manifest| (directory, manifest))).collect()
}

impl CopyDirectory {
    pub(super) fn new(store: &Path, shard: ShardId) -> Self {
        Self(store.join(directory_of(shard)))
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    /// The path of a generation's file.
    pub fn file(&self, part: Part, generation: u64) -> PathBuf {
        self.0.join(part.file_name(generation))
    }

    /// `None` unless the manifest is intact, and both files are as long as it says.
    pub(super) fn manifest(&self) -> Option<Manifest> {
        let manifest = Manifest::unseal(&fs::read(self.0.join(MANIFEST)).ok()?)?;
        let is_whole = |part| {
            self.file(part, manifest.generation).metadata().is_ok_and(|found| found.len() >= manifest.bytes_of(part))
        };
        (is_whole(Part::Base) && is_whole(Part::Log)).then_some(manifest)
    }

    /// Creates the empty files of a generation, and returns its base. Their names are durable on return.
    pub(super) fn begin(&self, generation: u64) -> io::Result<File> {
        for directory in [self.0.with_file_name(""), self.0.clone()] {
            match fs::DirBuilder::new().mode(0o700).create(&directory) {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
                Ok(()) | Err(_) => File::open(directory.join(".."))?.sync_all()?,
            }
        }
        let create = |path: PathBuf| File::options().write(true).create(true).truncate(false).mode(0o600).open(path);
        create(self.0.join(MANIFEST))?;
        create(self.file(Part::Log, generation))?;
        let base = create(self.file(Part::Base, generation))?;
        File::open(&self.0)?.sync_all()?;
        Ok(base)
    }

    /// Appends changes to the log of a manifest, and counts them there. Durable on return, but only [`Self::commit`]
    /// makes them part of the copy.
    pub(super) fn append(&self, manifest: &mut Manifest, changes: &[u8]) -> io::Result<()> {
        if changes.is_empty() {
            return Ok(());
        }
        let records = log::records(changes, manifest.generation, manifest.log_bytes);
        let log = File::options().write(true).open(self.file(Part::Log, manifest.generation))?;
        log.write_all_at(&records, manifest.log_bytes)?;
        log.sync_data()?;
        manifest.log_bytes += records.len() as u64;
        Ok(())
    }

    /// Overwrites the manifest in place, which needs no space. Durable on return.
    pub(super) fn commit(&self, manifest: &Manifest) -> io::Result<()> {
        let file = File::options().write(true).open(self.0.join(MANIFEST))?;
        file.write_all_at(&manifest.seal(), 0)?;
        file.sync_data()
    }

    /// Removes the files of all generations but that of the manifest.
    pub(super) fn sweep(&self) {
        let generation = self.manifest().map(|manifest| manifest.generation);
        let mut kept = vec![self.0.join(MANIFEST)];
        kept.extend(generation.into_iter().flat_map(|it| [self.file(Part::Base, it), self.file(Part::Log, it)]));
        for entry in fs::read_dir(&self.0).into_iter().flatten().flatten() {
            if !kept.contains(&entry.path()) {
                // The next generation tries again.
                let _ = fs::remove_file(entry.path());
            }
        }
    }
}

/// Fails unless the file system of `path` can spare so many bytes.
pub(super) fn ensure_room(path: &Path, bytes: u64) -> io::Result<()> {
    let space = rustix::fs::statvfs(path)?;
    if space.f_bavail.saturating_mul(space.f_frsize) < bytes + FREE_BYTES_MIN {
        return Err(io::Error::new(io::ErrorKind::StorageFull, "the disk is full"));
    }
    Ok(())
}
