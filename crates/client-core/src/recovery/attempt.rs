//! An attempt to resume under a new session, and what the mount held when the old one ended.

use crate::call::Reopened;
use crate::file::WriteAttributes;
use crate::journal::LostFile;
use crate::memory::{Key, Kind};
use holdfast_types::{InodeId, SessionId};
use holdfast_wire::namespace::Attributes;
use holdfast_wire::open::Access;
use holdfast_wire::resume::Claim;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The record of [`Held`]. The previous release does not read it, and sees a session that is over.
pub(crate) const HELD: Key = Key(Kind::Session, 4, 0);

/// A file that stays in use, with what it has yet to commit besides its size.
#[derive(Serialize, Deserialize)]
pub(crate) struct KeptFile {
    pub base: Attributes,
    pub uncommitted: WriteAttributes,
}

/// What the mount held when its session ended.
#[derive(Serialize, Deserialize)]
pub(crate) struct Held {
    pub claim: Claim,
    /// Why the session ended.
    pub reason: String,
    /// Of the new session, so that a new worker finds the same one.
    pub nonce: u128,
    pub files: Vec<KeptFile>,
    /// The files and directories whose acknowledged changes were dropped.
    pub dropped: BTreeSet<InodeId>,
    pub lost_bytes: u64,
    pub lost_changes: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Asking,
    Admitted,
    Reopening,
}

pub(crate) struct Attempt {
    stage: Stage,
    held: Held,
    handles: Vec<Reopened>,
    lost: Vec<LostFile>,
    /// The claimed inodes that do not exist, sorted.
    gone: Vec<InodeId>,
}

impl Attempt {
    pub fn new(held: Held, handles: Vec<Reopened>, lost: Vec<LostFile>) -> Box<Self> {
        Box::new(Self { stage: Stage::Asking, held, handles, lost, gone: Vec::new() })
    }

    pub fn held(&self) -> &Held {
        &self.held
    }

    /// The writes that the ended session has lost.
    pub fn lost(&self) -> &[LostFile] {
        &self.lost
    }

    /// Starts over with another session. `admitted`: the one that has taken over the claim meanwhile.
    pub fn retry(&mut self, nonce: u128, admitted: Option<SessionId>) {
        (self.stage, self.held.nonce) = (Stage::Asking, nonce);
        self.held.claim.previous = admitted.unwrap_or(self.held.claim.previous);
    }

    pub fn on_admitted(&mut self, gone: Vec<InodeId>) {
        (self.stage, self.gone) = (Stage::Admitted, gone);
    }

    /// Returns, once after the admission, the files that were open for writing.
    pub fn begin_reopening(&mut self) -> Vec<InodeId> {
        if self.stage != Stage::Admitted {
            return Vec::new();
        }
        self.stage = Stage::Reopening;
        self.held.claim.open.iter().filter(|(_, access)| *access == Access::Write).map(|(inode, _)| *inode).collect()
    }

    pub fn is_reopening(&self) -> bool {
        self.stage == Stage::Reopening
    }

    /// What was held, the handles, the lost writes, and the inodes that are gone.
    pub fn finish(self) -> (Held, Vec<Reopened>, Vec<LostFile>, Vec<InodeId>) {
        (self.held, self.handles, self.lost, self.gone)
    }
}
