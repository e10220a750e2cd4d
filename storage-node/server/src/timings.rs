//! Times each request through its stages, for metrics, traces, the slow-operation log and the caller.
//!
//! ```text
//! arrival ──queue──▶ in the core ──turn──▶ given to the disk ──disk──▶ durable here ──members──▶ committed, answered
//! ```
//!
//! The core knows nothing of this. A change is recognized by its origin, and a read by the step that takes it.

use crate::metrics::Metrics;
use holdfast_rpc::{Delay, PeerIdentity, Role, Stage};
use holdfast_storage_core::Input;
use holdfast_storage_core::local::{LocalCommand, Ticket};
use holdfast_telemetry::trace::{self, Kind, Span, TraceContext};
use holdfast_types::{GroupId, NodeId, Sequence, SessionId};
use holdfast_wire::chunk::Refusal;
use holdfast_wire::group::{GroupBody, GroupMessage};
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

/// Identifies a change and its retries.
type Key = (SessionId, Sequence);
/// A stream, and a position in it.
type Place = (u64, u64);

/// A request in the core.
struct InFlight {
    name: &'static str,
    group: GroupId,
    change: Option<Key>,
    /// The length of its payload.
    bytes: usize,
    taken: Instant,
    to_disk: Option<Instant>,
    local: Option<Instant>,
    /// The members that were sent the change.
    sent: Vec<(NodeId, Place)>,
    span: Span,
}

/// A command that a disk has not finished.
struct OnDisk {
    given: Instant,
    request: Option<u64>,
    /// On a member, its part of the primary's trace.
    _span: Span,
}

/// The input that is being stepped.
#[derive(Default)]
enum Step {
    Request(u64),
    /// A change from the primary.
    Operation(Key, Span),
    /// Another message, with its sender's report.
    Peer(NodeId, Option<Delay>),
    /// A disk has finished a command after this time.
    Local(Duration),
    #[default]
    Other,
}

/// Times requests as they pass through the core. Owned by the shell.
pub(crate) struct RequestTimings {
    me: PeerIdentity,
    requests: BTreeMap<u64, InFlight>,
    changes: BTreeMap<Key, u64>,
    tickets: BTreeMap<Ticket, OnDisk>,
    /// What each member last reported as durable. One entry per group and node.
    durable: BTreeMap<(GroupId, NodeId), Place>,
    step: Step,
}

fn identity(node: NodeId) -> PeerIdentity {
    PeerIdentity { role: Role::Storage, id: node.0 }
}

impl RequestTimings {
    pub fn new(me: NodeId) -> Self {
        Self {
            me: identity(me),
            requests: BTreeMap::new(),
            changes: BTreeMap::new(),
            tickets: BTreeMap::new(),
            durable: BTreeMap::new(),
            step: Step::Other,
        }
    }

    /// The number of requests in the core.
    pub fn waiting(&self) -> usize {
        self.requests.len()
    }

    /// An input is about to be stepped. `header` holds the trace fields of its frame.
    pub fn steps(&mut self, input: &Input, header: TraceContext) {
        self.step = match input {
            Input::Request { id, request, payload, .. } => {
                let (name, group) = ((&request.op).into(), request.group);
                let mut span = self.span(header, name, group);
                span.number("holdfast.session", request.session.0).number("holdfast.bytes", payload.len() as u64);
                let change = request.op.is_change().then_some((request.session, request.sequence));
                self.changes.extend(change.map(|key| (key, *id)));
                let (bytes, taken, sent) = (payload.len(), Instant::now(), Vec::new());
                self.requests.insert(
                    *id,
                    InFlight { name, group, change, bytes, taken, to_disk: None, local: None, sent, span },
                );
                Step::Request(*id)
            }
            Input::Cancelled { id } => {
                if let Some(mut request) = self.remove(*id) {
                    request.span.fail("cancelled by the caller");
                }
                Step::Other
            }
            Input::Peer { message: GroupMessage { group, body: GroupBody::Operation { origin, .. }, .. }, .. } => {
                Step::Operation(origin.key(), self.span(header, "replicate", *group))
            }
            Input::Peer { from, message, .. } => {
                if let GroupBody::Persisted { stream, durable, .. } = message.body {
                    self.durable.insert((message.group, *from), (stream, durable));
                }
                Step::Peer(*from, Delay::decode(header))
            }
            Input::LocalDone { ticket, .. } => self.tickets.remove(ticket).map_or(Step::Other, |command| {
                let now = Instant::now();
                if let Some(request) = command.request.and_then(|id| self.requests.get_mut(&id)) {
                    request.local = Some(now);
                }
                Step::Local(now - command.given)
            }),
            _ => Step::Other,
        };
    }

