//! Namespace operations, one per file.
//!
//! Every operation runs all its checks before it changes anything. The mount's kernel checks permissions. This module
//! handles link counts, kinds, cycles and times.
//!
//! Invariants (checked by `invariants`):
//! * Every entry's inode exists. A directory has one entry, and 2 links plus one per subdirectory.
//! * An inode with no links is an orphan that is open or kept for an absent mount, or does not exist.
//! * A position in a directory is never reused.
//! * ctime never decreases.

mod acl;
mod async_ops;
pub(crate) mod block_map;
mod create;
mod guard;
pub(crate) mod held_names;
mod keeping;
mod lease;
pub(crate) mod lease_rows;
mod length;
mod link;
pub(crate) mod lock;
mod mutate;
mod observe;
mod obstacles;
mod open;
mod query;
pub(crate) mod remade_names;
pub(crate) mod rename;
mod restored;
mod set_attributes;
mod squash;
mod staging;
mod turn;
mod unlink;
mod xattr;

pub(crate) use keeping::is_kept;
pub(crate) use length::{in_the_way, reserve_waits};
pub(crate) use obstacles::{Obstacle, guard_wait, obstacles, overwriters, policy, writers};
pub(crate) use query::answer as query;

use crate::block_pages::BlockMap;
use crate::error::{Applied, Fail, ensure};
use crate::machine::Context;
use crate::revisions::Revision;
use crate::tables::entry::{self, CookieRow, EntryRow};
use crate::tables::inode::{self, Charges, InodeRow, blocks};
use crate::tables::volume::{self, VolumeRow};
use crate::tables::{absence, mark, purge};
use crate::txn::Txn;
use holdfast_types::limits::{BLOCK_BYTES, LINKS_MAX};
use holdfast_types::{FileName, InjectedBugs, InodeId, LogIndex, SessionId, Timestamp, VolumeId};
use holdfast_wire::lease::Rights;
use holdfast_wire::namespace::{Attributes, FileKind, NamespaceError};
use holdfast_wire::open::Access;
use holdfast_wire::volume::Limits;

/// Beyond what it needs, a file may reserve `1 / ROOM_SHARE` of the volume's remaining quota. Chosen by eye.
const ROOM_SHARE: u64 = 8;

/// One operation on one volume on behalf of one session.
pub(crate) struct Op<'t, 'a> {
    pub(crate) txn: &'t mut Txn<'a>,
    pub(crate) volume: VolumeId,
    pub(crate) session: SessionId,
    /// The rights that the session is known to have on every inode that the operation touches.
    pub(crate) rights: Rights,
    /// Whether the session has the volume lease.
    pub(crate) is_alone: bool,
    /// Whether an absent mount holds the file of a `TakeFile`, which a delegation would keep out.
    pub(crate) is_spared: bool,
    /// The index of the entry that is being applied, or 0 for the service's own work.
    pub(crate) index: LogIndex,
    pub(crate) stamp: Timestamp,
    /// For an asynchronous operation, the number of the inode to create. Such an operation skips space checks.
    pub(crate) given: Option<InodeId>,
    pub(crate) bugs: InjectedBugs,
}

impl<'t, 'a> Op<'t, 'a> {
    /// An operation of the entry that is being applied, for a session that has no rights.
    pub(crate) fn new(txn: &'t mut Txn<'a>, volume: VolumeId, session: SessionId, context: &Context<'_>) -> Self {
        Self { index: context.index, bugs: context.bugs, ..Self::at(txn, volume, session, context.stamp) }
    }

    /// As [`Self::new`], at a given time.
    pub(crate) fn at(txn: &'t mut Txn<'a>, volume: VolumeId, session: SessionId, stamp: Timestamp) -> Self {
        let bugs = InjectedBugs::default();
        Self {
            txn,
            volume,
            session,
            rights: Rights::NONE,
            is_alone: false,
            is_spared: false,
            index: LogIndex(0),
            stamp,
            given: None,
            bugs,
        }
    }

    /// An inode; `Stale` if there is none.
    pub(crate) fn inode(&self, inode: InodeId) -> Applied<InodeRow> {
        find_inode(self.txn, self.volume, inode)
    }

