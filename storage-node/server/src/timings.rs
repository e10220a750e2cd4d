//! Times each request through its stages, for metrics, traces, the slow-operation log and the caller.
//!
//! ```text
//! arrival ──queue──▶ in the core ──turn──▶ given to the disk ──disk──▶ durable here ──members──▶ committed, answered
//! ```
//!
//! The core's effects name the request that each disk command and message serves, and what an answered change
//! waited for. This module adds the clock and the trace fields of frames.

use crate::metrics::Metrics;
use holdfast_rpc::{Delay, PeerIdentity, Role, Stage};
use holdfast_storage_core::local::{CommandTicket, LocalCommand};
use holdfast_storage_core::{Awaited, Input};
use holdfast_telemetry::trace::{self, Kind, Span, TraceContext};
use holdfast_types::{GroupId, NodeId};
use holdfast_wire::chunk::Refusal;
use holdfast_wire::group::{GroupBody, GroupMessage, Origin};
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

/// A request in the core.
struct InFlight {
    name: &'static str,
    group: GroupId,
    /// The length of its payload.
    bytes: usize,
    taken: Instant,
    to_disk: Option<Instant>,
    local: Option<Instant>,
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
    /// A change from the primary.
    Operation(Origin, Span),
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
    tickets: BTreeMap<CommandTicket, OnDisk>,
    step: Step,
}

fn identity(node: NodeId) -> PeerIdentity {
    PeerIdentity { role: Role::Storage, id: node.0 }
}

impl RequestTimings {
    pub fn new(me: NodeId) -> Self {
        Self { me: identity(me), requests: BTreeMap::new(), tickets: BTreeMap::new(), step: Step::Other }
    }

    /// The number of requests in the core.
    pub fn waiting(&self) -> usize {
        self.requests.len()
    }

