//! What was written here and had not reached the cluster when the session ended: nobody takes it any more, and whoever wrote it may want it.

use crate::core::ClientCore;
use crate::file::File;
use crate::memory::{Change, Key, Kind, Memory, Value};
use crate::names::Names;
use crate::notes::{FileNote, Origin, OverNote, SessionNote};
use bytes::Bytes;
use holdfast_types::{InodeId, SessionId};
use holdfast_wire::namespace::Mutation;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// What a file has lost.
#[derive(Clone, PartialEq, Eq)]
pub struct LostFile {
    /// Which file.
    pub inode: InodeId,
    /// Its path from the volume's root, without a leading `/`, as it was last known here. None: it has no name, or none was kept.
    pub path: Option<Bytes>,
    /// Its size in bytes as callers saw it.
    pub size: u64,
    /// The size that all others see, as far as is known here. What lies beyond is lost, even what storage had already taken.
    pub published: u64,
    /// Bytes with their offsets, in the order in which they were written: of two at one place the later one counts.
    pub pieces: Vec<(u64, Bytes)>,
}

/// The same on record; its pieces are the record's data.
#[derive(Serialize, Deserialize)]
struct LostNote {
    path: Option<Bytes>,
    size: u64,
    published: u64,
    /// Where each piece begins.
    at: Vec<u64>,
}

impl LostFile {
    /// Bytes in all its pieces.
    pub fn bytes(&self) -> u64 {
        self.pieces.iter().map(|(_, piece)| piece.len() as u64).sum()
    }

    pub(crate) fn note(&self) -> Change {
        let at = self.pieces.iter().map(|(at, _)| *at).collect();
        let note = LostNote { path: self.path.clone(), size: self.size, published: self.published, at };
        let data = self.pieces.iter().map(|(_, piece)| piece.clone()).collect();
        Change::Put(Key(Kind::Lost, self.inode.0, 0), Value::of(&note, data))
    }

    fn of_note(inode: InodeId, value: &Value) -> Option<Self> {
        let LostNote { path, size, published, at } = value.read().ok()?;
        Some(Self { inode, path, size, published, pieces: at.into_iter().zip(value.data.iter().cloned()).collect() })
    }

    /// Of a file that nobody will go on with.
    fn of_file(inode: InodeId, value: &Value, memory: &Memory) -> Option<Self> {
        let file = value.read::<FileNote>().ok().filter(|note| !note.state.gone)?;
        let pieces = memory.all_of(Kind::Bytes, inode.0);
        let pieces: Vec<(u64, Bytes)> =
            pieces.flat_map(|(key, value)| value.data.iter().map(|piece| (key.2, piece.clone()))).collect();
        let published = file.state.size_found();
        let ends = pieces.iter().map(|(at, piece)| at + piece.len() as u64);
        let size = ends.fold(published.max(file.state.unpublished_end), u64::max);
        let hidden = file.state.unpublished_end > published;
        (hidden || !pieces.is_empty()).then_some(Self { inode, path: None, size, published, pieces })
    }
}

impl Memory {
    /// What is lost if nobody goes on from here: what had not reached the cluster when the session ended, or has not now.
    pub fn lost(&self) -> Vec<LostFile> {
        let left = self.of(Kind::File).filter_map(|(key, value)| LostFile::of_file(InodeId(key.1), value, self));
        self.unquarantined().into_iter().chain(left).collect()
    }

    /// What ended sessions have lost, as far as it is not quarantined yet.
    pub(crate) fn unquarantined(&self) -> Vec<LostFile> {
        self.of(Kind::Lost).filter_map(|(key, value)| LostFile::of_note(InodeId(key.1), value)).collect()
    }

    /// Whether the session is over.
    pub(crate) fn is_over(&self) -> bool {
        self.get(Key(Kind::Over, 0, 0)).is_some()
    }

    /// Changes of names and attributes that callers were told are made, and that the service may not have made.
    pub fn changes_lost(&self) -> usize {
        let sent = self.of(Kind::Mutation).filter_map(|(_, value)| value.read::<(Option<Origin>, Mutation)>().ok());
        let of_one = |(_, mutation)| if let Mutation::Early { changes, .. } = mutation { changes.len() } else { 0 };
        self.of(Kind::Early).count() + sent.map(of_one).sum::<usize>()
    }

    /// The session, if there was one.
    pub fn session(&self) -> Option<SessionId> {
        let over = || self.get(Key(Kind::Over, 0, 0))?.read::<OverNote>().ok().map(|note| note.session);
        let lives = self.get(Key(Kind::Session, 0, 0)).and_then(|value| value.read::<SessionNote>().ok());
        lives.map(|note| note.id).or_else(over)
    }
}

impl fmt::Debug for LostFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ranges: Vec<_> = self.pieces.iter().map(|(at, piece)| *at..*at + piece.len() as u64).collect();
        write!(f, "{} {:?}: {:?} of {} bytes, {} published", self.inode, self.path, ranges, self.size, self.published)
    }
}

impl File {
    fn lost(&mut self, all_written: bool) -> Option<LostFile> {
        if self.gone || (self.unsafe_bytes() == 0 && !(all_written && self.writers > 0)) {
            return None;
        }
        let mut pieces = Vec::new();
        for (start, sending) in &self.sending {
            let mut at = *start;
            for piece in &sending.pieces {
                pieces.push((at, piece.clone()));
                at += piece.len() as u64;
            }
        }
        self.dirty.overlay(0, u64::MAX, |at, piece| pieces.push((at, piece)));
        Some(LostFile { inode: self.inode, path: None, size: self.size(), published: self.size_found(), pieces })
    }
}

impl ClientCore {
    /// Of every file what would be lost now, by inode. `all_written`: also of those that are open for writing and lose nothing here.
    pub(crate) fn lost_files(&mut self, all_written: bool) -> Vec<LostFile> {
        let mut lost: Vec<LostFile> = self.files.values_mut().filter_map(|file| file.lost(all_written)).collect();
        let paths = paths(&self.names, &lost.iter().map(|file| file.inode).collect());
        for file in &mut lost {
            file.path = paths.get(&file.inode).cloned();
        }
        lost
    }
}

/// Paths of those inodes of which all names up to the root are known.
fn paths(names: &Names, wanted: &BTreeSet<InodeId>) -> BTreeMap<InodeId, Bytes> {
    if wanted.is_empty() {
        return BTreeMap::new();
    }
    let above: BTreeMap<InodeId, (InodeId, &[u8])> =
        names.entries().map(|(parent, name, inode)| (inode, (parent, name.as_bytes()))).collect();
    let path = |inode: InodeId| {
        let mut parts: Vec<&[u8]> = Vec::new();
        let mut at = inode;
        while at != InodeId::ROOT {
            let (parent, name) = above.get(&at)?;
            // Names of different moments may form a circle.
            if parts.len() >= above.len() {
                return None;
            }
            parts.push(*name);
            at = *parent;
        }
        parts.reverse();
        Some(Bytes::from(parts.join(&b'/')))
    };
    wanted.iter().filter_map(|inode| Some((*inode, path(*inode)?))).collect()
}
