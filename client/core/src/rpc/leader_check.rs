//! Finds out whether a shard has a new leader, without waiting for a request to the old one to time out.
//!
//! ```text
//! the presumed leader is asked ──silent──▶ another server is asked, again and again ──it names one──▶ that is asked
//! ```
//! * The question is a read that only a leader answers, after ReadIndex. The first such answer ends the check.
//! * No other request is disturbed until then, so a leader that is only slow loses no work.

use super::cluster::Cluster;
use crate::effect::{Effect, Failure, Reason, Ticket};
use crate::sink::{Sink, Timer};
use holdfast_types::{Instant, ServerId, ShardId};
use holdfast_wire::metadata::{Answer, Envelope, MetadataError};
use std::collections::BTreeMap;
use std::time::Duration;

/// How long only the presumed leader is asked. Asking a follower costs a handshake.
const HEAD_START: Duration = Duration::from_millis(150);
/// The shortest pause between two questions. It grows to an eighth of the check's age.
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// The timeout of a question.
const ATTEMPT: Duration = Duration::from_secs(1);
/// Covers an election with a split vote. After that, the retries of the other requests search on.
const CHECK_MAX: Duration = Duration::from_secs(3);

/// A question in flight.
struct Asked {
    server: ServerId,
    /// Another server has named it. Its own hint is not followed, because two servers may name each other.
    was_named: bool,
}

/// The check of one shard's leader.
pub(super) struct LeaderCheck {
    question: Envelope,
    begun: Instant,
    next_at: Instant,
    asked: BTreeMap<Ticket, Asked>,
    /// The last server that was asked at a timer, or at first.
    last: ServerId,
    /// That server has answered as a follower, so it is asked again.
    is_last_up: bool,
}

impl LeaderCheck {
    /// Asks the presumed leader of the question's shard.
    pub fn begin(sink: &mut Sink, cluster: &Cluster, question: Envelope) -> Self {
        let last = cluster.leader(question.shard);
        let begun = sink.now();
        let next_at = begun + HEAD_START;
        sink.timer_at(next_at, Timer::CheckLeader(question.shard));
        let mut check = Self { question, begun, next_at, asked: BTreeMap::new(), last, is_last_up: false };
        check.ask(sink, last, false);
        check
    }

    pub fn shard(&self) -> ShardId {
        self.question.shard
    }

    /// Whether a ticket is one of its questions'.
    pub fn has(&self, ticket: Ticket) -> bool {
        self.asked.contains_key(&ticket)
    }

    /// Asks another server. Returns whether the check goes on.
    pub fn on_timer(&mut self, sink: &mut Sink, cluster: &Cluster) -> bool {
        let now = sink.now();
        let age = now.since(self.begun);
        // The timer may be that of an earlier check.
        if now >= self.next_at && age < CHECK_MAX {
            if !std::mem::take(&mut self.is_last_up) {
                self.last = cluster.next_after(self.last, self.shard());
            }
            self.ask(sink, self.last, false);
            self.next_at = now + PAUSE_MIN.max(age / 8);
            sink.timer_at(self.next_at, Timer::CheckLeader(self.shard()));
        }
        age < CHECK_MAX
    }

    /// Returns the server that was asked, if it leads.
    pub fn on_answer(&mut self, sink: &mut Sink, ticket: Ticket, result: Result<Answer, Failure>) -> Option<ServerId> {
        let Asked { server, was_named } = self.asked.remove(&ticket)?;
        let result = result.ok()?.result;
        if let Err(MetadataError::NotLeader { hint }) = result {
            self.is_last_up |= server == self.last;
            if let Some(named) = hint.filter(|_| !was_named) {
                self.ask(sink, named, true);
            }
        }
        // A server refuses a request above the rate cap only if it leads.
        matches!(result, Ok(_) | Err(MetadataError::Backpressure)).then_some(server)
    }

    /// Sends the question, unless that server has yet to answer it.
    fn ask(&mut self, sink: &mut Sink, server: ServerId, was_named: bool) {
        if self.asked.values().all(|asked| asked.server != server) {
            let ticket = sink.ticket();
            self.asked.insert(ticket, Asked { server, was_named });
            let envelope = self.question.clone();
            let deadline = sink.now() + ATTEMPT;
            sink.emit(Effect::SendMetadata { ticket, server, envelope, reason: Reason::Map, deadline });
        }
    }
}
