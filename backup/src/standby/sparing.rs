//! An editor that writes only the blocks which differ, so that a tree's snapshots go on sharing the others.

use crate::error::FileError;
use crate::format::Entry;
use crate::volume::{Answer, Editor, Sink, Source, SourceFile};
use bytes::Bytes;
use futures_util::FutureExt;
use holdfast_client::ClientError;
use holdfast_types::limits::BLOCK_BYTES;
use holdfast_types::{FileName, InodeId, Timestamp};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

const BLOCK: usize = BLOCK_BYTES as usize;

/// A file that existed before, with the extents that it had when it was opened. No block is changed twice.
struct Old {
    file: Arc<dyn SourceFile>,
    extents: Vec<Range<u64>>,
}

impl Old {
    /// For each block of a write, whether the file has it already. `offset` is the start of a block.
    async fn compare(&self, offset: u64, data: &[u8]) -> Result<Vec<bool>, FileError> {
        let end = offset + data.len() as u64;
        let mut is_same = vec![false; data.len().div_ceil(BLOCK)];
        let later = &self.extents[self.extents.partition_point(|extent| extent.end <= offset)..];
        for extent in later.iter().take_while(|extent| extent.start < end) {
            let range = extent.start.max(offset).next_multiple_of(BLOCK_BYTES)..extent.end.min(end);
            if range.is_empty() {
                continue;
            }
            let start = (range.start - offset) as usize;
            let held = match self.file.read(range).await {
                Err(FileError::Cluster(ClientError::Damaged)) => continue,
                held => held?,
            };
            let pairs = held.chunks(BLOCK).zip(data[start..].chunks(BLOCK));
            for (is_same, (old, new)) in is_same[start / BLOCK..].iter_mut().zip(pairs) {
                *is_same = old == new;
            }
        }
        Ok(is_same)
    }
}

pub struct Sparing {
    editor: Arc<dyn Editor>,
    /// Reads what the editor changes.
    tree: Arc<dyn Source>,
    open: Mutex<HashMap<InodeId, Arc<Old>>>,
}

impl Sparing {
    pub fn new(editor: Arc<dyn Editor>, tree: Arc<dyn Source>) -> Self {
        Self { editor, tree, open: Mutex::default() }
    }
}

impl Sink for Sparing {
    fn root(&self) -> InodeId {
        self.editor.root()
    }

    fn make<'a>(&'a self, parent: InodeId, name: &'a FileName, entry: &'a Entry) -> Answer<'a, InodeId> {
        self.editor.make(parent, name, entry)
    }

    fn write(&self, inode: InodeId, offset: u64, data: Bytes) -> Answer<'_, ()> {
        let Some(old) = self.open.lock().get(&inode).cloned() else { return self.editor.write(inode, offset, data) };
        async move {
            let mut start = 0;
            let is_same = old.compare(offset, &data).await?;
            let runs: Vec<(bool, usize)> = is_same.chunk_by(bool::eq).map(|run| (run[0], run.len())).collect();
            for (is_same, blocks) in runs {
                let end = data.len().min(start + blocks * BLOCK);
                if !is_same {
                    self.editor.write(inode, offset + start as u64, data.slice(start..end)).await?;
                }
                start = end;
            }
            Ok(())
        }
        .boxed()
    }

    fn close(&self, inode: InodeId, extend_to: Option<u64>) -> Answer<'_, ()> {
        self.open.lock().remove(&inode);
        self.editor.close(inode, extend_to)
    }

    fn set_xattr(&self, inode: InodeId, name: Bytes, value: Bytes) -> Answer<'_, ()> {
        self.editor.set_xattr(inode, name, value)
    }

    fn finish<'a>(&'a self, inode: InodeId, entry: &'a Entry, atime: Timestamp) -> Answer<'a, ()> {
        self.editor.finish(inode, entry, atime)
    }

    fn link(&self, inode: InodeId, parent: InodeId, name: FileName) -> Answer<'_, ()> {
        self.editor.link(inode, parent, name)
    }
}

impl Editor for Sparing {
    fn open(&self, inode: InodeId) -> Answer<'_, ()> {
        async move {
            self.editor.open(inode).await?;
            let file = self.tree.open(inode).await?;
            let extents = file.extents().await?;
            self.open.lock().insert(inode, Arc::new(Old { file, extents }));
            Ok(())
        }
        .boxed()
    }

    fn truncate(&self, inode: InodeId, size: u64) -> Answer<'_, ()> {
        self.editor.truncate(inode, size)
    }

    fn punch(&self, inode: InodeId, range: Range<u64>) -> Answer<'_, ()> {
        self.editor.punch(inode, range)
    }

    fn make_directory(&self, parent: InodeId, name: FileName) -> Answer<'_, InodeId> {
        self.editor.make_directory(parent, name)
    }

    fn rename(&self, from: (InodeId, FileName), to: (InodeId, FileName)) -> Answer<'_, ()> {
        self.editor.rename(from, to)
    }

    fn remove(&self, parent: InodeId, name: FileName, is_directory: bool) -> Answer<'_, ()> {
        self.editor.remove(parent, name, is_directory)
    }

    fn reset<'a>(&'a self, inode: InodeId, entry: &'a Entry, may_have_policy: bool) -> Answer<'a, ()> {
        self.editor.reset(inode, entry, may_have_policy)
    }
}