    pub(crate) fn put_inode(&mut self, inode: InodeId, row: &InodeRow) {
        self.txn.put(inode::key(self.volume, inode), row);
    }

    /// A directory that entries can be made in and removed from.
    fn directory(&self, inode: InodeId) -> Applied<InodeRow> {
        let row = self.inode(inode)?;
        if row.kind != FileKind::Directory {
            return Err(NamespaceError::NotDirectory.into());
        }
        if row.links == 0 {
            return Err(NamespaceError::NotFound.into());
        }
        Ok(row)
    }

    fn entry(&self, parent: InodeId, name: &FileName) -> Applied<Option<EntryRow>> {
        self.txn.get(&entry::key(self.volume, parent, name))
    }

    /// The inode that an entry names, which exists.
    fn inode_of(&self, parent: InodeId, entry: &EntryRow) -> Applied<InodeRow> {
        let row: Option<InodeRow> = self.txn.get(&inode::key(self.volume, entry.inode))?;
        row.ok_or_else(|| {
            Fail::Broken(format!("{}: an entry of {parent} names {}, which is missing", self.volume, entry.inode))
        })
    }

    fn attributes(&self, inode: InodeId, row: &InodeRow) -> Attributes {
        row.attributes(inode, self.session)
    }

    /// Whether another mount is attached to the volume, or may return to it.
    fn has_company(&self) -> Applied<bool> {
        Ok(!self.is_alone || self.txn.get_raw(&absence::watch(self.volume))?.is_some())
    }

    /// Adds an entry at a new position. `is_held`: the call fails where the name exists. The caller writes the directory's
    /// row.
    fn add_entry(
        &mut self,
        parent: InodeId,
        directory: &mut InodeRow,
        name: &FileName,
        inode: InodeId,
        kind: FileKind,
        is_held: bool,
    ) -> Applied<()> {
        let cookie = directory.cookie_next;
        directory.cookie_next += 1;
        directory.size += 1;
        let entry = self.note_given_name(parent, name, EntryRow { inode, kind, cookie, maker: None }, is_held)?;
        self.put_entry(parent, name, entry);
        self.note_made_name(parent, name)?;
        self.touch_directory(directory)
    }

    /// Gives the name of the entry `old` to the inode of `new`. The name keeps its position.
    fn replace_entry(&mut self, parent: InodeId, name: &FileName, old: &EntryRow, new: &EntryRow) -> Applied<()> {
        self.note_lost_name(parent, name, old)?;
        let entry = EntryRow { inode: new.inode, kind: new.kind, cookie: old.cookie, maker: None };
        let entry = self.note_given_name(parent, name, entry, self.holds_name(old)?)?;
        self.put_entry(parent, name, entry);
        Ok(())
    }

    /// Writes an entry under its name and its position.
    fn put_entry(&mut self, parent: InodeId, name: &FileName, row: EntryRow) {
        self.txn.put(entry::key(self.volume, parent, name), &row);
        let by_cookie = CookieRow { name: name.clone(), inode: row.inode, kind: row.kind };
        self.txn.put(entry::cookie_key(self.volume, parent, row.cookie), &by_cookie);
    }

    /// Removes an entry. The caller writes the directory's row.
    fn drop_entry(
        &mut self,
        parent: InodeId,
        directory: &mut InodeRow,
        name: &FileName,
        row: &EntryRow,
    ) -> Applied<()> {
        ensure!(directory.size > 0, "{}: {parent} has an entry, but its entry count is 0", self.volume);
        directory.size -= 1;
        self.txn.remove(entry::key(self.volume, parent, name));
        self.txn.remove(entry::cookie_key(self.volume, parent, row.cookie));
        self.note_lost_name(parent, name, row)?;
        self.note_removed_name(parent, name, row.inode)?;
        self.touch_directory(directory)?;
        Ok(())
    }

    fn touch_directory(&self, directory: &mut InodeRow) -> Applied<()> {
        // Asynchronous operations may be applied out of timestamp order.
        let late = self.given.is_some() && directory.mtime == directory.ctime;
        directory.ctime = self.ctime_after(directory.ctime, self.stamp)?;
        directory.mtime = if late { directory.ctime } else { self.stamp };
        Ok(())
    }

