//! Finds the held inodes below a directory that a session renames. Feature level 6.
//!
//! Programs reach their files by path, so such a rename takes those inodes. A file does not know its directories, so the
//! leader lists the tree, one step at each tick. That matters only for silent and absent mounts. So without an absence,
//! the search ends as soon as the leader has heard each other session.
//!
//! Invariants:
//! * An inode that is moved into or within the tree during a search may be missed. That move has taken it itself.
//! * All state is in the leader's memory. Losing it starts the search again.

use super::takings::WISH_TICKS;
use super::view::{Place, View};
use crate::error::Applied;
use crate::tables::entry::{self, CookieRow};
use crate::tables::number_at;
use crate::txn::{Txn, decode};
use holdfast_types::{InodeId, SessionId, VolumeId};
use holdfast_wire::namespace::FileKind;
use std::collections::{BTreeMap, BTreeSet};

/// The entries that a search examines in one tick. Estimated to take 10 ms, during which other requests wait.
const STEP_ENTRIES: usize = if cfg!(test) { 16 } else { 4096 };
/// Listing a directory counts as this many entries. By eye.
const LISTING_COST: usize = 4;

/// The mounts that hold an inode.
pub(super) struct Holders {
    pub(super) sessions: Vec<SessionId>,
    pub(super) has_absent: bool,
}

/// One rename's search of one directory.
#[derive(Debug, Default)]
struct Search {
    /// The directories that are left to list, each with the position that its listing has reached.
    pending: Vec<(InodeId, u64)>,
    held: BTreeSet<InodeId>,
    /// The sessions that held those inodes when the search found them.
    holders: BTreeSet<SessionId>,
    /// The other sessions that the leader has not heard since the search began.
    unheard: BTreeSet<SessionId>,
    /// The tick of the last step.
    stepped: Option<u64>,
    /// The tick at which the rename was last repeated.
    repeated: u64,
}

impl Search {
    fn note(&mut self, inode: InodeId, Holders { sessions, has_absent }: Holders) {
        self.held.extend((has_absent || !sessions.is_empty()).then_some(inode));
        self.holders.extend(sessions);
    }

    fn step(&mut self, txn: &Txn<'_>, volume: VolumeId, holders_of: impl Fn(InodeId) -> Holders) -> Applied<()> {
        let mut left = STEP_ENTRIES;
        while let Some(&(directory, after)) = self.pending.last().filter(|_| left > 0) {
            let all = entry::cookie_prefix(volume, directory);
            let page = txn.prefix_after(all, entry::cookie_key(volume, directory, after), left)?;
            let rows = page.iter().map(|(key, value)| decode(key, value)).collect::<Applied<Vec<CookieRow>>>()?;
            self.pending.pop();
            if let Some((key, _)) = page.last().filter(|_| page.len() == left) {
                self.pending.push((directory, number_at(key, 2)));
            }
            left = left.saturating_sub(LISTING_COST + rows.len());
            for CookieRow { inode, kind, .. } in rows {
                self.note(inode, holders_of(inode));
                self.pending.extend((kind == FileKind::Directory).then_some((inode, 0)));
            }
        }
        Ok(())
    }
}

/// How far a search has come.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Progress {
    /// [`Searches::held`] has all that the rename takes.
    Complete,
    /// No session can be a zombie.
    Needless,
    /// It goes on. The leader must prompt these sessions to renew, and has prompted any others before.
    Partial(Vec<SessionId>),
}

/// The searches of the renames that wait, by directory and renaming session.
#[derive(Debug, Default)]
pub(super) struct Searches(BTreeMap<(Place, SessionId), Search>);

impl Searches {
    /// Begins or continues a search. The directory itself counts too. `has_absences`: a mount may return to the volume.
    pub(super) fn advance(
        &mut self,
        view: &View<'_>,
        taker: SessionId,
        directory: Place,
        has_absences: bool,
        holders_of: impl Fn(InodeId) -> Holders,
    ) -> Progress {
        let Place { volume, inode } = directory;
        let sessions = view.machine().sessions();
        let search = self.0.entry((directory, taker)).or_insert_with(|| {
            let unheard = sessions.of(volume).map(|(id, _)| id).filter(|id| *id != taker).collect();
            let mut search = Search { pending: vec![(inode, 0)], unheard, ..Search::default() };
            search.note(inode, holders_of(inode));
            search
        });
        search.repeated = view.ticks;
        search.unheard.retain(|session| sessions.contains_key(session));
        search.holders.retain(|session| sessions.contains_key(session));
        if search.unheard.is_empty() && !has_absences {
            return Progress::Needless;
        }
        let last = search.stepped.replace(view.ticks);
        // Applying the rename reports an unreadable table.
        let has_failed = last != Some(view.ticks) && view.read(|txn| search.step(txn, volume, holders_of)).is_err();
        if search.pending.is_empty() || has_failed {
            return Progress::Complete;
        }
        Progress::Partial(search.unheard.iter().copied().filter(|_| last.is_none()).collect())
    }

    /// The held inodes that a search has found.
    pub(super) fn held(&self, taker: SessionId, directory: Place) -> impl Iterator<Item = InodeId> + '_ {
        self.0.get(&(directory, taker)).into_iter().flat_map(|search| search.held.iter().copied())
    }

    /// The sessions that hold those inodes.
    pub(super) fn holders(&self, taker: SessionId, directory: Place) -> impl Iterator<Item = SessionId> + '_ {
        self.0.get(&(directory, taker)).into_iter().flat_map(|search| search.holders.iter().copied())
    }

    /// The rename goes ahead.
    pub(super) fn end(&mut self, taker: SessionId, directory: Place) {
        self.0.remove(&(directory, taker));
    }

    /// A live session has sent a request. Returns whether a search was waiting only for that.
    pub(super) fn hear(&mut self, session: SessionId) -> bool {
        let mut was_last = false;
        for search in self.0.values_mut() {
            was_last |= search.unheard.remove(&session) && search.unheard.is_empty();
        }
        was_last
    }

    /// Forgets the searches whose renames are no longer repeated.
    pub(super) fn expire(&mut self, tick: u64) {
        self.0.retain(|_, search| tick <= search.repeated + WISH_TICKS);
    }

    #[cfg(test)]
    pub(super) fn records(&self) -> usize {
        self.0.len()
    }
}
