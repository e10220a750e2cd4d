//! A full copy of a volume or snapshot: what a mount has read, or what it should read.

use crate::blocks::{REGION, SLOT_BYTES, offset_of};
use crate::names::{Look, Names};
use bytes::Bytes;
use holdfast_types::{FileName, InodeId};
use holdfast_wire::namespace::FileKind;
use std::collections::BTreeMap;
use std::ops::Range;

/// The inodes that have a name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Image(pub(crate) BTreeMap<InodeId, Node>);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Node {
    pub(crate) facts: Facts,
    /// The bytes within [`windows`].
    pub(crate) data: [Vec<u8>; 2],
}

/// What the metadata service knows of an inode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Facts {
    pub(crate) look: Look,
    /// 0 unless it is a file.
    pub(crate) size: u64,
    pub(crate) entries: BTreeMap<FileName, InodeId>,
    pub(crate) target: Bytes,
    pub(crate) xattrs: BTreeMap<Bytes, Bytes>,
}

/// The parts of a file of this size that any workload writes to.
pub(crate) fn windows(size: u64) -> [Range<u64>; 2] {
    [0..size.min(REGION * SLOT_BYTES), offset_of(REGION)..size.max(offset_of(REGION))]
}

impl Node {
    /// An inode without contents.
    pub(crate) fn new(look: Look) -> Self {
        let (entries, target, xattrs) = Default::default();
        Self { facts: Facts { look, size: 0, entries, target, xattrs }, data: Default::default() }
    }

    pub(crate) fn set_size(&mut self, size: u64) {
        self.facts.size = size;
        for (data, window) in self.data.iter_mut().zip(windows(size)) {
            data.resize((window.end - window.start) as usize, 0);
        }
    }

    /// The bytes of a range that starts in a window, as far as the file reaches.
    pub(crate) fn bytes(&self, offset: u64, length: u64) -> &[u8] {
        let (window, start) = locate(offset);
        let rest = self.data[window].get(start..).unwrap_or_default();
        &rest[..rest.len().min(length as usize)]
    }

    /// Takes the bytes of a range from another image of the file, as far as both have them.
    pub(crate) fn fill_in(&mut self, other: &Self, range: &Range<u64>) {
        for ((data, others), window) in self.data.iter_mut().zip(&other.data).zip(windows(self.facts.size)) {
            let within = |offset: u64| (offset.clamp(window.start, window.end) - window.start) as usize;
            let (start, end) = (within(range.start), within(range.end));
            data.resize(within(window.end), 0);
            data[start..end].iter_mut().zip(others.iter().skip(start)).for_each(|(own, other)| *own = *other);
        }
    }

    pub(crate) fn write(&mut self, offset: u64, bytes: &[u8]) {
        if !bytes.is_empty() {
            self.set_size(self.facts.size.max(offset + bytes.len() as u64));
            let (window, start) = locate(offset);
            self.data[window][start..start + bytes.len()].copy_from_slice(bytes);
        }
    }
}

fn locate(offset: u64) -> (usize, usize) {
    offset.checked_sub(offset_of(REGION)).map_or((0, offset as usize), |start| (1, start as usize))
}

impl Image {
    /// The model's namespace, without any data.
    pub(crate) fn of(names: &Names) -> Self {
        let (mut image, mut left) = (Self::default(), vec![InodeId::ROOT]);
        while let Some((id, inode)) = left.pop().and_then(|id| Some((id, names.inodes.get(&id)?))) {
            let facts = Facts {
                look: Look::of(inode),
                size: if inode.kind == FileKind::File { inode.size } else { 0 },
                entries: inode.entries.iter().map(|(name, (to, _))| (name.clone(), *to)).collect(),
                target: inode.target.clone(),
                xattrs: inode.xattrs.clone(),
            };
            left.extend(facts.entries.values());
            image.0.insert(id, Node { facts, data: Default::default() });
        }
        image
    }

    pub(crate) fn files(&self) -> impl Iterator<Item = (InodeId, &Node)> {
        self.0.iter().filter(|(_, node)| node.facts.look.kind == FileKind::File).map(|(inode, node)| (*inode, node))
    }

    pub(crate) fn node(&mut self, inode: InodeId) -> &mut Node {
        self.0.get_mut(&inode).expect("an inode of this image")
    }

    /// Compares all but the data.
    pub(crate) fn check_facts(&self, expected: &Self) -> Result<(), String> {
        for inode in self.0.keys().chain(expected.0.keys()) {
            let [found, expected] = [self, expected].map(|image| image.0.get(inode).map(|node| &node.facts));
            if found != expected {
                return Err(format!("{inode} is {found:?}, not {expected:?}"));
            }
        }
        Ok(())
    }

    pub(crate) fn check(&self, expected: &Self) -> Result<(), String> {
        self.check_facts(expected)?;
        for (inode, node) in self.files() {
            let mut pairs = node.data.iter().zip(&expected.0[&inode].data).zip(windows(node.facts.size));
            if let Some(((found, expected), window)) = pairs.find(|((found, expected), _)| found != expected) {
                let at = found.iter().zip(expected).take_while(|(one, other)| one == other).count() / 8 * 8;
                let [found, expected] = [found, expected].map(|data| data.get(at..at + 8));
                return Err(format!("{inode} has {found:x?} at {}, not {expected:x?}", window.start + at as u64));
            }
        }
        Ok(())
    }
}