    fn span(&self, parent: TraceContext, name: &'static str, group: GroupId) -> Span {
        let mut span = Span::child(parent, Kind::Server, format_args!("storage.{name}"));
        span.text("holdfast.server", self.me).number("holdfast.group", group.0.into());
        span
    }

    fn remove(&mut self, id: u64) -> Option<InFlight> {
        let request = self.requests.remove(&id)?;
        // A retry may have taken the key over.
        if let Some(key) = request.change.filter(|key| self.changes.get(key) == Some(&id)) {
            self.changes.remove(&key);
        }
        Some(request)
    }

    /// The core gives a command to a disk. Returns the trace that the disk's work belongs to.
    pub fn given(&mut self, ticket: Ticket, command: &LocalCommand) -> TraceContext {
        let (request, span) = match (command, &mut self.step) {
            (LocalCommand::Apply(op), Step::Operation(key, span)) if op.origin.key() == *key => {
                (None, std::mem::take(span))
            }
            (LocalCommand::Apply(op), _) => (self.changes.get(&op.origin.key()).copied(), Span::default()),
            (_, Step::Request(id)) => (Some(*id), Span::default()),
            _ => return TraceContext::default(),
        };
        let (given, mut context) = (Instant::now(), span.context());
        if let Some(request) = request.and_then(|id| self.requests.get_mut(&id)) {
            request.to_disk.get_or_insert(given);
            context = request.span.context();
        }
        self.tickets.insert(ticket, OnDisk { given, request, _span: span });
        context
    }

    /// The core sends a message. Returns the trace fields for its frame.
    pub fn sent(&mut self, to: NodeId, message: &GroupMessage) -> TraceContext {
        match (&message.body, &self.step) {
            (GroupBody::Operation { stream, position, origin, .. }, _) => {
                let request = self.changes.get(&origin.key()).and_then(|id| self.requests.get_mut(id));
                request.map_or_else(TraceContext::default, |request| {
                    request.sent.retain(|(node, _)| *node != to);
                    request.sent.push((to, (*stream, *position)));
                    request.span.context()
                })
            }
            (GroupBody::Persisted { .. }, Step::Local(took)) => Delay::of(self.me, Stage::Disk, *took).encode(),
            _ => TraceContext::default(),
        }
    }

