//! Answers the calls on `.snapshots` and on all that is in it. Inodes are [`nodes`], and a file's handle is its node.
//!
//! Invariants:
//! * A snapshot's directory is the one with the inode of the mounted directory. No lookup leads above it.
//! * A call fails with [`ClientError::Stale`] if the leader no longer lists its snapshot. After any other end of a
//!   browser, it is repeated with a new one.

use super::browsers::{Browser, Browsers};
use super::catalog::{self, Catalog, Entry, Root};
use super::nodes::{self, Slot, TOP};
use crate::attrs::deleted_file;
use holdfast_client::{Browsing, Call, ClientError, HandleId, Reply};
use holdfast_types::{FileName, Generation, InodeId, Timestamp};
use holdfast_wire::namespace::{Attributes, DirectoryEntry, FileKind, NamespaceError};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Instant;

/// How many browsers one call may see end. A deletion, or a new session of the mount, ends one.
const ATTEMPTS_MAX: u32 = 5;
/// The position after `..`. That after a snapshot is higher by its slot.
const COOKIE_BASE: u64 = 2;

/// The snapshots of one mount.
pub(super) struct Tree {
    pub browsing: Arc<Browsing>,
    pub catalog: Arc<Mutex<Catalog>>,
    pub browsers: Arc<Browsers>,
    /// The mounted directory.
    pub root: InodeId,
}

impl Tree {
    pub async fn answer(&self, mut call: Call) -> Result<Reply, ClientError> {
        let node = match &mut call {
            Call::Lookup { parent: node, .. }
            | Call::GetAttributes { inode: node }
            | Call::ReadLink { inode: node }
            | Call::Open { inode: node, .. }
            | Call::ReadDirectory { inode: node, .. }
            | Call::GetXattr { inode: node, .. }
            | Call::ListXattrs { inode: node } => {
                let inode = nodes::split(*node).map_or(*node, |(_, inode)| inode);
                std::mem::replace(node, inode)
            }
            Call::Read { handle, .. } | Call::Seek { handle, .. } | Call::Release { handle } => InodeId(handle.0),
            _ => return Err(NamespaceError::ReadOnly.into()),
        };
        if node == TOP {
            return self.answer_top(call).await;
        }
        let (slot, inode) = nodes::split(node).ok_or(ClientError::Stale)?;
        if let Call::Release { .. } = call {
            self.browsers.get(slot).inspect(|browser| browser.release(inode));
            return Ok(Reply::Done);
        }
        if inode == self.root {
            let root = self.root_of(slot).await?;
            if self.is_enough(slot, &root, &call) {
                let entry = self.entry(slot).await?;
                return answer_empty(&call, self.root_attributes(&entry, root)?, TOP);
            }
        }
        let (entry, reply) = self.ask(slot, inode, &call).await?;
        self.translate(&entry, inode, reply)
    }

    // ---- the listing ----

    /// Asks the leader.
    async fn list(&self) -> Result<Arc<[Entry]>, ClientError> {
        let asked = Instant::now();
        let shown = self.browsing.list().await?;
        self.catalog.lock().update(asked, shown).ok_or(ClientError::Stale)
    }

    fn recent(&self) -> Option<Arc<[Entry]>> {
        self.catalog.lock().recent(Instant::now())
    }

    /// Picks something from a recent listing, or else from a new one. So nothing new is ever missed.
    async fn pick<T>(&self, pick: impl Fn(&[Entry]) -> Option<T>) -> Result<Option<T>, ClientError> {
        match self.recent().and_then(|entries| pick(&entries)) {
            Some(found) => Ok(Some(found)),
            None => Ok(pick(&self.list().await?)),
        }
    }

    async fn entry(&self, slot: Slot) -> Result<Entry, ClientError> {
        self.pick(|entries| catalog::find(entries, slot).cloned()).await?.ok_or(ClientError::Stale)
    }

