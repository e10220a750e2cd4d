//! A volume in memory, which is both a source and a sink.

use crate::format::{Entry, SEGMENT_BYTES, Stamp};
use crate::volume::{Answer, Sink, Source, SourceFile, Stat, Visitor, ready};
use bytes::Bytes;
use futures_util::FutureExt;
use holdfast_client::ClientError;
use holdfast_types::limits::BLOCK_BYTES;
use holdfast_types::prng::Prng;
use holdfast_types::{FileName, InodeId, Timestamp};
use holdfast_wire::namespace::NewNode;
use holdfast_wire::open::{OpenPolicy, OpenRule};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

pub const ROOT: InodeId = InodeId(1);
const BLOCK: usize = BLOCK_BYTES as usize;

/// What a restore must bring back of an inode.
#[derive(Clone, Debug, PartialEq)]
pub struct Node {
    pub node: NewNode,
    pub owner: (u16, u32, u32),
    pub size: u64,
    /// Whole blocks, with zeros beyond the size.
    pub blocks: BTreeMap<u64, Bytes>,
    pub atime: Timestamp,
    pub mtime: Timestamp,
    pub xattrs: BTreeMap<Bytes, Bytes>,
    pub open: Option<OpenPolicy>,
    /// Its first segment cannot be read.
    pub is_damaged: bool,
}

impl Node {
    fn new(node: NewNode) -> Self {
        Self {
            node,
            owner: (0o644, 0, 0),
            size: Default::default(),
            blocks: Default::default(),
            atime: Default::default(),
            mtime: Default::default(),
            xattrs: Default::default(),
            open: Default::default(),
            is_damaged: false,
        }
    }

    pub fn write(&mut self, mut offset: u64, mut data: &[u8]) {
        while !data.is_empty() {
            let index = offset / BLOCK_BYTES;
            let within = offset as usize % BLOCK;
            let mut block = self.blocks.get(&index).map_or_else(|| vec![0; BLOCK], |block| block.to_vec());
            let length = data.len().min(BLOCK - within);
            block[within..within + length].copy_from_slice(&data[..length]);
            self.blocks.insert(index, block.into());
            offset += length as u64;
            data = &data[length..];
        }
        self.size = self.size.max(offset);
    }

    pub fn truncate(&mut self, size: u64) {
        self.blocks.retain(|index, _| index * BLOCK_BYTES < size);
        if self.blocks.contains_key(&(size / BLOCK_BYTES)) {
            self.write(size, &[0; BLOCK][size as usize % BLOCK..]);
        }
        self.size = size;
    }
}

#[derive(Clone)]
pub struct Volume {
    /// Each with the number of its changes.
    nodes: BTreeMap<InodeId, (Arc<Node>, u64)>,
    names: BTreeMap<InodeId, BTreeMap<FileName, InodeId>>,
    links: BTreeMap<InodeId, u32>,
}

pub fn name(text: &str) -> FileName {
    FileName::new(text.as_bytes()).unwrap()
}

/// Bytes that do not compress, at the speed of an optimized crate.
pub fn noise(seed: u64, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut bytes);
    bytes
}

impl Volume {
    pub fn new() -> Self {
        let nodes = BTreeMap::from([(ROOT, (Arc::new(Node::new(NewNode::Directory)), 0))]);
        Self { nodes, names: BTreeMap::new(), links: BTreeMap::new() }
    }

    pub fn add(&mut self, parent: InodeId, name: FileName, node: NewNode) -> InodeId {
        let inode = InodeId(self.nodes.len() as u64 + 1);
        self.nodes.insert(inode, (Arc::new(Node::new(node)), 0));
        self.add_name(parent, name, inode);
        inode
    }

    pub fn add_name(&mut self, parent: InodeId, name: FileName, inode: InodeId) {
        *self.links.entry(inode).or_default() += 1;
        if let Some(replaced) = self.names.entry(parent).or_default().insert(name, inode) {
            *self.links.entry(replaced).or_default() -= 1;
        }
    }

    pub fn remove_name(&mut self, parent: InodeId, name: &FileName) -> InodeId {
        let inode = self.names.get_mut(&parent).unwrap().remove(name).unwrap();
        *self.links.get_mut(&inode).unwrap() -= 1;
        inode
    }

    pub fn child(&self, parent: InodeId, name: &FileName) -> Option<InodeId> {
        self.names.get(&parent)?.get(name).copied()
    }

    /// Whether an inode is `top`, or lies below it.
    pub fn is_below(&self, inode: InodeId, top: InodeId) -> bool {
        inode == top
            || self.names.get(&top).is_some_and(|names| names.values().any(|child| self.is_below(inode, *child)))
    }

    pub fn is_linkable(&self, inode: InodeId) -> bool {
        self.nodes[&inode].0.node != NewNode::Directory && self.links[&inode] > 0
    }