    /// An inode's ctime after a change at `at`. It never goes back, except from level 2 on if a wrong clock had set it.
    fn ctime_after(&self, ctime: Timestamp, at: Timestamp) -> Applied<Timestamp> {
        let is_wrong = ctime.is_far_ahead_of(self.stamp) && Revision::ClockCorrection.holds_at(self.txn.level()?);
        Ok(if is_wrong { at } else { ctime.max(at) })
    }

    pub(crate) fn volume_row(&self) -> Applied<VolumeRow> {
        let row: Option<VolumeRow> = self.txn.get(&volume::key(self.volume))?;
        row.ok_or_else(|| Fail::Broken(format!("{} has no row", self.volume)))
    }

    /// Refuses to grow the tables while too few servers have disk space. See `disk_space.rs`.
    pub(crate) fn require_space(&self) -> Applied<()> {
        match self.txn.get_raw(&crate::tables::mark::short_of_room())? {
            Some(_) if self.given.is_none() => Err(NamespaceError::NoSpace.into()),
            _ => Ok(()),
        }
    }

    /// Updates a volume's totals for a change in one inode's charges and in the inode count. Growth beyond the volume's
    /// limits is refused, but space already reserved stays usable whatever the current limits.
    pub(crate) fn charge(&mut self, before: Charges, after: Charges, inodes: i64) -> Applied<()> {
        if before == after && inodes == 0 {
            return Ok(());
        }
        let mut row = self.volume_row()?;
        let sum = |total: u128, before: u64, after: u64| (total + u128::from(after)).checked_sub(u128::from(before));
        let bytes = sum(row.bytes_used, before.bytes, after.bytes);
        let granted = sum(row.bytes_granted, before.granted, after.granted);
        let (Some(bytes), Some(granted), Some(used)) = (bytes, granted, row.inodes_used.checked_add_signed(inodes))
        else {
            return Err(Fail::Broken(format!("{}: totals fall below zero", self.volume)));
        };
        let grows = after.total() > before.total();
        let limits = if self.given.is_none() { row.record.limits() } else { Limits::default() };
        if grows && limits.bytes.is_some_and(|max| bytes + granted > u128::from(max)) {
            return Err(NamespaceError::Quota.into());
        }
        if inodes > 0 && limits.inodes.is_some_and(|max| used > max) {
            return Err(NamespaceError::Quota.into());
        }
        row.bytes_used = bytes;
        row.bytes_granted = granted;
        row.inodes_used = used;
        self.txn.put(volume::key(self.volume), &row);
        Ok(())
    }

    /// The bound to grant when a session wants `bound` and needs `least`. Beyond the need, it gets only a share of the
    /// remaining quota, which leaves space for other writers.
    fn affordable(&self, file: &InodeRow, bound: u64, least: u64) -> Applied<u64> {
        let volume = self.volume_row()?;
        // Offsets exceed charges by the file's holes.
        let charges = file.charges().total();
        let holes = file.tail().saturating_sub(file.charges().bytes);
        let own = charges + holes;
        let applies = self.given.is_none() && blocks(bound) > own;
        let Some(max) = volume.record.bytes_max.filter(|_| applies) else { return Ok(bound) };
        let others = (volume.bytes_used + volume.bytes_granted).saturating_sub(u128::from(charges));
        let room = u64::try_from(u128::from(max).saturating_sub(others)).unwrap_or(max).saturating_add(holes);
        let need = blocks(least).max(own);
        if need > room.max(own) {
            return Err(NamespaceError::Quota.into());
        }
        let more = room.saturating_sub(need) / ROOM_SHARE;
        let most = need + more - more % BLOCK_BYTES;
        Ok(if blocks(bound) <= most { bound } else { most })
    }

