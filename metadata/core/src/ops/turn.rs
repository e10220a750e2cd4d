//! Grants a turn: the lease of a directory or a file that several hosts use at once.
//!
//! Invariants:
//! * The leader has waited for the release of any other session's lease, and has recalled the read leases.
//! * Other sessions may keep a file open, also for writing. The holder therefore gets only [`Rights::APPEND`], and its
//!   size reservation is the only one.
//! * A turn at a whole file has the same rows. After a `TakeTurn`, other sessions have that file open only for reading.
//!   After a `TakeFile`, they may have it open for writing, and their changes recall the turn first. None of them has
//!   the guard of overwrites.

use super::obstacles::guarded_pages;
use super::{InodeRow, Op, in_the_way, lease_rows, obstacles, overwriters, writers};
use crate::error::{Applied, Fail};
use crate::revisions::Revision;
use crate::tables::mark;
use holdfast_types::{InodeId, LogIndex, check};
use holdfast_wire::guard::Intent;
use holdfast_wire::lease::{FileLease, FileUse, Reservation, Rights, TurnTerms};
use holdfast_wire::level::Feature;
use holdfast_wire::namespace::{FileKind, Outcome};
use holdfast_wire::open::Access;

impl Op<'_, '_> {
    /// Applies a `TakeTurn` of the log entry `at`.
    pub(super) fn take_turn(&mut self, inode: InodeId, end: Option<Reservation>, at: LogIndex) -> Applied<Outcome> {
        let (rights, without_turn) = match end {
            Some(Reservation { generation, bound, least }) => {
                (Rights::APPEND, self.reserve(inode, generation, bound, least)?)
            }
            None if Revision::TurnsBesideReaders.holds_at(self.txn.level()?)
                && self.inode(inode)?.kind == FileKind::File =>
            {
                return self.take_turn_beside_readers(inode, at);
            }
            None => {
                self.directory(inode)?;
                (Rights::WRITE, Outcome::Done)
            }
        };
        let row = self.inode(inode)?;
        if !self.may_have_turn(inode, &row)? {
            return Ok(without_turn);
        }
        self.grant_lease(inode.into(), rights, at)?;
        Ok(Outcome::Turn { attributes: self.attributes(inode, &row) })
    }

    fn take_turn_beside_readers(&mut self, inode: InodeId, at: LogIndex) -> Applied<Outcome> {
        let row = self.inode(inode)?;
        let openers = self.txn.rows_of_inode(mark::openers(self.volume, inode), 2)?;
        let is_only_writer = writers(self.txn, self.volume, inode)? == [self.session];
        // Without readers, a delegation serves the writer better.
        if !is_only_writer || openers.len() == 1 || !self.may_have_turn(inode, &row)? {
            return Ok(Outcome::Done);
        }
        self.restart_others_reads(inode)?;
        let row = self.inode(inode)?;
        self.grant_lease(inode.into(), Rights::APPEND, at)?;
        Ok(Outcome::Turn { attributes: self.attributes(inode, &row) })
    }

    /// Applies a `TakeFile` of the log entry `at`.
    pub(super) fn take_file(&mut self, inode: InodeId, terms: TurnTerms, at: LogIndex) -> Applied<Outcome> {
        let row = self.file(inode)?;
        let is_overwritten = overwriters(self.txn, self.volume, inode)?.iter().any(|other| *other != self.session);
        if self.rights.has(Rights::BUFFER_DATA)
            || self.leased_elsewhere(inode)?.is_some()
            || check!("no turn beside parallel overwrites", is_overwritten)
        {
            return Ok(Outcome::Done);
        }
        let has_lease = self.holds_lease(inode)?;
        let lease = if has_lease && !lease_rows::is_turn(self.txn, self.session, self.volume, inode)? {
            FileLease::Write
        } else if has_lease {
            self.begin_use(inode, terms)?
        } else if in_the_way(&row, self.session).next().is_some() {
            // A mount of release 0.5.0 is appending without a turn.
            return Err(Fail::Wait);
        } else {
            self.grant_file(inode, terms, at)?
        };
        let row = self.inode(inode)?;
        let guarded = guarded_pages(self.txn, self.volume, inode, &row, self.session)?;
        Ok(Outcome::FileTaken { attributes: self.attributes(inode, &row), lease, guarded })
    }

    /// Grants a delegation to a file's only user, unless that would keep an absent mount out. Otherwise grants a turn.
    fn grant_file(&mut self, inode: InodeId, terms: TurnTerms, at: LogIndex) -> Applied<FileLease> {
        if !self.is_spared && writers(self.txn, self.volume, inode)? == [self.session] {
            self.delegate_if_alone(inode, at)?;
        }
        if let Some(since) = self.delegation(inode)? {
            return Ok(FileLease::Delegation(since));
        }
        self.grant_lease(inode.into(), Rights::APPEND, at)?;
        self.begin_use(inode, terms)
    }

    fn begin_use(&mut self, inode: InodeId, terms: TurnTerms) -> Applied<FileLease> {
        if terms.usage == FileUse::Buffer {
            self.restart_others_reads(inode)?;
        }
        let has_other_writers = writers(self.txn, self.volume, inode)?.iter().any(|writer| *writer != self.session);
        Ok(FileLease::Turn { terms, has_other_writers })
    }

    /// Records the open of a resuming mount if another session has a turn at the file. Returns whether it has done so. A
    /// turn does not show that its holder has replaced that mount, because reading takes one too.
    pub(crate) fn open_beside_turn(&mut self, inode: InodeId, access: Access) -> Applied<bool> {
        let Some(holder) = lease_rows::holder(self.txn, self.volume, inode)? else { return Ok(false) };
        let may_open = self.txn.level()?.has(Feature::FileTurns)
            && lease_rows::is_turn(self.txn, holder, self.volume, inode)?
            && obstacles(self.txn, self.volume, inode, self.session, Intent::Open(access))?.is_empty();
        if may_open {
            self.add_opener(inode, access)?;
        }
        Ok(may_open)
    }

    /// Prepares the grant of a lease on a file that other sessions may have open. A read without a lease fetches its bytes
    /// first, and its query recalls the lease afterwards. A changed count of truncations makes it fetch them again.
    pub(crate) fn restart_others_reads(&mut self, inode: InodeId) -> Applied<()> {
        let openers = self.txn.rows_of_inode(mark::openers(self.volume, inode), 2)?;
        if openers.iter().any(|(key, _)| mark::opener_in(key) != self.session) {
            let mut row = self.inode(inode)?;
            row.cuts += 1;
            self.put_inode(inode, &row);
        }
        Ok(())
    }

    /// Whether the inode has a name and no lease, and no other session's writes can still land beyond its end.
    fn may_have_turn(&self, inode: InodeId, row: &InodeRow) -> Applied<bool> {
        let is_leased = self.rights.has(Rights::BUFFER_DATA)
            || lease_rows::holder(self.txn, self.volume, inode)?.is_some()
            || self.delegation(inode)?.is_some()
            || self.leased_elsewhere(inode)?.is_some();
        let is_reached = row.stale_bound > 0 || row.bound_sessions().into_iter().any(|other| other != self.session);
        Ok(row.links > 0 && !is_leased && !is_reached)
    }
}
