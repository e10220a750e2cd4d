//! Merges the listings of all groups into one stream of files with their chunks. It holds one page for each group.

use super::error::RestoreError;
use holdfast_types::{ChunkKey, GroupId, InodeId, MemberId, VolumeId};
use holdfast_wire::group::KeyRange;
use holdfast_wire::inventory::{Listing, StoredVersion};
use std::collections::{BTreeMap, VecDeque};

/// Lists the first chunks of a range of a group on one disk, or says why it cannot.
pub type Lister<'a> = &'a mut dyn FnMut(MemberId, GroupId, KeyRange) -> Result<Listing, String>;

/// An inode, with the volume in its chunks' keys.
pub(super) type FileKey = (VolumeId, InodeId);

/// What is left of one group's listing.
struct Cursor {
    member: MemberId,
    group: GroupId,
    page: VecDeque<StoredVersion>,
    rest: Option<KeyRange>,
}

/// The chunks that have not been taken yet.
pub(super) struct Inventory<'a> {
    list: Lister<'a>,
    /// By the key of their next version.
    cursors: BTreeMap<(ChunkKey, GroupId), Cursor>,
}

impl<'a> Inventory<'a> {
    /// `sources` has the disk to ask about each group.
    pub(super) fn new(list: Lister<'a>, sources: &BTreeMap<GroupId, MemberId>) -> Result<Self, RestoreError> {
        let mut inventory = Self { list, cursors: BTreeMap::new() };
        for (&group, &member) in sources {
            inventory.put_back(Cursor { member, group, page: VecDeque::new(), rest: Some(KeyRange::ALL) })?;
        }
        Ok(inventory)
    }

    /// The first file that has chunks.
    pub(super) fn next_file(&self) -> Option<FileKey> {
        self.cursors.first_key_value().map(|((chunk, _), _)| (chunk.volume, chunk.inode))
    }

    /// Takes a file's chunks, in key order. Those of all earlier files must have been taken.
    pub(super) fn take(&mut self, file: FileKey) -> Result<Vec<StoredVersion>, RestoreError> {
        let mut versions = Vec::new();
        while self.next_file() == Some(file)
            && let Some((_, mut cursor)) = self.cursors.pop_first()
        {
            versions.extend(cursor.page.pop_front());
            self.put_back(cursor)?;
        }
        Ok(versions)
    }

    fn put_back(&mut self, mut cursor: Cursor) -> Result<(), RestoreError> {
        while let Some(range) = cursor.rest.filter(|_| cursor.page.is_empty()) {
            let listing = (self.list)(cursor.member, cursor.group, range).map_err(RestoreError::Listing)?;
            (cursor.page, cursor.rest) = (listing.versions.into(), range.after(listing.through));
        }
        if let Some(next) = cursor.page.front() {
            self.cursors.insert((next.chunk, cursor.group), cursor);
        }
        Ok(())
    }
}
