//! The requests that wait for an answer from the core.

use crate::reply::Reply;
use crate::session_links::SessionLinks;
use holdfast_rpc::Link;
use holdfast_types::SessionId;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

/// A request that the core has not answered.
struct OpenRequest {
    respond: Reply,
    arrived: Instant,
    /// Its session, if this was the session's first request on the connection.
    first: Option<SessionId>,
}

/// Requests that wait for their answer, and the connections of sessions.
#[derive(Default)]
pub(crate) struct Requests {
    next: AtomicU64,
    waiting: Mutex<BTreeMap<u64, OpenRequest>>,
    /// Connections that a session's requests came over.
    links: Mutex<SessionLinks<Link>>,
}

impl Requests {
    /// Registers a request, and returns its id.
    pub fn enter(&self, session: SessionId, arrived: Instant, respond: Reply) -> u64 {
        let id = self.next.fetch_add(1, Ordering::Relaxed) + 1;
        let mut first = None;
        if !session.is_service() {
            let link = respond.link();
            first = self.links.lock().insert(session, link.id(), link).then_some(session);
        }
        self.waiting.lock().insert(id, OpenRequest { respond, arrived, first });
        id
    }

    /// Removes a request in order to answer it, and returns when it arrived. `None` if its caller has left.
    ///
    /// Unless its session was `admitted`, the request leaves no trace, so made-up sessions cannot fill the table.
    pub fn take(&self, id: u64, admitted: bool) -> Option<(Reply, Instant)> {
        let OpenRequest { respond, arrived, first } = self.waiting.lock().remove(&id)?;
        if let Some(session) = first.filter(|_| !admitted) {
            self.links.lock().remove(session, respond.link().id());
        }
        Some((respond, arrived))
    }

    /// Removes and returns the requests that their callers have cancelled.
    pub fn take_cancelled(&self) -> Vec<u64> {
        let mut waiting = self.waiting.lock();
        let left: Vec<u64> =
            waiting.iter().filter(|(_, request)| request.respond.cancelled()).map(|(id, _)| *id).collect();
        for id in &left {
            waiting.remove(id);
        }
        left
    }

    /// The session is over: its connections are dropped.
    pub fn end_session(&self, session: SessionId) {
        for link in self.links.lock().remove_session(session) {
            link.close();
        }
    }

    /// Forgets a connection that has closed.
    pub fn forget_link(&self, link: &Link) {
        self.links.lock().remove_link(link.id());
    }
}
