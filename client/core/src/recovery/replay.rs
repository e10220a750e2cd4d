//! The acknowledged changes of an ended session, which the mount commits under its next one if the leader agrees.
//!
//! The bytes themselves are in the attempt's lost files, so that the shell quarantines them if there is no replay.

use crate::call::{CallId, Reopened};
use crate::recovery_journal::{Key, Kind};
use holdfast_types::{InodeId, Sequence, SessionId};
use holdfast_wire::async_ops::AsyncOp;
use holdfast_wire::footprint::Footprint;
use holdfast_wire::namespace::Mutation;
use holdfast_wire::replay::{Regain, Regained};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The record of a [`super::Held`] and its [`Replay`]. No call is marked to report a loss yet, so a worker of release
/// 0.2.0 must not resume from it. It does not read this key, and sees a session that is over.
pub(crate) const REPLAY: Key = Key(Kind::Session, 20, 0);

/// An append that has its place in a file, and whose caller waits, as with `O_SYNC`.
#[derive(Clone, Copy)]
pub(crate) struct PlacedAppend {
    pub id: CallId,
    pub inode: InodeId,
    pub offset: u64,
    pub length: u32,
}

/// The asynchronous directory operations that were sent and not answered.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct SentBatch {
    pub sequence: Option<Sequence>,
    pub changes: Vec<AsyncOp>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Replay {
    /// The session that made the changes.
    pub origin: SessionId,
    pub sent: SentBatch,
    /// The operations that come after those.
    pub queued: Vec<AsyncOp>,
    /// The inodes that those operations change, and the files with buffered data, sizes or times.
    pub inodes: BTreeSet<InodeId>,
    /// The files whose writes were buffered if `origin` had the volume lease, and written through otherwise.
    pub if_volume_held: BTreeSet<InodeId>,
    /// The files that have lost bytes if there is no replay.
    pub written: BTreeSet<InodeId>,
}

impl Replay {
    /// The request for the write leases.
    pub fn request(&self, footprint: Option<&Footprint>) -> Mutation {
        let mut entries = BTreeSet::new();
        let mut written = self.written.clone();
        for change in self.sent.changes.iter().chain(&self.queued) {
            match &change.mutation {
                Mutation::Unlink { parent, name, .. } | Mutation::RemoveDirectory { parent, name } => {
                    entries.insert((*parent, name.clone()));
                }
                Mutation::Rename { from_parent, from_name, to_parent, to_name, .. } => {
                    entries.extend([(*from_parent, from_name.clone()), (*to_parent, to_name.clone())]);
                }
                Mutation::SetAttributes { inode, set } if set.size.is_some() => _ = written.insert(*inode),
                _ => {}
            }
        }
        let regain = Box::new(Regain {
            origin: self.origin,
            batch: self.sent.sequence,
            inodes: self.inodes.iter().copied().collect(),
            if_volume_held: self.if_volume_held.iter().copied().collect(),
            entries: entries.into_iter().collect(),
            written: written.into_iter().collect(),
        });
        match footprint.filter(|footprint| footprint.shared().next().is_some()) {
            Some(footprint) => Mutation::RegainShared(regain, Box::new(footprint.clone())),
            None => Mutation::Regain(regain),
        }
    }

    /// Whether the new session holds the write lease of an inode, or will inherit it.
    pub fn covers(&self, inode: InodeId, regained: Regained) -> bool {
        self.inodes.contains(&inode) || (regained.held_volume && self.if_volume_held.contains(&inode))
    }

    /// The files whose bytes are dropped nonetheless: those that were written through, and the open ones that are `gone`
    /// because the leader has not kept a file without a name.
    pub fn exceptions(&self, regained: Regained, gone: &BTreeSet<InodeId>, handles: &[Reopened]) -> BTreeSet<InodeId> {
        let orphans = handles.iter().map(|open| open.inode).filter(|inode| gone.contains(inode));
        let unleased = self.written.iter().copied().filter(|inode| !self.covers(*inode, regained));
        orphans.filter(|inode| self.written.contains(inode)).chain(unleased).collect()
    }

    /// The operations to commit, in order.
    pub fn changes(&self, regained: Regained) -> impl Iterator<Item = &AsyncOp> {
        let sent = if regained.is_batch_applied { &[] } else { self.sent.changes.as_slice() };
        sent.iter().chain(&self.queued)
    }
}
