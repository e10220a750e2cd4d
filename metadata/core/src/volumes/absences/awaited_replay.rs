//! Keeps a resumed mount watched until it has the write leases for its buffered changes, and decides whether it may
//! get them. `replays.rs` grants them.
//!
//! ```text
//! resumed with buffered changes ──▶ awaited ──it regains its leases──▶ granted
//!                                      └──it goes on without them, or its session ends──▶ no record
//! ```

use super::rows::remove_if_present;
use super::watch::{Watch, record};
use crate::error::Applied;
use crate::ops::Op;
use crate::tables::absence::{self, AbsenceRow, ReplayRow, UncommittedRow};
use crate::tables::entry::{self, EntryRow};
use crate::txn::Txn;
use crate::volumes::inquiry::Inquiry;
use crate::volumes::succession::{self, Facts, Involvement};
use holdfast_types::{InodeId, LogIndex, SessionId, check};
use holdfast_wire::footprint::Footprint;
use holdfast_wire::replay::Regain;
use holdfast_wire::resume::Use;
use std::collections::BTreeSet;

/// The replay that a resumed session has yet to begin.
pub(super) struct AwaitedReplay {
    /// The session from whose absence it has resumed.
    previous: SessionId,
}

impl AwaitedReplay {
    /// A session's replay, while it is awaited.
    pub(super) fn of(txn: &Txn<'_>, session: SessionId) -> Applied<Option<Self>> {
        Ok(match txn.get(&absence::replay(session))? {
            Some(ReplayRow::Awaited { previous }) => Some(Self { previous }),
            Some(ReplayRow::Granted { .. }) | None => None,
        })
    }

    /// The absence from which a session has resumed, while its replay is awaited.
    pub(super) fn absence_of(txn: &Txn<'_>, session: SessionId) -> Applied<Option<AbsenceRow>> {
        Self::of(txn, session)?.map_or(Ok(None), |replay| txn.get(&absence::key(replay.previous)))
    }

    /// Awaits the replay of a session that has resumed from `previous`.
    pub(super) fn begin(txn: &mut Txn<'_>, session: SessionId, previous: SessionId) {
        txn.put(absence::replay(session), &ReplayRow::Awaited { previous });
    }

    /// Stops awaiting a session's replay, and watching its volume for it.
    pub(super) fn end(txn: &mut Txn<'_>, session: SessionId) -> Applied<()> {
        if let Some(absent) = Self::absence_of(txn, session)? {
            Watch::remove_absence(txn, &absent)?;
            txn.remove(absence::replay(session));
        }
        Ok(())
    }

    /// Forgets a session's replay, whether it is awaited or granted.
    pub(super) fn forget(txn: &mut Txn<'_>, session: SessionId) -> Applied<()> {
        Self::end(txn, session)?;
        remove_if_present(txn, absence::replay(session))
    }

    /// What is known of the changes that it would replay.
    pub(super) fn uncommitted(&self, txn: &Txn<'_>) -> Applied<Option<UncommittedRow>> {
        txn.get(&absence::uncommitted(self.previous))
    }
}

/// Whether a replay may change `inodes`, after all that other sessions have done since `previous` fell silent.
pub(crate) fn may_replay(
    txn: &Txn<'_>,
    session: SessionId,
    previous: SessionId,
    regain: &Regain,
    footprint: &Footprint,
    inodes: &BTreeSet<InodeId>,
) -> Applied<bool> {
    let Some(absent) = txn.get::<AbsenceRow>(&absence::key(previous))? else { return Ok(false) };
    let Some(UncommittedRow { since, .. }) = txn.get(&absence::uncommitted(previous))? else { return Ok(false) };
    let Some(watch) = Watch::covering(txn, &absent)?.filter(|watch| watch.covers(since)) else { return Ok(false) };
    let mut shared: BTreeSet<InodeId> = footprint.shared().collect();
    for (parent, name) in &regain.entries {
        // The replay would move or remove it with what other hosts have added.
        if let Some(EntryRow { inode, .. }) = txn.get(&entry::key(absent.volume, *parent, name))?
            && check!("a replay that moves a shared inode owns it")
        {
            shared.remove(&inode);
        }
    }
    let has_unreported_uses = watch.has_unreported_uses(since);
    if check!("no replay of names after unreported uses", has_unreported_uses && inodes.is_empty()) {
        return Ok(false);
    }
    let buffered = regain.inodes.iter().copied().collect();
    let inquiry = Inquiry { txn, volume: absent.volume, session, since, footprint, buffered };
    let lock_names = inquiry.lock_names(regain.origin, absent.unapplied_from)?;
    let mut facts = Facts { has_unreported_uses, lock_names, ..Facts::default() };
    for inode in inodes {
        facts.inodes.push(inquiry.examine(
            *inode,
            if shared.contains(inode) { Involvement::Shares } else { Involvement::Owns },
            false,
        )?);
    }
    let is_superseded = check!("no replay over another host's write", succession::decide(&facts).is_err());
    Ok(!is_superseded)
}

/// Records that a session has the write leases for its replay. To other absent mounts they count as writes.
pub(crate) fn replay_granted(op: &mut Op<'_, '_>, at: LogIndex, leased: &[InodeId]) -> Applied<()> {
    AwaitedReplay::end(op.txn, op.session)?;
    op.txn.put(absence::replay(op.session), &ReplayRow::Granted { at });
    let uses: Vec<(InodeId, Use)> = leased.iter().map(|inode| (*inode, Use::Write)).collect();
    record(op.txn, at, op.stamp, op.volume, &uses)
}