    /// Splits the time of a request that is being answered into its stages.
    pub fn answered(&mut self, id: u64, arrived: Option<Instant>) -> Option<Answered> {
        let (request, arrived, now) = (self.remove(id)?, arrived?, Instant::now());
        let lags = |(node, (stream, position)): &&(NodeId, Place)| {
            self.durable
                .get(&(request.group, *node))
                .is_none_or(|durable| durable.0 != *stream || durable.1 < *position)
        };
        // Without a member's message, the wait ended with a timeout or a new view.
        let member = match self.step {
            Step::Peer(from, reported) => Some((identity(from), reported)),
            _ => request.sent.iter().find(lags).map(|(node, _)| (identity(*node), None)),
        };
        // A retry, or a read that had to wait, has no command of its own. The step shows what it waited for.
        let unseen = match self.step {
            Step::Peer(..) => Stage::Members,
            Step::Local(took) if took * 2 >= now - request.taken => Stage::Disk,
            _ => Stage::Turn,
        };
        let InFlight { taken, to_disk, local, .. } = request;
        let stages = [
            Some((Stage::Queue, arrived..taken)),
            Some(to_disk.map_or((unseen, taken..now), |to_disk| (Stage::Turn, taken..to_disk))),
            to_disk.map(|to_disk| (Stage::Disk, to_disk..local.unwrap_or(now))),
            local.map(|local| (Stage::Members, local..now)),
        ];
        let longest =
            stages.iter().flatten().map(|(stage, times)| (*stage, length(times))).max_by_key(|(_, took)| *took);
        let (stage, took) = longest?;
        let mut delay = Delay { server: self.me, stage, took, total: now - arrived };
        if let (Stage::Members, Some((member, reported))) = (stage, member) {
            delay = delay.caused_by(member, reported);
        }
        Some(Answered { request, times: arrived..now, stages, delay })
    }
}

fn length(times: &Range<Instant>) -> Duration {
    times.end.saturating_duration_since(times.start)
}

/// The stages of an answered request.
pub(crate) struct Answered {
    request: InFlight,
    times: Range<Instant>,
    stages: [Option<(Stage, Range<Instant>)>; 4],
    delay: Delay,
}

impl Answered {
    /// The longest stage, and the node that it waited for.
    pub fn delay(&self) -> Delay {
        self.delay
    }

