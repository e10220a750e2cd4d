//! What a tree of files holds: a backup's records, with the tree's own inode numbers.

use crate::builder::Change;
use crate::changes::{IfDamaged, changes};
use crate::control::{Control, Phase, Progress, compute};
use crate::error::Result;
use crate::format::{Entry, Keys, Record, Segment};
use crate::scratch::{Log, Map};
use crate::volume::Source;
use crate::walk::Walk;
use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt, TryStreamExt};
use holdfast_types::{FileName, InodeId, Timestamp};
use holdfast_wire::namespace::NewNode;
use postcard::{DecodeError, DeserializerError, UnexpectedEnd};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// About the size of the pieces of an encoded inventory.
const PIECE_BYTES: usize = 1 << 20;

pub type Xattrs = Vec<(Bytes, Bytes)>;

/// A tree's records in their order. An entry comes with its access time.
pub type Records = BoxStream<'static, Result<(Record, Timestamp)>>;

/// An inode under its first name.
#[derive(Clone, Serialize, Deserialize)]
pub struct NamedInode {
    pub entry: Entry,
    pub atime: Timestamp,
    /// Its number in the tree, and that of its directory.
    pub local: InodeId,
    pub parent: InodeId,
}

/// Rows have the order of records. A stored inventory is their encoding, so a change needs a new file name for it.
#[derive(Serialize, Deserialize)]
pub enum Row {
    Inode(NamedInode),
    Segment(Segment),
    Xattr(InodeId, Bytes, Bytes),
    Link { parent: InodeId, name: FileName, local: InodeId },
    End,
}

/// An inventory without its indexes.
#[derive(Default)]
pub struct Rows(Log<Row>);

impl Rows {
    pub fn push(&self, row: &Row) {
        self.0.push(row);
    }

    /// The input of a [`Decoder`].
    pub fn encode(self) -> impl Iterator<Item = Bytes> {
        self.push(&Row::End);
        let mut at = 0;
        std::iter::from_fn(move || {
            let mut piece = Vec::new();
            while piece.len() < PIECE_BYTES {
                let Some(row) = self.0.next(&mut at) else { break };
                postcard::to_extend(&row, &mut piece).expect("rows can be encoded");
            }
            (!piece.is_empty()).then(|| piece.into())
        })
    }
}

/// Reads a stored inventory.
#[derive(Default)]
pub struct Decoder {
    inventory: Inventory,
    unread: Vec<u8>,
    has_ended: bool,
}

impl Decoder {
    /// Takes the next bytes. Returns false if they are not an inventory's.
    pub fn feed(&mut self, bytes: &[u8]) -> bool {
        self.unread.extend_from_slice(bytes);
        let mut rest = &self.unread[..];
        loop {
            match postcard::take_from_bytes::<Row>(rest) {
                Ok((row, after)) => {
                    self.has_ended = matches!(row, Row::End);
                    self.inventory.add(&row);
                    rest = after;
                }
                Err(DeserializerError::Decode(DecodeError::Pop(UnexpectedEnd))) => break,
                Err(_) => return false,
            }
        }
        self.unread = rest.to_vec();
        true
    }

    /// `None` if it is cut short.
    pub fn finish(self) -> Option<Inventory> {
        (self.has_ended && self.unread.is_empty()).then_some(self.inventory)
    }
}

/// A name in the tree.
#[derive(Serialize, Deserialize)]
pub struct Name {
    pub parent: InodeId,
    pub name: FileName,
    pub local: InodeId,
    pub is_directory: bool,
}

/// The maps hold positions in `rows`, or the tree's inode numbers.
#[derive(Default)]
pub struct Inventory {
    rows: Log<Row>,
    /// It was read from the tree, so its entries do not have the numbers of a backup.
    is_surveyed: bool,
    row_by_local: Map<8>,
    first_xattr_by_local: Map<8>,
    local_by_source: Map<8>,
    local_by_name: Map<16>,
    /// 1 for the files whose last segment could not be read. An end that a metadata restore has marked as lost refuses
    /// writes too, so new files replace them.
    ends_damaged: Map<8>,
}

/// The key of an inode in a map.
pub fn key(inode: InodeId) -> [u8; 8] {
    inode.0.to_le_bytes()
}

/// The key of a name in a map.
pub fn name_key(parent: InodeId, name: &FileName) -> [u8; 16] {
    let hash = blake3::Hasher::new().update(&key(parent)).update(name.as_bytes()).finalize();
    *hash.as_bytes().first_chunk().expect("a hash has 32 bytes")
}

async fn record_of(change: Change, keys: Keys) -> Result<(Record, Timestamp)> {
    let record = match change {
        Change::Entry(entry, atime) => return Ok((Record::Entry(entry), atime)),
        Change::Segment(index, blocks, data) if data.is_empty() => Record::Segment(Segment::unread(index, blocks)),
        Change::Segment(index, blocks, data) => {
            Record::Segment(Segment::whole(index, blocks, compute(data.len(), move || keys.id(&data)).await?))
        }
        Change::Xattr(name, value) => Record::Xattr { name, value },
        Change::Link(name, inode) => Record::Link { name, inode },
        Change::Leave => Record::Leave,
    };
    Ok((record, Timestamp::default()))
}

