//! Reads from the tables what has become of an absent mount's inodes and lock names. `succession.rs` judges that.

use super::succession::{Change, Finding, Hold, LockNames};
use super::traces::{self, Trace};
use crate::error::Applied;
use crate::ops::policy;
use crate::tables::absence::{self, UsesRow};
use crate::tables::entry::{self, EntryRow};
use crate::tables::inode::{self, InodeRow};
use crate::tables::mark;
use crate::txn::Txn;
use holdfast_types::limits::LEASE_TTL;
use holdfast_types::{FileName, InodeId, LogIndex, Sequence, SessionId, VolumeId};
use holdfast_wire::footprint::{Footprint, LockName};
use holdfast_wire::namespace::FileKind;
use holdfast_wire::open::{Access, OpenRule};
use holdfast_wire::resume::{Claim, Use};
use std::collections::{BTreeMap, BTreeSet};

/// How a mount has held each claimed inode.
pub(super) fn holds(claim: &Claim, footprint: Option<&Footprint>) -> BTreeMap<InodeId, Hold> {
    let mut holds: BTreeMap<InodeId, Hold> = claim.inodes().map(|inode| (inode, Hold::Owns)).collect();
    let Some(footprint) = footprint else { return holds };
    // Each of these overrides those before it.
    let read = claim.open.iter().filter(|(_, access)| *access == Access::Read);
    holds.extend(read.map(|(inode, _)| (*inode, Hold::Reads)));
    holds.extend(footprint.programs.iter().map(|inode| (*inode, Hold::Runs)));
    holds.extend(claim.buffered.iter().map(|inode| (*inode, Hold::Owns)));
    holds.extend(footprint.shared().map(|inode| (inode, Hold::Shares)));
    holds.extend(claim.locks.iter().map(|(inode, _)| (*inode, Hold::Owns)));
    holds
}

/// The records of a volume since a session's end.
pub(super) struct Inquiry<'a> {
    pub(super) txn: &'a Txn<'a>,
    pub(super) volume: VolumeId,
    pub(super) since: LogIndex,
    pub(super) footprint: &'a Footprint,
    /// The inodes that the mount's uncommitted changes touch.
    pub(super) buffered: BTreeSet<InodeId>,
}

impl Inquiry<'_> {
    pub(super) fn finding(&self, inode: InodeId, hold: Hold) -> Applied<Finding> {
        let uses: UsesRow = self.txn.get(&absence::uses(self.volume, inode))?.unwrap_or_default();
        let is_written = uses.after(inode, self.since).any(|used| used == Use::Write);
        let row = self.inode(inode)?;
        let change = match &row {
            _ if !is_written && uses.evicted_write <= self.since => Change::None,
            Some(row) if hold == Hold::Shares && row.links > 0 && self.is_only_added_to(inode)? => Change::Added,
            Some(row) if hold == Hold::Runs && self.is_retired(inode, row)? => Change::Retired,
            _ if is_written => Change::Other,
            _ => Change::Unknown,
        };
        let policy = match row.filter(|row| row.kind == FileKind::File) {
            Some(row) => policy(self.txn, self.volume, &row)?.rule,
            None => OpenRule::Shared,
        };
        Ok(Finding { inode, hold, policy, change })
    }

    fn is_only_added_to(&self, inode: InodeId) -> Applied<bool> {
        let directories = self.footprint.directories.iter().filter(|directory| directory.inode == inode);
        for name in directories.flat_map(|directory| &directory.names) {
            let is_taken = self.entry(inode, name)?.is_some_and(|found| !self.buffered.contains(&found));
            if is_taken || self.has(Trace::Removed(inode, name))? != Some(false) {
                return Ok(false);
            }
        }
        Ok(self.has(Trace::Altered(inode))? == Some(false))
    }

    fn is_retired(&self, inode: InodeId, row: &InodeRow) -> Applied<bool> {
        let openers = self.txn.rows_of_inode(mark::openers(self.volume, inode), usize::MAX)?;
        let has_writer = openers.iter().any(|(key, value)| mark::held(key, value).1 == Access::Write);
        Ok(row.links == 0 && row.mtime < self.footprint.contact.time && !has_writer)
    }

    /// The worst fate of the lock names of a session, which has applied no mutation from `unapplied_from` on.
    pub(super) fn lock_names(&self, session: SessionId, unapplied_from: Sequence) -> Applied<LockNames> {
        let Footprint { contact, lock_names, has_all_lock_names, .. } = self.footprint;
        let is_traced = traces::covers(self.txn, contact.index)?;
        if is_traced && !traces::has_removal(self.txn, self.volume, session, contact.index)? {
            return Ok(LockNames::Intact);
        }
        let mut worst = if is_traced && *has_all_lock_names { LockNames::Intact } else { LockNames::InDoubt };
        for lock in lock_names {
            let fate = self.lock_name(lock)?;
            let may_be_released = lock.removal.is_some_and(|sequence| sequence < unapplied_from);
            worst = worst.max(if may_be_released { fate.min(LockNames::InDoubt) } else { fate });
        }
        Ok(worst)
    }

    fn lock_name(&self, lock: &LockName) -> Applied<LockNames> {
        let broken = LockNames::Broken(lock.parent);
        let is_remade = self.has(Trace::Remade(lock.parent, &lock.name))?;
        if is_remade == Some(true) {
            return Ok(broken);
        }
        // What happened before the fence has left no trace, so the times must tell.
        let Some(found) = self.entry(lock.parent, &lock.name)? else { return Ok(LockNames::InDoubt) };
        let Some(row) = self.inode(found)? else { return Ok(LockNames::InDoubt) };
        let contact = self.footprint.contact.time;
        if found != lock.inode && row.btime >= contact {
            return Ok(broken);
        }
        let is_as_made = found == lock.inode && lock.linked_at.is_none_or(|at| at == row.ctime || row.ctime < contact);
        if is_as_made && is_remade.is_some() {
            return Ok(LockNames::Intact);
        }
        // A write sets both times, and the mount's own changes have ended with its leases.
        let is_late = row.ctime.seconds > contact.seconds.saturating_add_unsigned(LEASE_TTL.as_secs());
        let is_relinked = !is_as_made && is_late && row.ctime.seconds != row.mtime.seconds;
        Ok(if is_relinked { broken } else { LockNames::InDoubt })
    }

    fn has(&self, trace: Trace<'_>) -> Applied<Option<bool>> {
        trace.is_after(self.txn, self.volume, self.since)
    }

    fn inode(&self, inode: InodeId) -> Applied<Option<InodeRow>> {
        self.txn.get(&inode::key(self.volume, inode))
    }

    fn entry(&self, parent: InodeId, name: &FileName) -> Applied<Option<InodeId>> {
        Ok(self.txn.get::<EntryRow>(&entry::key(self.volume, parent, name))?.map(|entry| entry.inode))
    }
}
