//! Open records and open policies.
//!
//! Opens under a write lease on the file or the volume cannot conflict. They are recorded when the session releases
//! the lease, regardless of policy.

use super::{InodeRow, Op, lease_rows, obstacles, settle_bounds};
use crate::error::Applied;
use crate::leftovers;
use crate::revisions::Revision;
use crate::tables::{inode, mark};
use bytes::Bytes;
use holdfast_types::{InjectedBug, InodeId, LogIndex, SessionId, check};
use holdfast_wire::guard::Intent;
use holdfast_wire::lease::Rights;
use holdfast_wire::namespace::{FileKind, Mutation, NamespaceError, Outcome};
use holdfast_wire::open::Access;

impl Op<'_, '_> {
    pub(super) fn open(&mut self, inode: InodeId, access: Access) -> Applied<Outcome> {
        let row = self.inode(inode)?;
        if let Some(refused) = self.opened_elsewhere(inode, access)?
            && check!("an open conflicts with another host's")
        {
            return Ok(refused);
        }
        self.add_opener(inode, access)?;
        Ok(Outcome::Attributes { attributes: self.attributes(inode, &row) })
    }

    /// The refusal to return if another session's open conflicts.
    pub(super) fn opened_elsewhere(&self, inode: InodeId, access: Access) -> Applied<Option<Outcome>> {
        if self.rights.has(Rights::OPEN) {
            return Ok(None);
        }
        let holder = match obstacles(self.txn, self.volume, inode, self.session, Intent::Open(access))?.first() {
            Some((holder, _)) => Some(*holder),
            // The leader recalls a delegation before it proposes the open, but the policy may have changed since.
            None => self.leased_elsewhere(inode)?,
        };
        Ok(holder.map(|holder| Outcome::OpenElsewhere { inode, holder }))
    }

    /// The other session that has a file's delegation or write lease.
    pub(crate) fn leased_elsewhere(&self, inode: InodeId) -> Applied<Option<SessionId>> {
        let openers = self.txn.rows_of_inode(mark::openers(self.volume, inode), 1)?;
        let delegated = openers.iter().filter(|(_, value)| mark::delegated_since(value).is_some());
        let mut holders =
            delegated.map(|(key, _)| mark::opener_in(key)).chain(lease_rows::holder(self.txn, self.volume, inode)?);
        Ok(holders.find(|holder| *holder != self.session))
    }

    /// Checks a truncation as an open for writing, because the session need not have the file open.
    pub(super) fn may_truncate(&self, inode: InodeId) -> Applied<()> {
        let own = self.txn.get_raw(&mark::opener(self.volume, inode, self.session))?;
        if own.is_some_and(|value| !value.is_empty()) || self.opened_elsewhere(inode, Access::Write)?.is_none() {
            return Ok(());
        }
        Err(NamespaceError::Busy.into())
    }

    /// Records the session as an opener. An existing writer stays a writer.
    pub(crate) fn add_opener(&mut self, inode: InodeId, access: Access) -> Applied<()> {
        let key = mark::opener(self.volume, inode, self.session);
        let known = self.txn.get_raw(&key)?;
        if known.is_none() {
            self.txn.put_raw(mark::opened(self.session, self.volume, inode), mark::opened_at(self.stamp));
        }
        let writes = |value: &Bytes| !value.is_empty();
        let value = match (known.filter(writes), access) {
            (Some(known), _) => known,
            (None, Access::Write) => Bytes::from_static(mark::WRITES),
            (None, Access::Read) => Bytes::new(),
        };
        self.txn.put_raw(key, value);
        Ok(())
    }

    /// Delegates a file that the session opened for writing, if it is the only opener. The leader has already recalled
    /// other sessions' read leases.
    pub(crate) fn delegate(&mut self, mutation: &Mutation, outcome: &Outcome, at: LogIndex) -> Applied<()> {
        let opens = matches!(
            mutation,
            Mutation::Open { access: Access::Write, .. }
                | Mutation::Create { open: Some(Access::Write), .. }
                | Mutation::CreateUnnamed { .. }
        );
        let (Outcome::Attributes { attributes } | Outcome::Created { attributes, .. }) = outcome else { return Ok(()) };
        if opens && attributes.kind == FileKind::File {
            self.delegate_if_alone(attributes.inode, at)?;
        }
        Ok(())
    }

