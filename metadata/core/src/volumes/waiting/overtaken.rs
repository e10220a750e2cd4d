//! Finds the silent sessions that others have overtaken since the leader last heard them: by replacing a name that the
//! session holds (feature level 6), or under `strict_fence` by any change (level 5). It also tells the log which makers of
//! names the leader has heard.
//!
//! The leader only fences such a session. Its mount then stays out, because the check of a resume finds the same change.

use crate::command::{HeardMaker, VolumesCommand};
use crate::tables::absence::{self, AbsenceRow};
use crate::tables::held::MakerRow;
use crate::tables::session::Phase;
use crate::volumes::context::VolumesContext;
use crate::volumes::pending::Work;
use crate::volumes::{absences, makers, strict};
use holdfast_types::{LogIndex, SessionId, VolumeId};
use holdfast_wire::level::Feature;
use std::collections::BTreeMap;

/// The log index at which the leader last heard each session that can be overtaken.
#[derive(Debug, Default)]
pub(super) struct Overtaken {
    /// The index at which this server began to lead.
    began: LogIndex,
    heard: BTreeMap<SessionId, LogIndex>,
}

impl Overtaken {
    pub(super) fn begin(cx: &VolumesContext<'_>) -> Self {
        Self { began: cx.volumes.applied_index(), heard: BTreeMap::new() }
    }

    pub(super) fn hear(&mut self, cx: &VolumesContext<'_>, session: SessionId) {
        let machine = &cx.volumes.machine;
        let may_hold_names = machine.level().has(Feature::HeldNames) && machine.sessions().contains_key(&session);
        if may_hold_names || machine.strict().contains(&session) {
            self.heard.insert(session, cx.volumes.applied_index());
        }
    }

    /// When this leader last heard such a session.
    pub(super) fn last_heard(&self, session: SessionId) -> Option<LogIndex> {
        self.heard.get(&session).copied()
    }

    pub(super) fn remove_session(&mut self, session: SessionId) {
        self.heard.remove(&session);
    }

    /// The sessions that may have been overtaken, some of them twice.
    pub(super) fn candidates<'a>(cx: &'a VolumesContext<'_>) -> impl Iterator<Item = SessionId> + 'a {
        let replaced = cx.volumes.machine.removed_from().values().filter(|row| row.replaced.is_some());
        cx.volumes.machine.strict().iter().copied().chain(replaced.filter_map(|row| row.session))
    }

    /// The session that has replaced a name of a silent one.
    pub(super) fn name_replaced_by(
        &self,
        cx: &VolumesContext<'_>,
        session: SessionId,
        volume: VolumeId,
    ) -> Option<SessionId> {
        let replaced = cx.look(|txn| makers::replaced(txn, volume, session, self.last_heard(session))).ok().flatten();
        replaced.map(|replaced| replaced.by)
    }

    /// The session that has overtaken an overdue one with `strict_fence`.
    pub(super) fn by(&self, cx: &VolumesContext<'_>, session: SessionId, volume: VolumeId) -> Option<SessionId> {
        if !cx.volumes.machine.strict().contains(&session) {
            return None;
        }
        let rows = cx.volumes.machine.sessions();
        let has_witness = rows.of(volume).any(|(other, _)| other != session && cx.liveness.is_present(other, cx.ticks));
        // If an earlier leader heard it last, any change may be the one. A needless fence ends in a resume.
        let since = self.heard.get(&session).copied().unwrap_or(if has_witness { LogIndex(0) } else { self.began });
        let changer = cx.look(|txn| strict::changer(txn, volume, session, since)).ok().flatten()?;
        // Otherwise the changer has fallen silent too, and both may be behind the same switch.
        (has_witness || !rows.contains_key(&changer)).then_some(changer)
    }

    /// Has the log forget the removals of names that no longer count. That goes on at each tick, and `may_begin` only now
    /// and then, so that one command serves many removals.
    pub(super) fn forget_removals(&self, cx: &mut VolumesContext<'_>, may_begin: bool) {
        let is_due = |row: &MakerRow, heard: Option<LogIndex>| {
            heard.is_none_or(|heard| row.oldest_removal.is_some_and(|oldest| oldest <= heard))
        };
        let mut makers = Vec::new();
        for (&(volume, maker), row) in cx.volumes.machine.removed_from() {
            let at = match row.session {
                Some(session) if may_begin => self.heard_at(cx, session, row),
                Some(_) => Some(row.heard),
                None => None,
            };
            makers.extend(is_due(row, at).then_some(HeardMaker { volume, maker, at }));
        }
        if !makers.is_empty() {
            let rows = cx.config.limits.rows_per_command as u32;
            cx.propose_own(Work::Removals, VolumesCommand::ForgetRemovals { makers, rows });
        }
    }

    /// When a maker was last heard. `None` if its mount can never return.
    fn heard_at(&self, cx: &VolumesContext<'_>, session: SessionId, row: &MakerRow) -> Option<LogIndex> {
        if cx.volumes.machine.sessions().get(&session).is_some_and(|row| row.phase == Phase::Attached) {
            return Some(self.last_heard(session).unwrap_or_default().max(row.heard));
        }
        let may_resume = cx.look(|txn| match txn.get::<AbsenceRow>(&absence::key(session))? {
            Some(absent) => absences::may_resume(txn, &absent),
            None => Ok(false),
        });
        (may_resume != Ok(false)).then_some(row.heard)
    }
}
