//! The credential that opened each session. The newest ended sessions keep theirs, so that events can name it.

use crate::tables::credential::{self as rows, OwnerRow};
use crate::txn::Txn;
use holdfast_types::SessionId;
use holdfast_wire::credential::CredentialId;
use std::collections::{BTreeMap, BTreeSet};

/// The ended sessions that keep their owners: as many as the event list can tell of.
const ENDED_KEPT: usize = 4096;

/// The owners in shard 0's state.
#[derive(Debug, Default)]
pub(crate) struct Owners {
    rows: BTreeMap<SessionId, OwnerRow>,
    live: BTreeSet<(CredentialId, SessionId)>,
    ended: BTreeSet<SessionId>,
}

impl Owners {
    /// Adds a stored row.
    pub(crate) fn load(&mut self, session: SessionId, owner: OwnerRow, is_live: bool) {
        self.rows.insert(session, owner);
        if is_live {
            self.live.insert((owner.credential, session));
        } else {
            self.ended.insert(session);
        }
    }

    pub(crate) fn get(&self, session: SessionId) -> Option<OwnerRow> {
        self.rows.get(&session).copied()
    }

    /// Whether a credential has at least so many live sessions.
    pub(super) fn has_at_least(&self, credential: CredentialId, sessions: usize) -> bool {
        let own = (credential, SessionId(0))..=(credential, SessionId(u64::MAX));
        self.live.len() >= sessions && self.live.range(own).count() >= sessions
    }

    /// Records a live session's owner, unless it has one. `live` is the number of live sessions.
    pub(super) fn bind(&mut self, txn: &mut Txn<'_>, session: SessionId, owner: OwnerRow, live: usize) {
        let owner = *self.rows.entry(session).or_insert(owner);
        txn.put(rows::owner(session), &owner);
        self.live.insert((owner.credential, session));
        if self.rows.len() > live + ENDED_KEPT
            && let Some(oldest) = self.ended.pop_first()
        {
            self.rows.remove(&oldest);
            txn.remove(rows::owner(oldest));
        }
    }

    /// Records that a session has ended.
    pub(crate) fn end(&mut self, session: SessionId) {
        if let Some(owner) = self.rows.get(&session) {
            self.live.remove(&(owner.credential, session));
            self.ended.insert(session);
        }
    }
}
