//! Carries out a plan. Names and data change in order, and a task for each inode sets its attributes.

use super::inventory::{Inventory, NamedInode, Row, Rows, Xattrs, key};
use super::plan::{Plan, Planner, Removal, Step};
use crate::control::{Control, Phase, Progress, compute, joined};
use crate::cursor::malformed;
use crate::error::{Error, FileError, Result};
use crate::format::{Blocks, Entry, Id, Manifest, Segment, Trail};
use crate::reader::{Form, Reader};
use crate::scratch::{Log, Map};
use crate::select::Items;
use crate::volume::Editor;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt, TryStreamExt};
use holdfast_types::{FileName, InodeId, Timestamp};
use holdfast_wire::namespace::NewNode;
use std::sync::Arc;
use tokio::task::JoinSet;

/// The bytes of blobs in a window, each step counted as at least `STEP_BYTES_MIN`.
const WINDOW_BYTES: u64 = 16 << 20;
const STEP_BYTES_MIN: u64 = 16 << 10;
/// The most windows in flight, and the most inodes whose attributes are being set.
const WINDOWS: usize = 4;
const INODES: usize = 128;

/// Makes the tree that `inventory` describes equal to a backup, and returns its new inventory. `spare` is a name that
/// neither has in its root. After a failure the tree is in between.
pub async fn apply(
    reader: &Arc<Reader>,
    manifest: &Manifest,
    editor: Arc<dyn Editor>,
    inventory: &Inventory,
    spare: &FileName,
    control: &Control,
) -> Result<Rows> {
    let (mut items, total) = Items::open(reader, manifest, None).await?;
    let progress = Progress { phase: Phase::Restore, done: 0, total, inodes: 0 };
    let mut planner = Planner::new(inventory, editor.root());
    while let Some(item) = items.next().await? {
        planner.take(item.record, item.atime);
        control.report(progress);
    }
    let reader = Arc::clone(reader);
    let fill = move |steps| fill(Arc::clone(&reader), steps).boxed();
    carry_out(planner.finish(), fill, editor, inventory, spare, progress, control).await
}

/// Changes a tree by a plan that was made for its inventory. `fill` gets the steps in order, and adds their data.
pub async fn carry_out(
    Plan { removals, steps }: Plan,
    fill: impl FnMut(Vec<Step>) -> BoxFuture<'static, Result<Window>> + Send + 'static,
    editor: Arc<dyn Editor>,
    inventory: &Inventory,
    spare: &FileName,
    mut progress: Progress,
    control: &Control,
) -> Result<Rows> {
    let mut tree = Tree::new(editor, inventory, spare);
    for (_, removal) in removals {
        let trail = Trail::default().join(&removal.name.name);
        tree.remove(removal).await.map_err(failed(&trail))?;
        control.report(progress);
    }
    let mut windows = windows(steps, fill);
    while let Some(window) = windows.try_next().await? {
        for (step, data) in window {
            progress.inodes += u64::from(matches!(step, Step::Entry { .. }));
            progress.done += if let Step::Segment(segment, _) = &step { segment.blocks.bytes() } else { 0 };
            tree.take(step, data).await?;
            control.report(progress);
        }
    }
    tree.finish().await
}

/// Steps, each segment with the bytes of its changed blocks.
pub type Window = Vec<(Step, Bytes)>;

fn windows(
    steps: Log<Step>,
    mut fill: impl FnMut(Vec<Step>) -> BoxFuture<'static, Result<Window>> + Send + 'static,
) -> BoxStream<'static, Result<Window>> {
    let mut at = 0;
    let next = move || {
        let mut window = Vec::new();
        let mut bytes = 0;
        while bytes < WINDOW_BYTES {
            let Some(step) = steps.next(&mut at) else { break };
            bytes += STEP_BYTES_MIN;
            if let Step::Segment(segment, changed) = &step {
                bytes += segment.parts_with(*changed).map(|part| part.blocks.bytes()).sum::<u64>();
            }
            window.push(step);
        }
        (!window.is_empty()).then_some(window)
    };
    // In a task, so that it proceeds while the caller writes.
    let fetch = move |steps| tokio::spawn(fill(steps)).map(|filled| joined(filled)?);
    stream::iter(std::iter::from_fn(next)).map(fetch).buffered(WINDOWS).boxed()
}

async fn fill(reader: Arc<Reader>, steps: Vec<Step>) -> Result<Window> {
    let mut ids: Vec<Id> = Vec::new();
    for step in &steps {
        if let Step::Segment(segment, changed) = step {
            ids.extend(segment.parts_with(*changed).map(|part| part.blob));
        }
    }
    let blobs = reader.fetch(&ids, Form::Plain).await?;
    if let Some(lost) = ids.iter().find(|id| !blobs.contains_key(*id)) {
        return Err(Error::Damaged(reader.cause(lost)));
    }
    let bytes = blobs.values().map(Bytes::len).sum();
    let with_data = move |step: Step| {
        let data = match &step {
            Step::Segment(segment, changed) => segment.excerpt(reader.keys(), *changed, |id| blobs.get(id)),
            _ => Some(Bytes::new()),
        };
        Ok((step, data.ok_or_else(|| Error::Damaged("some blobs do not add up to their segment".into()))?))
    };
    compute(bytes, move || steps.into_iter().map(with_data).collect()).await?
}

