//! Checks the order and the bounds of a backup's records, and knows the path of each.

use crate::format::{Entry, Record, Trail};
use crate::scratch::Inodes;
use holdfast_types::limits::{FILE_BYTES_MAX, PATH_BYTES_MAX, XATTR_NAME_BYTES_MAX, XATTR_VALUE_BYTES_MAX};
use holdfast_wire::namespace::NewNode;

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
    linked: Inodes,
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
                let parent = self.directories.last().filter(|_| self.linked.contains(*inode));
                self.trail = parent.ok_or("a hard link leads nowhere")?.join(name);
                self.takes_xattrs = false;
            }
            Record::Leave => {
                self.trail = self.directories.pop().ok_or("a directory ends twice")?;
                self.takes_xattrs = true;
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
        self.has_root = true;
        self.takes_xattrs = !is_directory;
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