    /// One random change of names, or removal of attributes.
    pub fn rearrange(&mut self, prng: &mut Prng) {
        let mut all = self.paths();
        let (path, inode) = prng.pick(&all).clone();
        all.retain(|(_, other)| self.nodes[other].0.node == NewNode::Directory);
        let parent = prng.pick(&all).1;
        let new = FileName::new(&[0xff, b'a' + prng.below(12) as u8]).unwrap();
        let old = path.split_last().map(|(name, above)| (all.iter().find(|(path, _)| path == above).unwrap().1, name));
        match (prng.below(10), old) {
            (0 | 1, _) | (_, None) => _ = self.add(parent, new, NewNode::Directory),
            (2, Some((from, name))) => _ = self.remove_name(from, name),
            (3, _) => (self.change(inode).xattrs, self.touch(inode).open) = Default::default(),
            (4, _) => self.change(parent).open = Some(OpenPolicy { rule: OpenRule::SingleWriter, wait: 1 }),
            (5, _) if self.is_linkable(inode) => self.add_name(parent, new, inode),
            (_, Some(_)) if self.is_below(parent, inode) => {}
            (_, Some((from, name))) => {
                self.remove_name(from, name);
                // What had the new name gets the old one.
                let displaced = self.child(parent, &new).filter(|other| !self.is_below(from, *other));
                self.add_name(parent, new, inode);
                if let Some(other) = displaced {
                    self.add_name(from, name.clone(), other);
                }
            }
        }
    }

    pub fn file(&mut self, text: &str, data: &[u8]) -> InodeId {
        let inode = self.add(ROOT, name(text), NewNode::File);
        self.change(inode).write(0, data);
        inode
    }

    pub fn change(&mut self, inode: InodeId) -> &mut Node {
        self.nodes.get_mut(&inode).unwrap().1 += 1;
        self.touch(inode)
    }

    /// For a change that leaves the version alone.
    pub fn touch(&mut self, inode: InodeId) -> &mut Node {
        Arc::make_mut(&mut self.nodes.get_mut(&inode).unwrap().0)
    }

    /// One random change of any kind.
    pub fn mutate(&mut self, prng: &mut Prng) {
        let mut any = |wanted: NewNode| {
            let all: Vec<_> =
                self.nodes.iter().filter(|(_, (node, _))| node.node == wanted).map(|(id, _)| *id).collect();
            (!all.is_empty()).then(|| *prng.pick(&all))
        };
        let parent = any(NewNode::Directory).unwrap();
        let file = any(NewNode::File);
        let new = FileName::new(&[0xff, b'a' + prng.below(12) as u8]).unwrap();
        let offset = *prng.pick(&[0, 0, (1 << 20) - 30_000, 1 << 40]) + prng.below(60_000);
        let time = Timestamp::from_nanos(i128::from(prng.next_u64() as i64));
        let inode = InodeId(prng.between(1, self.nodes.len() as u64));
        match (prng.below(20), file) {
            (0, _) | (_, None) => _ = self.add(parent, new, NewNode::File),
            (1, _) => {
                let nodes = [NewNode::Directory, NewNode::Fifo, NewNode::CharDevice(7), NewNode::Symlink("a/b".into())];
                self.add(parent, new, prng.pick(&nodes).clone());
            }
            (2, Some(file)) => self.add_name(parent, new, file),
            (3, Some(file)) => self.change(file).truncate(offset),
            (4, Some(file)) => _ = self.change(file).blocks.remove(&(offset / BLOCK_BYTES)),
            (5, Some(file)) => self.change(file).open = Some(OpenPolicy { rule: OpenRule::Exclusive, wait: 3 }),
            (6, _) => _ = self.change(inode).xattrs.insert(noise(offset % 3, 9).into(), noise(offset, 99).into()),
            (7, _) => (self.change(inode).owner, self.touch(inode).mtime) = ((0o6750, 5, offset as u32), time),
            (8, _) => self.touch(inode).atime = time,
            (9, Some(file)) => self.change(file).write(offset, &[0; 9000]),
            (_, Some(file)) => {
                let length = *prng.pick(&[1, 4096, 8192, 70_000]);
                self.change(file).write(offset, &noise(prng.next_u64(), length));
            }
        }
    }

    /// Each name in a fixed order, with its depth, the position of its inode's first name, and its inode.
    pub fn contents(&self) -> Vec<(usize, Option<FileName>, usize, Arc<Node>)> {
        self.contents_of(ROOT)
    }

    pub fn contents_of(&self, top: InodeId) -> Vec<(usize, Option<FileName>, usize, Arc<Node>)> {
        let mut all = Vec::new();
        let mut first = BTreeMap::new();
        let mut open = vec![(0, None, top)];
        while let Some((depth, name, inode)) = open.pop() {
            let position = *first.entry(inode).or_insert(all.len());
            all.push((depth, name, position, Arc::clone(&self.nodes[&inode].0)));
            let children = self.names.get(&inode).into_iter().flatten();
            open.extend(children.map(|(name, child)| (depth + 1, Some(name.clone()), *child)));
        }
        all
    }

    /// The path of each name, and of the root.
    pub fn paths(&self) -> Vec<(Vec<FileName>, InodeId)> {
        let mut all = Vec::new();
        let mut open = vec![(Vec::new(), ROOT)];
        while let Some((path, inode)) = open.pop() {
            let children = self.names.get(&inode).into_iter().flatten();
            open.extend(children.map(|(name, child)| ([&path[..], std::slice::from_ref(name)].concat(), *child)));
            all.push((path, inode));
        }
        all
    }