impl Inventory {
    /// Reads and hashes a whole tree.
    pub async fn survey(source: Arc<dyn Source>, keys: &Keys, control: &Control) -> Result<Self> {
        let root = source.root().inode;
        let keys = keys.clone();
        let changes = changes(Arc::clone(&source), Walk::new(source), IfDamaged::Empty);
        let records = changes.and_then(move |(change, _)| record_of(change, keys.clone()).boxed());
        Self::of_tree(root, records.boxed(), control).await
    }

    /// The inventory of a tree that has these records itself.
    pub async fn of_tree(root: InodeId, mut records: Records, control: &Control) -> Result<Self> {
        let inventory = Self { is_surveyed: true, ..Self::default() };
        let mut directories = Vec::new();
        let mut current = root;
        let mut progress = Progress { phase: Phase::Verify, done: 0, total: 0, inodes: 0 };
        while let Some((record, atime)) = records.try_next().await? {
            let parent = directories.last().copied().unwrap_or(current);
            match record {
                Record::Entry(entry) => {
                    current = entry.inode;
                    directories.extend((entry.node == NewNode::Directory).then_some(current));
                    inventory.add(&Row::Inode(NamedInode { entry, atime, local: current, parent }));
                    progress.inodes += 1;
                }
                Record::Segment(segment) => {
                    inventory.ends_damaged.insert(&key(current), segment.is_unread().into());
                    progress.done += segment.blocks.bytes();
                    inventory.add(&Row::Segment(segment));
                }
                Record::Xattr { name, value } => inventory.add(&Row::Xattr(current, name, value)),
                Record::Link { name, inode } => inventory.add(&Row::Link { parent, name, local: inode }),
                Record::Leave => current = directories.pop().expect("the walk has an open directory"),
            }
            control.report(Progress { total: progress.done, ..progress });
        }
        Ok(inventory)
    }

    /// The inventory that a change of a tree has returned.
    pub fn of_rows(Rows(rows): &Rows) -> Self {
        let inventory = Self::default();
        let mut at = 0;
        while let Some(row) = rows.next(&mut at) {
            inventory.add(&row);
        }
        inventory
    }

    fn add(&self, row: &Row) {
        let at = self.rows.push(row);
        match row {
            Row::Inode(NamedInode { entry, local, parent, .. }) => {
                self.row_by_local.insert(&key(*local), at);
                self.local_by_source.insert(&key(entry.inode), local.0);
                if let Some(name) = &entry.name {
                    self.local_by_name.insert(&name_key(*parent, name), local.0);
                }
            }
            Row::Xattr(local, ..) => _ = self.first_xattr_by_local.update(&key(*local), |first| first.unwrap_or(at)),
            Row::Link { parent, name, local } => _ = self.local_by_name.insert(&name_key(*parent, name), local.0),
            Row::Segment(_) | Row::End => {}
        }
    }

    /// The inode that a name leads to.
    pub fn named(&self, parent: InodeId, name: &FileName) -> Option<InodeId> {
        self.local_by_name.get(&name_key(parent, name)).map(InodeId)
    }

    /// The inode that has probably stood for a backup's inode so far. `named` is the one that has its name.
    pub fn counterpart(&self, source: InodeId, named: Option<InodeId>) -> Option<InodeId> {
        if self.is_surveyed {
            named.filter(|local| self.ends_damaged.get(&key(*local)) != Some(1))
        } else {
            self.local_by_source.get(&key(source)).map(InodeId)
        }
    }

    /// An inode, and its segments in ascending order.
    pub fn inode(&self, local: InodeId) -> Option<(NamedInode, Segments<'_>)> {
        let mut at = self.row_by_local.get(&key(local))?;
        let Row::Inode(held) = self.rows.next(&mut at)? else { return None };
        Some((held, Segments { rows: &self.rows, at }))
    }

    pub fn xattrs(&self, local: InodeId) -> Xattrs {
        let Some(mut at) = self.first_xattr_by_local.get(&key(local)) else { return Vec::new() };
        // Those of a directory can directly follow those of its last entry.
        let own = |row| match row {
            Row::Xattr(owner, name, value) if owner == local => Some((name, value)),
            _ => None,
        };
        std::iter::from_fn(|| self.rows.next(&mut at)).map_while(own).collect()
    }

    /// All names. A directory comes before its entries.
    pub fn names(&self) -> impl Iterator<Item = Name> + '_ {
        let mut at = 0;
        std::iter::from_fn(move || self.rows.next(&mut at)).filter_map(|row| match row {
            Row::Inode(NamedInode { entry, local, parent, .. }) => {
                Some(Name { parent, name: entry.name?, local, is_directory: entry.node == NewNode::Directory })
            }
            Row::Link { parent, name, local } => Some(Name { parent, name, local, is_directory: false }),
            Row::Segment(_) | Row::Xattr(..) | Row::End => None,
        })
    }
}

/// The segments of one inode.
pub struct Segments<'a> {
    rows: &'a Log<Row>,
    at: u64,
}

impl Iterator for Segments<'_> {
    type Item = Segment;

    fn next(&mut self) -> Option<Segment> {
        let mut after = self.at;
        let Row::Segment(segment) = self.rows.next(&mut after)? else { return None };
        self.at = after;
        Some(segment)
    }
}
