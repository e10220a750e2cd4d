//! Reads one inode of a source.

use crate::error::FileError;
use crate::format::{Blocks, Entry, Trail};
use crate::volume::{Source, SourceFile, Stat};
use bytes::Bytes;
use holdfast_types::FileName;
use holdfast_wire::namespace::{FileKind, NewNode};
use holdfast_wire::open::OpenPolicy;
use std::ops::Range;
use std::sync::Arc;

/// An inode's entry. Its open policy is read unless it is `known`.
pub async fn entry(
    source: &dyn Source,
    name: Option<FileName>,
    stat: &Stat,
    known: Option<Option<OpenPolicy>>,
) -> Result<Entry, FileError> {
    let Stat { inode, kind, mode, uid, gid, mtime, version, .. } = *stat;
    let node = match kind {
        FileKind::File => NewNode::File,
        FileKind::Directory => NewNode::Directory,
        FileKind::Symlink => NewNode::Symlink(source.read_link(inode).await?),
        FileKind::Fifo => NewNode::Fifo,
        FileKind::Socket => NewNode::Socket,
        FileKind::CharDevice => NewNode::CharDevice(stat.rdev),
        FileKind::BlockDevice => NewNode::BlockDevice(stat.rdev),
    };
    let open = match (known, kind) {
        (Some(known), _) => known,
        (None, FileKind::File | FileKind::Directory) => source.policy(inode).await?,
        (None, _) => None,
    };
    let size = if kind == FileKind::File { stat.size } else { 0 };
    let linked = stat.links > 1 && kind != FileKind::Directory;
    Ok(Entry { name, inode, node, mode, uid, gid, size, mtime, linked, open, version })
}

/// An inode's extended attributes, by name.
pub async fn xattrs(source: &dyn Source, stat: &Stat) -> Result<Vec<(Bytes, Bytes)>, FileError> {
    let mut all = if stat.xattrs { source.xattrs(stat.inode).await? } else { Vec::new() };
    all.sort_unstable();
    Ok(all)
}

/// A file that is being read.
pub struct OpenFile {
    file: Arc<dyn SourceFile>,
    pub stat: Stat,
    pub trail: Trail,
}

/// A segment that is yet to be read.
pub type Unread = (Arc<OpenFile>, u64, Blocks);

/// Opens a file, and returns its segments that are not holes.
pub async fn segments(
    source: &dyn Source,
    stat: &Stat,
    trail: &Trail,
) -> Result<Box<dyn Iterator<Item = Unread> + Send>, FileError> {
    let file = source.open(stat.inode).await?;
    let extents = if stat.sparse { file.extents().await? } else { whole(stat) };
    let file = Arc::new(OpenFile { file, stat: stat.clone(), trail: trail.clone() });
    Ok(Box::new(Blocks::of_extents(extents).map(move |(index, blocks)| (Arc::clone(&file), index, blocks))))
}

/// The extents of a file without holes.
pub fn whole(stat: &Stat) -> Vec<Range<u64>> {
    Vec::from_iter(std::iter::once(0..stat.size))
}

impl OpenFile {
    /// The bytes of a segment's blocks.
    pub async fn read(&self, index: u64, blocks: Blocks) -> Result<Bytes, FileError> {
        read_extents(&*self.file, &blocks.extents(index, self.stat.size)).await
    }
}

/// The bytes of some extents within one segment.
pub async fn read_extents(file: &dyn SourceFile, extents: &[Range<u64>]) -> Result<Bytes, FileError> {
    let start = extents[0].start;
    let end = extents[extents.len() - 1].end;
    let span = file.read(start..end).await?;
    if extents.len() == 1 {
        return Ok(span);
    }
    let slices = extents.iter().map(|extent| &span[(extent.start - start) as usize..(extent.end - start) as usize]);
    Ok(slices.collect::<Vec<_>>().concat().into())
}
