//! The backup that a new one builds on.
//!
//! Invariant: a poor choice costs only time and space. Data is skipped by its version, its stamp or its hash, never by its name.

use crate::cursor::{Cursor, scan};
use crate::error::Result;
use crate::format::{Backup, Id, Manifest, Origin, Record, SEGMENT_BYTES, Segment, Stamp, Trail, Version};
use crate::outline::Outline;
use crate::reader::Reader;
use crate::scratch::{Log, Map};
use crate::volume::Stat;
use holdfast_types::InodeId;
use holdfast_wire::open::OpenPolicy;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// An inode of the previous backup.
#[derive(Clone, Copy)]
pub struct Inode {
    pub open: Option<OpenPolicy>,
    /// The position of its first segment's row.
    segments: u64,
}

/// An inode's row is followed by those of its segments.
#[derive(Serialize, Deserialize)]
enum Row {
    Inode(Option<Version>, Option<OpenPolicy>),
    Segment(Segment),
}

/// The maps hold positions in `rows`.
#[derive(Default)]
pub struct Previous {
    rows: Log<Row>,
    /// Empty if the backup is of another family, whose numbers mean nothing here.
    by_number: Map<8>,
    by_path: Map<8>,
    /// The segments other than an inode's first, by the position of the inode and their index.
    by_index: Map<16>,
    /// The segments that are not stored as one blob, so that the index cannot find their content.
    patched: Map<32>,
    /// A set.
    stamps: Map<16>,
}

fn is_related(a: &Origin, b: &Origin) -> bool {
    (a.cluster, a.family) == (b.cluster, b.family)
}

fn pair(high: u64, low: u64) -> [u8; 16] {
    (u128::from(high) << 64 | u128::from(low)).to_le_bytes()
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
        let all = Self::default();
        let by_number = is_related(&manifest.backup.origin, origin);
        let mut inode = 0;
        let mut is_first = true;
        let mut has_large_file = false;
        let mut add = |outline: &Outline, record: Record| match record {
            Record::Entry(entry) => {
                inode = all.rows.push(&Row::Inode(entry.version, entry.open));
                is_first = true;
                has_large_file |= entry.size > SEGMENT_BYTES;
                if by_number {
                    all.by_number.insert(&entry.inode.0.to_le_bytes(), inode);
                }
                all.by_path.insert(&outline.trail().hash().to_le_bytes(), inode);
            }
            Record::Segment(segment) => {
                if !segment.is_unread() && segment.data_blobs().ne([&segment.content]) {
                    all.patched.insert(&segment.content.0, all.rows.end());
                }
                if !std::mem::take(&mut is_first) {
                    all.by_index.insert(&pair(inode, segment.index), all.rows.end());
                }
                all.rows.push(&Row::Segment(segment));
            }
            Record::Xattr { .. } | Record::Link { .. } | Record::Leave => {}
        };
        scan(reader, manifest, &mut add).await?;
        if by_number && has_large_file {
            all.load_stamps(reader, manifest).await?;
        }
        Ok(all)
    }

    async fn load_stamps(&self, reader: &Arc<Reader>, manifest: &Manifest) -> Result<()> {
        let mut values = Cursor::open(reader, manifest.atimes).await?;
        let mut count = 0;
        while let Some(value) = values.next::<Stamp>().await? {
            count += 1;
            if count > manifest.backup.inodes {
                self.stamps.insert(&value.to_bytes(), 0);
            }
        }
        Ok(())
    }

    fn segment(&self, at: &mut u64) -> Option<Segment> {
        match self.rows.next(at)? {
            Row::Segment(segment) => Some(segment),
            Row::Inode(..) => None,
        }
    }

    /// The same inode, if its version proves that it has not changed.
    pub fn unchanged(&self, stat: &Stat) -> Option<Inode> {
        let mut at = self.by_number.get(&stat.inode.0.to_le_bytes())?;
        let Row::Inode(version, open) = self.rows.next(&mut at)? else { return None };
        (version.is_some() && version == stat.version).then_some(Inode { open, segments: at })
    }

    /// The same segment, if its stamp proves that it has not changed.
    pub fn unchanged_segment(&self, inode: InodeId, index: u64, stamp: Stamp) -> Option<Segment> {
        self.stamps.get(&stamp.to_bytes())?;
        self.segment_of(self.by_number.get(&inode.0.to_le_bytes())?, index)
    }

    /// An inode's segments, ascending.
    pub fn segments(self: &Arc<Self>, inode: Inode) -> impl Iterator<Item = Segment> + use<> {
        let previous = Arc::clone(self);
        let mut at = inode.segments;
        std::iter::from_fn(move || previous.segment(&mut at)).fuse()
    }

    /// What a segment probably held before: in the same inode, or in a file that this one has replaced.
    pub fn base(&self, inode: InodeId, trail: &Trail, index: u64) -> Option<Segment> {
        let by_path = || self.by_path.get(&trail.hash().to_le_bytes());
        self.segment_of(self.by_number.get(&inode.0.to_le_bytes()).or_else(by_path)?, index)
    }

    fn segment_of(&self, mut inode: u64, index: u64) -> Option<Segment> {
        if let Some(mut at) = self.by_index.get(&pair(inode, index)) {
            return self.segment(&mut at);
        }
        self.rows.next(&mut inode)?;
        self.segment(&mut inode).filter(|first| first.index == index)
    }

    /// A segment of several parts with this content, in any file.
    pub fn patched(&self, content: &Id) -> Option<Segment> {
        self.segment(&mut self.patched.get(&content.0)?)
    }
}
