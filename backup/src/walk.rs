//! Walks a tree of files depth first and by name, without recursion.

use crate::error::{Error, FileError, Result};
use crate::format::Trail;
use crate::scratch::{Inodes, Sorted, Sorter};
use crate::volume::{Source, Stat};
use futures_util::future::join_all;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt};
use holdfast_types::{FileName, InodeId};
use holdfast_wire::namespace::FileKind;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

/// The most sibling directories that are listed at once, and the entries that are searched for them.
const LISTINGS: usize = 16;
const LOOKAHEAD: usize = 256;
/// The most entries of the directories that are listed ahead of the walk.
const ENTRIES_AHEAD_MAX: u64 = 3072;

type Entries = Sorted<FileName, Stat>;

/// One step of a walk.
pub enum Found {
    /// An inode under its first name. The root has none.
    Entry(Option<FileName>, Stat, Trail),
    /// A further name.
    Link(FileName, InodeId, Trail),
    /// The end of a directory.
    Leave(Stat, Trail),
}

struct Directory {
    stat: Stat,
    trail: Trail,
    /// The next entries, and the rest.
    entries: VecDeque<(FileName, Stat)>,
    later: Entries,
    /// The entries of subdirectories that the walk has not reached.
    listed: HashMap<InodeId, Result<Entries, FileError>>,
}

pub struct Walk {
    source: Arc<dyn Source>,
    /// Until the first step.
    start: Option<(Option<FileName>, Stat, Trail)>,
    open: Vec<Directory>,
    linked: Inodes,
}

/// Makes the error for a path that cannot be read.
pub fn unreadable(trail: &Trail) -> impl Fn(FileError) -> Error + '_ {
    |source| Error::File { action: "read", path: trail.show(), source }
}

async fn list(source: &dyn Source, directory: InodeId) -> Result<Entries, FileError> {
    let mut entries = Sorter::new();
    source.list(directory, &mut |name, stat| entries.push(name, stat)).await?;
    Ok(entries.finish())
}

impl Walk {
    pub fn new(source: Arc<dyn Source>) -> Self {
        Self {
            start: Some((None, source.root(), Trail::default())),
            source,
            open: Vec::new(),
            linked: Inodes::default(),
        }
    }

    /// Walks only what a path names, and calls that `name`. `None` if there is no such path.
    pub async fn of_path(source: Arc<dyn Source>, path: &[FileName], name: FileName) -> Result<Option<Self>> {
        let mut stat = source.root();
        let mut trail = Trail::default();
        for wanted in path {
            let mut child = None;
            if stat.kind == FileKind::Directory {
                let mut look = |name: FileName, stat| child = child.take().or((name == *wanted).then_some(stat));
                source.list(stat.inode, &mut look).await.map_err(unreadable(&trail))?;
            }
            let Some(child) = child else { return Ok(None) };
            stat = child;
            trail = trail.join(wanted);
        }
        Ok(Some(Self { start: Some((Some(name), stat, trail)), ..Self::new(source) }))
    }

    pub fn into_stream(self) -> BoxStream<'static, Result<Found>> {
        let step = |mut walk: Self| async move { Ok(walk.next().await?.map(|found| (found, walk))) }.boxed();
        stream::try_unfold(self, step).boxed()
    }

    async fn next(&mut self) -> Result<Option<Found>> {
        let open = &mut self.open;
        if let Some((name, stat, trail)) = self.start.take() {
            if stat.kind == FileKind::Directory {
                open.push(Directory::new(&stat, &trail, list(&*self.source, stat.inode).await)?);
            }
            return Ok(Some(Found::Entry(name, stat, trail)));
        }
        let Some(parent) = open.last_mut() else { return Ok(None) };
        parent.entries.extend(parent.later.by_ref().take(LOOKAHEAD - parent.entries.len()));
        let Some((name, stat)) = parent.entries.pop_front() else {
            return Ok(open.pop().map(|left| Found::Leave(left.stat, left.trail)));
        };
        let trail = parent.trail.join(&name);
        if stat.kind == FileKind::Directory {
            let entries = parent.list(&*self.source, stat.inode).await;
            open.push(Directory::new(&stat, &trail, entries)?);
        } else if stat.links > 1 && !self.linked.insert(stat.inode) {
            return Ok(Some(Found::Link(name, stat.inode, trail)));
        }
        Ok(Some(Found::Entry(Some(name), stat, trail)))
    }
}

impl Directory {
    fn new(stat: &Stat, trail: &Trail, entries: Result<Entries, FileError>) -> Result<Self> {
        let later = entries.map_err(unreadable(trail))?;
        Ok(Self { stat: stat.clone(), trail: trail.clone(), entries: VecDeque::new(), later, listed: HashMap::new() })
    }

    /// Lists a subdirectory, and the next few with it.
    async fn list(&mut self, source: &dyn Source, inode: InodeId) -> Result<Entries, FileError> {
        if !self.listed.contains_key(&inode) {
            let mut inodes = vec![inode];
            let mut entries = 0_u64;
            let next = self.entries.iter().filter(|(_, stat)| stat.kind == FileKind::Directory);
            for (_, stat) in next.take(LISTINGS - 1) {
                // In a volume, a directory's size is its number of entries.
                entries = entries.saturating_add(stat.size);
                if entries > ENTRIES_AHEAD_MAX {
                    break;
                }
                inodes.push(stat.inode);
            }
            let listings: Vec<_> = inodes.iter().map(|inode| list(source, *inode)).collect();
            let listings = join_all(listings).await;
            self.listed.extend(inodes.into_iter().zip(listings));
        }
        self.listed.remove(&inode).expect("it was just listed")
    }
}
