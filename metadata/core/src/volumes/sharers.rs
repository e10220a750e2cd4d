//! Records which sessions share a log. Feature level 5.
//!
//! A session shares a file with a *partner* if it has appended after that one while it had the file open for writing.
//! If it is fenced, its partners' appends do not keep it from resuming. A standby never appends, and a service that moves
//! between two mounts has the file closed while the other appends, so neither has a partner.
//!
//! Invariants:
//! * An absent session loses its partners at any change other than a partner's append.
//! * Whatever does not fit is forgotten, which can only keep a mount out.

use super::resumed::latest;
use crate::command::Act;
use crate::error::Applied;
use crate::ops::writers;
use crate::tables::absence::{self, AbsenceRow, ReplayRow};
use crate::tables::taking::{self, Appender, LogsRow};
use crate::txn::Txn;
use holdfast_types::{InodeId, SessionId, VolumeId};

/// The most sessions that share one log. Each append without a lease reads their row, which then has 20 KiB.
const APPENDERS_MAX: usize = 64;
/// Logs per slot.
const LOGS_MAX: usize = 4;

/// The sessions that append to one file, or have it open while others do.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Sharers(Vec<Appender>);

impl Sharers {
    pub(super) fn load(txn: &Txn<'_>, volume: VolumeId, inode: InodeId) -> Applied<Self> {
        let LogsRow(logs) = txn.get(&taking::logs(volume, inode))?.unwrap_or_default();
        Ok(Self(logs.into_iter().find(|(of, _)| *of == inode).map(|(_, all)| all).unwrap_or_default()))
    }

    pub(super) fn store(self, txn: &mut Txn<'_>, volume: VolumeId, inode: InodeId) -> Applied<()> {
        let key = taking::logs(volume, inode);
        let LogsRow(mut logs) = txn.get(&key)?.unwrap_or_default();
        logs.retain(|(of, _)| *of != inode);
        if !self.0.is_empty() {
            logs.push((inode, self.0));
        }
        logs.drain(..logs.len().saturating_sub(LOGS_MAX));
        txn.put(key, &LogsRow(logs));
        Ok(())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether a session shares the file with any other.
    pub(super) fn has_partner(&self, session: SessionId) -> bool {
        self.0.iter().any(|appender| appender.session == session && !appender.partners.is_empty())
    }

    /// A session changes the file, which `writers` have open for writing. The `absent` sessions may resume.
    pub(super) fn on_change(&mut self, by: SessionId, act: Act, writers: &[SessionId], absent: &[SessionId]) {
        if act == Act::Change {
            return self.0.clear();
        }
        self.0.retain(|other| match other.session {
            session if absent.contains(&session) => other.partners.contains(&by),
            session => session == by || writers.contains(&session),
        });
        if act != Act::Append {
            return;
        }
        for session in writers.iter().copied().filter(|writer| *writer != by && !absent.contains(writer)) {
            if self.0.len() < APPENDERS_MAX && !self.0.iter().any(|appender| appender.session == session) {
                self.0.push(Appender { session, seen: Vec::new(), partners: Vec::new() });
            }
        }
        for Appender { session, seen, partners } in &mut self.0 {
            if *session == by {
                seen.iter().for_each(|other| add(partners, *other));
            } else if !absent.contains(session) {
                add(seen, by);
            }
        }
    }

    /// A session no longer has the file open for writing. It keeps its partners until another session appends, because
    /// a shell opens its log again for each line.
    pub(super) fn on_close(&mut self, session: SessionId) {
        self.0.iter_mut().filter(|appender| appender.session == session).for_each(|appender| appender.seen.clear());
    }

    /// A mount has resumed under a new session.
    pub(super) fn on_resume(&mut self, previous: SessionId, next: SessionId) {
        for Appender { session, seen, partners } in &mut self.0 {
            let all = seen.iter_mut().chain(partners).chain([session]);
            all.filter(|id| **id == previous).for_each(|id| *id = next);
        }
    }

    /// Those of its sessions that are absent, or have resumed and may not have opened the file again before their replay.
    fn absent(&self, txn: &Txn<'_>) -> Applied<Vec<SessionId>> {
        let mut absent = Vec::new();
        for Appender { session, .. } in &self.0 {
            if txn.get::<AbsenceRow>(&absence::key(*session))?.is_some_and(|row| row.resumed.is_none())
                || matches!(txn.get(&absence::replay(*session))?, Some(ReplayRow::Awaited { .. }))
            {
                absent.push(*session);
            }
        }
        Ok(absent)
    }

    /// The file's sharers after a session's change.
    pub(super) fn after(
        &self,
        txn: &Txn<'_>,
        volume: VolumeId,
        inode: InodeId,
        by: SessionId,
        act: Act,
    ) -> Applied<Self> {
        let mut next = self.clone();
        if act == Act::Append || !self.is_empty() {
            let absent = self.absent(txn)?;
            next.follow_resumes(txn, &absent)?;
            next.on_change(by, act, &writers(txn, volume, inode)?, &absent);
        }
        Ok(next)
    }

    /// Names the partners of the `absent` sessions by their latest sessions. [`Self::on_resume`] misses a partner that
    /// had the file closed when it resumed.
    fn follow_resumes(&mut self, txn: &Txn<'_>, absent: &[SessionId]) -> Applied<()> {
        let sharing = self.0.iter_mut().filter(|appender| absent.contains(&appender.session));
        for partner in sharing.flat_map(|appender| &mut appender.partners) {
            *partner = latest(txn, *partner)?;
        }
        Ok(())
    }

    /// Whether an append of this session would keep an absent one out that its partners' appends have not.
    pub(super) fn is_stranger(&self, txn: &Txn<'_>, session: SessionId) -> Applied<bool> {
        let absent = self.absent(txn)?;
        let mut now = self.clone();
        now.follow_resumes(txn, &absent)?;
        let mut sharing = now.0.iter().filter(|other| absent.contains(&other.session) && !other.partners.is_empty());
        Ok(sharing.any(|other| !other.partners.contains(&session)))
    }
}

/// Changes a file's sharers, and stores them if that makes a difference.
pub(super) fn update(
    txn: &mut Txn<'_>,
    volume: VolumeId,
    inode: InodeId,
    change: impl FnOnce(&mut Sharers),
) -> Applied<()> {
    let before = Sharers::load(txn, volume, inode)?;
    let mut after = before.clone();
    change(&mut after);
    if after == before { Ok(()) } else { after.store(txn, volume, inode) }
}

/// Adds a session to a list. The oldest makes room, as sessions come and go.
fn add(list: &mut Vec<SessionId>, session: SessionId) {
    if !list.contains(&session) {
        list.drain(..(list.len() + 1).saturating_sub(APPENDERS_MAX));
        list.push(session);
    }
}
