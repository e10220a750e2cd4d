//! A workload in which each client stays in directories that it has made, so that it gets write leases. Now and then
//! it visits another client's inodes, which recalls them.

use holdfast_client_core::{Call, Reply};
use holdfast_types::prng::Prng;
use holdfast_types::{FileName, InodeId};
use holdfast_wire::namespace::{FileKind, NewNode};

/// Inodes of each kind that a client goes on using. Few, so that its calls meet.
const KEPT_MAX: usize = 3;

/// A client's own inodes.
#[derive(Debug, Default)]
pub(super) struct Home {
    directories: Vec<InodeId>,
    files: Vec<InodeId>,
}

impl Home {
    /// The call that makes a new home, if it is time to move.
    pub(super) fn draw_move(&mut self, prng: &mut Prng, number: u64) -> Option<Call> {
        if !self.directories.is_empty() && !prng.chance(1, 300) {
            return None;
        }
        *self = Self::default();
        let name = FileName::new(format!("home{number}").as_bytes()).ok()?;
        let (parent, node) = (InodeId::ROOT, NewNode::Directory);
        Some(Call::Create { parent, name, node, mode: 0o755, umask: 0, uid: 0, gid: 0, exclusive: true, open: None })
    }

    /// One of its directories, preferably the first.
    pub(super) fn directory(&self, prng: &mut Prng) -> Option<InodeId> {
        let first = self.directories.first()?;
        Some(if prng.chance(2, 3) { *first } else { *prng.pick(&self.directories) })
    }

    pub(super) fn file(&self, prng: &mut Prng) -> Option<InodeId> {
        (!self.files.is_empty()).then(|| *prng.pick(&self.files))
    }

    /// What a visitor gets to know.
    pub(super) fn show(&self, prng: &mut Prng) -> Self {
        Self { directories: self.directory(prng).into_iter().collect(), files: self.file(prng).into_iter().collect() }
    }

    /// Takes up what a call has created at home, or as the home.
    pub(super) fn learn(&mut self, call: &Call, reply: &Reply) {
        let (Call::Create { parent, name, .. }, Reply::Created { attributes, new: true, .. }) = (call, reply) else {
            return;
        };
        let known = match attributes.kind {
            _ if !self.directories.contains(parent) && !name.as_bytes().starts_with(b"home") => return,
            FileKind::Directory => &mut self.directories,
            FileKind::File => &mut self.files,
            _ => return,
        };
        if known.len() == KEPT_MAX {
            known.remove(1);
        }
        known.push(attributes.inode);
    }

    pub(super) fn forget(&mut self, inode: InodeId) {
        self.directories.retain(|known| *known != inode);
        self.files.retain(|known| *known != inode);
    }
}
