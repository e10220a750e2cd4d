//! Times each request through its stages, for metrics, traces, the slow-operation log and the caller.
//!
//! ```text
//! arrives ──queue──▶ taken ──recall──▶ proposed ──log──▶ on this disk ──commit──▶ applied, answered   a mutation
//!                          ──recall──▶ ──────────────commit──────────────────▶ read, answered         a read
//! ```
//!
//! The core reports with each answer how long it held the request, and which log entry applied it ([`Waits`]). This
//! module adds what only the shell has: the times of the log writes, and the report in the frame of the peer whose
//! message brought the answer.

use crate::metrics::{Metrics, name};
use holdfast_metadata_core::{Effect, LogRecord, Waits};
use holdfast_rpc::{Delay, PeerIdentity, Role, Stage};
use holdfast_telemetry::trace::{Kind, Span, TraceContext};
use holdfast_types::{LogIndex, ServerId, ShardId};
use holdfast_wire::metadata::{Envelope, MetadataError, Request};
use holdfast_wire::namespace::Query;
use std::collections::{BTreeMap, VecDeque};
use std::ops::{Range, RangeInclusive};
use std::time::{Duration, Instant};

/// Finished log writes kept per shard. A reply follows its write by a round trip, which is a few writes.
const WRITES_KEPT: usize = 256;

/// The input of a step, as far as timing depends on it.
#[derive(Clone, Copy, Debug)]
pub enum Trigger {
    /// A request has been taken.
    Request(u64),
    /// A peer's message, and the trace fields of its frame.
    Peer(ServerId, TraceContext),
    /// A log write has become durable after this time.
    Logged(Duration),
    /// Anything else.
    Other,
}

struct InFlight {
    name: &'static str,
    shard: ShardId,
    /// It is a mutation or a query.
    is_namespace: bool,
    is_routine: bool,
    waits_by_design: bool,
    arrived: Instant,
    taken: Instant,
    /// The message that let the core reply.
    released_by: Option<PeerMessage>,
    span: Span,
}

/// A message from another metadata server.
#[derive(Clone, Copy, Debug)]
struct PeerMessage {
    peer: ServerId,
    /// The delay that the peer reports of itself.
    reported: Option<Delay>,
    /// When the core's step for it began.
    at: Instant,
}

/// Whether the server holds a request until some event, so that a long wait is no fault.
fn waits_by_design(request: &Request) -> bool {
    matches!(
        request,
        Request::FenceSession { .. }
            | Request::RevokeCredential { .. }
            | Request::AwaitRevocation { .. }
            | Request::PublishVolume { .. }
            | Request::Attach { .. }
            | Request::Renew { .. }
            | Request::GetMap { .. }
            | Request::GetMapV2 { .. }
            | Request::Query(
                Query::AwaitTrim { .. }
                    | Query::AwaitOpen { .. }
                    | Query::AwaitLock { .. }
                    | Query::AwaitAccess { .. }
                    | Query::AwaitGrowth { .. }
                    | Query::AwaitChanges { .. }
                    | Query::AwaitChangesOf { .. }
            )
    )
}

/// A write of entries to the log.
struct LogWrite {
    ticket: u64,
    entries: RangeInclusive<LogIndex>,
    begun: Instant,
    durable: Option<Instant>,
    sync: Option<Range<Instant>>,
    /// On a follower, its part of the leader's trace.
    span: Span,
}

/// The requests in flight, and the recent work that they may have waited for.
pub struct RequestTimings {
    me: PeerIdentity,
    requests: BTreeMap<u64, InFlight>,
    writes: BTreeMap<ShardId, VecDeque<LogWrite>>,
}

fn identity(server: ServerId) -> PeerIdentity {
    PeerIdentity { role: Role::Metadata, id: server.0 }
}

/// The indexes of the entries among these records.
fn entries(records: &[LogRecord]) -> Option<RangeInclusive<LogIndex>> {
    records.iter().find_map(|record| match record {
        LogRecord::Entries(entries) => Some(entries.first()?.at.index..=entries.last()?.at.index),
        LogRecord::Restart { .. } | LogRecord::HardState(_) => None,
    })
}

impl RequestTimings {
    /// The timings of server `me`.
    pub fn new(me: ServerId) -> Self {
        Self { me: identity(me), requests: BTreeMap::new(), writes: BTreeMap::new() }
    }