fn failed(trail: &Trail) -> impl Fn(FileError) -> Error + '_ {
    |source| Error::File { action: "write", path: trail.show(), source }
}

/// An inode whose steps have not ended.
struct Unfinished {
    new: NamedInode,
    trail: Trail,
    xattrs: Xattrs,
    /// It is new, or its attributes differ, or its data was changed.
    is_changed: bool,
    /// It had an open policy of its own, or may have inherited one.
    may_have_policy: bool,
    is_open: bool,
    /// A file's present size.
    size: u64,
}

/// The tree that is being changed.
struct Tree<'a> {
    editor: Arc<dyn Editor>,
    inventory: &'a Inventory,
    rows: Rows,
    /// The name of the directory with the parked inodes.
    parking_name: &'a FileName,
    /// That directory, once it exists.
    parking: Option<InodeId>,
    /// 1 for the inodes that are there now.
    parked: Map<8>,
    /// A set: the directories whose entries have changed, and so their times.
    touched: Map<8>,
    /// The numbers of the backup's inodes that have further names.
    linked: Map<8>,
    directories: Vec<Unfinished>,
    /// The inode that the next segments and attributes belong to.
    current: Option<Unfinished>,
    tasks: JoinSet<Result<()>>,
}

fn parked_name(local: InodeId) -> FileName {
    FileName::new(local.0.to_string().as_bytes()).expect("a number is a name")
}

fn has_same_attributes(old: &NamedInode, new: &NamedInode) -> bool {
    let attributes = |NamedInode { entry, atime, .. }: &NamedInode| {
        (entry.mode, entry.uid, entry.gid, entry.size, entry.mtime, entry.open, *atime)
    };
    attributes(old) == attributes(new)
}

impl<'a> Tree<'a> {
    fn new(editor: Arc<dyn Editor>, inventory: &'a Inventory, spare: &'a FileName) -> Self {
        Self {
            editor,
            inventory,
            rows: Default::default(),
            parking_name: spare,
            parking: None,
            parked: Default::default(),
            touched: Default::default(),
            linked: Default::default(),
            directories: Default::default(),
            current: Default::default(),
            tasks: Default::default(),
        }
    }

    async fn remove(&mut self, Removal { name, parks }: Removal) -> Result<(), FileError> {
        self.touched.insert(&key(name.parent), 0);
        if !parks {
            return self.editor.remove(name.parent, name.name, name.is_directory).await;
        }
        let parking = match self.parking {
            Some(directory) => directory,
            None => {
                self.touched.insert(&key(self.editor.root()), 0);
                *self.parking.insert(self.editor.make_directory(self.editor.root(), self.parking_name.clone()).await?)
            }
        };
        self.parked.insert(&key(name.local), 1);
        self.editor.rename((name.parent, name.name), (parking, parked_name(name.local))).await
    }

    async fn take(&mut self, step: Step, data: Bytes) -> Result<()> {
        if matches!(step, Step::Entry { .. } | Step::Link { .. } | Step::Leave) {
            self.end_current().await?;
        }
        match step {
            Step::Entry { entry, atime, old, is_named } => {
                let trail = entry.name.as_ref().map(|name| self.trail_of(name)).unwrap_or_default();
                self.enter(entry, atime, old, is_named, trail.clone()).await.map_err(failed(&trail))?;
            }
            Step::Segment(segment, changed) => self.write(segment, changed, data).await?,
            Step::Punch(range) => {
                let file = self.current.as_mut().expect("the outline has a current file");
                file.open(&*self.editor).await?;
                self.editor.punch(file.new.local, range).await.map_err(failed(&file.trail))?;
            }
            Step::Xattr(name, value) => {
                let inode = self.current.as_mut().expect("the outline has a current inode");
                self.rows.push(&Row::Xattr(inode.new.local, name.clone(), value.clone()));
                inode.xattrs.push((name, value));
            }
            Step::Link { name, inode, is_named } => {
                let local = InodeId(self.linked.get(&key(inode)).expect("the outline has seen its entry"));
                if !is_named {
                    let trail = self.trail_of(&name);
                    self.name(local, &name).await.map_err(failed(&trail))?;
                }
                self.rows.push(&Row::Link { parent: self.parent(), name, local });
            }
            Step::Leave => self.current = self.directories.pop(),
        }
        Ok(())
    }

    fn parent(&self) -> InodeId {
        self.directories.last().map_or_else(|| self.editor.root(), |parent| parent.new.local)
    }

    fn trail_of(&self, name: &FileName) -> Trail {
        self.directories.last().expect("the outline has an open directory").trail.join(name)
    }

