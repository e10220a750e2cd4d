//! Checks the claim of a returning mount, and restores its open files and locks under its new session.

use super::watch::Watch;
use super::{kept, register};
use crate::error::{Applied, Fail};
use crate::lease_messages;
use crate::ops::Op;
use crate::tables::absence::{self, AbsenceRow, UsesRow};
use crate::tables::session::{self, EndedRow, Phase, SessionRow};
use crate::tables::{held, inode};
use crate::txn::Txn;
use crate::volumes::inquiry::{self, Inquiry};
use crate::volumes::succession::{self, Involvement};
use crate::volumes::{makers, sharers, strict};
use holdfast_types::{InodeId, LogIndex, Sequence, SessionId, VolumeId, check};
use holdfast_wire::end_reason::EndReason;
use holdfast_wire::footprint::Footprint;
use holdfast_wire::level::Feature;
use holdfast_wire::metadata::{ClientRecord, MetadataError, Response};
use holdfast_wire::namespace::{Mutation, Outcome};
use holdfast_wire::resume::Claim;
use std::collections::BTreeSet;

/// One mount's request to resume on a volume.
pub(crate) struct Resumption<'a> {
    volume: VolumeId,
    claim: &'a Claim,
    /// A mount sends one from feature level 4.
    footprint: Option<&'a Footprint>,
}

impl<'a> Resumption<'a> {
    pub(crate) fn new(volume: VolumeId, claim: &'a Claim, footprint: Option<&'a Footprint>) -> Self {
        Self { volume, claim, footprint }
    }

    /// Checks a claim against the uses recorded so far, and against the attached sessions.
    ///
    /// # Errors
    /// `SessionEnded`, with the conflict.
    pub(crate) fn check(&self, txn: &Txn<'_>, client: &ClientRecord) -> Applied<()> {
        let Self { volume, claim, footprint } = *self;
        let previous = claim.previous;
        let absent = txn.get::<AbsenceRow>(&absence::key(previous))?.filter(|absent| absent.volume == volume);
        let Some(absent) = absent else {
            if !check!("no resume after a deliberate fence") {
                return Ok(());
            }
            return Err(match end_reason(txn, previous)?.filter(|reason| !reason.is_silence()) {
                Some(reason) => refusal(reason),
                None => refusal(format_args!("session {} was fenced, or is no longer on record", previous.0)),
            });
        };
        let Some(watch) = Watch::of_resumable(txn, &absent)? else {
            if !check!("no resume from an expired or used absence") {
                return Ok(());
            }
            return Err(refusal(why_unwatched(txn, previous, &absent)?));
        };
        let mut attached = txn.sessions_of(volume)?.into_iter().map(|(_, row)| row);
        if let Some(row) =
            attached.find(|row| row.phase == Phase::Attached && (row.client.exclusive || client.exclusive))
            && check!("no resume beside an exclusive mount")
        {
            let ClientRecord { host, mount_point, .. } = &row.client;
            return Err(refusal(format_args!(
                "the volume is mounted at {host}:{mount_point}, and one mount is exclusive"
            )));
        }
        if claim.is_too_large() || footprint.is_some_and(Footprint::is_too_large) {
            return Err(refusal("the mount held too many files and locks"));
        }
        let since = absent.since;
        let mut facts = watch.facts(&absent);
        let none = Footprint::default();
        let buffered = claim.buffered.iter().copied().collect();
        let inquiry =
            Inquiry { txn, volume, session: previous, since, footprint: footprint.unwrap_or(&none), buffered };
        let tokens: BTreeSet<InodeId> =
            claim.locks.iter().filter(|(_, lock)| lock.is_token()).map(|(inode, _)| *inode).collect();
        for (inode, involvement) in inquiry::involvements(claim, footprint) {
            facts.inodes.push(inquiry.examine(inode, involvement, tokens.contains(&inode))?);
        }
        for (inode, lock) in &claim.locks {
            let row: UsesRow = txn.get(&absence::uses(volume, *inode))?.unwrap_or_default();
            if row.evicted_lock > since || row.after(*inode, since).any(|used| used.takes(lock)) {
                facts.lost_lock.get_or_insert(*inode);
            }
        }
        facts.lock_names = inquiry.lock_names(previous, absent.unapplied_from)?;
        facts.is_overtaken = inquiry.is_overtaken(facts.has_unreported_uses)?;
        succession::decide(&facts).map_err(refusal)
    }

