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
    /// The disks that have not failed to list it. The first one is asked.
    members: VecDeque<MemberId>,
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
    /// `sources` has the disks to ask about each group, and at least one.
    pub(super) fn new(list: Lister<'a>, sources: &BTreeMap<GroupId, Vec<MemberId>>) -> Result<Self, RestoreError> {
        let mut inventory = Self { list, cursors: BTreeMap::new() };
        for (&group, members) in sources {
            let members = members.iter().copied().collect();
            inventory.put_back(Cursor { members, group, page: VecDeque::new(), rest: Some(KeyRange::ALL) })?;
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
            match (self.list)(cursor.members[0], cursor.group, range) {
                Ok(listing) => (cursor.page, cursor.rest) = (listing.versions.into(), range.after(listing.through)),
                Err(reason) if cursor.members.len() == 1 => return Err(RestoreError::Listing(reason)),
                Err(_) => _ = cursor.members.pop_front(),
            }
        }
        if let Some(next) = cursor.page.front() {
            self.cursors.insert((next.chunk, cursor.group), cursor);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::{DiskId, Incarnation, NodeId};

    #[test]
    fn a_disk_that_cannot_list_a_group_is_passed_over_unless_it_is_the_last() {
        let member = |node| MemberId { node: NodeId(node), disk: DiskId(0), incarnation: Incarnation(1) };
        let version = StoredVersion {
            chunk: KeyRange::volume(VolumeId(3)).first,
            length: 1,
            reserved_end: 0,
            has_contenders: false,
        };
        let mut list = |asked, _, range: KeyRange| {
            let listing = Listing { versions: vec![version], through: range.last };
            if asked == member(1) { Err("unreadable".to_owned()) } else { Ok(listing) }
        };
        let both = [(GroupId(0), vec![member(1), member(2)])].into();
        let next = Inventory::new(&mut list, &both).expect("listed").next_file();
        assert_eq!(next, Some((VolumeId(3), version.chunk.inode)));
        let only = [(GroupId(0), vec![member(1)])].into();
        assert!(matches!(Inventory::new(&mut list, &only), Err(RestoreError::Listing(_))));
    }
}
