//! A volume in memory that can be edited.

use super::model::{ROOT, Volume};
use crate::format::Entry;
use crate::volume::{Answer, Editor, Sink, Source, SourceFile, Stat, Visitor, ready};
use bytes::Bytes;
use futures_util::FutureExt;
use holdfast_client::ClientError;
use holdfast_types::{FileName, InodeId, Timestamp};
use holdfast_wire::namespace::NewNode;
use holdfast_wire::open::OpenPolicy;
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

/// The time that a change gives an inode.
const NOW: Timestamp = Timestamp { seconds: 77, nanos: 0 };

/// A volume with the rules and the side effects of a file system, whose writer is killed after some calls.
pub struct Mounted {
    pub volume: Mutex<Volume>,
    calls_max: u64,
    pub calls: AtomicU64,
    pub bytes: AtomicU64,
}

impl Mounted {
    pub fn new(volume: &Volume, calls_max: u64) -> Arc<Self> {
        Arc::new(Self { volume: Mutex::new(volume.clone()), calls_max, calls: 0.into(), bytes: 0.into() })
    }

    fn call<'a, T: Send + 'a>(&self, work: impl FnOnce(&mut Volume) -> T) -> Answer<'a, T> {
        match self.calls.fetch_add(1, SeqCst) < self.calls_max {
            true => ready(work(&mut self.volume.lock())),
            false => std::future::ready(Err(ClientError::TimedOut.into())).boxed(),
        }
    }
}

fn add_name(volume: &mut Volume, parent: InodeId, name: FileName, inode: InodeId) {
    assert!(volume.child(parent, &name).is_none(), "the name is taken");
    assert!(!volume.is_below(parent, inode), "a directory is moved below itself");
    volume.add_name(parent, name, inode);
    volume.change(parent).mtime = NOW;
}

fn create(volume: &mut Volume, parent: InodeId, name: FileName, node: NewNode) -> InodeId {
    assert!(volume.child(parent, &name).is_none(), "the name is taken");
    let takes_policy = matches!(node, NewNode::File | NewNode::Directory);
    let directory = volume.change(parent).clone();
    let inode = volume.add(parent, name, node);
    (volume.change(inode).xattrs, volume.change(inode).open) =
        (directory.xattrs, directory.open.filter(|_| takes_policy));
    volume.change(parent).mtime = NOW;
    inode
}

impl Sink for Mounted {
    fn root(&self) -> InodeId {
        ROOT
    }

    fn make<'a>(&'a self, parent: InodeId, name: &'a FileName, entry: &'a Entry) -> Answer<'a, InodeId> {
        self.call(|volume| create(volume, parent, name.clone(), entry.node.clone()))
    }

    fn write(&self, inode: InodeId, offset: u64, data: Bytes) -> Answer<'_, ()> {
        self.bytes.fetch_add(data.len() as u64, SeqCst);
        self.call(|volume| {
            volume.change(inode).write(offset, &data);
            volume.change(inode).mtime = NOW;
        })
    }

    fn close(&self, _: InodeId, _: Option<u64>) -> Answer<'_, ()> {
        self.call(|_| ())
    }

    fn set_xattr(&self, inode: InodeId, name: Bytes, value: Bytes) -> Answer<'_, ()> {
        self.call(|volume| _ = volume.change(inode).xattrs.insert(name, value))
    }

    fn finish<'a>(&'a self, inode: InodeId, entry: &'a Entry, atime: Timestamp) -> Answer<'a, ()> {
        self.call(|volume| {
            let node = volume.change(inode);
            node.owner.0 = entry.mode;
            node.atime = atime;
            node.mtime = entry.mtime;
            node.open = entry.open.or(node.open);
        })
    }

    fn link(&self, inode: InodeId, parent: InodeId, name: FileName) -> Answer<'_, ()> {
        self.call(|volume| {
            assert!(volume.is_linkable(inode), "it is a directory, or has lost its last name");
            add_name(volume, parent, name, inode);
        })
    }
}

impl Editor for Mounted {
    fn open(&self, _: InodeId) -> Answer<'_, ()> {
        self.call(|_| ())
    }

    fn truncate(&self, inode: InodeId, size: u64) -> Answer<'_, ()> {
        self.call(|volume| {
            volume.change(inode).truncate(size);
            volume.change(inode).mtime = NOW;
        })
    }

    fn punch(&self, inode: InodeId, range: Range<u64>) -> Answer<'_, ()> {
        self.call(|volume| {
            volume.change(inode).blocks.retain(|block, _| !range.contains(&(block * 4096)));
            volume.change(inode).mtime = NOW;
        })
    }

    fn make_directory(&self, parent: InodeId, name: FileName) -> Answer<'_, InodeId> {
        self.call(|volume| create(volume, parent, name, NewNode::Directory))
    }

    fn rename(&self, from: (InodeId, FileName), to: (InodeId, FileName)) -> Answer<'_, ()> {
        self.call(|volume| {
            let inode = volume.remove_name(from.0, &from.1);
            volume.change(from.0).mtime = NOW;
            add_name(volume, to.0, to.1, inode);
        })
    }

    fn remove(&self, parent: InodeId, name: FileName, is_directory: bool) -> Answer<'_, ()> {
        self.call(|volume| {
            let inode = volume.remove_name(parent, &name);
            assert_eq!(volume.contents_of(inode).len(), 1, "the directory is not empty");
            assert_eq!(volume.touch(inode).node == NewNode::Directory, is_directory);
            volume.change(parent).mtime = NOW;
        })
    }

    fn reset<'a>(&'a self, inode: InodeId, entry: &'a Entry, may_have_policy: bool) -> Answer<'a, ()> {
        self.call(|volume| {
            let node = volume.change(inode);
            node.owner.1 = entry.uid;
            node.owner.2 = entry.gid;
            node.open = node.open.filter(|_| !may_have_policy);
            node.xattrs.clear();
        })
    }
}

/// Only for opening files, each as it is then.
impl Source for Mounted {
    fn root(&self) -> Stat {
        unreachable!()
    }

    fn list<'a>(&'a self, _: InodeId, _: Visitor<'a>) -> Answer<'a, ()> {
        unreachable!()
    }

    fn read_link(&self, _: InodeId) -> Answer<'_, Bytes> {
        unreachable!()
    }

    fn xattrs(&self, _: InodeId) -> Answer<'_, Vec<(Bytes, Bytes)>> {
        unreachable!()
    }

    fn policy(&self, _: InodeId) -> Answer<'_, Option<OpenPolicy>> {
        unreachable!()
    }

    fn open(&self, inode: InodeId) -> Answer<'_, Arc<dyn SourceFile>> {
        ready(Arc::new(self.volume.lock().touch(inode).clone()) as Arc<dyn SourceFile>)
    }
}
