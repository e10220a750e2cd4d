//! Writes a tree of files into a sink. Names are created in order, and a task for each inode does the rest.

use crate::control::joined;
use crate::cursor::malformed;
use crate::error::{Error, FileError, Result};
use crate::format::{Blocks, Entry, Trail};
use crate::scratch::Map;
use crate::volume::Sink;
use bytes::Bytes;
use holdfast_types::{FileName, InodeId, Timestamp};
use holdfast_wire::namespace::NewNode;
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// The most inodes in flight.
const INODES: usize = 128;

/// A record with what it refers to. The first entry is the sink's root, or else is created there if it has a name.
pub enum Change {
    /// With its access time.
    Entry(Entry, Timestamp),
    Segment(u64, Blocks, Bytes),
    Xattr(Bytes, Bytes),
    Link(FileName, InodeId),
    Leave,
}

/// An inode that exists in the new volume, and is not finished.
struct Made {
    inode: InodeId,
    entry: Entry,
    atime: Timestamp,
    trail: Trail,
}

/// The content of an inode, in the order of its records.
enum Piece {
    Data(u64, Bytes),
    Xattr(Bytes, Bytes),
}

/// Applies changes in the order of records.
pub struct Builder {
    sink: Arc<dyn Sink>,
    directories: Vec<Made>,
    /// The new numbers of the inodes that have further names.
    linked: Map<8>,
    /// The task that the next segments and attributes belong to, and its file's size.
    current: Option<(mpsc::Sender<Piece>, u64)>,
    tasks: JoinSet<Result<()>>,
}

fn failed(trail: &Trail) -> impl Fn(FileError) -> Error + '_ {
    |source| Error::File { action: "write", path: trail.show(), source }
}

impl Builder {
    pub fn new(sink: Arc<dyn Sink>) -> Self {
        Self { sink, directories: Vec::new(), linked: Map::default(), current: None, tasks: JoinSet::new() }
    }

    pub async fn apply(&mut self, change: Change, trail: &Trail) -> Result<()> {
        match change {
            Change::Entry(entry, atime) => self.make(entry, atime, trail).await,
            Change::Segment(index, blocks, mut data) => {
                let extents = blocks.extents(index, self.current.as_ref().map_or(0, |(_, size)| *size));
                if extents.iter().map(|extent| extent.end - extent.start).sum::<u64>() != data.len() as u64 {
                    return Err(malformed("a segment has the wrong length"));
                }
                for extent in extents {
                    self.send(Piece::Data(extent.start, data.split_to((extent.end - extent.start) as usize))).await?;
                }
                Ok(())
            }
            Change::Xattr(name, value) => self.send(Piece::Xattr(name, value)).await,
            Change::Link(name, inode) => {
                let made = self.linked.get(&inode.0.to_le_bytes()).expect("the outline has its first name");
                self.sink.link(InodeId(made), self.parent(), name).await.map_err(failed(trail))
            }
            Change::Leave => {
                let directory = self.directories.pop().expect("the outline has an open directory");
                self.start(directory).await
            }
        }
    }

    fn parent(&self) -> InodeId {
        self.directories.last().map_or_else(|| self.sink.root(), |parent| parent.inode)
    }

    async fn make(&mut self, entry: Entry, atime: Timestamp, trail: &Trail) -> Result<()> {
        let inode = match &entry.name {
            Some(name) => self.sink.make(self.parent(), name, &entry).await.map_err(failed(trail))?,
            None => self.sink.root(),
        };
        if entry.linked {
            self.linked.insert(&entry.inode.0.to_le_bytes(), inode.0);
        }
        let made = Made { inode, entry, atime, trail: trail.clone() };
        if made.entry.node != NewNode::Directory {
            return self.start(made).await;
        }
        self.directories.push(made);
        Ok(())
    }

    async fn start(&mut self, made: Made) -> Result<()> {
        self.wait_for(INODES - 1).await?;
        let ((sender, pieces), sink) = (mpsc::channel(2), Arc::clone(&self.sink));
        self.current = Some((sender, made.entry.size));
        self.tasks.spawn(async move { complete(&*sink, &made, pieces).await.map_err(failed(&made.trail)) });
        Ok(())
    }

    async fn send(&mut self, piece: Piece) -> Result<()> {
        let (sender, _) = self.current.as_ref().expect("the outline has a current inode");
        match sender.send(piece).await {
            Ok(()) => Ok(()),
            // The task has failed, and has the cause.
            Err(_) => self.wait_for(0).await.and(Err(Error::Cancelled)),
        }
    }

    /// Ends the current inode's content, and waits until no more than `running` inodes are unfinished.
    async fn wait_for(&mut self, running: usize) -> Result<()> {
        self.current = None;
        while self.tasks.len() > running {
            joined(self.tasks.join_next().await.expect("a task is running"))??;
        }
        Ok(())
    }

    pub async fn finish(mut self) -> Result<()> {
        self.wait_for(0).await
    }
}

async fn complete(sink: &dyn Sink, made: &Made, mut pieces: mpsc::Receiver<Piece>) -> Result<(), FileError> {
    let mut piece = pieces.recv().await;
    let mut end = 0;
    while let Some(Piece::Data(offset, data)) = piece {
        end = offset + data.len() as u64;
        sink.write(made.inode, offset, data).await?;
        piece = pieces.recv().await;
    }
    if made.entry.node == NewNode::File {
        sink.close(made.inode, Some(made.entry.size).filter(|size| end < *size)).await?;
    }
    while let Some(Piece::Xattr(name, value)) = piece {
        sink.set_xattr(made.inode, name, value).await?;
        piece = pieces.recv().await;
    }
    sink.finish(made.inode, &made.entry, made.atime).await
}
