//! Finds the events that watchers have missed in a gap, by comparing each directory with what they have heard of it.
//!
//! A watcher that gets an event twice does some work again, and one that misses it may never do that work. Hence the
//! invariant: an entry is left out only if its times, or the record of its last event, show that it has not changed.

use super::host::Listed;
use super::names::{Content, Names};
use holdfast_types::{FileName, InodeId, Timestamp};
use holdfast_wire::changes::{Action, Change, Name, Node};
use holdfast_wire::namespace::FileKind;
use std::collections::{BTreeMap, BTreeSet};

/// How much older than its commit the time of a change is taken to be. A mount buffers changes while it has no leader.
const STAMP_AGE_SECONDS: i64 = 30;
/// The same for the report of a write, which waits for no commit if the file is older.
const REPORT_AGE_SECONDS: i64 = 2;
/// Beyond so many, a name that is created during the comparison may get its events twice.
const GIVEN_MAX: usize = 1 << 16;

/// What may have happened to an entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Missed {
    pub is_created: bool,
    pub is_written: bool,
    /// A rename shows only as a change time after the modification time, as a change of the attributes does.
    pub is_moved: bool,
    pub is_altered: bool,
}

/// The difference between a directory and what watchers have heard of it.
pub(super) struct Difference {
    pub removed: Vec<(Name, Node)>,
    /// In the order of their last changes.
    pub changed: Vec<(Listed, Missed)>,
}

/// One or more gaps whose directories are not all compared yet.
#[derive(Debug)]
pub(super) struct Gap {
    /// Watchers have had all events before this time.
    began: Timestamp,
    /// The names that they had heard of by then, by directory.
    former: BTreeMap<InodeId, BTreeMap<FileName, (Node, Content)>>,
    /// The directories of which those are all names.
    listed: BTreeSet<InodeId>,
    /// The names that the feed has shown as new since.
    given: BTreeSet<Name>,
    pending: BTreeSet<InodeId>,
    /// The directory that was compared last. The search goes on behind it, so that further gaps starve none.
    last: InodeId,
}

impl Gap {
    pub fn new(began: Timestamp) -> Self {
        Self {
            began,
            former: BTreeMap::new(),
            listed: BTreeSet::new(),
            given: BTreeSet::new(),
            pending: BTreeSet::new(),
            last: InodeId(0),
        }
    }

    /// The earliest time of a change that may have been missed.
    pub fn earliest(&self) -> Timestamp {
        self.before(STAMP_AGE_SECONDS)
    }

    fn before(&self, seconds: i64) -> Timestamp {
        Timestamp { seconds: self.began.seconds - seconds, ..self.began }
    }

    /// Takes the names that were known when the feed broke off.
    pub fn remember(&mut self, names: Names) {
        let (records, listed) = names.into_parts();
        // A listing between two gaps has names that no watcher has heard of.
        let is_told = |directory: &InodeId| !self.pending.contains(directory);
        for (inode, record) in records {
            for Name { parent, name } in record.names.into_iter().filter(|name| is_told(&name.parent)) {
                self.former
                    .entry(parent)
                    .or_default()
                    .insert(name, (Node { inode, kind: record.kind }, record.content));
            }
        }
        self.listed.extend(listed.into_iter().filter(is_told));
    }

    /// Watchers have heard of a later change.
    pub fn follow(&mut self, change: &Change) {
        for entry in change.action.entries(change.node) {
            if let Some(names) = self.former.get_mut(&entry.name.parent) {
                names.remove(&entry.name.name);
            }
            let is_new = matches!(change.action, Action::Created(_)) && self.given.len() < GIVEN_MAX;
            self.given.extend(is_new.then(|| entry.name.clone()));
        }
    }

    pub fn add(&mut self, directories: impl IntoIterator<Item = InodeId>) {
        self.pending.extend(directories);
    }

    /// A further gap may have changed any name again.
    pub fn widen(&mut self, directories: Vec<InodeId>) {
        self.given.clear();
        self.add(directories);
    }

    pub fn next_directory(&mut self) -> Option<InodeId> {
        self.last = *self.pending.range(self.last.next()..).next().or(self.pending.first())?;
        self.pending.take(&self.last)
    }

    /// `later` has what watchers have heard since the gap.
    pub fn compare(&mut self, parent: InodeId, mut entries: Vec<Listed>, later: &Names) -> Difference {
        let mut former = self.former.remove(&parent).unwrap_or_default();
        let is_listed = self.listed.remove(&parent);
        entries.sort_by_key(|entry| entry.ctime);
        let mut changed = Vec::new();
        for entry in entries {
            let before = former.remove(&entry.name.name).filter(|(node, _)| *node == entry.node);
            let since = later.get(entry.node.inode).filter(|record| record.names.contains(&entry.name));
            // The name may be from a listing, and then says nothing of the events.
            let since = since.map(|record| record.content).filter(|content| *content != Content::Unheard);
            let mut missed = match before {
                Some((_, content)) => self.of_known(&entry, since.unwrap_or(content)),
                None if self.given.contains(&entry.name) => Missed::default(),
                None => self.of_unknown(&entry, is_listed),
            };
            missed.is_written &= entry.node.kind == FileKind::File && since != Some(Content::Closed(entry.ctime));
            changed.extend((missed != Missed::default()).then_some((entry, missed)));
        }
        let removed = former.into_iter().map(|(name, (node, _))| (Name { parent, name }, node)).collect();
        Difference { removed, changed }
    }

    fn of_known(&self, entry: &Listed, content: Content) -> Missed {
        let has_changed = entry.ctime >= self.before(REPORT_AGE_SECONDS) && content != Content::Closed(entry.ctime);
        Missed {
            is_written: has_changed || content == Content::Open,
            is_altered: has_changed && entry.ctime != entry.mtime,
            ..Missed::default()
        }
    }

    fn of_unknown(&self, entry: &Listed, is_listed: bool) -> Missed {
        let has_changed = is_listed || entry.ctime >= self.earliest();
        let is_created = is_listed || (entry.btime >= self.earliest() && !entry.is_familiar);
        let is_moved = has_changed && entry.ctime != entry.mtime;
        Missed { is_created, is_written: has_changed, is_moved, is_altered: is_moved && !is_created }
    }
}
