//! Records: a volume as one flat sequence, in the order in which a restore applies it.
//!
//! ```text
//! directory:  Entry, its children by name, Leave, Xattr…       the volume is its root directory
//! file:       Entry, Segment…, Xattr…
//! other:      Entry, Xattr…
//! hard link:  Link                                             each name of an inode after its first
//! ```
//! Attributes come last, so that no child inherits an ACL and no write clears a capability. Nothing recurses, so any
//! depth of directories works.

use super::segment::Segment;
use bytes::Bytes;
use holdfast_types::limits::{FILE_BYTES_MAX, PATH_BYTES_MAX, XATTR_NAME_BYTES_MAX, XATTR_VALUE_BYTES_MAX};
use holdfast_types::{FileName, InodeId, Timestamp};
use holdfast_wire::namespace::NewNode;
use holdfast_wire::open::OpenPolicy;
use serde::{Deserialize, Serialize};
use std::collections::HashSet;

/// The most bytes of a path in a message.
const SHOWN_BYTES_MAX: usize = 512;

/// Changes whenever an inode's data or open policy does. It means nothing to a restore.
pub type Version = [u8; 12];

/// An inode under its first name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// `None` for the root.
    pub name: Option<FileName>,
    /// Its number in the snapshot.
    pub inode: InodeId,
    pub node: NewNode,
    pub mode: u16,
    pub uid: u32,
    pub gid: u32,
    /// 0 unless it is a file.
    pub size: u64,
    pub mtime: Timestamp,
    /// Whether [`Record::Link`]s may refer to it.
    pub linked: bool,
    /// Its open policy, if it has its own.
    pub open: Option<OpenPolicy>,
    pub version: Option<Version>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Record {
    Entry(Entry),
    Segment(Segment),
    /// An extended attribute or an ACL.
    Xattr {
        name: Bytes,
        value: Bytes,
    },
    Link {
        name: FileName,
        inode: InodeId,
    },
    Leave,
}

/// A path, reduced to a bounded size.
#[derive(Clone, Debug, Default)]
pub struct Trail {
    hash: u64,
    text: String,
}

impl Trail {
    pub fn join(&self, name: &FileName) -> Self {
        let hash = blake3::Hasher::new().update(&self.hash.to_le_bytes()).update(name.as_bytes()).finalize();
        let mut text = format!("{}/{}", self.text, String::from_utf8_lossy(name.as_bytes()));
        if let Some(cut) = text.len().checked_sub(SHOWN_BYTES_MAX) {
            let start = (cut..text.len()).find(|at| text.is_char_boundary(*at)).unwrap_or(text.len());
            text.replace_range(..start, "…");
        }
        Self { hash: u64::from_le_bytes(*hash.as_bytes().first_chunk().expect("a hash has 32 bytes")), text }
    }

    pub fn hash(&self) -> u64 {
        self.hash
    }

    /// The path or its end, for a message.
    pub fn show(&self) -> String {
        if self.text.is_empty() { "/".into() } else { self.text.clone() }
    }
}

/// Follows a sequence of records, and refuses one that no backup would have written.
#[derive(Default)]
pub struct Outline {
    has_root: bool,
    directories: Vec<Trail>,
    /// The path that the last record is about.
    trail: Trail,
    /// While segments may follow: the file's size, and the least index of the next.
    file: Option<(u64, u64)>,
    takes_xattrs: bool,
    linked: HashSet<InodeId>,
}

impl Outline {
    /// Takes the next record. The error says what is wrong with it.
    pub fn step(&mut self, record: &Record) -> Result<(), &'static str> {
        let file = self.file.take();
        match record {
            Record::Entry(entry) => self.enter(entry)?,
            Record::Segment(segment) => {
                let fits = |(size, next): &(u64, u64)| segment.index >= *next && segment.fits(*size);
                let (size, _) = file.filter(fits).ok_or("data lies outside its file")?;
                self.file = Some((size, segment.index + 1));
            }
            Record::Xattr { name, value } => {
                if !self.takes_xattrs || name.len() > XATTR_NAME_BYTES_MAX || value.len() > XATTR_VALUE_BYTES_MAX {
                    return Err("an attribute is misplaced or too long");
                }
            }
            Record::Link { name, inode } => {
                let parent = self.directories.last().filter(|_| self.linked.contains(inode));
                (self.trail, self.takes_xattrs) = (parent.ok_or("a hard link leads nowhere")?.join(name), false);
            }
            Record::Leave => {
                (self.trail, self.takes_xattrs) = (self.directories.pop().ok_or("a directory ends twice")?, true);
            }
        }
        Ok(())
    }

    fn enter(&mut self, entry: &Entry) -> Result<(), &'static str> {
        let is_directory = entry.node == NewNode::Directory;
        self.trail = match (&entry.name, self.directories.last()) {
            (Some(name), Some(parent)) => parent.join(name),
            (None, None) if is_directory && !self.has_root => Trail::default(),
            _ => return Err("an entry lies outside the root"),
        };
        let is_long = matches!(&entry.node, NewNode::Symlink(target) if target.len() >= PATH_BYTES_MAX);
        let size_max = if entry.node == NewNode::File { FILE_BYTES_MAX } else { 0 };
        if is_long || entry.size > size_max || entry.mode > 0o7777 || entry.mtime.nanos >= 1_000_000_000 {
            return Err("an entry's attributes are out of range");
        }
        if entry.linked && (is_directory || !self.linked.insert(entry.inode)) {
            return Err("a hard link is ambiguous");
        }
        if is_directory {
            self.directories.push(self.trail.clone());
        }
        self.file = (entry.node == NewNode::File).then_some((entry.size, 0));
        (self.has_root, self.takes_xattrs) = (true, !is_directory);
        Ok(())
    }

    /// The path that the last record is about.
    pub fn trail(&self) -> &Trail {
        &self.trail
    }

    /// Checks that the sequence may end here.
    pub fn end(&self) -> Result<(), &'static str> {
        if self.has_root && self.directories.is_empty() { Ok(()) } else { Err("it ends too early") }
    }
}
