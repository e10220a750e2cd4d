//! The directory that a mount shows as its root (`subdir=`).
//!
//! Invariant: the path is resolved once, before the mount. Later workers read the inode from the recovery journal, so
//! the mount stays on its directory when that is renamed.

use crate::error::Error;
use crate::journal::{LogError, Store};
use holdfast_client::Client;
use holdfast_client::recovery_journal::{Key, Kind};
use holdfast_types::{FileName, InodeId};
use holdfast_wire::namespace::FileKind;

/// Absent for the volume's root. A release that does not know this record refuses the option too.
const ROOT: Key = Key(Kind::Mount, 7, 0);

/// Finds the directory at a path, and records it for later workers. Follows no symbolic link, because a link's target
/// means something only on a host.
pub(crate) async fn resolve(client: &Client, path: &[FileName], store: Option<&Store>) -> Result<InodeId, Error> {
    let mut directory = InodeId::ROOT;
    for name in path {
        let failed = |reason: String| Error::Subdir { name: name.clone(), reason };
        let found = client.lookup(directory, name.clone()).await.map_err(|error| failed(error.to_string()))?;
        if found.kind != FileKind::Directory {
            return Err(failed("not a directory".into()));
        }
        directory = found.inode;
    }
    if let Some(store) = store.filter(|_| directory != InodeId::ROOT) {
        store.put(ROOT, &directory);
    }
    Ok(directory)
}

/// The directory that the first worker found.
pub(crate) fn recorded(store: &Store) -> Result<InodeId, LogError> {
    Ok(store.memory().get(ROOT).map(|record| record.read()).transpose()?.unwrap_or(InodeId::ROOT))
}
