//! The sessions that the leader has decided to end, until it proposes that.

use holdfast_types::SessionId;
use holdfast_wire::end_reason::EndReason;
use std::collections::BTreeMap;

/// Sessions to end, each with the reason.
#[derive(Debug, Default)]
pub(super) struct Endings {
    certain: BTreeMap<SessionId, EndReason>,
    silent: BTreeMap<SessionId, EndReason>,
}

impl Endings {
    pub(super) fn end(&mut self, session: SessionId, reason: EndReason) {
        self.certain.insert(session, reason);
    }

    /// Ends a session unless it sends a request first.
    pub(super) fn end_if_silent(&mut self, session: SessionId, reason: EndReason) {
        self.silent.insert(session, reason);
    }

    /// Records that a session is alive.
    pub(super) fn hear(&mut self, session: SessionId) {
        self.silent.remove(&session);
    }

    /// Takes all of them.
    pub(super) fn take(&mut self) -> Vec<(SessionId, EndReason)> {
        let mut all = std::mem::take(&mut self.certain);
        all.append(&mut self.silent);
        all.into_iter().collect()
    }
}