    /// Handles the loss of an inode's last name: orphans it if it is open or kept, else deletes it. Returns whether it
    /// is open.
    fn unname(&mut self, inode: InodeId, row: &mut InodeRow, open_here: bool) -> Applied<bool> {
        row.links = 0;
        if row.kind == FileKind::Directory {
            self.forget_names_below(inode)?;
        }
        if open_here {
            self.add_opener(inode, Access::Read)?;
        }
        let is_open = !self.txn.rows_of_inode(mark::openers(self.volume, inode), 1)?.is_empty();
        if is_open || !self.keepers(inode)?.0.is_empty() || self.is_in_grace(inode, row.kind)? {
            self.txn.put_raw(mark::orphan(self.volume, inode), bytes::Bytes::new());
            self.put_inode(inode, row);
            if !is_open {
                self.abandon(inode)?;
            }
        } else {
            self.delete_inode(inode, row)?;
        }
        Ok(is_open)
    }

    /// Deletes an inode and its dependent rows. It must have no openers.
    pub(crate) fn delete_inode(&mut self, inode: InodeId, row: &InodeRow) -> Applied<()> {
        ensure!(
            row.kind != FileKind::Directory || row.size == 0,
            "{}: {inode} is being deleted, but still has entries",
            self.volume
        );
        self.txn.remove(inode::key(self.volume, inode));
        for (key, _) in self.txn.rows_of_inode(mark::xattrs(self.volume, inode), usize::MAX)? {
            self.txn.remove(key.to_vec());
        }
        if let Some(holder) = lease_rows::holder(self.txn, self.volume, inode)? {
            lease_rows::remove(self.txn, holder, self.volume, inode);
        }
        if row.kind == FileKind::Symlink {
            self.txn.remove(mark::symlink(self.volume, inode));
        }
        for holder in row.bound_sessions() {
            self.txn.remove(mark::bound(holder, self.volume, inode));
        }
        if matches!(row.kind, FileKind::File | FileKind::Directory) {
            self.forget_locks(inode)?;
        }
        if row.kind == FileKind::File {
            self.purge(inode, row)?;
        }
        if row.lost_from().is_some() {
            self.index_lost(inode, false)?;
        }
        self.charge(row.charges(), Charges::default(), -1)
    }

    /// Queues the current generation's chunks for purging, and drops its block map.
    fn purge(&mut self, inode: InodeId, row: &InodeRow) -> Applied<()> {
        if row.trim.is_some() {
            self.txn.remove(purge::trim(self.volume, inode));
        }
        let end = row.purge_end();
        if end > 0 {
            let (family, layer) = self.txn.place_of(self.volume)?;
            let content = purge::Content { family, inode, generation: row.generation };
            self.txn.put(purge::purge_in(content, layer), &purge::PurgeRow { end });
        }
        if row.allocation().is_mapped() {
            BlockMap(self.volume, inode).clear(self.txn)?;
        }
        Ok(())
    }
}

/// Once no reservation is above `size`, trims what ended sessions may have written there.
pub(crate) fn settle_bounds(op: &mut Op<'_, '_>, inode: InodeId, row: &mut InodeRow) {
    if row.stale_bound == 0 || row.bounds.iter().any(|(_, bound)| *bound > row.size) {
        return;
    }
    let stale = std::mem::take(&mut row.stale_bound);
    if stale > row.size {
        let to = stale.max(row.end());
        op.start_trim(inode, row, row.size, to);
    }
}

/// An inode; `Stale` if there is none.
pub(crate) fn find_inode(txn: &Txn<'_>, volume: VolumeId, inode: InodeId) -> Applied<InodeRow> {
    let row: Option<InodeRow> = txn.get(&inode::key(volume, inode))?;
    row.ok_or_else(|| NamespaceError::Stale.into())
}

/// Checks that the inode can take one more link.
fn link_possible(row: &InodeRow) -> Applied<()> {
    if row.links >= LINKS_MAX { Err(NamespaceError::TooManyLinks.into()) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_count_is_limited() {
        let mut row = inode::example();
        row.links = LINKS_MAX - 1;
        assert!(link_possible(&row).is_ok());
        row.links += 1;
        assert!(
            matches!(link_possible(&row), Err(Fail::Refused(error)) if error == NamespaceError::TooManyLinks.into())
        );
    }
}
