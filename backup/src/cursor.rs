//! Reads a backup's trees.

use crate::error::{Error, Result};
use crate::format::{Id, LEAF_HEADER_BYTES, Manifest, Record, Root, children};
use crate::outline::Outline;
use crate::reader::Reader;
use crate::scratch::Set;
use bytes::{Buf, Bytes};
use serde::de::DeserializeOwned;
use std::collections::VecDeque;
use std::sync::Arc;

/// The blobs of one read: some thousand records.
const BATCH: usize = 256;

/// The error for a tree that has the right hashes, but that no backup would have written.
pub fn malformed(reason: &str) -> Error {
    Error::Damaged(format!("the list of its files is malformed: {reason}"))
}

/// A position in a tree's values.
pub struct Cursor {
    reader: Arc<Reader>,
    /// The blobs above the leaves.
    nodes: Vec<Id>,
    unread: VecDeque<Id>,
    /// The values of the leaves that were read.
    ahead: VecDeque<Bytes>,
}

impl Cursor {
    pub async fn open(reader: &Arc<Reader>, root: Root) -> Result<Self> {
        let mut nodes = Vec::new();
        let mut level = vec![root.id];
        for _ in 0..root.height {
            let mut below = Vec::new();
            for batch in level.chunks(BATCH) {
                for node in reader.fetch_all(batch).await? {
                    below.extend(children(&node).ok_or_else(|| malformed("a node has no children"))?);
                }
                // Blobs do not repeat in a tree. If they could, a few would unfold into any number of files.
                let most = below.len().saturating_sub(BATCH);
                if most > reader.index().blob_count() && most > reader.refresh().await?.blob_count() {
                    return Err(Error::Damaged("the list of its files has more parts than the repository".into()));
                }
            }
            nodes.append(&mut level);
            level = below;
        }
        Ok(Self { reader: Arc::clone(reader), nodes, unread: level.into(), ahead: VecDeque::new() })
    }

    /// The tree's blobs. Call it before [`Self::next`].
    fn blobs(&self) -> impl Iterator<Item = Id> + '_ {
        self.nodes.iter().chain(&self.unread).copied()
    }

    pub async fn next<T: DeserializeOwned>(&mut self) -> Result<Option<T>> {
        if self.ahead.is_empty() {
            let batch: Vec<Id> = self.unread.drain(..BATCH.min(self.unread.len())).collect();
            for leaf in self.reader.fetch_all(&batch).await? {
                self.ahead.push_back(leaf.slice(LEAF_HEADER_BYTES.min(leaf.len())..));
            }
        }
        let Some(mut leaf) = self.ahead.pop_front() else { return Ok(None) };
        let (value, rest) = postcard::take_from_bytes(&leaf).map_err(|_| malformed("a record cannot be decoded"))?;
        let used = leaf.len() - rest.len();
        leaf.advance(used);
        if !leaf.is_empty() {
            self.ahead.push_front(leaf);
        }
        Ok(Some(value))
    }
}

/// Checks each record of a backup, and passes it on.
pub async fn scan(
    reader: &Arc<Reader>,
    manifest: &Manifest,
    visit: &mut (dyn FnMut(&Outline, Record) + Send),
) -> Result<()> {
    let mut cursor = Cursor::open(reader, manifest.records).await?;
    let mut outline = Outline::default();
    while let Some(record) = cursor.next::<Record>().await? {
        outline.step(&record).map_err(malformed)?;
        visit(&outline, record);
    }
    outline.end().map_err(malformed)
}

/// The blobs that some backups refer to.
#[derive(Default)]
pub struct Needs {
    pub all: Set,
    /// Those that hold no file data.
    pub metadata: Set,
    /// The blobs of record trees whose references are in `all`.
    followed: Set,
}

impl Needs {
    /// Adds a backup. It reads only the leaves that no earlier backup had.
    pub async fn add(&mut self, reader: &Arc<Reader>, manifest: &Manifest) -> Result<()> {
        let mut records = Cursor::open(reader, manifest.records).await?;
        self.add_tree(&records);
        records.unread.retain(|leaf| !self.followed.contains(leaf));
        let leaves: Vec<Id> = records.unread.iter().copied().collect();
        while let Some(record) = records.next::<Record>().await? {
            if let Record::Segment(segment) = record {
                self.all.extend(segment.blobs().copied());
                self.metadata.extend(segment.sums);
            }
        }
        self.followed.extend(leaves);
        self.add_tree(&Cursor::open(reader, manifest.atimes).await?);
        Ok(())
    }

    fn add_tree(&self, tree: &Cursor) {
        self.all.extend(tree.blobs());
        self.metadata.extend(tree.blobs());
    }
}
