//! Reports to administrators which sessions have an inode open, leased or locked, and which are waiting. Combines the
//! replicated tables with the leader's in-memory state.

use super::context::VolumesContext;
use super::leases::{LeaseManager, Lifetime, Place};
use super::leasing::view;
use super::locks::LockWaits;
use super::opens::OpenWaits;
use crate::api::TICK;
use crate::error::Applied;
use crate::ops::{find_inode, policy};
use crate::tables::entry::{self, EntryRow};
use crate::tables::inode;
use crate::tables::lease::{self, LeaseRow};
use crate::tables::lock::{self, LockRow, LockScope};
use crate::tables::mark;
use crate::txn::{Txn, decode};
use holdfast_types::{FileName, InodeId, SessionId, Timestamp, VolumeId};
use holdfast_wire::admin::{HOLDERS_MAX, Held, Holders, Holding};
use holdfast_wire::lease::{Rights, Scope};
use holdfast_wire::lock::{HeldLock, LockSpace};
use holdfast_wire::metadata::MetadataError;
use holdfast_wire::namespace::NamespaceError;
use holdfast_wire::open::OpenPolicy;
use std::collections::BTreeSet;

/// Maximum locked inodes in one answer.
const INODES_MAX: usize = 100;

fn locked(space: LockSpace, lock: &HeldLock) -> Holding {
    Holding::Locked { space, kind: lock.kind, range: (lock.start, lock.end), pid: lock.pid }
}

fn milliseconds(ticks: u64) -> u32 {
    u32::try_from(u128::from(ticks) * TICK.as_millis()).unwrap_or(u32::MAX)
}

/// What an inspection reads.
pub(super) struct Inspector<'a> {
    pub(super) cx: &'a VolumesContext<'a>,
    pub(super) leases: &'a LeaseManager,
    pub(super) lock_waits: &'a LockWaits,
    pub(super) open_waits: &'a OpenWaits,
}

