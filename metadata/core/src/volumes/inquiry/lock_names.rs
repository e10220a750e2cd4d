//! Judges the lock names in a footprint that has no rule. Logs of earlier releases have such resumes.
//!
//! Such a mount relies on this check in place of `strict_fence`, and itself decides which files it shares. So a name that
//! was replaced counts as broken, and one that may be gone ends all sharing.

use crate::error::Applied;
use crate::tables::entry::{self, EntryRow};
use crate::tables::inode::{self, InodeRow};
use crate::txn::Txn;
use crate::volumes::succession::LockNames;
use crate::volumes::traces::{self, Trace};
use holdfast_types::limits::LEASE_TTL;
use holdfast_types::{LogIndex, Sequence, SessionId, Timestamp, VolumeId};
use holdfast_wire::footprint::{Footprint, LockName};

/// The worst fate of the lock names of a session, which has ended at `since` and has applied no mutation from
/// `unapplied_from` on.
pub(super) fn judge(
    txn: &Txn<'_>,
    volume: VolumeId,
    since: LogIndex,
    footprint: &Footprint,
    session: SessionId,
    unapplied_from: Sequence,
) -> Applied<LockNames> {
    let Footprint { contact, lock_names, has_all_lock_names, .. } = footprint;
    let is_traced = traces::covers(txn, contact.index)?;
    if is_traced && !traces::has_removal(txn, volume, session, contact.index)? {
        return Ok(LockNames::Intact);
    }
    let mut worst = if is_traced && *has_all_lock_names { LockNames::Intact } else { LockNames::InDoubt };
    for lock in lock_names {
        let fate = lock_name(txn, volume, since, contact.time, lock)?;
        let may_be_released = lock.removal.is_some_and(|sequence| sequence < unapplied_from);
        worst = worst.max(if may_be_released { fate.min(LockNames::InDoubt) } else { fate });
    }
    Ok(worst)
}

fn lock_name(
    txn: &Txn<'_>,
    volume: VolumeId,
    since: LogIndex,
    contact: Timestamp,
    lock: &LockName,
) -> Applied<LockNames> {
    let broken = LockNames::Broken(lock.parent);
    let is_remade = Trace::Remade(lock.parent, &lock.name).is_after(txn, volume, since)?;
    if is_remade == Some(true) {
        return Ok(broken);
    }
    // What happened before the fence has left no trace, so the times must tell.
    let Some(EntryRow { inode: found, .. }) = txn.get(&entry::key(volume, lock.parent, &lock.name))? else {
        return Ok(LockNames::InDoubt);
    };
    let Some(row) = txn.get::<InodeRow>(&inode::key(volume, found))? else { return Ok(LockNames::InDoubt) };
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
