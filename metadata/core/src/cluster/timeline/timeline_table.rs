//! The rows of the timeline, in memory. `mod.rs` says what they mean.

use crate::command::home;
use crate::error::Applied;
use crate::tables::number_at;
use crate::tables::timeline::{self as rows, JournalRow, Rollback, TermRow, TimelineRow};
use crate::txn::{Txn, decode};
use holdfast_store::{KeyRange, View};
use holdfast_types::{DiskId, Incarnation, LogIndex, MemberId, NodeId, Term, Timestamp};
use holdfast_wire::history::TimelinePoint;
use std::collections::{BTreeMap, BTreeSet};

/// The terms that are kept. A node that has been away for more elections is no witness. By eye: years of restarts.
const TERMS_MAX: usize = 4096;

/// The rows.
#[derive(Debug, Default)]
pub(crate) struct Timeline {
    state: TimelineRow,
    terms: BTreeMap<Term, TermRow>,
    journals: BTreeMap<(NodeId, DiskId), JournalRow>,
}

impl Timeline {
    pub(crate) fn load(view: &dyn View) -> Applied<Self> {
        let mut all = Self::default();
        if let Some(value) = view.get(&rows::key())? {
            all.state = decode(&rows::key(), &value)?;
        }
        for pair in view.range(KeyRange::prefix(vec![rows::TERM])) {
            let (key, value) = pair?;
            all.terms.insert(Term(number_at(&key, 0)), decode(&key, &value)?);
        }
        for pair in view.range(KeyRange::prefix(vec![rows::JOURNAL])) {
            let (key, value) = pair?;
            all.journals.insert((NodeId(number_at(&key, 0)), DiskId(number_at(&key, 1) as u32)), decode(&key, &value)?);
        }
        Ok(all)
    }

    /// The last point. `None` before the first.
    pub(crate) fn newest(&self) -> Option<TimelinePoint> {
        self.terms.last_key_value().map(|(term, row)| TimelinePoint { index: row.last, term: *term, began: row.began })
    }

    /// Whether a point is part of this history, or too old to tell.
    pub(crate) fn contains(&self, point: TimelinePoint) -> bool {
        let has_point = |row: &TermRow| row.began == point.began && point.index <= row.last;
        point.index <= self.state.floor || self.terms.get(&point.term).is_some_and(has_point)
    }

    /// Where this history may have left that of a lost point: the last index before it, and the time of the first point
    /// after it. The servers went on in a new term, which began after the term of that point.
    pub(crate) fn fork(&self, lost: TimelinePoint) -> (LogIndex, Option<Timestamp>) {
        let shared = self.terms.values().take_while(|row| row.began <= lost.began).last();
        let later = self.terms.values().find(|row| row.began > lost.began);
        (shared.map_or(self.state.floor, |row| row.last), later.map(|row| row.began))
    }

    pub(crate) fn rollback(&self) -> Option<&Rollback> {
        self.state.rollback.as_ref()
    }

    /// How far a member's journal is known to have been durable.
    pub(crate) fn position(&self, member: MemberId) -> Option<u64> {
        self.journals.get(&home(member))?.0.get(&member.incarnation).copied()
    }

    /// Adds the point of the entry that is being applied.
    pub(crate) fn advance(&mut self, txn: &mut Txn<'_>, term: Term, index: LogIndex, stamp: Timestamp) {
        let row = self.terms.entry(term).or_insert(TermRow { began: stamp, last: index });
        row.last = index;
        txn.put(rows::term(term), &*row);
        if self.terms.len() > TERMS_MAX
            && let Some((oldest, row)) = self.terms.pop_first()
        {
            txn.remove(rows::term(oldest));
            self.state.floor = row.last;
            txn.put(rows::key(), &self.state);
        }
    }

    pub(crate) fn set_rollback(&mut self, txn: &mut Txn<'_>, rollback: Option<Rollback>) {
        self.state.rollback = rollback;
        txn.put(rows::key(), &self.state);
    }

    /// Forgets a disk's other incarnations. The caller then writes the row with [`Self::raise_position`].
    pub(crate) fn keep_positions(&mut self, disk: (NodeId, DiskId), kept: &BTreeSet<Incarnation>) {
        self.journals.entry(disk).or_default().0.retain(|incarnation, _| kept.contains(incarnation));
    }

    pub(crate) fn raise_position(&mut self, txn: &mut Txn<'_>, member: MemberId, position: u64) {
        let row = self.journals.entry(home(member)).or_default();
        let known = row.0.entry(member.incarnation).or_default();
        *known = position.max(*known);
        txn.put(rows::journal(home(member)), &*row);
    }
}