    fn stat(&self, inode: InodeId) -> Stat {
        let (node, changes) = &self.nodes[&inode];
        let kind = node.node.kind();
        let rdev = node.node.rdev();
        let (mode, uid, gid) = node.owner;
        Stat {
            inode,
            kind,
            mode,
            uid,
            gid,
            rdev,
            links: self.links.get(&inode).copied().unwrap_or(2),
            size: node.size,
            atime: node.atime,
            mtime: node.mtime,
            sparse: (node.blocks.len() as u64) < node.size.div_ceil(BLOCK_BYTES),
            xattrs: !node.xattrs.is_empty(),
            version: noise(inode.0 << 32 | changes, 12).try_into().ok(),
            generation: 0,
            truncations: 0,
        }
    }
}

impl Source for Volume {
    fn root(&self) -> Stat {
        self.stat(ROOT)
    }

    fn list<'a>(&'a self, directory: InodeId, found: Visitor<'a>) -> Answer<'a, ()> {
        let entries = self.names.get(&directory).into_iter().flatten().rev();
        for (name, inode) in entries {
            found(name.clone(), self.stat(*inode));
        }
        ready(())
    }

    fn read_link(&self, inode: InodeId) -> Answer<'_, Bytes> {
        let NewNode::Symlink(target) = &self.nodes[&inode].0.node else { panic!("not a link") };
        ready(target.clone())
    }

    fn xattrs(&self, inode: InodeId) -> Answer<'_, Vec<(Bytes, Bytes)>> {
        ready(self.nodes[&inode].0.xattrs.clone().into_iter().collect())
    }

    fn policy(&self, inode: InodeId) -> Answer<'_, Option<OpenPolicy>> {
        ready(self.nodes[&inode].0.open)
    }

    fn open(&self, inode: InodeId) -> Answer<'_, Arc<dyn SourceFile>> {
        ready(Arc::clone(&self.nodes[&inode].0) as Arc<dyn SourceFile>)
    }

    fn stamp(&self, file: &Stat, index: u64) -> Option<Stamp> {
        let mut hasher = blake3::Hasher::new();
        let blocks = SEGMENT_BYTES / BLOCK_BYTES;
        hasher.update(
            [file.inode.0, index, file.size.min((index + 1) * SEGMENT_BYTES)].map(u64::to_le_bytes).as_flattened(),
        );
        for (block, data) in self.nodes[&file.inode].0.blocks.range(index * blocks..(index + 1) * blocks) {
            hasher.update(&block.to_le_bytes()).update(data);
        }
        Some(Stamp::new(hasher.finalize()))
    }
}

impl SourceFile for Node {
    fn extents(&self) -> Answer<'_, Vec<Range<u64>>> {
        ready(self.blocks.keys().map(|index| index * BLOCK_BYTES..((index + 1) * BLOCK_BYTES).min(self.size)).collect())
    }

    fn read(&self, range: Range<u64>) -> Answer<'_, Bytes> {
        if self.is_damaged && range.start < 1 << 20 {
            return std::future::ready(Err(ClientError::Damaged.into())).boxed();
        }
        let indexes = range.start / BLOCK_BYTES..range.end.div_ceil(BLOCK_BYTES);
        let blocks: Vec<&[u8]> = indexes.map(|index| self.blocks.get(&index).map_or(&[0; BLOCK][..], |b| b)).collect();
        ready(Bytes::from(blocks.concat()).slice(..(range.end - range.start) as usize))
    }
}

impl Sink for Mutex<Volume> {
    fn root(&self) -> InodeId {
        ROOT
    }

    fn make<'a>(&'a self, parent: InodeId, name: &'a FileName, entry: &'a Entry) -> Answer<'a, InodeId> {
        ready(self.lock().add(parent, name.clone(), entry.node.clone()))
    }

    fn write(&self, inode: InodeId, offset: u64, data: Bytes) -> Answer<'_, ()> {
        self.lock().change(inode).write(offset, &data);
        ready(())
    }

    fn close(&self, inode: InodeId, extend_to: Option<u64>) -> Answer<'_, ()> {
        if let Some(size) = extend_to {
            self.lock().change(inode).size = size;
        }
        ready(())
    }

    fn set_xattr(&self, inode: InodeId, name: Bytes, value: Bytes) -> Answer<'_, ()> {
        self.lock().change(inode).xattrs.insert(name, value);
        ready(())
    }

    fn finish<'a>(&'a self, inode: InodeId, entry: &'a Entry, atime: Timestamp) -> Answer<'a, ()> {
        let mut volume = self.lock();
        let node = volume.change(inode);
        node.owner = (entry.mode, entry.uid, entry.gid);
        node.atime = atime;
        node.mtime = entry.mtime;
        node.open = entry.open;
        ready(())
    }

    fn link(&self, inode: InodeId, parent: InodeId, name: FileName) -> Answer<'_, ()> {
        self.lock().add_name(parent, name, inode);
        ready(())
    }
}
