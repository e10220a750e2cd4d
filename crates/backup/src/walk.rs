//! Walks a snapshot depth first and by name, without recursion.

use crate::error::{Error, Result};
use crate::format::Trail;
use crate::scratch::{Sorted, Sorter};
use crate::volume::{Source, Stat};
use futures_util::future::join_all;
use holdfast_client::ClientError;
use holdfast_types::{FileName, InodeId};
use holdfast_wire::namespace::FileKind;
use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;

/// The most sibling directories that are listed at once, and the entries that are searched for them.
const LISTINGS: usize = 16;
const LOOKAHEAD: usize = 256;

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
    listed: HashMap<InodeId, Result<Entries, ClientError>>,
}

pub struct Walk {
    source: Arc<dyn Source>,
    /// `None` before the first step.
    open: Option<Vec<Directory>>,
    linked: HashSet<InodeId>,
}

/// Makes the error for a path that cannot be read.
pub fn unreadable(trail: &Trail) -> impl Fn(ClientError) -> Error + '_ {
    |source| Error::File { action: "read", path: trail.show(), source }
}

async fn list(source: &dyn Source, directory: InodeId) -> Result<Entries, ClientError> {
    let mut entries = Sorter::new();
    source.list(directory, &mut |name, stat| entries.push(name, stat)).await?;
    Ok(entries.finish())
}

impl Walk {
    pub fn new(source: Arc<dyn Source>) -> Self {
        Self { source, open: None, linked: HashSet::new() }
    }

    pub async fn next(&mut self) -> Result<Option<Found>> {
        let Some(open) = &mut self.open else {
            let (root, trail) = (self.source.root(), Trail::default());
            let entries = list(&*self.source, root.inode).await;
            self.open = Some(vec![Directory::new(&root, &trail, entries)?]);
            return Ok(Some(Found::Entry(None, root, trail)));
        };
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
    fn new(stat: &Stat, trail: &Trail, entries: Result<Entries, ClientError>) -> Result<Self> {
        let later = entries.map_err(unreadable(trail))?;
        Ok(Self { stat: stat.clone(), trail: trail.clone(), entries: VecDeque::new(), later, listed: HashMap::new() })
    }

    /// Lists a subdirectory, and the next few with it.
    async fn list(&mut self, source: &dyn Source, inode: InodeId) -> Result<Entries, ClientError> {
        if !self.listed.contains_key(&inode) {
            let mut inodes = vec![inode];
            let next = self.entries.iter().filter(|(_, stat)| stat.kind == FileKind::Directory);
            inodes.extend(next.map(|(_, stat)| stat.inode).take(LISTINGS - 1));
            let listings: Vec<_> = inodes.iter().map(|inode| list(source, *inode)).collect();
            let listings = join_all(listings).await;
            self.listed.extend(inodes.into_iter().zip(listings));
        }
        self.listed.remove(&inode).expect("it was just listed")
    }
}