impl Inspector<'_> {
    /// The holders of the inode at `path`.
    pub(super) fn holders(&self, volume: VolumeId, path: &[FileName]) -> Result<Vec<Holders>, MetadataError> {
        self.cx.look(|txn| {
            let volume_lease = self.volume_lease(volume);
            let mut inode = InodeId::ROOT;
            if txn.get_raw(&inode::key(volume, inode))?.is_none() {
                // The volume was never mounted.
                return Ok(Vec::new());
            }
            for name in path {
                let entry: Option<EntryRow> = txn.get(&entry::key(volume, inode, name))?;
                let leased = txn.get::<LeaseRow>(&lease::key(volume, inode))?;
                let leased = leased.map(|lease| self.held(lease.session, Holding::Delegated, Some(lease.since)));
                match (entry, volume_lease.or(leased)) {
                    (Some(entry), _) => inode = entry.inode,
                    (None, None) => return Err(NamespaceError::NotFound.into()),
                    // The holder of a write lease may have created it without committing it yet.
                    (None, Some(holder)) => {
                        let open = OpenPolicy::default();
                        return Ok(vec![Holders { inode: InodeId(0), open, held: vec![holder], wanted: Vec::new() }]);
                    }
                }
            }
            let mut holders = self.lockers(txn, volume, inode)?;
            let locks = std::mem::replace(&mut holders.held, self.openers(txn, volume, inode)?);
            holders.held.extend(self.readers(volume, inode).chain(locks).chain(volume_lease));
            let opens = self.open_waits.of(volume, inode);
            let opens = opens.map(|(session, access)| (session, Holding::Open(access)));
            holders.wanted.extend(opens.chain(self.leases.waiting_on(Place { volume, inode })).take(HOLDERS_MAX));
            Ok(vec![holders])
        })
    }

    /// The holders of the locked inodes that follow `after`. The `unreported` sessions come first, under inode 0.
    pub(super) fn locks(
        &self,
        volume: VolumeId,
        after: InodeId,
        limit: u32,
        unreported: &BTreeSet<SessionId>,
    ) -> Result<Vec<Holders>, MetadataError> {
        self.cx.look(|txn| {
            let mut found: Vec<Holders> = Vec::new();
            let mut after = after;
            if !unreported.is_empty() {
                let held = unreported.iter().map(|session| self.held(*session, Holding::Delegated, None));
                let held = held.take(HOLDERS_MAX).collect();
                let wanted = Vec::new();
                found.push(Holders { inode: InodeId(0), open: OpenPolicy::default(), held, wanted });
            }
            // The next request continues after the last entry, which therefore must not be inode 0.
            let volume_lease = self.volume_lease(volume).filter(|_| after < InodeId::ROOT);
            if volume_lease.is_some() || !found.is_empty() {
                after = InodeId::ROOT;
                let mut root = self.lockers(txn, volume, after)?;
                root.held.extend(volume_lease);
                found.push(root);
            }
            let told = |found: &[Holders]| found.iter().map(|one| one.held.len() + one.wanted.len()).sum::<usize>();
            while found.len() < (limit as usize).clamp(1, INODES_MAX) && told(&found) < HOLDERS_MAX {
                // The next inode's lock keys extend this prefix, so they sort after it.
                let from = lock::of_inode(volume, InodeId(after.0.saturating_add(1)));
                let next = txn.prefix_after(lock::of_volume(volume), from, 1)?;
                let Some((key, _)) = next.first() else { break };
                after = lock::place(key).inode;
                found.push(self.lockers(txn, volume, after)?);
            }
            Ok(found)
        })
    }

    /// Describes something that is held until the session ends.
    fn held(&self, session: SessionId, what: Holding, since: Option<Timestamp>) -> Held {
        let row =
            self.cx.volumes.machine.sessions().get(&session).filter(|row| !self.cx.is_session_silent(session, row));
        let left = row.map_or(0, |_| self.cx.liveness.ticks_left(session, self.cx.ticks));
        Held { session, what, since, left_ms: milliseconds(left) }
    }

    /// The sessions that have an inode open, or hold its write lease or delegation.
    fn openers(&self, txn: &Txn<'_>, volume: VolumeId, inode: InodeId) -> Applied<Vec<Held>> {
        let lease: Option<LeaseRow> = txn.get(&lease::key(volume, inode))?;
        let mut held = Vec::new();
        for (key, value) in txn.rows_of_inode(mark::openers(volume, inode), HOLDERS_MAX)? {
            let (session, access) = mark::held(&key, &value);
            let opened = txn.get_raw(&mark::opened(session, volume, inode))?;
            held.push(self.held(session, Holding::Open(access), opened.and_then(|row| mark::stamp_of(&row))));
            if mark::delegated_since(&value).is_some() && lease.is_none() {
                held.push(self.held(session, Holding::Delegated, mark::stamp_of(&value)));
            }
        }
        held.extend(lease.map(|lease| self.held(lease.session, Holding::Delegated, Some(lease.since))));
        Ok(held)
    }

    /// The sessions with a read lease on an inode.
    fn readers(&self, volume: VolumeId, inode: InodeId) -> impl Iterator<Item = Held> + '_ {
        let leases = self.leases.table().holders(&view(self.cx), volume, inode.into(), Rights::CACHE_NAMES);
        let ago = |ticks: u64| {
            let nanos = u128::from(ticks) * TICK.as_nanos();
            Timestamp::from_nanos(self.cx.stamp().as_nanos() - nanos as i128)
        };
        let readers = leases.filter_map(move |lease| {
            let Lifetime { age, left } = lease.lifetime?;
            let what = Holding::Kept { bytes: lease.rights.has(Rights::CACHE_DATA) };
            Some(Held { session: lease.session, what, since: Some(ago(age)), left_ms: milliseconds(left) })
        });
        readers.take(HOLDERS_MAX)
    }

    /// The holder of the volume lease, even if it is silent.
    fn volume_lease(&self, volume: VolumeId) -> Option<Held> {
        let lease = self.leases.table().holders(&view(self.cx), volume, Scope::Volume, Rights::VOLUME).next()?;
        Some(self.held(lease.session, Holding::VolumeLease, None))
    }

    /// An inode's held and awaited locks.
    fn lockers(&self, txn: &Txn<'_>, volume: VolumeId, inode: InodeId) -> Applied<Holders> {
        let row = find_inode(txn, volume, inode)?;
        let mut held = Vec::new();
        for space in [LockSpace::Range, LockSpace::Whole] {
            for (key, value) in txn.prefix(lock::of_space(LockScope { volume, inode, space }), HOLDERS_MAX)? {
                let row: LockRow = decode(&key, &value)?;
                let lock = lock::held(&key, &row);
                held.push(self.held(lock.session, locked(space, &lock), Some(row.since)));
            }
        }
        let waits = self.lock_waits.of(volume, inode).take(HOLDERS_MAX);
        let wanted = waits.filter_map(|(session, lock)| Some((session, locked(lock.space, &lock.held_by(session)?))));
        Ok(Holders { inode, open: policy(txn, volume, &row)?, held, wanted: wanted.collect() })
    }
}
