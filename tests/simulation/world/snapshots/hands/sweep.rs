//! Acts on a whole volume after the faults: reading it, writing to all its groups, and removing all its files.

use super::{Hands, Stop, unexpected};
use crate::blocks::fill;
use crate::snapshots::album::Member;
use holdfast_client_core::{Call, Reply};
use holdfast_types::{ChunkIndex, GroupId, InodeId};
use holdfast_wire::namespace::FileKind;
use std::collections::BTreeMap;

impl Hands {
    /// Compares all of a member with what it must contain.
    pub(crate) async fn verify(&mut self, member: &Member) -> Result<(), String> {
        let result = self.stay(member, 0).await;
        self.finish(member, result).await
    }

    /// Fills a new volume with files until each of its groups has one. The pool was `formed` with this many groups.
    pub(crate) async fn write_to_all_groups(&mut self, volume: &Member, formed: u32) -> Result<(), String> {
        let result = self.fill_groups(volume, formed).await;
        self.finish(volume, result).await
    }

    async fn fill_groups(&mut self, volume: &Member, formed: u32) -> Result<(), Stop> {
        let (record, root) = self.mount(volume, false).await?;
        let (mut image, mut files) = (self.read_tree(root).await?.0, BTreeMap::new());
        while files.len() < record.groups as usize {
            self.create(&mut image).await?;
            files.extend(image.files().map(|(inode, _)| (GroupId::of(volume.id, inode, ChunkIndex(0), formed), inode)));
        }
        for inode in files.into_values() {
            let (handle, data) = (self.open(inode, true).await?, fill(1, 0..1));
            image.node(inode).write(0, &data);
            self.call(Call::write(handle, 0, data.into())).await?;
            self.call(Call::Release { handle }).await?;
        }
        self.call(Call::SyncAll).await?;
        volume.content.settle(image);
        Ok(())
    }

    /// Removes every name in a volume.
    pub(crate) async fn empty(&mut self, volume: &Member) -> Result<(), String> {
        self.album().add(Member { content: Default::default(), ..volume.clone() });
        let result = self.remove_names(volume).await;
        self.finish(volume, result).await
    }

    async fn remove_names(&mut self, volume: &Member) -> Result<(), Stop> {
        self.mount(volume, false).await?;
        let (mut left, mut removals) = (vec![(InodeId::ROOT, 0)], Vec::new());
        while let Some((parent, after)) = left.pop() {
            let reply = self.call(Call::ReadDirectory { inode: parent, after, limit: 64, plus: false }).await?;
            let Reply::Directory { entries, end, .. } = reply else { return Err(Stop::Wrong(unexpected(reply))) };
            left.extend(entries.last().filter(|_| !end).map(|last| (parent, last.cookie)));
            for entry in entries {
                if entry.kind == FileKind::Directory {
                    left.push((entry.inode, 0));
                    removals.push(Call::RemoveDirectory { parent, name: entry.name, found: None });
                } else {
                    removals.push(Call::Unlink { parent, name: entry.name });
                }
            }
        }
        // A directory was found before its entries.
        for removal in removals.into_iter().rev() {
            self.call(removal).await?;
        }
        Ok(())
    }

    /// Unmounts. Without faults, nothing excuses a failure.
    async fn finish(&self, volume: &Member, result: Result<(), Stop>) -> Result<(), String> {
        let result = result.and(self.call(Call::Unmount).await);
        result.map(drop).map_err(|stop| format!("{} ({}): {stop:?}", volume.name, volume.id))
    }
}