    /// Delegates a file that the session has open for writing, unless another session uses it.
    pub(super) fn delegate_if_alone(&mut self, inode: InodeId, at: LogIndex) -> Applied<()> {
        let openers = self.txn.rows_of_inode(mark::openers(self.volume, inode), 2)?;
        if let [(_, value)] = &openers[..]
            && value == mark::WRITES
            // A session that has opened the file under a read lease may lock it before it reports the open.
            && !(Revision::Takings.holds_at(self.txn.level()?) && self.is_locked_elsewhere(inode)?)
        {
            self.grant_lease(inode.into(), Rights::DELEGATION, at)?;
        }
        Ok(())
    }

    /// Ends the session's delegation of a file. Returns whether it had one.
    pub(super) fn end_delegation(&mut self, inode: InodeId) -> Applied<bool> {
        let is_delegated = self.delegation(inode)?.is_some();
        if is_delegated {
            self.txn.put_raw(mark::opener(self.volume, inode, self.session), Bytes::from_static(mark::WRITES));
        }
        Ok(is_delegated)
    }

    /// The index at which a file was delegated to the session, if it is.
    pub(crate) fn delegation(&self, inode: InodeId) -> Applied<Option<LogIndex>> {
        let own = self.txn.get_raw(&mark::opener(self.volume, inode, self.session))?;
        Ok(own.and_then(|value| mark::delegated_since(&value)))
    }

    /// Handles the session's last close of a file. It has committed its size and writes no more.
    pub(super) fn closed(&mut self, inode: InodeId) -> Applied<Outcome> {
        // Close first: if that deletes the inode, the purge must cover the chunks up to the size reservation.
        self.close(inode, false)?;
        let row: Option<InodeRow> = self.txn.get(&inode::key(self.volume, inode))?;
        if let Some(mut row) = row.filter(|row| row.reaches(self.session)) {
            let before = row.charges();
            self.release(inode, &mut row);
            settle_bounds(self, inode, &mut row);
            self.charge(before, row.charges(), 0)?;
            self.put_inode(inode, &row);
        }
        Ok(Outcome::Done)
    }

    /// Removes the session as an opener, or downgrades it to a reader. Deletes an orphan after its last close.
    pub(crate) fn close(&mut self, inode: InodeId, keep_reading: bool) -> Applied<Outcome> {
        let key = mark::opener(self.volume, inode, self.session);
        if keep_reading {
            if self.txn.get_raw(&key)?.is_some() {
                self.txn.put_raw(key, Bytes::new());
            }
            return Ok(Outcome::Done);
        }
        self.txn.remove(key);
        self.txn.remove(mark::opened(self.session, self.volume, inode));
        self.delete_if_unused(inode)?;
        Ok(Outcome::Done)
    }

    /// Deletes an orphan that is neither open nor kept for an absent mount.
    pub(super) fn delete_if_unused(&mut self, inode: InodeId) -> Applied<()> {
        let is_orphan = self.txn.get_raw(&mark::orphan(self.volume, inode))?.is_some();
        if !is_orphan || !self.txn.rows_of_inode(mark::openers(self.volume, inode), 1)?.is_empty() {
            return Ok(());
        }
        let keepers = self.keepers(inode)?.0;
        if keepers.contains(&self.session) {
            // The end of the session goes on to recover the length.
            return Ok(());
        }
        let row = self.inode(inode)?;
        if !keepers.is_empty() || self.is_in_grace(inode, row.kind)? {
            return self.abandon(inode);
        }
        self.txn.remove(mark::orphan(self.volume, inode));
        self.delete_inode(inode, &row)?;
        if !self.bugs.has(InjectedBug::LeftoversKept) {
            leftovers::on_orphan_deleted(self.txn, self.volume, inode, &row)?;
        }
        Ok(())
    }
}
