//! The connections that each session's requests came over. Work for one session or connection visits no other.

use holdfast_types::SessionId;
use std::collections::{BTreeMap, BTreeSet};

/// Pairs of a session and a connection `L`, which is named by its id.
pub(crate) struct SessionLinks<L> {
    by_session: BTreeMap<(SessionId, u64), L>,
    by_link: BTreeSet<(u64, SessionId)>,
}

impl<L> Default for SessionLinks<L> {
    fn default() -> Self {
        Self { by_session: BTreeMap::new(), by_link: BTreeSet::new() }
    }
}

impl<L> SessionLinks<L> {
    /// Adds a pair. Returns whether it is new.
    pub fn insert(&mut self, session: SessionId, id: u64, link: L) -> bool {
        let is_new = self.by_link.insert((id, session));
        if is_new {
            self.by_session.insert((session, id), link);
        }
        is_new
    }

    pub fn remove(&mut self, session: SessionId, id: u64) -> Option<L> {
        self.by_link.remove(&(id, session));
        self.by_session.remove(&(session, id))
    }

    /// Removes a session, and returns its connections.
    pub fn remove_session(&mut self, session: SessionId) -> Vec<L> {
        let ids: Vec<u64> = self.by_session.range((session, 0)..=(session, u64::MAX)).map(|((_, id), _)| *id).collect();
        ids.into_iter().filter_map(|id| self.remove(session, id)).collect()
    }

    /// Removes a connection from all its sessions.
    pub fn remove_link(&mut self, id: u64) {
        let pairs = self.by_link.range((id, SessionId(0))..=(id, SessionId(u64::MAX)));
        for session in pairs.map(|(_, session)| *session).collect::<Vec<_>>() {
            self.remove(session, id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_closed_connection_leaves_all_its_sessions_and_no_other_connection_does() {
        let mut links = SessionLinks::default();
        for (session, id) in [(1, 7), (1, 8), (2, 7), (2, 9), (3, 7)] {
            assert!(links.insert(SessionId(session), id, id));
        }
        assert!(!links.insert(SessionId(1), 8, 8));
        links.remove_link(7);
        assert_eq!([1, 2, 3].map(|session| links.remove_session(SessionId(session))), [vec![8], vec![9], vec![]]);
        assert!(links.by_link.is_empty() && links.by_session.is_empty());
    }
}