    /// An input is about to be stepped. `header` holds the trace fields of its frame.
    pub fn steps(&mut self, input: &Input, header: TraceContext) {
        self.step = match input {
            Input::Request { id, request, payload, .. } => {
                let name = (&request.op).into();
                let group = request.group;
                let mut span = self.span(header, name, group);
                span.number("holdfast.session", request.session.0).number("holdfast.bytes", payload.len() as u64);
                let request = InFlight {
                    name,
                    group,
                    bytes: payload.len(),
                    taken: Instant::now(),
                    to_disk: None,
                    local: None,
                    span,
                };
                self.requests.insert(*id, request);
                Step::Other
            }
            Input::Cancelled { id } => {
                if let Some(mut request) = self.requests.remove(id) {
                    request.span.fail("cancelled by the caller");
                }
                Step::Other
            }
            Input::Peer { message: GroupMessage { group, body: GroupBody::Operation { origin, .. }, .. }, .. } => {
                Step::Operation(*origin, self.span(header, "replicate", *group))
            }
            Input::Peer { from, .. } => Step::Peer(*from, Delay::decode(header)),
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

    /// The core gives a disk a command that `request` waits for. Returns the trace that the disk's work belongs to.
    pub fn given(&mut self, ticket: CommandTicket, command: &LocalCommand, request: Option<u64>) -> TraceContext {
        let span = match (command, &mut self.step) {
            (LocalCommand::Apply(op), Step::Operation(origin, span)) if op.origin == *origin => std::mem::take(span),
            (LocalCommand::Apply(_), _) => Span::default(),
            _ if request.is_some() => Span::default(),
            _ => return TraceContext::default(),
        };
        let given = Instant::now();
        let mut context = span.context();
        if let Some(request) = request.and_then(|id| self.requests.get_mut(&id)) {
            request.to_disk.get_or_insert(given);
            context = request.span.context();
        }
        self.tickets.insert(ticket, OnDisk { given, request, _span: span });
        context
    }

    /// The core sends a message, with the change of `request`. Returns the trace fields for its frame.
    pub fn sent(&self, message: &GroupMessage, request: Option<u64>) -> TraceContext {
        if let Some(request) = request.and_then(|id| self.requests.get(&id)) {
            return request.span.context();
        }
        match (&message.body, &self.step) {
            (GroupBody::Persisted { .. } | GroupBody::PersistedLow { .. }, Step::Local(took)) => {
                Delay::of(self.me, Stage::Disk, *took).encode()
            }
            _ => TraceContext::default(),
        }
    }

    /// Splits the time of a request that is being answered into its stages. `awaited` comes from the core's answer.
    pub fn answered(&mut self, id: u64, arrived: Option<Instant>, awaited: Option<Awaited>) -> Option<Answered> {
        let request = self.requests.remove(&id)?;
        let arrived = arrived?;
        let now = Instant::now();
        // Without a member's message, the wait ended with a timeout or a new view.
        let member = match (&self.step, awaited) {
            (Step::Peer(from, reported), _) => Some((identity(*from), *reported)),
            (_, Some(Awaited::Members { lagging: Some(node) })) => Some((identity(node), None)),
            _ => None,
        };
        // A retry, or a request refused in the queue, has no disk command of its own, and so a single stage.
        let single = match awaited {
            None => Stage::Turn,
            Some(Awaited::Disk) => Stage::Disk,
            Some(Awaited::Members { .. }) => Stage::Members,
        };
        let InFlight { taken, to_disk, local, .. } = request;
        let stages = [
            Some((Stage::Queue, arrived..taken)),
            Some(to_disk.map_or((single, taken..now), |to_disk| (Stage::Turn, taken..to_disk))),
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
    use holdfast_types::{
        DiskId, Epoch, Incarnation, MapVersion, MemberId, OpNumber, Sequence, SessionId, SnapshotNumber, Term, VolumeId,
    };
    use holdfast_wire::chunk::{ChunkOp, ChunkRequest, Tracking};
    use holdfast_wire::group::GroupChange;

    const GROUP: GroupId = GroupId(1);
    const TRACE: TraceContext = TraceContext { trace: 3, span: 4 };
    const LONG: Duration = Duration::from_secs(20);

    fn message(body: GroupBody) -> GroupMessage {
        let member = MemberId { node: NodeId(1), disk: DiskId(1), incarnation: Incarnation(1) };
        GroupMessage {
            group: GROUP,
            epoch: Epoch(1),
            from: member,
            to: member,
            map: MapVersion(1),
            settled: OpNumber::default(),
            body,
        }
    }

    fn acknowledgement(from: u64) -> Input {
        let body = GroupBody::Persisted { stream: 1, durable: 9, received: 9, gap: false, low: false, stuck: false };
        Input::Peer { from: NodeId(from), message: message(body), payload: Bytes::new() }
    }

    /// A primary whose change has long been durable on its disk and on node 2, and waits for node 3.
    fn waiting_for_a_member() -> RequestTimings {
        let mut timings = RequestTimings::new(NodeId(1));
        let volume = VolumeId(1);
        let number = OpNumber::default();
        let origin =
            Origin { session: SessionId(1), sequence: Sequence(6), tracking: Tracking::Untracked, ends: false };
        let request = ChunkRequest {
            session: origin.session,
            sequence: origin.sequence,
            floor: Sequence(0),
            map_min: MapVersion(0),
            term: Term(0),
            snapshot: SnapshotNumber(0),
            group: GROUP,
            epoch: Epoch(1),
            tracking: Tracking::Untracked,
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
        assert_eq!(timings.given(CommandTicket(9), &LocalCommand::Apply(op), Some(5)), TRACE);
        let change = GroupChange::DeleteVolume { volume };
        let operation = message(GroupBody::Operation { stream: 1, position: 9, number, origin, change });
        assert_eq!(timings.sent(&operation, Some(5)), TRACE);
        timings.steps(
            &Input::LocalDone { ticket: CommandTicket(9), result: Ok(LocalOutcome::Applied) },
            TraceContext::default(),
        );
        timings.steps(&acknowledgement(2), TraceContext::default());
        let request = timings.requests.get_mut(&5).expect("in flight");
        request.taken -= LONG;
        request.to_disk = Some(request.taken);
        request.local = request.local.map(|local| local - LONG);
        timings
    }

    fn answer(mut timings: RequestTimings, last: &Input, header: TraceContext) -> Answered {
        timings.steps(last, header);
        let lagging = matches!(last, Input::Tick).then_some(NodeId(3));
        let answered = timings
            .answered(5, Some(timings.requests[&5].taken), Some(Awaited::Members { lagging }))
            .expect("in flight");
        assert!(timings.requests.is_empty() && timings.tickets.is_empty());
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
