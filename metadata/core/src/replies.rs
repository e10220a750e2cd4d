//! The requests that wait for a reply, and the delivery of each reply.
//!
//! Every accepted request gets exactly one reply, triggered by one of: its command being applied, its read being
//! confirmed, the event it waits for, its deadline, or the loss of leadership.

use crate::api::{Effect, Waits};
use crate::machine::Machine;
use crate::replica::Replica;
use holdfast_types::{Instant, LogIndex, ServerId, ShardId};
use holdfast_wire::metadata::{Answer, MetadataError, Response};
use holdfast_wire::peer::PeerMessage;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// How long before its deadline a waiting request is answered, so that the answer arrives in time.
const ANSWER_AHEAD: Duration = Duration::from_millis(250);

/// The recipient of an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Asker {
    /// The sender of a request to this server.
    Shell(u64),
    /// Another server's shard.
    Peer { server: ServerId, id: u64 },
    /// This server's other shard.
    Own(u64),
}

/// A waiting request and its deadline.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Waiter {
    pub(crate) asker: Asker,
    pub(crate) deadline: Instant,
}

impl Waiter {
    /// Whether the deadline is so close that the request must be answered now.
    pub(crate) fn is_due(&self, now: Instant) -> bool {
        now + ANSWER_AHEAD >= self.deadline
    }
}

/// An unanswered request of the shell.
#[derive(Debug)]
struct Open {
    since: Instant,
    waits: Waits,
}

/// The requests that this server has not answered yet.
#[derive(Debug, Default)]
pub(crate) struct Replies {
    /// The shell's requests.
    open: BTreeMap<u64, Open>,
    /// Answers for this server's other shard, until the core delivers them.
    own: VecDeque<(u64, Answer)>,
    /// The server is about to stop, and gives up leadership as soon as it can.
    leaving: bool,
    /// Requests that arrived during the handover. They are redirected once the successor is known, because a client
    /// that has to search backs off and then retries this server.
    to_redirect: Vec<(Asker, ShardId)>,
}

impl Replies {
    /// Registers a request of the shell.
    pub(crate) fn open(&mut self, request: u64, now: Instant) {
        self.open.insert(request, Open { since: now, waits: Waits::default() });
    }

    /// Records that a request waits for other sessions no longer.
    pub(crate) fn end_hold(&mut self, asker: Asker, now: Instant) {
        if let Some(open) = self.open_of(asker) {
            open.waits.held = now.since(open.since);
        }
    }

    /// Records the log entry that applied a request's mutation.
    pub(crate) fn set_entry(&mut self, asker: Asker, entry: LogIndex) {
        if let Some(open) = self.open_of(asker) {
            open.waits.entry = Some(entry);
        }
    }

    fn open_of(&mut self, asker: Asker) -> Option<&mut Open> {
        let Asker::Shell(request) = asker else { return None };
        self.open.get_mut(&request)
    }

    /// Forgets a request whose sender has gone. Its answer is discarded.
    pub(crate) fn cancel(&mut self, request: u64) {
        self.open.remove(&request);
    }

    /// Whether a request is still waiting for a reply. Only the shell cancels requests.
    pub(crate) fn is_open(&self, asker: Asker) -> bool {
        match asker {
            Asker::Shell(request) => self.open.contains_key(&request),
            Asker::Peer { .. } | Asker::Own(_) => true,
        }
    }

    /// From now on, holds back `NotLeader` until it can name the successor.
    pub(crate) fn leave(&mut self) {
        self.leaving = true;
    }

    /// Takes the requests that wait for the successor to be known.
    pub(crate) fn take_redirects(&mut self) -> Vec<(Asker, ShardId)> {
        std::mem::take(&mut self.to_redirect)
    }

    /// Takes the oldest answer for this server's other shard.
    pub(crate) fn next_own(&mut self) -> Option<(u64, Answer)> {
        self.own.pop_front()
    }

    /// Answers with an error, at the replica's applied index.
    pub(crate) fn refuse<M: Machine>(
        &mut self,
        replica: &Replica<M>,
        asker: Asker,
        error: MetadataError,
        out: &mut Vec<Effect>,
    ) {
        if self.leaving && matches!(error, MetadataError::NotLeader { .. }) && replica.other_leader().is_none() {
            return self.to_redirect.push((asker, replica.shard));
        }
        self.send(asker, answer(replica, None, Err(error)), out);
    }

    /// Delivers an answer.
    pub(crate) fn send(&mut self, asker: Asker, answer: Answer, out: &mut Vec<Effect>) {
        match asker {
            Asker::Shell(request) => {
                if let Some(Open { waits, .. }) = self.open.remove(&request) {
                    out.push(Effect::Answer { request, answer, waits });
                }
            }
            Asker::Peer { server, id } => {
                out.push(Effect::Send { to: server, message: PeerMessage::Forwarded { id, answer } });
            }
            Asker::Own(id) => self.own.push_back((id, answer)),
        }
    }
}

/// An answer of `replica` that grants nothing. `at` is the index at which it holds, by default the applied index.
pub(crate) fn answer<M: Machine>(
    replica: &Replica<M>,
    at: Option<LogIndex>,
    result: Result<Response, MetadataError>,
) -> Answer {
    let applied = at.unwrap_or(replica.applied_index());
    Answer { term: replica.term(), applied, result, leased: None, delegated: None }
}

/// The refusal of a leader that cannot judge a request yet, because it has only just been elected.
pub(crate) fn leader_is_new() -> MetadataError {
    MetadataError::Unavailable { reason: "the leader is new; try again".into() }
}