    /// Gives a session that `txn` has just attached the claimed open files and locks.
    ///
    /// # Errors
    /// `SessionEnded`, if another session holds something that excludes one of them.
    pub(crate) fn restore(&self, op: &mut Op<'_, '_>, at: LogIndex) -> Applied<()> {
        let Self { claim, footprint, .. } = *self;
        let gone = self.gone(op.txn)?;
        let exists = |inode: &InodeId| gone.binary_search(inode).is_err();
        let opens =
            claim.open.iter().map(|(inode, access)| (*inode, Mutation::Open { inode: *inode, access: *access }));
        let locks = claim.locks.iter().map(|(inode, lock)| (*inode, Mutation::SetLock { inode: *inode, lock: *lock }));
        let involvements = inquiry::involvements(claim, footprint);
        let mut has_all_opens = true;
        // A guard of pages takes nothing away that a mount has had beside it, whichever release that mount runs.
        let may_meet_page_guards = op.txn.level()?.has(Feature::FileTurns);
        if may_meet_page_guards {
            op.mutate(&Mutation::HonorPageGuards, at)?;
        }
        for (inode, mutation) in opens.chain(locks).filter(|(inode, _)| exists(inode)) {
            // An attach recalls no lease on a file, so the mount opens this one with a request of its own.
            if matches!(mutation, Mutation::Open { .. })
                && matches!(involvements[&inode], Involvement::Reads | Involvement::Shares)
                && op.leased_elsewhere(inode)?.is_some()
            {
                has_all_opens = false;
                continue;
            }
            if let Mutation::Open { access, .. } = mutation
                && op.open_beside_turn(inode, access)?
            {
                continue;
            }
            match op.mutate(&mutation, at) {
                Ok(Outcome::Attributes { .. } | Outcome::Locked { in_the_way: None, .. }) => {}
                Ok(Outcome::Locked { .. }) if !check!("no resume while another host holds its lock") => {}
                Ok(Outcome::Locked { .. }) => {
                    return Err(refusal(format_args!("another host has locked inode {}", inode.0)));
                }
                Ok(_) => {
                    return Err(refusal(format_args!(
                        "another host has inode {} open, which excludes this mount",
                        inode.0
                    )));
                }
                Err(Fail::Refused(error)) => return Err(refusal(format_args!("inode {}: {error}", inode.0))),
                Err(other) => return Err(other),
            }
        }
        if may_meet_page_guards {
            op.txn.remove(crate::tables::taking::honors_page_guards(op.session));
        }
        kept::resumed(op, claim.previous, has_all_opens)?;
        if let Some((footprint, rule)) = footprint.and_then(|footprint| Some((footprint, footprint.rule()?))) {
            let session = op.session;
            for log in &footprint.logs {
                sharers::update(op.txn, op.volume, log.inode, |sharers| sharers.on_resume(claim.previous, session))?;
            }
            if rule.is_strict {
                strict::begin(op.txn, op.volume, session)?;
            }
        }
        makers::resumed(op, claim.previous)?;
        register::resumed(op.txn, claim, op.session, at)
    }

    /// Extends the answer to an attach into the answer to a resume.
    pub(crate) fn answer(&self, txn: &Txn<'_>, attached: Response) -> Applied<Response> {
        let absent: Option<AbsenceRow> = txn.get(&absence::key(self.claim.previous))?;
        let unapplied_from = absent.map_or(Sequence(u64::MAX), |absent| absent.unapplied_from);
        Ok(lease_messages::resumed(attached, unapplied_from, self.gone(txn)?))
    }

    /// The claimed inodes that do not exist, in order: their creation was not committed, or they had no name.
    fn gone(&self, txn: &Txn<'_>) -> Applied<Vec<InodeId>> {
        let mut gone = Vec::new();
        for inode in self.claim.inodes().collect::<BTreeSet<_>>() {
            if txn.get_raw(&inode::key(self.volume, inode))?.is_none() {
                gone.push(inode);
            }
        }
        Ok(gone)
    }
}

fn refusal(why: impl std::fmt::Display) -> Fail {
    Fail::Unkept(MetadataError::SessionEnded { reason: EndReason::Other(format!("cannot resume: {why}")) })
}

/// Why no watch covers the absence of a session.
fn why_unwatched(txn: &Txn<'_>, session: SessionId, absent: &AbsenceRow) -> Applied<String> {
    let id = session.0;
    Ok(if absent.resumed.is_some() {
        format!("session {id} has already resumed")
    } else if txn.get_raw(&held::rolled_back(session))?.is_some() {
        format!("the volume was rolled back to a snapshot after session {id} had ended")
    } else if txn.level()?.has(Feature::SparedVolumes) {
        format!("session {id} ended over a day ago")
    } else {
        format!("session {id} ended over a day ago, or the volume was rolled back since")
    })
}

fn end_reason(txn: &Txn<'_>, session: SessionId) -> Applied<Option<EndReason>> {
    Ok(match txn.get::<SessionRow>(&session::key(session))? {
        Some(SessionRow { phase: Phase::Ending { reason }, .. }) => Some(reason),
        Some(_) => None,
        None => txn.get::<EndedRow>(&session::ended(session))?.map(|row| row.reason),
    })
}
