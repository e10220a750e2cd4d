//! Gives the files of a moving volume's copy the space that `fallocate` has reserved in their originals.
//!
//! Preallocated blocks read as holes, and a client learns only how many blocks of a file count. So it can tell where they
//! are only if all count, as in a database's log or a disk image. Any other file's holes get no space.

use super::session::Session;
use crate::error::FileError;
use crate::volume::Source;
use holdfast_client::{Call, Client, OpenMode, ZeroMode};
use holdfast_types::InodeId;
use holdfast_wire::allocation::Allocation;
use holdfast_wire::blocks::whole_blocks;
use holdfast_wire::namespace::Attributes;
use std::sync::Arc;

/// The snapshot that is being copied.
pub struct Preallocations {
    client: Client,
    source: Arc<dyn Source>,
}

impl Preallocations {
    /// `source` reads through `session`.
    pub fn of(session: &Session, source: Arc<dyn Source>) -> Self {
        Self { client: session.client.clone(), source }
    }

    /// Preallocates or releases the holes of the file `inode` in the copy, which has the contents of `original`.
    pub async fn carry(&self, original: InodeId, copy: &Client, inode: InodeId) -> Result<(), FileError> {
        let Some(has) = counted_bytes(&copy.attributes(inode).await?) else { return Ok(()) };
        let attributes = self.client.attributes(original).await?;
        let Some(wanted) = counted_bytes(&attributes) else { return Ok(()) };
        let size = attributes.size;
        let is_preallocated = wanted >= whole_blocks(size);
        // The copy counts too much if the file was preallocated in an earlier snapshot.
        let is_right = if is_preallocated { has >= whole_blocks(size) } else { has <= wanted };
        if is_right {
            return Ok(());
        }
        let extents = self.source.open(original).await?.extents().await?;
        let handle = copy.open(inode, OpenMode { write: true, ..OpenMode::default() }).await?.handle;
        let mut offset = 0;
        for data in extents.into_iter().chain(std::iter::once(size..size)) {
            let length = data.start.saturating_sub(offset);
            if length > 0 && is_preallocated {
                copy.ask(Call::Allocate { handle, offset, length }).await?;
            } else if length > 0 {
                copy.ask(Call::Zero { handle, offset, length, mode: ZeroMode::KeepSize }).await?;
            }
            offset = data.end;
        }
        copy.flush(handle).await?;
        Ok(copy.release(handle).await?)
    }
}

/// What a file counts. `None` if it has no holes, or has yet to be recounted.
fn counted_bytes(attributes: &Attributes) -> Option<u64> {
    match attributes.allocation() {
        Allocation::Plain => None,
        Allocation::Full => Some(whole_blocks(attributes.size)),
        Allocation::Mapped(bytes) => Some(bytes),
    }
}