    /// Counts the request, ends its span, and logs it if it was slow.
    pub fn record(self, refusal: Option<&Refusal>, reply_bytes: usize, metrics: &Metrics) {
        let Self { request: InFlight { name, group, bytes, mut span, .. }, times, stages, delay } = self;
        metrics.request(name, bytes + reply_bytes, delay.total, refusal.is_some());
        for (stage, times) in stages.iter().flatten() {
            metrics.stage(stage.name(), length(times));
            span.part(stage.name(), times.clone());
        }
        span.during(times);
        if let Some(refusal) = refusal {
            span.fail(refusal);
        }
        if let Some(suppressed) = metrics.slow_log().wants(delay.total) {
            let ms = |wanted: Stage| {
                let found = stages.iter().flatten().find(|(stage, _)| *stage == wanted);
                found.map(|(_, times)| length(times).as_millis() as u64)
            };
            tracing::warn!(
                operation = name,
                group = group.0,
                server = %delay.server,
                stage = %delay.stage.name(),
                total_ms = delay.total.as_millis() as u64,
                queue_ms = ms(Stage::Queue),
                turn_ms = ms(Stage::Turn),
                disk_ms = ms(Stage::Disk),
                members_ms = ms(Stage::Members),
                error = refusal.map(tracing::field::display),
                trace_id = trace::id(span.context()),
                suppressed,
                "slow request"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use holdfast_storage_core::local::{Change, LocalOp, LocalOutcome};
    use holdfast_telemetry::metrics::{Registry, text};
    use holdfast_types::{DiskId, Epoch, Incarnation, MapVersion, MemberId, OpNumber, SnapshotNumber, Term, VolumeId};
    use holdfast_wire::chunk::{ChunkOp, ChunkRequest};
    use holdfast_wire::group::{GroupChange, Origin};

    const GROUP: GroupId = GroupId(1);
    const TRACE: TraceContext = TraceContext { trace: 3, span: 4 };
    const LONG: Duration = Duration::from_secs(20);

    fn message(body: GroupBody) -> GroupMessage {
        let member = MemberId { node: NodeId(1), disk: DiskId(1), incarnation: Incarnation(1) };
        let (epoch, map, settled) = (Epoch(1), MapVersion(1), OpNumber::default());
        GroupMessage { group: GROUP, epoch, from: member, to: member, map, settled, body }
    }

    fn acknowledgement(from: u64) -> Input {
        let body = GroupBody::Persisted { stream: 1, durable: 9, received: 9, gap: false, low: false, stuck: false };
        Input::Peer { from: NodeId(from), message: message(body), payload: Bytes::new() }
    }

    /// A primary whose change has long been durable on its disk and on node 2, and waits for node 3.
    fn waiting_for_a_member() -> RequestTimings {
        let (mut timings, volume, number) = (RequestTimings::new(NodeId(1)), VolumeId(1), OpNumber::default());
        let origin = Origin { session: SessionId(1), sequence: Sequence(6), contended: false, ends: false };
        let request = ChunkRequest {
            session: origin.session,
            sequence: origin.sequence,
            floor: Sequence(0),
            map_min: MapVersion(0),
            term: Term(0),
            snapshot: SnapshotNumber(0),
            group: GROUP,
            epoch: Epoch(1),
            contended: false,
            ends: false,
            repeated: false,
            op: ChunkOp::DeleteVolume { volume },
        };
        let deadline = holdfast_types::Instant(0);
        timings.steps(
            &Input::Request {
                id: 5,
                from: holdfast_wire::credential::Caller::Client,
                request,
                payload: Bytes::new(),
                deadline,
            },
            TRACE,
        );
        // Its turn comes in a later step.
        timings.steps(&Input::Tick, TraceContext::default());
        let op = LocalOp { group: GROUP, number, settled: number, origin, change: Change::DeleteVolume { volume } };
        assert_eq!(timings.given(Ticket(9), &LocalCommand::Apply(op)), TRACE);
        let change = GroupChange::DeleteVolume { volume };
        let operation = message(GroupBody::Operation { stream: 1, position: 9, number, origin, change });
        assert_eq!([2, 3].map(|node| timings.sent(NodeId(node), &operation)), [TRACE; 2]);
        timings
            .steps(&Input::LocalDone { ticket: Ticket(9), result: Ok(LocalOutcome::Applied) }, TraceContext::default());
        timings.steps(&acknowledgement(2), TraceContext::default());
        let request = timings.requests.get_mut(&5).expect("in flight");
        request.taken -= LONG;
        (request.to_disk, request.local) = (Some(request.taken), request.local.map(|local| local - LONG));
        timings
    }

    fn answer(mut timings: RequestTimings, last: &Input, header: TraceContext) -> Answered {
        timings.steps(last, header);
        let answered = timings.answered(5, Some(timings.requests[&5].taken)).expect("in flight");
        assert!(timings.requests.is_empty() && timings.changes.is_empty() && timings.tickets.is_empty());
        answered
    }

    #[test]
    fn the_member_that_a_change_waited_for_is_named() {
        let cause = |last: &Input, header| {
            let delay = answer(waiting_for_a_member(), last, header).delay();
            (delay.server.id, delay.stage)
        };
        let slow_disk = Delay::of(identity(NodeId(3)), Stage::Disk, LONG).encode();
        assert_eq!(cause(&acknowledgement(3), slow_disk), (3, Stage::Disk));
        assert_eq!(cause(&acknowledgement(3), TraceContext::default()), (3, Stage::Members));
        assert_eq!(cause(&Input::Tick, TraceContext::default()), (3, Stage::Members), "it never answered");
    }

    #[test]
    fn a_request_is_counted_with_its_stages() {
        let mut registry = Registry::default();
        let metrics = Metrics::register(&mut registry, LONG);
        answer(waiting_for_a_member(), &acknowledgement(3), TraceContext::default()).record(None, 0, &metrics);
        let text = text(&registry);
        assert!(text.contains("holdfast_storage_request_seconds_count{operation=\"delete_volume\"} 1\n"), "{text}");
        for stage in ["queue", "turn", "disk", "members"] {
            assert!(text.contains(&format!("holdfast_storage_stage_seconds_count{{stage=\"{stage}\"}} 1\n")), "{text}");
        }
    }
}
