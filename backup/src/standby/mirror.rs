//! Makes a tree of files equal to one source after another, without a repository.
//!
//! A segment's record holds no hash of its bytes here, but of its stamp or its file's version. So planning reads no
//! data, and only the segments that may have changed are read at all.

use super::apply::{Window, carry_out};
use super::inventory::{Inventory, Records};
use super::plan::{Planner, Step};
use super::sparing::Sparing;
use crate::control::{Control, Phase, Progress};
use crate::error::{Error, FileError, Result};
use crate::format::{Blocks, Id, Record, SEGMENT_BYTES, Segment, Trail, random};
use crate::inode;
use crate::volume::{Editor, Source, SourceFile, Stat};
use crate::walk::{Found, Walk, unreadable};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use holdfast_types::{FileName, InodeId, Timestamp};
use holdfast_wire::namespace::{FileKind, NewNode};
use std::sync::Arc;
use tokio::sync::OnceCell;

/// The most inodes that are described at once, and the most segments of a window that are read at once.
const INODES: usize = 64;
const READS: usize = 32;

/// A tree, and what it holds.
pub struct Mirror {
    inventory: Arc<Inventory>,
}

impl Mirror {
    /// Lists a tree. The first update compares all its data.
    pub async fn survey(tree: Arc<dyn Source>, control: &Control) -> Result<Self> {
        let root = tree.root().inode;
        let lister = Lister { source: tree, known: Arc::default(), trusts_versions: false, salt: random() };
        Ok(Self { inventory: Arc::new(Inventory::of_tree(root, lister.records(), control).await?) })
    }

    /// Makes the tree equal to `source`, which has about `total` bytes. `tree` reads what `editor` changes. After a
    /// failure the tree is in between, and needs a new survey.
    pub async fn update(
        self,
        source: Arc<dyn Source>,
        total: u64,
        tree: Arc<dyn Source>,
        editor: Arc<dyn Editor>,
        control: &Control,
    ) -> Result<Self> {
        let inventory = self.inventory;
        let known = Arc::clone(&inventory);
        let mut records =
            Lister { source: Arc::clone(&source), known, trusts_versions: true, salt: random() }.records();
        let mut progress = Progress { phase: Phase::Copy, done: 0, total, inodes: 0 };
        let mut planner = Planner::new(&inventory, editor.root());
        while let Some((record, atime)) = records.try_next().await? {
            progress.inodes += u64::from(matches!(record, Record::Entry(_)));
            planner.take(record, atime);
            control.report(progress);
        }
        progress.inodes = 0;
        let spare = format!(".holdfast-move-{:016x}", u64::from_le_bytes(random()));
        let spare = FileName::new(spare.as_bytes()).expect("it is a valid name");
        let mut filler = Filler { source, directories: Vec::new(), file: None };
        let fill = move |steps| filler.fill(steps);
        let editor = Arc::new(Sparing::new(editor, tree));
        let rows = carry_out(planner.finish(), fill, editor, &inventory, &spare, progress, control).await?;
        Ok(Self { inventory: Arc::new(Inventory::of_rows(&rows)) })
    }
}

/// The records of one step of a walk. They are made on demand, because a file may have millions.
type Described = Box<dyn Iterator<Item = Record> + Send>;

/// Lists a source's records.
struct Lister {
    source: Arc<dyn Source>,
    /// What an earlier state of the source held.
    known: Arc<Inventory>,
    trusts_versions: bool,
    /// Makes a segment without a version differ from every other.
    salt: [u8; 16],
}

impl Lister {
    fn records(self) -> Records {
        let walk = Walk::new(Arc::clone(&self.source));
        let lister = Arc::new(self);
        walk.into_stream()
            .map_ok(move |found| Arc::clone(&lister).describe(found).boxed())
            .try_buffered(INODES)
            .map_ok(|(records, atime): (Described, Timestamp)| {
                stream::iter(records).map(move |record| Ok::<_, Error>((record, atime)))
            })
            .try_flatten()
            .boxed()
    }

