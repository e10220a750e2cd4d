//! Opens the store of a disk that no node runs with, such as a removed node's, so that its blocks can be salvaged.
//!
//! That replays its journal as a node's start does, and changes no chunk.

use crate::chunk_store::{ChunkStore, DiskIdentity, OpenError, Reader, StoreOptions};
use crate::open::INDEX;
use holdfast_journal::{DirectoryDisk, Disk as _, IoBackend, Syncing};
use holdfast_store::{FjallConfig, FjallTable};
use holdfast_types::GroupId;
use std::fs::Metadata;
use std::hash::{BuildHasher, RandomState};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Reads an [`UnusedDisk`].
pub type DiskReader = Reader<DirectoryDisk>;

/// An open store. No node can start with it meanwhile.
pub struct UnusedDisk {
    store: ChunkStore<DirectoryDisk>,
    /// Dropped after the store.
    _ownership: Ownership,
}

impl UnusedDisk {
    /// Opens the store of `owner` in a directory, which must not be locked.
    ///
    /// # Errors
    /// [`OpenError`], also if another process has it open.
    pub fn open(path: &Path, owner: DiskIdentity) -> Result<Self, OpenError> {
        let path = &holdfast_datadir::store_of(path);
        let directory = DirectoryDisk::open_with(path, Syncing::Real, IoBackend::Threads)?;
        let ownership = Ownership { directory: path.to_owned(), owner: path.join("identity").metadata()? };
        let options = StoreOptions::for_disk(directory.space()?).drawn(RandomState::new().hash_one(path));
        let table = Arc::new(FjallTable::open(&path.join(INDEX), FjallConfig::default())?);
        Ok(Self { store: ChunkStore::open(directory, table, owner, options)?, _ownership: ownership })
    }

    /// The groups that it has had a replica of.
    pub fn groups(&self) -> Vec<GroupId> {
        self.store.groups().into_iter().map(|state| state.group).collect()
    }

    /// A reader, which must not outlive it.
    pub fn reader(&self) -> DiskReader {
        self.store.reader()
    }
}

/// Gives the files that root has made to the store's owner, whose node could not open them.
struct Ownership {
    directory: PathBuf,
    /// Of the file `identity`, before the store was opened.
    owner: Metadata,
}

impl Drop for Ownership {
    fn drop(&mut self) {
        if self.owner.uid() != 0
            && let Err(error) = give(&self.directory, &self.owner)
        {
            tracing::warn!(path = %self.directory.display(), %error, "cannot give the disk's files back to its owner");
        }
    }
}

fn give(directory: &Path, owner: &Metadata) -> std::io::Result<()> {
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_name() == "lost+found" {
            continue;
        }
        let found = entry.metadata()?;
        if found.uid() == 0 {
            std::os::unix::fs::lchown(entry.path(), Some(owner.uid()), Some(owner.gid()))?;
        }
        if found.is_dir() {
            give(&entry.path(), owner)?;
        }
    }
    Ok(())
}