    /// Records that the loop has taken a request.
    pub fn taken(&mut self, request: u64, envelope: &Envelope, arrived: Instant, trace: TraceContext) -> Trigger {
        let name = name(&envelope.request);
        let mut span = Span::child(trace, Kind::Server, format_args!("metadata.{name}"));
        span.text("holdfast.server", self.me).number("holdfast.session", envelope.session.0);
        let in_flight = InFlight {
            name,
            shard: envelope.shard,
            is_namespace: matches!(envelope.request, Request::Mutate(_) | Request::Query(_)),
            is_routine: crate::idle::is_routine(&envelope.request),
            waits_by_design: waits_by_design(&envelope.request),
            arrived,
            taken: Instant::now(),
            released_by: None,
            span,
        };
        self.requests.insert(request, in_flight);
        Trigger::Request(request)
    }

    /// Records that a log write is durable, after the sync at these times.
    pub fn logged(&mut self, shard: ShardId, ticket: u64, sync: Option<Range<Instant>>) -> Trigger {
        let recent = self.writes.get_mut(&shard).into_iter().flat_map(|writes| writes.iter_mut().rev());
        let Some(write) = recent.take_while(|write| write.ticket >= ticket).find(|write| write.ticket == ticket) else {
            return Trigger::Other;
        };
        let now = Instant::now();
        let span = std::mem::take(&mut write.span);
        if let Some(sync) = &sync {
            span.part("disk_sync", sync.clone());
        }
        write.durable = Some(now);
        write.sync = sync;
        Trigger::Logged(now - write.begun)
    }

    /// Looks at the effects of a step that began at `begun`. Returns the trace fields for the step's Raft messages.
    pub fn stepped(&mut self, trigger: Trigger, begun: Instant, effects: &[Effect]) -> TraceContext {
        let mut header = match trigger {
            Trigger::Logged(took) => Delay::of(self.me, Stage::Log, took).encode(),
            Trigger::Request(_) | Trigger::Peer(..) | Trigger::Other => TraceContext::default(),
        };
        for effect in effects {
            match (effect, trigger) {
                (Effect::Persist { shard, ticket, records, .. }, _) => {
                    let Some(entries) = entries(records) else { continue };
                    self.writing(*shard, *ticket, entries, trigger);
                    if let Trigger::Request(request) = trigger
                        && let Some(request) = self.requests.get(&request)
                    {
                        header = request.span.context();
                    }
                }
                (Effect::Answer { request, .. }, Trigger::Peer(from, reported)) => {
                    if let Some(request) = self.requests.get_mut(request) {
                        request.released_by =
                            Some(PeerMessage { peer: from, reported: Delay::decode(reported), at: begun });
                    }
                }
                _ => {}
            }
        }
        header
    }

    fn writing(&mut self, shard: ShardId, ticket: u64, entries: RangeInclusive<LogIndex>, trigger: Trigger) {
        let parent = if let Trigger::Peer(_, trace) = trigger { trace } else { TraceContext::default() };
        let mut span = Span::child(parent, Kind::Server, "metadata.replicate");
        span.text("holdfast.server", self.me).number("holdfast.log_index", entries.end().0);
        let writes = self.writes.entry(shard).or_default();
        while writes.len() >= WRITES_KEPT && writes.front().is_some_and(|oldest| oldest.durable.is_some()) {
            writes.pop_front();
        }
        writes.push_back(LogWrite { ticket, entries, begun: Instant::now(), durable: None, sync: None, span });
    }

    /// The write that holds an entry, if it is recent.
    fn write_of(&self, shard: ShardId, entry: LogIndex) -> Option<&LogWrite> {
        let mut later = self.writes.get(&shard)?.iter().rev().take_while(|write| *write.entries.end() >= entry);
        later.find(|write| write.entries.contains(&entry))
    }

    /// Whether a request other than a routine one is in flight.
    pub fn has_waiting_caller(&self) -> bool {
        self.requests.values().any(|request| !request.is_routine)
    }

    /// Forgets a request that ended without a reply.
    pub fn gone(&mut self, request: u64) {
        if let Some(mut request) = self.requests.remove(&request) {
            request.span.fail("cancelled by the caller");
        }
    }

