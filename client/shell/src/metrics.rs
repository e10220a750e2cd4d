//! A mount's metrics, with their units and meanings, and its log of slow calls and messages.

use crate::flights::Blame;
use crate::message::{Cause, Message};
use holdfast_client_core::{Call, ClientError, Distance, Replica, Route};
use holdfast_telemetry::metrics::{self, Counter, Family, Gauge, Registry, Times};
use holdfast_telemetry::slow::SlowLog;
use holdfast_telemetry::trace::{self, TraceContext};
use std::time::{Duration, Instant};
use strum::VariantNames;

/// The values of the `peer` label.
const PEERS: &[&str] = &["metadata", "storage"];

/// The values of the `distance` and `replica` labels.
const DISTANCES: [&str; 3] = ["host", "zone", "remote"];
const REPLICAS: [&str; 3] = ["primary", "member", "fallback"];

/// The metrics of one mount.
#[derive(Debug)]
pub struct Metrics {
    calls: Times,
    messages: Times,
    waiting: Gauge,
    /// By distance, then by replica.
    reads: [[Counter; 3]; 3],
    slow: SlowLog,
}

/// A call in flight.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Begun {
    name: &'static str,
    pub at: Instant,
    pub trace: TraceContext,
}

impl Metrics {
    /// Registers the metrics. Calls and messages that take `slow` or longer are logged.
    pub fn register(registry: &mut Registry, slow: Duration) -> Self {
        let waiting = Gauge::default();
        registry.register("holdfast_client_calls_waiting", "Calls in flight", waiting.clone());
        metrics::start_time(registry, "holdfast_client_start_time", "Start time of this mount (Unix time)");
        let reads: Family<[(&'static str, &'static str); 2], Counter> = Family::default();
        let help = "Read requests sent to storage nodes, by the node's distance and its role in the group";
        registry.register("holdfast_client_storage_reads", help, reads.clone());
        let series = |distance, replica| reads.get_or_create(&[("distance", distance), ("replica", replica)]).clone();
        Self {
            reads: DISTANCES.map(|distance| REPLICAS.map(|replica| series(distance, replica))),
            calls: Times::register(
                registry,
                "holdfast_client_operation",
                "Duration of file system calls, including those served from the cache",
                "operation",
                Call::VARIANTS.iter().copied(),
            ),
            messages: Times::register(
                registry,
                "holdfast_client_message",
                "Time from sending a request to a server until its reply or timeout",
                "peer",
                PEERS.iter().copied(),
            ),
            waiting,
            slow: SlowLog::new(slow),
        }
    }

    /// Metrics that are not exported, for tools and tests.
    pub fn unseen() -> Self {
        Self::register(&mut Registry::default(), Duration::MAX)
    }

    pub(crate) fn begun(&self, call: &Call, trace: TraceContext) -> Begun {
        self.waiting.inc();
        Begun { name: call.into(), at: Instant::now(), trace }
    }

    pub(crate) fn ended(&self, begun: Begun, blame: &Blame, error: Option<&ClientError>) {
        let took = begun.at.elapsed();
        self.waiting.dec();
        self.calls.observe(begun.name, took, error.is_some());
        if begun.name == "mount" {
            return;
        }
        if let Some(suppressed) = self.slow.wants(took) {
            let cause = blame.verdict(took);
            tracing::warn!(
                operation = begun.name,
                server = cause.map(|cause| tracing::field::display(cause.server)),
                // Without a message of its own, the call has waited for the session or for other calls.
                stage = %cause.map_or("mount", |cause| cause.stage),
                total_ms = took.as_millis() as u64,
                error = error.map(tracing::field::display),
                trace_id = trace::id(begun.trace),
                suppressed,
                "slow call"
            );
        }
    }

    /// Counts a request to a storage node, if it is a read.
    pub(crate) fn sent(&self, route: Option<Route>) {
        let Some(Route { distance, replica }) = route else { return };
        let [primary, member, fallback] = match distance {
            Distance::Namespace | Distance::Host => &self.reads[0],
            Distance::Zone => &self.reads[1],
            Distance::Remote => &self.reads[2],
        };
        match replica {
            Replica::Primary => primary.inc(),
            Replica::Member => member.inc(),
            Replica::Fallback => fallback.inc(),
        };
    }

    /// Records a message's outcome.
    pub(crate) fn message(&self, message: &Message, took: Duration, cause: Cause, failed: bool) {
        let peer = message.to.role.name();
        self.messages.observe(peer, took, failed);
        if !message.is_held
            && let Some(suppressed) = self.slow.wants(took)
        {
            tracing::warn!(
                peer,
                to = message.to.id,
                operation = message.name,
                server = %cause.server,
                stage = %cause.stage,
                total_ms = took.as_millis() as u64,
                stage_ms = cause.took.as_millis() as u64,
                failed,
                suppressed,
                "slow message"
            );
        }
    }

    /// The number of calls in flight.
    pub fn calls_waiting(&self) -> u64 {
        u64::try_from(self.waiting.get()).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::Purpose;
    use holdfast_rpc::{PeerIdentity, Role};
    use holdfast_telemetry::metrics::{offences, text};
    use holdfast_types::{GroupId, InodeId};

    #[test]
    fn names_are_unique_and_calls_are_counted() {
        let mut registry = Registry::default();
        let metrics = Metrics::register(&mut registry, Duration::from_secs(1));
        assert_eq!(offences(&registry, "holdfast_client_"), Vec::<String>::new());
        let begun = metrics.begun(&Call::GetAttributes { inode: InodeId::ROOT }, TraceContext::default());
        metrics.ended(begun, &Blame::default(), Some(&ClientError::TimedOut));
        let to = PeerIdentity { role: Role::Storage, id: 2 };
        let purpose = Purpose::Read(GroupId(0));
        let message = Message {
            to,
            name: "read",
            purpose,
            inode: None,
            is_held: false,
            is_async_batch: false,
            sent: Instant::now(),
        };
        metrics.message(&message, Duration::ZERO, message.cause(message.sent, None, None), true);
        metrics.sent(Some(Route { distance: Distance::Zone, replica: Replica::Fallback }));
        let text = text(&registry);
        for line in [
            "holdfast_client_operation_seconds_count{operation=\"get_attributes\"} 1",
            "holdfast_client_operation_failures_total{operation=\"get_attributes\"} 1",
            "holdfast_client_message_failures_total{peer=\"storage\"} 1",
            "holdfast_client_calls_waiting 0",
            "holdfast_client_storage_reads_total{distance=\"zone\",replica=\"fallback\"} 1",
        ] {
            assert!(text.lines().any(|other| other == line), "no {line} in\n{text}");
        }
    }
}