    async fn answer_top(&self, call: Call) -> Result<Reply, ClientError> {
        match call {
            Call::Lookup { name, .. } => self.look_up_snapshot(&name).await.map(Reply::Attributes),
            Call::ReadDirectory { after, limit, .. } => self.list_snapshots(after, limit as usize).await,
            other => {
                let top = self.pick(|entries| Some(top_attributes(entries))).await?.ok_or(ClientError::Stale)?;
                answer_empty(&other, top, self.root)
            }
        }
    }

    async fn look_up_snapshot(&self, name: &FileName) -> Result<Attributes, ClientError> {
        loop {
            let entry = self.pick(|entries| entries.iter().find(|entry| entry.name == *name).cloned()).await?;
            let entry = entry.ok_or(NamespaceError::NotFound)?;
            match self.root_of(entry.slot).await {
                // A new listing lacks it, and may have another of that name.
                Err(ClientError::Stale) => {}
                root => return self.root_attributes(&entry, root?),
            }
        }
    }

    /// Opens no browser, and so leaves the attributes to lookups.
    async fn list_snapshots(&self, after: u64, limit: usize) -> Result<Reply, ClientError> {
        let all = match self.recent().filter(|_| after > 0) {
            Some(recent) => recent,
            None => self.list().await?,
        };
        let cookie = |entry: &Entry| COOKIE_BASE + entry.slot.number();
        let rest = &all[all.partition_point(|entry| cookie(entry) <= after)..];
        let listed = |entry: &Entry| {
            let inode = node_of(entry, self.root)?;
            let name = entry.name.clone();
            Ok(DirectoryEntry { name, inode, kind: FileKind::Directory, cookie: cookie(entry), attributes: None })
        };
        let entries = rest.iter().take(limit).map(listed).collect::<Result<_, ClientError>>()?;
        Ok(Reply::Directory { entries, end: rest.len() <= limit, parent: self.root })
    }

    // ---- one snapshot ----

    async fn root_of(&self, slot: Slot) -> Result<Root, ClientError> {
        let known = self.catalog.lock().root(slot);
        if let Some(root) = known {
            return Ok(root);
        }
        let root = match self.ask(slot, self.root, &Call::GetAttributes { inode: self.root }).await {
            Ok((_, Reply::Attributes(found))) if found.kind == FileKind::Directory => Root::Found(Box::new(found)),
            Ok(_) | Err(ClientError::Namespace(NamespaceError::NotFound | NamespaceError::Stale)) => Root::Absent,
            Err(error) => return Err(error),
        };
        self.catalog.lock().set_root(slot, root.clone());
        Ok(root)
    }

    /// Whether a root's attributes answer a call on it. So `ls -l .snapshots` opens each browser only the first time.
    fn is_enough(&self, slot: Slot, root: &Root, call: &Call) -> bool {
        let Root::Found(attributes) = root else { return true };
        match call {
            // An open browser learns of a deletion sooner than the listing does.
            Call::GetAttributes { .. } => self.browsers.get(slot).is_none(),
            Call::GetXattr { .. } | Call::ListXattrs { .. } => !attributes.xattrs,
            _ => false,
        }
    }

    fn root_attributes(&self, entry: &Entry, root: Root) -> Result<Attributes, ClientError> {
        let attributes = match root {
            Root::Found(found) => *found,
            Root::Absent => directory(self.root, entry.created),
        };
        self.translate_attributes(entry, attributes)
    }

    /// Makes a call on an inode through its snapshot's browser.
    async fn ask(&self, slot: Slot, inode: InodeId, call: &Call) -> Result<(Entry, Reply), ClientError> {
        let mut attempts = 0;
        loop {
            let browser = match self.browsers.get(slot) {
                Some(browser) => browser,
                None => self.browsers.open(&self.entry(slot).await?).await,
            };
            match forward(&browser, inode, call.clone()).await {
                Ok(reply) => return Ok((browser.entry.clone(), reply)),
                // A release has closed the handle meanwhile.
                Err(ClientError::BadHandle) => {}
                Err(error @ (ClientError::SessionOver { .. } | ClientError::Refused { .. })) => {
                    self.browsers.discard(&browser);
                    attempts += 1;
                    if attempts == ATTEMPTS_MAX {
                        tracing::warn!(snapshot = ?browser.entry.name, %error, "cannot read a snapshot");
                        return Err(error);
                    }
                }
                Err(ClientError::Stale) => return Err(NamespaceError::Stale.into()),
                Err(error) => return Err(error),
            }
        }
    }