    /// Splits the time of a request that is being answered into its stages.
    pub fn answered(&mut self, request: u64, waits: Waits) -> Option<Answered> {
        let request = self.requests.remove(&request)?;
        let now = Instant::now();
        let taken = request.taken;
        // The core's clock also runs while the host is suspended.
        let released = taken + waits.held.min(now - taken);
        let write = waits.entry.and_then(|entry| self.write_of(request.shard, entry));
        // The entry of a repeated mutation may have been durable before this request came.
        let log = write.and_then(|write| write.durable).filter(|durable| *durable > released).map(|end| released..end);
        let sync = write.filter(|_| log.is_some()).and_then(|write| write.sync.clone());
        let commit = log.as_ref().map_or(released, |log| log.end)..now;
        Some(Answered {
            me: self.me,
            recall: (released > taken).then_some(taken..released),
            log,
            sync,
            commit,
            request,
        })
    }
}

/// The stages of an answered request.
pub struct Answered {
    me: PeerIdentity,
    request: InFlight,
    recall: Option<Range<Instant>>,
    log: Option<Range<Instant>>,
    sync: Option<Range<Instant>>,
    commit: Range<Instant>,
}

fn length(times: &Range<Instant>) -> Duration {
    times.end.saturating_duration_since(times.start)
}

impl Answered {
    fn stages(&self) -> impl Iterator<Item = (Stage, Range<Instant>)> {
        let stages = [
            (Stage::Queue, Some(self.request.arrived..self.request.taken)),
            (Stage::Recall, self.recall.clone()),
            (Stage::Log, self.log.clone()),
            (Stage::Commit, Some(self.commit.clone())),
        ];
        stages.into_iter().filter_map(|(stage, times)| Some((stage, times?)))
    }

    /// The longest stage, and the server that it waited for.
    pub fn delay(&self) -> Delay {
        let total = self.commit.end - self.request.arrived;
        let longest = self.stages().map(|(stage, times)| (stage, length(&times))).max_by_key(|(_, took)| *took);
        let (stage, took) = longest.unwrap_or((Stage::Commit, total));
        let delay = Delay { server: self.me, stage, took, total };
        match self.request.released_by {
            _ if stage != Stage::Commit => delay,
            _ if self.request.waits_by_design => Delay { stage: Stage::Held, ..delay },
            // The time after the peer's message went into applying, here.
            Some(PeerMessage { peer, reported, at }) if length(&(at..self.commit.end)) * 2 < took => {
                delay.caused_by(identity(peer), reported)
            }
            Some(_) | None => delay,
        }
    }