    async fn describe(self: Arc<Self>, found: Found) -> Result<(Described, Timestamp)> {
        let one = |record| -> Described { Box::new(std::iter::once(record)) };
        let (records, stat, trail) = match found {
            Found::Link(name, inode, _) => return Ok((one(Record::Link { name, inode }), Timestamp::default())),
            Found::Leave(stat, trail) => (one(Record::Leave), stat, trail),
            Found::Entry(name, stat, trail) => {
                let held = self.known.counterpart(stat.inode, None).and_then(|local| self.known.inode(local));
                let same =
                    held.map(|(held, _)| held.entry).filter(|old| old.version.is_some() && old.version == stat.version);
                let entry = inode::entry(&*self.source, name, &stat, same.map(|same| same.open)).await;
                let entry = one(Record::Entry(entry.map_err(unreadable(&trail))?));
                let records: Described = match stat.kind {
                    FileKind::Directory => return Ok((entry, stat.atime)),
                    FileKind::File => Box::new(entry.chain(self.segments(&stat).await.map_err(unreadable(&trail))?)),
                    _ => entry,
                };
                (records, stat, trail)
            }
        };
        let xattrs = inode::xattrs(&*self.source, &stat).await.map_err(unreadable(&trail))?;
        let xattrs = xattrs.into_iter().map(|(name, value)| Record::Xattr { name, value });
        Ok((Box::new(records.chain(xattrs)), stat.atime))
    }

    async fn segments(self: &Arc<Self>, stat: &Stat) -> Result<Described, FileError> {
        let extents = match stat.sparse {
            true => self.source.open(stat.inode).await?.extents().await?,
            false => inode::whole(stat),
        };
        let lister = Arc::clone(self);
        let stat = stat.clone();
        let record =
            move |(index, blocks)| Record::Segment(Segment::whole(index, blocks, lister.identity(&stat, index)));
        Ok(Box::new(Blocks::of_extents(extents).map(record)))
    }

    /// Equal for two segments only if they have the same bytes.
    fn identity(&self, stat: &Stat, index: u64) -> Id {
        let mut hasher = blake3::Hasher::new();
        let stamp = if stat.size > SEGMENT_BYTES { self.source.stamp(stat, index) } else { None };
        match (self.trusts_versions, stamp, stat.version) {
            (true, Some(stamp), _) => hasher.update(b"stamp").update(&stamp.to_bytes()),
            (true, None, Some(version)) => hasher.update(b"version").update(&version),
            _ => hasher.update(b"unknown").update(&self.salt),
        };
        Id(*hasher.update(&index.to_le_bytes()).finalize().as_bytes())
    }
}

/// Reads the data of a plan's steps from the source.
struct Filler {
    source: Arc<dyn Source>,
    directories: Vec<Trail>,
    /// The file that the next segments belong to.
    file: Option<Arc<File>>,
}

/// A file of the source. It is opened only if some of its data is needed.
struct File {
    source: Arc<dyn Source>,
    inode: InodeId,
    size: u64,
    trail: Trail,
    opened: OnceCell<Arc<dyn SourceFile>>,
}

impl Filler {
    fn fill(&mut self, steps: Vec<Step>) -> BoxFuture<'static, Result<Window>> {
        let reads: Vec<_> = steps.into_iter().map(|step| with_data(self.follow(&step), step).boxed()).collect();
        stream::iter(reads).buffered(READS).boxed().try_collect().boxed()
    }

    /// Takes the next step, and returns the current file.
    fn follow(&mut self, step: &Step) -> Option<Arc<File>> {
        match step {
            Step::Entry { entry, .. } => {
                let within = self.directories.last().zip(entry.name.as_ref());
                let trail = within.map(|(parent, name)| parent.join(name)).unwrap_or_default();
                self.directories.extend((entry.node == NewNode::Directory).then(|| trail.clone()));
                let source = Arc::clone(&self.source);
                let file = File { source, inode: entry.inode, size: entry.size, trail, opened: OnceCell::new() };
                self.file = Some(Arc::new(file));
            }
            Step::Leave => _ = self.directories.pop(),
            Step::Segment(..) | Step::Punch(_) | Step::Xattr(..) | Step::Link { .. } => {}
        }
        self.file.clone()
    }
}

async fn with_data(file: Option<Arc<File>>, step: Step) -> Result<(Step, Bytes)> {
    let (Step::Segment(segment, changed), Some(file)) = (&step, file) else { return Ok((step, Bytes::new())) };
    let extents = changed.extents(segment.index, file.size);
    if extents.is_empty() {
        return Ok((step, Bytes::new()));
    }
    let read = async {
        let opened = file.opened.get_or_try_init(|| file.source.open(file.inode)).await?;
        inode::read_extents(&**opened, &extents).await
    };
    let data = read.await.map_err(unreadable(&file.trail))?;
    Ok((step, data))
}
