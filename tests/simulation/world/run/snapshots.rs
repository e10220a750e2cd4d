//! Runs with an operator: its start, and the deletion of everything at the end.

use super::{Failure, Outcome, PROGRESS_WITHIN, SLICE, judged};
use crate::setup::Setup;
use crate::snapshots::plan;
use crate::{Sim, replicas};
use holdfast_store::{KeyRange, View};
use holdfast_types::InjectedBug;

/// The tables of `metadata/core` that hold inodes, entries, cookies, extended attributes and symbolic links.
const NAMESPACE: std::ops::RangeInclusive<u8> = 0x01..=0x05;

/// As [`super::run`], with snapshots whatever the seed.
///
/// # Errors
/// [`Failure`]: a check has failed.
pub fn run_with_snapshots(seed: u64, bug: Option<InjectedBug>, keep: usize) -> Result<Outcome, Failure> {
    judged(Sim::new(seed, Setup::random(seed, bug), keep), |sim| {
        sim.begin_snapshots();
        sim.begin_all();
        sim.run_to_the_end()
    })
}

/// As [`super::run`], with snapshots that are deleted while browsers read them.
///
/// # Errors
/// [`Failure`]: a check has failed.
pub fn run_with_browsers(seed: u64, bug: Option<InjectedBug>, keep: usize) -> Result<Outcome, Failure> {
    judged(Sim::new(seed, Setup::random(seed, bug), keep), |sim| {
        sim.hire_operator();
        sim.spawn(plan::take_snapshots);
        sim.spawn(plan::browse_snapshots);
        sim.begin_all();
        sim.run_to_the_end()
    })
}

impl Sim {
    /// Starts the operator's work on snapshots.
    pub(super) fn begin_snapshots(&mut self) {
        self.hire_operator();
        self.spawn(plan::take_snapshots);
        if self.seed.is_multiple_of(4) {
            self.spawn(plan::take_snapshots);
        }
        self.spawn(plan::use_members);
    }

    /// Runs until nothing is `left`.
    pub(super) fn until_gone(&mut self, left: impl Fn(&Self) -> Option<String>) -> Result<(), String> {
        self.advance_while(2 * PROGRESS_WITHIN, 4 * SLICE, |sim| left(sim).map(|what| format!("snapshots: {what}")))
    }

    pub(super) fn await_operator(&mut self) -> Result<(), String> {
        self.await_tasks(0)
    }

    /// Runs until the operator has only `left` tasks. The time limit applies to each mount, because every read of a lost
    /// block takes a while.
    pub(super) fn await_tasks(&mut self, left: usize) -> Result<(), String> {
        while let Some(operator) = self.operator.as_ref().filter(|operator| operator.tasks() > left) {
            let mounts = operator.sessions.len();
            self.until_gone(|sim| {
                let operator = sim.operator.as_ref().filter(|it| it.tasks() > left && it.sessions.len() == mounts)?;
                Some(format!("the operator still waits, lastly for {}", operator.album.borrow().awaited))
            })?;
        }
        Ok(())
    }

    /// Reads every member once more.
    pub(super) fn read_members(&mut self) -> Result<(), String> {
        if self.operator.is_some() {
            self.await_operator()?;
            self.spawn(plan::read_all);
        }
        self.await_operator()
    }

    /// Deletes all volumes and snapshots. No row, chunk or block may be left.
    pub(super) fn delete_members(&mut self) -> Result<(), String> {
        if self.operator.is_none() {
            return Ok(());
        }
        self.spawn(plan::delete_all);
        self.await_operator()?;
        self.until_gone(Self::leftover)?;
        let album = self.operator().album.clone();
        let (taken, counts, stats) = (album.borrow().taken.len() as u64, album.borrow().counts, &mut self.stats);
        (stats.snapshots_taken, stats.snapshots_failed, stats.members_reread) = (taken, counts.failed, counts.reread);
        (stats.clones_changed, stats.rollbacks, stats.members_deleted) =
            (counts.clones_changed, counts.rollbacks, counts.deleted);
        (stats.pieces_browsed, stats.browsers_ended) = (counts.browsed, counts.browsers_ended);
        self.quiesce()?;
        self.check_tables()
    }

    pub(super) fn leftover(&self) -> Option<String> {
        let first_row = |shard, prefix| self.table_of(shard).range(KeyRange::prefix(vec![prefix])).next();
        if let Some(row) =
            self.shards().find_map(|shard| NAMESPACE.into_iter().find_map(|prefix| first_row(shard, prefix)))
        {
            return Some(format!("a row is left: {row:?}"));
        }
        self.stored_leftover()
    }

    pub(super) fn stored_leftover(&self) -> Option<String> {
        let map = self.leaders_map()?;
        // A removed node keeps what it had.
        self.nodes.iter().filter(|node| map.nodes.contains_key(&node.id)).find_map(|node| {
            let store = &node.process.as_ref()?.store;
            let chunk = store.groups().into_iter().find_map(|state| replicas::list(store, state.group).ok()?.pop());
            let stored = store.space().ok()?.stored;
            (chunk.is_some() || stored > 0).then(|| format!("{} still stores {stored} bytes, and {chunk:?}", node.id))
        })
    }
}
