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
use holdfast_types::{FileName, InodeId, Timestamp};
use holdfast_wire::namespace::NewNode;
use holdfast_wire::open::OpenPolicy;
use serde::{Deserialize, Serialize};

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
