//! Everything that shard 1's leader may use during one input, borrowed from the core.

use super::Volumes;
use super::lead::VolumesLead;
use crate::api::{Config, Counters, Effect};
use crate::cluster::Cluster;
use crate::cluster::space::PoolGauge;
use crate::forwards::{Forwards, ShardRequest};
use crate::replica::{Replica, Token};
use crate::replies::{self, Asker, Replies};
use holdfast_types::{Instant, LogIndex, SessionId, Term, Timestamp};
use holdfast_wire::lease::Leased;
use holdfast_wire::level::Level;
use holdfast_wire::metadata::{Answer, MetadataError, Response};

/// The context of shard 1's leader.
pub(crate) struct VolumesContext<'a> {
    pub(crate) config: &'a Config,
    pub(crate) volumes: &'a mut Replica<Volumes>,
    pub(crate) volumes_lead: &'a mut VolumesLead,
    /// This server's replica of shard 0, which may be stale.
    pub(crate) cluster: &'a Replica<Cluster>,
    pub(crate) pool: PoolGauge<'a>,
    pub(crate) now: Instant,
    pub(crate) ticks: u64,
    pub(crate) wall: Timestamp,
    pub(crate) tokens: &'a mut Token,
    pub(crate) replies: &'a mut Replies,
    pub(crate) forwards: &'a mut Forwards,
    pub(crate) counters: &'a mut Counters,
    pub(crate) out: &'a mut Vec<Effect>,
}

impl VolumesContext<'_> {
    /// The current wall-clock time.
    pub(super) fn stamp(&self) -> Timestamp {
        self.wall
    }

    /// The feature level as applied in this server's replica of shard 0.
    pub(super) fn level(&self) -> Level {
        self.cluster.machine.level()
    }

    /// A new token, which identifies a proposal or read until it completes.
    pub(super) fn token(&mut self) -> Token {
        *self.tokens += 1;
        *self.tokens
    }

    /// Whether a request is still waiting for a reply.
    pub(super) fn is_open(&self, asker: Asker) -> bool {
        self.replies.is_open(asker)
    }

    /// Answers with an error, at the current applied index.
    pub(super) fn refuse(&mut self, asker: Asker, error: MetadataError) {
        self.replies.refuse(self.volumes, asker, error, self.out);
    }

    /// Answers a request. `at` is the index at which the answer holds, by default the applied index.
    pub(super) fn answer(&mut self, asker: Asker, at: Option<LogIndex>, result: Result<Response, MetadataError>) {
        self.answer_leased(asker, at, result, (None, None));
    }

    /// Like `answer`, but also sets [`Answer::leased`] and [`Answer::delegated`].
    pub(super) fn answer_leased(
        &mut self,
        asker: Asker,
        at: Option<LogIndex>,
        result: Result<Response, MetadataError>,
        (leased, delegated): (Option<Leased>, Option<LogIndex>),
    ) {
        self.replies.send(asker, Answer { leased, delegated, ..replies::answer(self.volumes, at, result) }, self.out);
    }

    /// Asks shard 0 to fence a session. Retries until it succeeds.
    pub(super) fn forward_fence(&mut self, session: SessionId) {
        self.forwards.ask(ShardRequest::Fence(session), self.cluster, self.ticks, self.out);
    }

    /// Asks shard 0 to tell the storage nodes the term of shard 1's leader. Retries until it succeeds.
    pub(super) fn forward_lead(&mut self, term: Term) {
        self.forwards.ask(ShardRequest::Lead(term), self.cluster, self.ticks, self.out);
    }
}
