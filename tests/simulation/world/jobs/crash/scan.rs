//! Reads all names, attributes and contents of a tree.

use super::content::Content;
use super::history::{Look, State};
use crate::jobs::process::{Exit, Process};
use bytes::Bytes;
use holdfast_client_core::{Call, Reply};
use holdfast_types::{InodeId, Timestamp};
use holdfast_wire::namespace::FileKind;
use std::collections::BTreeMap;

/// What a reader finds of one inode.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Found {
    pub(super) state: State,
    pub(super) mtime: Timestamp,
}

pub(super) type Tree = BTreeMap<InodeId, Found>;

pub(super) async fn read_tree(process: &mut Process, root: InodeId) -> Exit<Tree> {
    let (mut tree, mut directories) = (Tree::new(), vec![root]);
    while let Some(parent) = directories.pop() {
        for entry in process.list(parent).await? {
            let name = String::from_utf8_lossy(entry.name.as_bytes()).into_owned();
            let mut found = match tree.remove(&entry.inode) {
                Some(found) => found,
                None => read_inode(process, parent, &name, entry.inode, entry.kind).await?,
            };
            found.state.look.names.insert((parent, name));
            tree.insert(entry.inode, found);
            directories.extend((entry.kind == FileKind::Directory).then_some(entry.inode));
        }
    }
    Ok(tree)
}

async fn read_inode(process: &mut Process, parent: InodeId, name: &str, inode: InodeId, kind: FileKind) -> Exit<Found> {
    let content = if kind == FileKind::File { process.load(parent, name).await? } else { Vec::new() };
    let attributes = process.stat(inode).await?;
    let mut look = Look { mode: attributes.mode, owner: (attributes.uid, attributes.gid), ..Look::default() };
    if kind == FileKind::Symlink {
        look.target = read_bytes(process, Call::ReadLink { inode }).await?;
    }
    let reply = process.call(Call::ListXattrs { inode }).await?;
    let Reply::Names(names) = reply else { unreachable!("a list of attributes returned {reply:?}") };
    for name in names {
        look.xattrs.insert(name.clone(), read_bytes(process, Call::GetXattr { inode, name }).await?);
    }
    Ok(Found { state: State { look, content: Content::parse(&content) }, mtime: attributes.mtime })
}

async fn read_bytes(process: &Process, call: Call) -> Exit<Bytes> {
    match process.call(call).await? {
        Reply::Bytes(bytes) => Ok(bytes),
        other => unreachable!("a query for bytes returned {other:?}"),
    }
}
