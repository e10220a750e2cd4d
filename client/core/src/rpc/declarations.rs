//! The files that the session has declared, and the overwrites that wait for that. See [`holdfast_wire::overwrites`].
//!
//! Invariants:
//! * A file counts as declared only from the leader's answer until its withdrawal is sent.
//! * At most one declaration that adds files is in flight, so the files that are wanted meanwhile share the next.

use holdfast_types::{InodeId, Sequence};
use holdfast_wire::overwrites::{DECLARED_MAX, Declaration};
use std::collections::{BTreeMap, BTreeSet};

/// The overwrites of an undeclared file.
struct UndeclaredWrites {
    first: Sequence,
    requests: BTreeSet<u64>,
}

/// Both tables are bounded by the files in use.
#[derive(Default)]
pub(crate) struct Declarations {
    declared: BTreeSet<InodeId>,
    waiting: BTreeMap<InodeId, UndeclaredWrites>,
    /// A request waits.
    is_awaited: bool,
    is_in_flight: bool,
}

impl Declarations {
    pub fn has(&self, inode: InodeId) -> bool {
        self.declared.contains(&inode)
    }

    /// Has an undeclared file declared for the changes from `first` on. The `request` of an overwrite waits for that.
    pub fn want(&mut self, inode: InodeId, first: Sequence, request: Option<u64>) {
        let waiting = self.waiting.entry(inode).or_insert(UndeclaredWrites { first, requests: BTreeSet::new() });
        waiting.first = waiting.first.min(first);
        waiting.requests.extend(request);
        self.is_awaited |= request.is_some();
    }

    /// The files whose overwrites wait.
    pub fn awaited(&self) -> impl Iterator<Item = InodeId> + '_ {
        self.waiting.keys().copied()
    }

    /// The declaration that a waiting overwrite needs, if it may be sent now. It has the other wanted files too.
    pub fn begin_adding(&mut self) -> Option<Declaration> {
        if self.is_in_flight || (!self.is_awaited && self.waiting.len() < DECLARED_MAX) {
            return None;
        }
        self.is_in_flight = true;
        let added = self.waiting.iter().take(DECLARED_MAX).map(|(inode, waiting)| (*inode, waiting.first)).collect();
        Some(Declaration { added, withdrawn: Vec::new() })
    }

    /// The withdrawals of the files that are finished. They need no order, because each has a sequence that is lower than
    /// that of any later declaration.
    pub fn begin_withdrawing(&mut self, is_finished: impl Fn(InodeId) -> bool) -> Vec<Declaration> {
        let finished: Vec<InodeId> = self.declared.iter().copied().filter(|inode| is_finished(*inode)).collect();
        self.declared.retain(|inode| finished.binary_search(inode).is_err());
        finished
            .chunks(DECLARED_MAX)
            .map(|files| Declaration { added: Vec::new(), withdrawn: files.to_vec() })
            .collect()
    }

    /// The leader has answered. Returns the requests that may be sent now.
    pub fn on_answer(&mut self, declaration: &Declaration) -> Vec<u64> {
        self.is_in_flight &= declaration.added.is_empty();
        self.declared.extend(declaration.added.iter().map(|(inode, _)| *inode));
        let admitted = declaration.added.iter().filter_map(|(inode, _)| self.waiting.remove(inode));
        let requests = admitted.flat_map(|waiting| waiting.requests).collect();
        self.is_awaited = self.waiting.values().any(|waiting| !waiting.requests.is_empty());
        requests
    }
}
