//! The backup that a new one builds on.
//!
//! Invariant: a poor choice costs only time and space. Data is skipped by its version or its hash, never by its name.

use crate::cursor::scan;
use crate::error::Result;
use crate::format::{Backup, Id, Manifest, Origin, Outline, Record, Segment, Trail, Version};
use crate::reader::Reader;
use crate::volume::Stat;
use holdfast_types::InodeId;
use holdfast_wire::open::OpenPolicy;
use std::collections::HashMap;
use std::sync::Arc;

/// An inode of the previous backup.
pub struct Inode {
    version: Option<Version>,
    pub open: Option<OpenPolicy>,
    /// Ascending.
    pub segments: Vec<Segment>,
}

#[derive(Default)]
pub struct Previous {
    inodes: Vec<Inode>,
    /// Empty if the backup is of another family, whose numbers mean nothing here.
    by_number: HashMap<InodeId, usize>,
    by_path: HashMap<u64, usize>,
    /// The segments that are not stored as one blob, so that the index cannot find their content.
    patched: HashMap<Id, (usize, usize)>,
}

fn is_related(a: &Origin, b: &Origin) -> bool {
    (a.cluster, a.family) == (b.cluster, b.family)
}

impl Previous {
    /// The newest backup of the volume, or else of its family, or else of its name.
    pub fn choose<'a>(backups: &'a [Backup], origin: &Origin) -> Option<&'a Backup> {
        let kinship = |other: &Origin| match is_related(other, origin) {
            true => 2 + u8::from(other.source == origin.source),
            false => u8::from(other.volume == origin.volume),
        };
        backups.iter().filter(|backup| kinship(&backup.origin) > 0).max_by_key(|backup| kinship(&backup.origin))
    }

    pub async fn load(reader: &Arc<Reader>, manifest: &Manifest, origin: &Origin) -> Result<Self> {
        let (mut all, by_number) = (Self::default(), is_related(&manifest.backup.origin, origin));
        scan(reader, manifest, &mut |outline: &Outline, record: Record| all.add(outline, record, by_number)).await?;
        Ok(all)
    }

    fn add(&mut self, outline: &Outline, record: Record, by_number: bool) {
        let count = self.inodes.len();
        match record {
            Record::Entry(entry) => {
                self.by_number.extend(by_number.then_some((entry.inode, count)));
                self.by_path.insert(outline.trail().hash(), count);
                self.inodes.push(Inode { version: entry.version, open: entry.open, segments: Vec::new() });
            }
            Record::Segment(segment) => {
                let segments = &mut self.inodes[count - 1].segments;
                if !segment.is_unread() && segment.data_blobs().ne([&segment.content]) {
                    self.patched.insert(segment.content, (count - 1, segments.len()));
                }
                // Most files have one segment, and a vector would grow to four.
                segments.reserve_exact(usize::from(segments.is_empty()));
                segments.push(segment);
            }
            Record::Xattr { .. } | Record::Link { .. } | Record::Leave => {}
        }
    }

    /// The same inode, if its version proves that it has not changed.
    pub fn unchanged(&self, stat: &Stat) -> Option<&Inode> {
        let found = &self.inodes[*self.by_number.get(&stat.inode)?];
        (stat.version.is_some() && found.version == stat.version).then_some(found)
    }

    /// What a segment probably held before: in the same inode, or in a file that this one has replaced.
    pub fn base(&self, inode: InodeId, trail: &Trail, index: u64) -> Option<&Segment> {
        let found = self.by_number.get(&inode).or_else(|| self.by_path.get(&trail.hash()))?;
        let segments = &self.inodes[*found].segments;
        segments.binary_search_by_key(&index, |segment| segment.index).ok().map(|at| &segments[at])
    }

    /// A segment of several parts with this content, in any file.
    pub fn patched(&self, content: &Id) -> Option<&Segment> {
        self.patched.get(content).map(|(inode, at)| &self.inodes[*inode].segments[*at])
    }
}
