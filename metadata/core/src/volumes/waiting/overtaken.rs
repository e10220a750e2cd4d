//! Finds the sessions with `strict_fence` that other sessions have overtaken: they have been silent for their time to
//! live, and the volume has changed since the leader last heard them. Feature level 5.
//!
//! The leader only fences such a session. Its mount then stays out, because the check of a resume finds the same change.

use crate::volumes::context::VolumesContext;
use crate::volumes::strict;
use holdfast_types::{LogIndex, SessionId, VolumeId};
use std::collections::BTreeMap;

/// The log index at which the leader last heard each strict session.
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
        if cx.volumes.machine.strict().contains(&session) {
            self.heard.insert(session, cx.volumes.applied_index());
        }
    }

    /// When this leader last heard a strict session.
    pub(super) fn last_heard(&self, session: SessionId) -> Option<LogIndex> {
        self.heard.get(&session).copied()
    }

    pub(super) fn remove_session(&mut self, session: SessionId) {
        self.heard.remove(&session);
    }

    /// The session that has overtaken an overdue one.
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
}
