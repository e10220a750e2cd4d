//! The changes in progress, and the inodes on which they stop grants.
//!
//! Invariant: no session gets a lease on an inode that another session is changing, from before the change is proposed
//! until it is applied or lost.

use super::view::Place;
use holdfast_types::{FileName, InodeId, SessionId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};

/// What a mutation changes that read leases may cover.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Change {
    pub(super) by: SessionId,
    pub(super) volume: VolumeId,
    /// The inodes whose attributes change.
    pub(super) inodes: BTreeSet<InodeId>,
    /// The inodes that the requester does not serve from its cache until it has the answer.
    bypassed: Vec<InodeId>,
    /// The entries that change. Their directories are in `inodes`.
    pub(super) names: Vec<(InodeId, FileName)>,
    /// Inodes of which the session may get the write lease or the delegation, so that no other may cache them.
    pub(crate) written: Vec<InodeId>,
    /// The file that it closes, which ends the session's delegation.
    pub(super) closed: Option<InodeId>,
    /// The term in which the change began.
    term: u64,
}

impl Change {
    /// The inodes on which grants stop, each with the session that is exempt.
    pub(super) fn places(&self) -> impl Iterator<Item = (Place, SessionId)> + '_ {
        let written = self.written.iter().map(|inode| (Place { volume: self.volume, inode: *inode }, self.by));
        self.inodes
            .iter()
            .map(|inode| (Place { volume: self.volume, inode: *inode }, self.exempt(*inode)))
            .chain(written)
    }

    /// Whether it involves an inode.
    pub(super) fn touches(&self, place: Place) -> bool {
        self.places().any(|(changed, _)| changed == place)
    }

    /// Whether it could conflict with a read lease of a session whose leases are unknown.
    pub(super) fn may_concern(&self, session: SessionId) -> bool {
        let is_exempt = session == self.by && self.inodes.iter().all(|inode| self.bypassed.contains(inode));
        self.places().next().is_some() && !is_exempt
    }

    /// The entries that it changes in a directory.
    pub(super) fn entries_of(&self, directory: InodeId) -> impl Iterator<Item = &FileName> {
        self.names.iter().filter(move |(parent, _)| *parent == directory).map(|(_, name)| name)
    }

    /// The session that may keep its lease on a changed inode: the requester, if it bypasses its cache.
    fn exempt(&self, inode: InodeId) -> SessionId {
        if self.bypassed.contains(&inode) { self.by } else { SessionId::NONE }
    }
}

/// The changes of one term.
#[derive(Debug, Default)]
pub(super) struct Changes {
    /// The inodes that are being changed, with the exempt session of each change.
    changing: BTreeMap<Place, Vec<SessionId>>,
    /// The inodes whose write lease or delegation a proposed mutation may grant, with the session of each mutation.
    granting: BTreeMap<Place, Vec<SessionId>>,
    /// The files that a proposed change closes, with the session of each.
    closing: BTreeMap<Place, Vec<SessionId>>,
    /// The entries that are being changed. One mutation at a time changes an entry, since the inode that it names
    /// determines what else the mutation changes.
    names: BTreeSet<(VolumeId, InodeId, FileName)>,
    term: u64,
}

impl Changes {
    pub(super) fn in_term(term: u64) -> Self {
        Self { term, ..Self::default() }
    }

    /// The number of entries in all tables.
    #[cfg(test)]
    pub(super) fn records(&self) -> usize {
        self.changing.len() + self.granting.len() + self.closing.len() + self.names.len()
    }

    /// An empty change for the caller to fill in.
    pub(super) fn new_change(&self, by: SessionId, volume: VolumeId, bypassed: Vec<InodeId>) -> Change {
        Change {
            by,
            volume,
            inodes: BTreeSet::new(),
            bypassed,
            names: Vec::new(),
            written: Vec::new(),
            closed: None,
            term: self.term,
        }
    }

    /// Whether another mutation is changing one of the entries.
    pub(super) fn has_busy_name(&self, change: &Change) -> bool {
        change.names.iter().any(|(parent, name)| self.names.contains(&(change.volume, *parent, name.clone())))
    }

    /// Stops the grants that conflict with a change.
    pub(super) fn begin(&mut self, change: &Change) {
        for (place, exempt) in change.places() {
            self.changing.entry(place).or_default().push(exempt);
        }
        self.names.extend(change.names.iter().map(|(parent, name)| (change.volume, *parent, name.clone())));
    }

    /// Records that a change is proposed.
    pub(super) fn propose(&mut self, change: &Change) {
        if let Some(inode) = change.closed {
            self.closing.entry(Place { volume: change.volume, inode }).or_default().push(change.by);
        }
        for inode in &change.written {
            self.granting.entry(Place { volume: change.volume, inode: *inode }).or_default().push(change.by);
        }
    }

    /// Ends a proposed change, which is applied or lost.
    pub(super) fn end(&mut self, change: &Change) {
        if change.term != self.term {
            return;
        }
        for inode in &change.written {
            remove_one(&mut self.granting, Place { volume: change.volume, inode: *inode }, change.by);
        }
        if let Some(inode) = change.closed {
            remove_one(&mut self.closing, Place { volume: change.volume, inode }, change.by);
        }
        self.cancel(change);
    }

    /// Resumes the grants that a change has stopped.
    pub(super) fn cancel(&mut self, change: &Change) {
        for (place, exempt) in change.places() {
            remove_one(&mut self.changing, place, exempt);
        }
        for (parent, name) in &change.names {
            self.names.remove(&(change.volume, *parent, name.clone()));
        }
    }

    /// Whether a change in progress keeps a session from getting a lease on an inode.
    pub(super) fn is_changing_for(&self, session: SessionId, place: Place) -> bool {
        self.changing.get(&place).is_some_and(|exempt| exempt.iter().any(|exempt| *exempt != session))
    }

    /// Whether a proposed change closes a file.
    pub(super) fn is_closing(&self, place: Place) -> bool {
        self.closing.contains_key(&place)
    }

    /// Whether a proposed mutation may grant a write lease or a delegation.
    pub(super) fn is_granting_any(&self) -> bool {
        !self.granting.is_empty()
    }

    /// Whether a proposed mutation may grant an inode's write lease or delegation to another session.
    pub(super) fn is_granting_other(&self, session: SessionId, place: Place) -> bool {
        self.granting.get(&place).is_some_and(|by| by.iter().any(|by| *by != session))
    }
}

/// Removes one mention of a session from an inode's list, and the list if it is then empty.
fn remove_one(lists: &mut BTreeMap<Place, Vec<SessionId>>, place: Place, session: SessionId) {
    let Some(list) = lists.get_mut(&place) else { return };
    if let Some(at) = list.iter().position(|listed| *listed == session) {
        list.swap_remove(at);
    }
    if list.is_empty() {
        lists.remove(&place);
    }
}