    /// Puts nodes in place of the inodes in a browser's reply to a call on `inode`.
    fn translate(&self, entry: &Entry, inode: InodeId, reply: Reply) -> Result<Reply, ClientError> {
        Ok(match reply {
            Reply::Attributes(attributes) => Reply::Attributes(self.translate_attributes(entry, attributes)?),
            Reply::Opened { attributes, .. } => {
                let attributes = self.translate_attributes(entry, attributes)?;
                Reply::Opened { handle: HandleId(attributes.inode.0), attributes, keep_cache: true }
            }
            Reply::Directory { mut entries, end, parent } => {
                for listed in &mut entries {
                    listed.inode = node_of(entry, listed.inode)?;
                    let attributes = listed.attributes.take();
                    let translated = attributes.map(|found| self.translate_attributes(entry, *found)).transpose()?;
                    listed.attributes = translated.map(Box::new);
                }
                let parent = if inode == self.root { TOP } else { node_of(entry, parent)? };
                Reply::Directory { entries, end, parent }
            }
            other => other,
        })
    }

    /// The snapshot's directory gets the time of the snapshot. `generation` becomes the snapshot's id, because another
    /// mount gives the same node to another snapshot's file.
    fn translate_attributes(&self, entry: &Entry, attributes: Attributes) -> Result<Attributes, ClientError> {
        let is_root = attributes.inode == self.root;
        let shown =
            Attributes { inode: node_of(entry, attributes.inode)?, generation: Generation(entry.id.0), ..attributes };
        Ok(if is_root { Attributes { mtime: entry.created, ctime: entry.created, ..shown } } else { shown })
    }
}

async fn forward(browser: &Browser, inode: InodeId, mut call: Call) -> Result<Reply, ClientError> {
    match &mut call {
        Call::Open { .. } => return browser.open(inode).await,
        Call::Read { handle, .. } | Call::Seek { handle, .. } => *handle = browser.handle(inode).await?,
        _ => {}
    }
    browser.ask(call).await
}

fn node_of(entry: &Entry, inode: InodeId) -> Result<InodeId, ClientError> {
    entry.slot.node(inode).ok_or(NamespaceError::TooLarge.into())
}

/// An empty directory that everyone may read.
fn directory(inode: InodeId, time: Timestamp) -> Attributes {
    Attributes { kind: FileKind::Directory, mode: 0o555, links: 2, ..deleted_file(inode, time) }
}

fn top_attributes(entries: &[Entry]) -> Attributes {
    let newest = entries.iter().map(|entry| entry.created).max().unwrap_or_default();
    // The kernel checks the mode first. Without write permission, a change would get `EACCES` instead of `EROFS`.
    Attributes { mode: 0o777, links: 2 + entries.len() as u32, size: entries.len() as u64, ..directory(TOP, newest) }
}

/// Answers a call on a directory without entries or extended attributes.
fn answer_empty(call: &Call, attributes: Attributes, parent: InodeId) -> Result<Reply, ClientError> {
    match call {
        Call::GetAttributes { .. } => Ok(Reply::Attributes(attributes)),
        Call::ReadDirectory { .. } => Ok(Reply::Directory { entries: Vec::new(), end: true, parent }),
        Call::ListXattrs { .. } => Ok(Reply::Names(Vec::new())),
        Call::GetXattr { .. } => Err(NamespaceError::NoAttribute.into()),
        Call::Lookup { .. } => Err(NamespaceError::NotFound.into()),
        _ => Err(NamespaceError::IsDirectory.into()),
    }
}
