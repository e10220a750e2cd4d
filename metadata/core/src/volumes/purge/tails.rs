//! Marks given-up bytes that a mount had stored above a file's committed size.
//!
//! Only the mount's next commit says how many there are. The leader therefore watches the *tail* of each file that had a
//! size reservation or staged content, and marks what the size rises over. A tail has a row from before its groups serve
//! again until its last mark is stored. A new leader marks it again from its start.
//!
//! A mount that still has those bytes writes them again before it commits, and the marks then change nothing.

use super::marks::{Members, Requests, stored_end};
use crate::command::VolumesCommand;
use crate::error::Applied;
use crate::leftovers::InodeVersions;
use crate::tables::inode::{self, InodeRow};
use crate::tables::loss::{self, TailId, TailRow};
use crate::tables::mark;
use crate::tables::purge::Content;
use crate::txn::{Txn, decode};
use crate::volumes::context::VolumesContext;
use crate::volumes::pending::Work;
use holdfast_types::{ChunkIndex, GroupId, SetId};
use holdfast_wire::blocks::whole_blocks;
use holdfast_wire::chunk::ByteRange;
use holdfast_wire::loss::Marks;
use std::collections::{BTreeMap, BTreeSet};

/// The most tails in one command. By eye: some tens of kilobytes.
const SAVED_MAX: usize = 256;

/// The tails that the leader watches. It ignores read errors, because they halt the replica at its next command.
#[derive(Debug, Default)]
pub(super) struct Tails {
    /// At most one for each size reservation or staged file at the time of a walk.
    watched: BTreeMap<TailId, Tail>,
    /// Those whose rows may differ from `watched`.
    unsaved: BTreeSet<TailId>,
    is_loaded: bool,
}

impl Tails {
    pub(super) fn is_empty(&self) -> bool {
        self.watched.is_empty()
    }

    /// Whether the next leader would know all the tails of a set.
    pub(super) fn are_saved(&self, set: SetId) -> bool {
        self.unsaved.iter().all(|(_, content)| SetId::of(content.family) != set)
    }

    /// Takes over the tails of earlier leaders, once.
    pub(super) fn load(&mut self, cx: &VolumesContext<'_>) {
        if !self.is_loaded {
            let loaded = cx.look(|txn| {
                for (key, value) in txn.prefix(vec![loss::TAIL], usize::MAX)? {
                    self.watch(decode::<TailRow>(&key, &value)?);
                }
                Ok(())
            });
            self.is_loaded = loaded.is_ok();
        }
    }

    /// Adds a tail, or widens the one that its file has.
    pub(super) fn watch(&mut self, mut row: TailRow) {
        if let Some(Tail { row: earlier, .. }) = self.watched.remove(&row.id) {
            row.layer = earlier.layer;
            row.range = ByteRange::new(row.range.start.min(earlier.range.start), row.range.end.max(earlier.range.end));
            row.groups.extend(earlier.groups);
            row.writers.extend(earlier.writers);
        }
        self.unsaved.insert(row.id);
        self.watched.insert(row.id, Tail { marked_end: row.range.start, row });
    }

    /// The requests for what sizes have risen over.
    pub(super) fn follow(&mut self, cx: &VolumesContext<'_>) -> Requests {
        let formed = cx.cluster.machine.settings.groups;
        let mut requests = Requests::new();
        self.watched.retain(|id, tail| {
            let goes_on = cx.look(|txn| tail.follow(txn, formed, &mut requests)).unwrap_or(true);
            if !goes_on {
                self.unsaved.insert(*id);
            }
            goes_on
        });
        requests
    }

    /// Brings the rows up to date, except in the sets that have unanswered marks.
    pub(super) fn save(&mut self, cx: &mut VolumesContext<'_>, is_busy: &dyn Fn(SetId) -> bool) {
        if cx.pending.is_busy(Work::Tails) {
            return;
        }
        let due = self.unsaved.iter().copied().filter(|(_, content)| !is_busy(SetId::of(content.family)));
        let due: Vec<TailId> = due.take(SAVED_MAX).collect();
        let mut watched: Vec<TailRow> = Vec::new();
        let mut ended: Vec<TailId> = Vec::new();
        for id in due {
            let Ok(stored) = cx.look(|txn| txn.get::<TailRow>(&loss::tail(id))) else { return };
            let wanted = self.watched.get(&id).map(|tail| &tail.row);
            if stored.as_ref() == wanted {
                self.unsaved.remove(&id);
            } else if let Some(row) = wanted {
                watched.push(row.clone());
            } else {
                ended.push(id);
            }
        }
        if !watched.is_empty() || !ended.is_empty() {
            cx.propose_own(Work::Tails, VolumesCommand::WatchTails { watched, ended });
        }
    }
}

#[derive(Debug)]
struct Tail {
    row: TailRow,
    /// The offset up to which this leader has asked for marks.
    marked_end: u64,
}

impl Tail {
    /// Marks what the size has risen over. Returns whether it can still rise over bytes that were lost.
    fn follow(&mut self, txn: &Txn<'_>, formed: u32, requests: &mut Requests) -> Applied<bool> {
        let (volume, content) = self.row.id;
        let Content { family, inode, generation } = content;
        let file = txn.get::<InodeRow>(&inode::key(volume, inode))?.filter(|file| file.generation == generation);
        let end = file.as_ref().map_or(0, stored_end).min(self.row.range.end);
        if end > self.marked_end {
            let mut members = Members::read(txn, family)?;
            members.retain(|path| path.contains(self.row.layer));
            let rows = InodeVersions::read(txn, family, inode)?;
            let range = ByteRange::new(self.marked_end, whole_blocks(end));
            let is_lost = |index: ChunkIndex| self.row.groups.contains(&GroupId::of(family, inode, index, formed));
            let planned = members.plan(txn, inode, &rows, range, &is_lost)?;
            let own = planned.marks.into_iter().filter(|(chunk, _)| chunk.generation == generation);
            requests.extend(own.map(|(chunk, marks)| (chunk, Marks { clears_others: false, ..marks })));
            self.marked_end = end;
        }
        for writer in &self.row.writers {
            let has_reservation = file.as_ref().is_some_and(|file| file.reaches(*writer));
            if has_reservation || txn.get_raw(&mark::staged(*writer, content))?.is_some() {
                return Ok(self.marked_end < self.row.range.end);
            }
        }
        Ok(false)
    }
}