    /// Counts the request, ends its span, and logs it if it was slow.
    pub fn record(mut self, error: Option<&MetadataError>, metrics: &Metrics) {
        let delay = self.delay();
        // A namespace error is a normal reply. Only a request that could not be served counts as failed.
        let failure =
            error.filter(|error| matches!(error, MetadataError::Unavailable { .. } | MetadataError::Backpressure));
        metrics.request(self.request.name, delay.total, failure.is_some());
        let is_served = failure.is_none() && !matches!(error, Some(MetadataError::NotLeader { .. }));
        if is_served && self.request.is_namespace && !self.request.waits_by_design {
            metrics.served(delay.total);
        }
        let mut span = std::mem::take(&mut self.request.span);
        for (stage, times) in self.stages() {
            metrics.stage(stage.name(), length(&times));
            span.part(stage.name(), times);
        }
        if let Some(sync) = &self.sync {
            span.part("disk_sync", sync.clone());
        }
        span.during(self.request.arrived..self.commit.end);
        if let Some(failure) = failure {
            span.fail(failure);
        }
        if !self.request.waits_by_design
            && let Some(suppressed) = metrics.slow_log().wants(delay.total)
        {
            let ms = |times: &Range<Instant>| length(times).as_millis() as u64;
            tracing::warn!(
                operation = self.request.name,
                shard = %self.request.shard,
                server = %delay.server,
                stage = %delay.stage.name(),
                total_ms = delay.total.as_millis() as u64,
                queue_ms = ms(&(self.request.arrived..self.request.taken)),
                recall_ms = self.recall.as_ref().map(ms),
                log_ms = self.log.as_ref().map(ms),
                commit_ms = ms(&self.commit),
                error = error.map(tracing::field::display),
                trace_id = holdfast_telemetry::trace::id(span.context()),
                suppressed,
                "slow request"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_metadata_core::{LogEntry, LogPosition};
    use holdfast_telemetry::metrics::{Registry, text};
    use holdfast_types::{FileName, InodeId, Term};
    use holdfast_wire::metadata::{Answer, Response};
    use holdfast_wire::namespace::Mutation;

    const SECOND: Duration = Duration::from_secs(1);

    fn answer() -> Answer {
        Answer { term: Term(1), applied: LogIndex(5), result: Ok(Response::Done), leased: None, delegated: None }
    }

    /// Runs an unlink whose stages take these numbers of seconds. Server 3 completes its quorum.
    fn unlink(held: u32, log: u32, commit: u32, reported: Option<Delay>) -> Answered {
        let mut timings = RequestTimings::new(ServerId(1));
        let now = Instant::now();
        let name = FileName::new(b"f").expect("a name");
        let unlink = Request::Mutate(Mutation::Unlink { parent: InodeId::ROOT, name, open: None });
        let taken = now - SECOND * (held + log + commit);
        let trace = TraceContext { trace: 3, span: 4 };
        let trigger = timings.taken(7, &Envelope::outside(ShardId::VOLUMES, unlink), taken, trace);
        timings.requests.get_mut(&7).expect("taken").taken = taken;
        let entry =
            LogEntry { at: LogPosition { index: LogIndex(5), term: Term(1) }, kind: 0, data: Default::default() };
        let records = vec![LogRecord::Entries(vec![entry])];
        let persist = [Effect::Persist { shard: ShardId::VOLUMES, ticket: 2, records, must_sync: true }];
        let header = timings.stepped(if held == 0 { trigger } else { Trigger::Other }, now, &persist);
        assert_eq!(header == trace, held == 0, "the proposal's messages carry its trace");
        assert!(matches!(timings.logged(ShardId::VOLUMES, 2, None), Trigger::Logged(_)));
        let write = &mut timings.writes.get_mut(&ShardId::VOLUMES).expect("written")[0];
        write.durable = Some(now - SECOND * commit);
        let from_peer = Trigger::Peer(ServerId(3), reported.map(Delay::encode).unwrap_or_default());
        let waits = Waits { held: SECOND * held, entry: Some(LogIndex(5)) };
        timings.stepped(from_peer, now, &[Effect::Answer { request: 7, answer: answer(), waits }]);
        let answered = timings.answered(7, waits).expect("in flight");
        assert!(timings.requests.is_empty());
        answered
    }

    #[test]
    fn the_longest_stage_and_its_server_are_named() {
        let cause = |answered: Answered| (answered.delay().server.id, answered.delay().stage);
        assert_eq!(cause(unlink(0, 20, 1, None)), (1, Stage::Log));
        assert_eq!(cause(unlink(20, 1, 1, None)), (1, Stage::Recall));
        assert_eq!(cause(unlink(0, 1, 20, None)), (3, Stage::Commit));
        let slow_log = Delay::of(identity(ServerId(3)), Stage::Log, SECOND * 20);
        assert_eq!(cause(unlink(0, 1, 20, Some(slow_log))), (3, Stage::Log));
    }

    #[test]
    fn a_request_is_counted_with_its_stages() {
        let mut registry = Registry::default();
        let metrics = Metrics::register(&mut registry, [ShardId::CLUSTER, ShardId::VOLUMES], SECOND);
        unlink(0, 1, 1, None).record(Some(&MetadataError::Backpressure), &metrics);
        let text = text(&registry);
        for line in [
            "holdfast_metadata_request_seconds_count{operation=\"unlink\"} 1",
            "holdfast_metadata_request_failures_total{operation=\"unlink\"} 1",
            "holdfast_metadata_stage_seconds_count{stage=\"queue\"} 1",
            "holdfast_metadata_stage_seconds_count{stage=\"recall\"} 0",
            "holdfast_metadata_stage_seconds_count{stage=\"log\"} 1",
            "holdfast_metadata_stage_seconds_count{stage=\"commit\"} 1",
        ] {
            assert!(text.lines().any(|other| other == line), "no {line} in\n{text}");
        }
    }
}