    async fn enter(
        &mut self,
        entry: Entry,
        atime: Timestamp,
        old: Option<InodeId>,
        is_named: bool,
        trail: Trail,
    ) -> Result<(), FileError> {
        let parent = self.parent();
        let local = match (old, &entry.name) {
            (_, None) => parent,
            (Some(local), Some(_)) if is_named => local,
            (Some(local), Some(name)) => self.name(local, name).await.map(|()| local)?,
            (None, Some(name)) => {
                self.touched.insert(&key(parent), 0);
                self.editor.make(parent, name, &entry).await?
            }
        };
        if entry.linked {
            self.linked.insert(&key(entry.inode), local.0);
        }
        let new = NamedInode { entry, atime, local, parent };
        let old = old.and_then(|old| Some(self.inventory.inode(old)?.0));
        self.rows.push(&Row::Inode(new.clone()));
        let size = old.as_ref().map_or(0, |old| old.entry.size);
        if size > new.entry.size {
            self.editor.truncate(local, new.entry.size).await?;
        }
        let inherits_policy = self.directories.last().is_some_and(|parent| parent.may_have_policy);
        let inode = Unfinished {
            is_changed: old.as_ref().is_none_or(|old| !has_same_attributes(old, &new)),
            may_have_policy: old.as_ref().map_or(inherits_policy, |old| old.entry.open.is_some()),
            is_open: old.is_none() && new.entry.node == NewNode::File,
            size: size.min(new.entry.size),
            xattrs: Vec::new(),
            trail,
            new,
        };
        match inode.new.entry.node {
            NewNode::Directory => self.directories.push(inode),
            _ => self.current = Some(inode),
        }
        Ok(())
    }

    /// Gives an inode a name in the current directory.
    async fn name(&mut self, local: InodeId, name: &FileName) -> Result<(), FileError> {
        let parent = self.parent();
        self.touched.insert(&key(parent), 0);
        match self.parking.filter(|_| self.parked.insert(&key(local), 0) == Some(1)) {
            Some(parking) => self.editor.rename((parking, parked_name(local)), (parent, name.clone())).await,
            None => self.editor.link(local, parent, name.clone()).await,
        }
    }

    async fn write(&mut self, segment: Segment, changed: Blocks, mut data: Bytes) -> Result<()> {
        let file = self.current.as_mut().expect("the outline has a current file");
        let extents = changed.extents(segment.index, file.new.entry.size);
        if extents.iter().map(|extent| extent.end - extent.start).sum::<u64>() != data.len() as u64 {
            return Err(malformed("a segment has the wrong length"));
        }
        for extent in extents {
            file.open(&*self.editor).await?;
            let piece = data.split_to((extent.end - extent.start) as usize);
            self.editor.write(file.new.local, extent.start, piece).await.map_err(failed(&file.trail))?;
            file.size = file.size.max(extent.end);
        }
        self.rows.push(&Row::Segment(segment));
        Ok(())
    }

    /// Starts the task that finishes the current inode, if anything about it has changed.
    async fn end_current(&mut self) -> Result<()> {
        let Some(inode) = self.current.take() else { return Ok(()) };
        let local = inode.new.local;
        if inode.is_changed || self.touched.get(&key(local)).is_some() || inode.xattrs != self.inventory.xattrs(local) {
            self.wait_for(INODES - 1).await?;
            let editor = Arc::clone(&self.editor);
            self.tasks.spawn(async move { inode.finish(&*editor).await.map_err(failed(&inode.trail)) });
        }
        Ok(())
    }

    async fn wait_for(&mut self, running: usize) -> Result<()> {
        while self.tasks.len() > running {
            joined(self.tasks.join_next().await.expect("a task is running"))??;
        }
        Ok(())
    }

    /// The current inode is the root.
    async fn finish(mut self) -> Result<Rows> {
        if self.parking.is_some() {
            self.editor
                .remove(self.editor.root(), self.parking_name.clone(), true)
                .await
                .map_err(failed(&Trail::default()))?;
        }
        self.end_current().await?;
        self.wait_for(0).await?;
        Ok(self.rows)
    }
}

impl Unfinished {
    /// Prepares a change of a file's data.
    async fn open(&mut self, editor: &dyn Editor) -> Result<()> {
        if !self.is_open {
            editor.open(self.new.local).await.map_err(failed(&self.trail))?;
            self.is_open = true;
            self.is_changed = true;
        }
        Ok(())
    }

    async fn finish(&self, editor: &dyn Editor) -> Result<(), FileError> {
        let NamedInode { entry, atime, local, .. } = &self.new;
        if self.is_open {
            editor.close(*local, None).await?;
        }
        if self.size < entry.size {
            editor.truncate(*local, entry.size).await?;
        }
        editor.reset(*local, entry, self.may_have_policy).await?;
        for (name, value) in &self.xattrs {
            editor.set_xattr(*local, name.clone(), value.clone()).await?;
        }
        editor.finish(*local, entry, *atime).await
    }
}
