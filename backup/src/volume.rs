//! What is needed from a tree of files to read it, and to write one. `cluster` and `local` implement both.

use crate::error::FileError;
use crate::format::{Entry, Stamp, Version};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_types::{FileName, InodeId, Timestamp};
use holdfast_wire::namespace::FileKind;
use holdfast_wire::open::OpenPolicy;
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::sync::Arc;

/// The result of a call on a volume.
pub type Answer<'a, T> = BoxFuture<'a, Result<T, FileError>>;

/// An answer that needs no waiting.
pub fn ready<'a, T: Send + 'a>(value: T) -> Answer<'a, T> {
    Box::pin(std::future::ready(Ok(value)))
}

/// Takes the entries of a directory.
pub type Visitor<'a> = &'a mut (dyn FnMut(FileName, Stat) + Send);

/// An inode of a snapshot.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Stat {
    pub inode: InodeId,
    pub kind: FileKind,
    pub mode: u16,
    pub uid: u32,
    pub gid: u32,
    pub rdev: u32,
    pub links: u32,
    pub size: u64,
    pub atime: Timestamp,
    pub mtime: Timestamp,
    /// Whether it may have holes.
    pub sparse: bool,
    /// Whether it may have extended attributes.
    pub xattrs: bool,
    /// `None` if the source cannot prove that the inode is unchanged.
    pub version: Option<Version>,
    /// The generation of its data. Only [`Source::stamp`] needs it.
    pub generation: u64,
    /// The number of its truncations. Only [`Source::stamp`] needs it.
    pub truncations: u64,
}

/// A tree of files that does not change.
pub trait Source: Send + Sync {
    fn root(&self) -> Stat;
    /// Passes on a directory's entries, in any order.
    fn list<'a>(&'a self, directory: InodeId, found: Visitor<'a>) -> Answer<'a, ()>;
    fn read_link(&self, inode: InodeId) -> Answer<'_, Bytes>;
    /// Names and values, including ACLs.
    fn xattrs(&self, inode: InodeId) -> Answer<'_, Vec<(Bytes, Bytes)>>;
    /// The open policy of a file or directory, if it has its own.
    fn policy(&self, inode: InodeId) -> Answer<'_, Option<OpenPolicy>>;
    fn open(&self, inode: InodeId) -> Answer<'_, Arc<dyn SourceFile>>;
    /// The stamp of a file's segment, if the source can prove that it is unchanged.
    fn stamp(&self, _file: &Stat, _index: u64) -> Option<Stamp> {
        None
    }
}

/// An open file, which is closed when it is dropped.
pub trait SourceFile: Send + Sync {
    /// The ranges that are not holes, ascending.
    fn extents(&self) -> Answer<'_, Vec<Range<u64>>>;
    /// Reads all of a range of at most one segment.
    fn read(&self, range: Range<u64>) -> Answer<'_, Bytes>;
}

/// An empty volume. The calls for one inode come in the order of this trait.
pub trait Sink: Send + Sync {
    fn root(&self) -> InodeId;
    /// Creates an inode. A file stays open.
    fn make<'a>(&'a self, parent: InodeId, name: &'a FileName, entry: &'a Entry) -> Answer<'a, InodeId>;
    fn write(&self, inode: InodeId, offset: u64, data: Bytes) -> Answer<'_, ()>;
    /// Closes a file, after extending it if it ends in a hole.
    fn close(&self, inode: InodeId, extend_to: Option<u64>) -> Answer<'_, ()>;
    /// Sets an extended attribute or an ACL.
    fn set_xattr(&self, inode: InodeId, name: Bytes, value: Bytes) -> Answer<'_, ()>;
    /// Sets the open policy, the owner, the mode and the times.
    fn finish<'a>(&'a self, inode: InodeId, entry: &'a Entry, atime: Timestamp) -> Answer<'a, ()>;
    /// Adds a name, at any time after `make`.
    fn link(&self, inode: InodeId, parent: InodeId, name: FileName) -> Answer<'_, ()>;
}

/// A volume whose files can also be changed and removed.
pub trait Editor: Sink {
    /// Opens a file for [`Sink::write`] and [`Self::punch`].
    fn open(&self, inode: InodeId) -> Answer<'_, ()>;
    /// Cuts a file, or extends it with a hole.
    fn truncate(&self, inode: InodeId, size: u64) -> Answer<'_, ()>;
    /// Turns whole blocks into a hole. The size stays.
    fn punch(&self, inode: InodeId, range: Range<u64>) -> Answer<'_, ()>;
    fn make_directory(&self, parent: InodeId, name: FileName) -> Answer<'_, InodeId>;
    /// Moves a name to one that is free.
    fn rename(&self, from: (InodeId, FileName), to: (InodeId, FileName)) -> Answer<'_, ()>;
    /// Removes a name. A directory is empty.
    fn remove(&self, parent: InodeId, name: FileName, is_directory: bool) -> Answer<'_, ()>;
    /// Sets the owner, and removes all extended attributes, the ACLs and an open policy.
    fn reset<'a>(&'a self, inode: InodeId, entry: &'a Entry, may_have_policy: bool) -> Answer<'a, ()>;
}
