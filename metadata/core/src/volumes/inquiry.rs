//! Reads from the tables what has become of an absent mount's inodes and lock names. `succession.rs` judges that.

mod lock_names;

use super::sharers::Sharers;
use super::succession::{Change, ClaimedInode, Involvement, LockNames};
use super::traces::{Trace, WHOLE_VOLUME};
use super::{makers, strict};
use crate::error::Applied;
use crate::ops::remade_names::is_remade;
use crate::ops::{policy, writers};
use crate::tables::absence::{self, UsesRow};
use crate::tables::entry::{self, EntryRow};
use crate::tables::inode::{self, InodeRow};
use crate::txn::Txn;
use holdfast_types::{FileName, InodeId, LogIndex, Sequence, SessionId, VolumeId, check};
use holdfast_wire::footprint::Footprint;
use holdfast_wire::namespace::FileKind;
use holdfast_wire::open::{Access, OpenRule};
use holdfast_wire::resume::{Claim, Use};
use std::collections::{BTreeMap, BTreeSet};

/// How a mount has held each claimed inode.
pub(super) fn involvements(claim: &Claim, footprint: Option<&Footprint>) -> BTreeMap<InodeId, Involvement> {
    let mut involvements: BTreeMap<InodeId, Involvement> =
        claim.inodes().map(|inode| (inode, Involvement::Owns)).collect();
    let Some(footprint) = footprint else { return involvements };
    // Each of these overrides those before it.
    // A directory's token holds none of its names. Only another host's token takes it.
    let (tokens, locks): (Vec<_>, Vec<_>) = claim.locks.iter().copied().partition(|(_, lock)| lock.is_token());
    involvements.extend(tokens.iter().map(|(inode, _)| (*inode, Involvement::Reads)));
    let read = claim.open.iter().filter(|(_, access)| *access == Access::Read);
    involvements.extend(read.map(|(inode, _)| (*inode, Involvement::Reads)));
    involvements.extend(footprint.programs.iter().map(|inode| (*inode, Involvement::Runs)));
    involvements.extend(claim.buffered.iter().map(|inode| (*inode, Involvement::Owns)));
    involvements.extend(footprint.shared().map(|inode| (inode, Involvement::Shares)));
    involvements.extend(locks.iter().map(|(inode, _)| (*inode, Involvement::Owns)));
    involvements
}

/// The records of a volume since a session's end.
pub(super) struct Inquiry<'a> {
    pub(super) txn: &'a Txn<'a>,
    pub(super) volume: VolumeId,
    /// The mount's newest session that has been attached.
    pub(super) session: SessionId,
    pub(super) since: LogIndex,
    pub(super) footprint: &'a Footprint,
    /// The inodes that the mount's uncommitted changes touch.
    pub(super) buffered: BTreeSet<InodeId>,
}

impl Inquiry<'_> {
    pub(super) fn examine(&self, inode: InodeId, involvement: Involvement, has_token: bool) -> Applied<ClaimedInode> {
        let involvement =
            if check!("a sole appender owns its log", involvement == Involvement::Shares && self.appends_alone(inode)?)
            {
                Involvement::Owns
            } else {
                involvement
            };
        let uses: UsesRow = self.txn.get(&absence::uses(self.volume, inode))?.unwrap_or_default();
        let is_written = uses.after(inode, self.since).any(|used| used == Use::Write);
        let row = self.inode(inode)?;
        let change = match &row {
            _ if !is_written && uses.evicted_write <= self.since => Change::None,
            Some(row) if involvement == Involvement::Shares && row.links > 0 && self.is_only_added_to(inode)? => {
                Change::Added
            }
            Some(row) if involvement == Involvement::Runs && self.is_retired(inode, row)? => Change::Retired,
            _ if is_written => Change::Other,
            _ => Change::Unknown,
        };
        let policy = match row.filter(|row| row.kind == FileKind::File) {
            Some(row) => policy(self.txn, self.volume, &row)?.rule,
            None => OpenRule::Shared,
        };
        let is_moved =
            self.has(Trace::Moved(inode))? != Some(false) || self.has(Trace::Moved(WHOLE_VOLUME))? == Some(true);
        Ok(ClaimedInode { inode, involvement, policy, change, is_moved, has_token })
    }

    /// Whether the mount has a log open that it does not share with those who append to it. A mount without a rule lists
    /// only the logs that it has seen others append to.
    fn appends_alone(&self, inode: InodeId) -> Applied<bool> {
        let is_open = self.footprint.rule().is_some()
            && self.footprint.logs.iter().any(|log| log.inode == inode && log.has_writers);
        Ok(is_open && !Sharers::load(self.txn, self.volume, inode)?.has_partner(self.session))
    }

    fn is_only_added_to(&self, inode: InodeId) -> Applied<bool> {
        let directories = self.footprint.directories.iter().filter(|directory| directory.inode == inode);
        for name in directories.flat_map(|directory| &directory.names) {
            let is_taken = self.entry(inode, name)?.is_some_and(|found| !self.buffered.contains(&found));
            if check!(
                "no resume after another host has used its name",
                is_taken || self.has(Trace::Removed(inode, name))? != Some(false)
            ) {
                return Ok(false);
            }
        }
        Ok(self.has(Trace::Altered(inode))? == Some(false))
    }

    fn is_retired(&self, inode: InodeId, row: &InodeRow) -> Applied<bool> {
        let has_writer = !writers(self.txn, self.volume, inode)?.is_empty();
        Ok(row.links == 0 && row.mtime < self.footprint.contact.time && !has_writer)
    }

    /// What has become of the lock names of a session, which has applied no mutation from `unapplied_from` on.
    pub(super) fn lock_names(&self, session: SessionId, unapplied_from: Sequence) -> Applied<LockNames> {
        if let Some(replaced) = makers::replaced(self.txn, self.volume, self.session, None)? {
            return Ok(LockNames::Broken(replaced.parent));
        }
        // Below feature level 6, only the mount knows its lock names.
        let Footprint { contact, lock_names, .. } = self.footprint;
        let Some(rule) = self.footprint.rule() else {
            return lock_names::judge(self.txn, self.volume, self.since, self.footprint, session, unapplied_from);
        };
        for lock in lock_names {
            let may_be_released = lock.removal.is_some_and(|sequence| sequence < unapplied_from);
            if !may_be_released && is_remade(self.txn, self.volume, lock, contact.index.max(rule.mutated_at))? {
                return Ok(LockNames::Broken(lock.parent));
            }
        }
        Ok(LockNames::Intact)
    }

    /// Whether the mount has `strict_fence`, and another session may have changed anything since it was last heard.
    pub(super) fn is_overtaken(&self, has_unreported_uses: bool) -> Applied<bool> {
        if !self.footprint.rule().is_some_and(|rule| rule.is_strict) {
            return Ok(false);
        }
        // The mount's own record is up to two renewals older.
        let since = strict::last_heard(self.txn, self.session)?.unwrap_or(self.footprint.contact.index);
        let changer = strict::changer(self.txn, self.volume, self.session, since)?;
        Ok(changer.is_some() || has_unreported_uses)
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
