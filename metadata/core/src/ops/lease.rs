//! Grants and releases the leases that the log records, of every scope.
//!
//! Invariants (checked by `invariants`):
//! * A leased inode exists, and no other session has it open. A replay and a turn (`turn.rs`) are exempt, because the
//!   other sessions ask the leader before they read or change the file.
//! * The leader checks the read leases, which only it knows, before it proposes a grant.

use super::lease_rows::{holder, is_turn, remove};
use super::{InodeRow, Op, policy, writers};
use crate::error::Applied;
use crate::revisions::Revision;
use crate::tables::absence::ReplayRow;
use crate::tables::lease::{self, LeaseRow};
use crate::tables::session::{self, SessionRow};
use crate::tables::{absence, inode, lock, mark};
use bytes::Bytes;
use holdfast_types::{InodeId, LogIndex, SessionId, check};
use holdfast_wire::lease::{BATCH_MAX, Release, Rights, Scope};
use holdfast_wire::namespace::{FileKind, NamespaceError, Outcome};
use holdfast_wire::open::OpenRule;

impl Op<'_, '_> {
    /// Whether the session holds an inode's write lease.
    pub(crate) fn holds_lease(&self, inode: InodeId) -> Applied<bool> {
        Ok(holder(self.txn, self.volume, inode)? == Some(self.session))
    }

    /// Gives the session a lease in the log entry `at`. The caller has checked that no other session is in the way, and
    /// for a delegation that the session has the file open for writing.
    pub(crate) fn grant_lease(&mut self, scope: Scope, rights: Rights, at: LogIndex) -> Applied<()> {
        let Self { volume, session, stamp, .. } = *self;
        match scope {
            Scope::Volume => {
                let key = session::key(session);
                if let Some(mut row) = self.txn.get::<SessionRow>(&key)? {
                    row.lease.grant();
                    self.txn.put(key, &row);
                }
            }
            Scope::Inode(inode) if rights == Rights::DELEGATION => {
                self.txn.put_raw(mark::opener(volume, inode, session), mark::delegated(at, stamp));
            }
            Scope::Inode(inode) => {
                self.txn.put(lease::key(volume, inode), &LeaseRow { session, seq: at, since: stamp });
                let mark = if rights == Rights::APPEND { lease::APPENDS_ONLY } else { &[] };
                self.txn.put_raw(lease::by_session(session, volume, inode), Bytes::from_static(mark));
            }
        }
        Ok(())
    }

    /// Grants the write leases of those inodes that no other session uses.
    pub(super) fn acquire(&mut self, inodes: &[InodeId], seq: LogIndex) -> Applied<Outcome> {
        if inodes.len() > BATCH_MAX {
            return Err(NamespaceError::Invalid.into());
        }
        let mut granted = Vec::new();
        for inode in inodes.iter().copied() {
            let Some(row) = self.txn.get::<InodeRow>(&inode::key(self.volume, inode))? else { continue };
            match holder(self.txn, self.volume, inode)? {
                Some(holder) if holder == self.session && !is_turn(self.txn, holder, self.volume, inode)? => {}
                None if !self.is_used_elsewhere(inode, &row)? => self.grant_lease(inode.into(), Rights::WRITE, seq)?,
                Some(_) | None => continue,
            }
            granted.push(inode);
        }
        Ok(Outcome::Leases(granted))
    }

    /// Whether another session has a file open, locked or reserved, or has left data in it to be trimmed.
    fn is_used_elsewhere(&self, inode: InodeId, row: &InodeRow) -> Applied<bool> {
        if row.kind != FileKind::File {
            return Ok(false);
        }
        let is_other = |session: SessionId| session != self.session;
        if check!(
            "no write lease beside a reservation",
            row.stale_bound > 0 || row.bound_sessions().into_iter().any(is_other)
        ) {
            return Ok(true);
        }
        let openers = self.txn.rows_of_inode(mark::openers(self.volume, inode), 2)?;
        if check!(
            "no write lease on a file that is open elsewhere",
            openers.iter().any(|(key, _)| is_other(mark::opener_in(key)))
        ) {
            return Ok(true);
        }
        self.is_locked_elsewhere(inode)
    }

    pub(super) fn is_locked_elsewhere(&self, inode: InodeId) -> Applied<bool> {
        let locks = self.txn.rows_of_inode(lock::of_inode(self.volume, inode), usize::MAX)?;
        Ok(locks.iter().any(|(key, _)| SessionId(crate::tables::number_at(key, 3)) != self.session))
    }

    /// Ends a lease, and records the opens that were made under it. Returns false if the session does not hold it.
    pub(crate) fn release_lease(&mut self, release: &Release) -> Applied<bool> {
        let was_held = match release.scope {
            Scope::Volume => self.end_volume_lease(release.seq)?,
            // A later delegation is unaffected.
            Scope::Inode(inode) if release.rights == Rights::DELEGATION => {
                self.delegation(inode)? == Some(LogIndex(release.seq)) && self.end_delegation(inode)?
            }
            Scope::Inode(inode) => {
                let was_leased = self.end_write_lease(inode)?;
                self.end_delegation(inode)? || was_leased
            }
        };
        if !was_held {
            return Ok(false);
        }
        for (inode, access) in &release.open {
            if self.txn.get_raw(&inode::key(self.volume, *inode))?.is_some() {
                self.add_opener(*inode, *access)?;
            }
        }
        Ok(true)
    }

    fn end_volume_lease(&mut self, seq: u64) -> Applied<bool> {
        let key = session::key(self.session);
        let Some(mut row) = self.txn.get::<SessionRow>(&key)? else { return Ok(false) };
        let was_held = row.lease.release(seq);
        if was_held {
            self.txn.put(key, &row);
        }
        Ok(was_held)
    }

    fn end_write_lease(&mut self, inode: InodeId) -> Applied<bool> {
        let was_held = self.holds_lease(inode)?;
        if was_held {
            remove(self.txn, self.session, self.volume, inode);
        }
        Ok(was_held)
    }

    /// Ends leases. Returns the inodes on which they may become read leases.
    pub(super) fn release_leases(&mut self, releases: &[Release]) -> Applied<Vec<InodeId>> {
        if releases.len() > BATCH_MAX {
            return Err(NamespaceError::Invalid.into());
        }
        let mut readable = Vec::new();
        for release in releases {
            if !self.release_lease(release)? {
                continue;
            }
            let Scope::Inode(inode) = release.scope else { continue };
            let row = self.inode(inode)?;
            // The open policy applies to readers too, so they must ask.
            let must_ask =
                row.kind == FileKind::File && policy(self.txn, self.volume, &row)?.rule == OpenRule::Exclusive;
            readable.extend((row.links > 0 && !must_ask && !self.has_replayed_beside_writer(inode)?).then_some(inode));
        }
        Ok(readable)
    }

    /// Whether the session may have leased a file for a replay, and another has it open for writing. Its mount would take
    /// a read lease for one on the data.
    fn has_replayed_beside_writer(&self, inode: InodeId) -> Applied<bool> {
        let has_replayed = matches!(self.txn.get(&absence::replay(self.session))?, Some(ReplayRow::Granted { .. }));
        if !has_replayed || !Revision::Takings.holds_at(self.txn.level()?) {
            return Ok(false);
        }
        Ok(writers(self.txn, self.volume, inode)?.iter().any(|writer| *writer != self.session))
    }
}
