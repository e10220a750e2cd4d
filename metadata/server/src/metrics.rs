//! The metadata server's metrics.

use crate::cluster_metrics::ClusterMetrics;
use holdfast_metadata_core::Counters;
use holdfast_metadata_core::health::Overview;
use holdfast_metadata_core::report::{Cause, Recalled, Report, Takeover};
use holdfast_telemetry::meter::Meter;
use holdfast_telemetry::metrics::{self, Counter, Gauge, Registry, Times};
use holdfast_telemetry::slow::SlowLog;
use holdfast_types::ShardId;
use holdfast_types::escape;
use holdfast_wire::admin::{RebuildStatus, ServerStatus};
use holdfast_wire::events::ClusterEvent;
use holdfast_wire::health::{Finding, Severity};
use holdfast_wire::metadata::{MetadataError, Request};
use holdfast_wire::namespace::{Mutation, Query};
use holdfast_wire::traffic::{Tally, Traffic};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use strum::VariantNames;

/// The label of a request. A query or mutation uses the name of its own variant.
pub fn name(request: &Request) -> &'static str {
    match request {
        Request::Query(query) => query.into(),
        Request::Mutate(mutation) => mutation.into(),
        other => other.into(),
    }
}

fn names() -> impl Iterator<Item = &'static str> {
    [Request::VARIANTS, Query::VARIANTS, Mutation::VARIANTS].into_iter().flatten().copied()
}

/// Stages of a request, and work of the server's threads.
const STAGES: &[&str] = &["queue", "recall", "log", "commit", "log_append", "log_sync", "table_persist", "step"];

macro_rules! totals {
    ($($field:ident, $help:literal;)+) => {
        /// Totals of the core, by field of [`Counters`].
        struct Totals {
            $($field: Counter,)+
        }

        impl Totals {
            fn register(registry: &mut Registry) -> Self {
                let totals = Self { $($field: Counter::default(),)+ };
                $(registry.register(
                    concat!("holdfast_metadata_", stringify!($field)), $help, totals.$field.clone()
                );)+
                totals
            }

            fn set(&self, counters: &Counters) {
                $(let known = self.$field.get();
                self.$field.inc_by(counters.$field.saturating_sub(known));)+
            }
        }
    };
}

totals! {
    elections_won, "Times this server became leader of a shard";
    leaderships_lost, "Times this server stopped leading a shard";
    proposals, "Commands proposed by this server";
    applied, "Log entries applied by this server";
    answers_repeated, "Retried mutations answered from the reply cache";
    requests_joined, "Requests merged with an identical request in flight";
    reads, "Reads answered after confirming leadership with the other servers";
    read_rounds, "Leadership confirmation rounds, each shared by all waiting reads";
    snapshots_sent, "Snapshots sent completely";
    snapshots_installed, "Snapshots installed by this server";
    suffixes_cut, "Times a leader overwrote entries of this server's log";
    logs_cut, "Log compactions";
    view_changes, "View changes applied by this server";
    views_overlooked, "Required view changes that were detected late; this indicates a bug, please report it";
    fences, "Session fences applied by this server";
    chunk_requests, "Requests to storage nodes to remove chunks";
    lengths_found, "Files whose size was recovered from storage nodes after their writer's session ended";
    disks_slow, "Disks found slower than their peers while this server was leader";
    disks_slow_out, "Times a slow disk was removed from its views";
    leased, "Replies that granted a read lease";
    recalls, "Changes that waited for a lease recall";
    leases_lapsed, "Times a session's leases expired because it did not renew them";
    delegations, "Write delegations granted";
    delegations_recalled, "Write delegations recalled";
    aborts, "Changes that timed out waiting for a recall and had to be retried";
}

/// All metrics of a metadata server.
pub struct Metrics {
    requests: Times,
    stages: Times,
    takeovers: Times,
    recalls: Times,
    namespace: Meter,
    ended_sessions_refused: Counter,
    totals: Totals,
    waiting: Gauge,
    shards: [ShardId; 2],
    leads: [Gauge; 2],
    term: [Gauge; 2],
    applied_index: [Gauge; 2],
    log_index: [Gauge; 2],
    halted: Gauge,
    rebuild: [Gauge; 4],
    cluster: ClusterMetrics,
    slow: SlowLog,
    /// When the event loop last reported its status, in milliseconds since the start.
    heard_ms: AtomicU64,
    started: Instant,
    /// The last status, and why the server was behind then.
    status: Mutex<Option<(ServerStatus, Option<String>)>>,
}

/// The name and help text of each gauge of a rebuild.
const REBUILD_GAUGES: [(&str, &str); 4] = [
    ("holdfast_metadata_rebuild_groups_left", "Group replicas still to be rebuilt; 0 unless this server leads shard 0"),
    (
        "holdfast_metadata_rebuild_groups_under_way",
        "Group replicas being rebuilt now; 0 unless this server leads shard 0",
    ),
    ("holdfast_metadata_rebuild_bytes_left", "Estimated bytes still to be rebuilt; 0 unless this server leads shard 0"),
    (
        "holdfast_metadata_rebuild_seconds_left",
        "Estimated seconds until the rebuild ends; -1 if unknown, 0 if nothing is left or this server is \
         not the leader",
    ),
];

/// A gauge for each shard.
fn by_shard(registry: &mut Registry, shards: [ShardId; 2], name: &'static str, help: &'static str) -> [Gauge; 2] {
    let family = holdfast_telemetry::metrics::Family::<[(&'static str, u32); 1], Gauge>::default();
    registry.register(name, help, family.clone());
    shards.map(|shard| family.get_or_create(&[("shard", shard.0)]).clone())
}

impl Metrics {
    /// Registers everything for a server of these shards; requests that take `slow` or longer are logged.
    pub fn register(registry: &mut Registry, shards: [ShardId; 2], slow: Duration) -> Self {
        let mut gauge = |name: &'static str, help: &'static str| {
            let gauge = Gauge::default();
            registry.register(name, help, gauge.clone());
            gauge
        };
        let waiting = gauge("holdfast_metadata_requests_waiting", "Requests in flight");
        let halted = gauge("holdfast_metadata_halted", "1 if a shard has halted on this server; replace the server");
        let rebuild = REBUILD_GAUGES.map(|(name, help)| gauge(name, help));
        metrics::start_time(registry, "holdfast_metadata_start_time", "Start time of this server (Unix time)");
        let ended_sessions_refused = Counter::default();
        registry.register(
            "holdfast_metadata_ended_sessions_refused",
            "Requests refused because their session has ended, such as those of a fenced host",
            ended_sessions_refused.clone(),
        );
        Self {
            requests: Times::register(
                registry,
                "holdfast_metadata_request",
                "Time from a request's arrival to its reply",
                "operation",
                names(),
            ),
            stages: Times::register(
                registry,
                "holdfast_metadata_stage",
                "Time spent in each stage of a request and in the server's threads",
                "stage",
                STAGES.iter().copied(),
            ),
            takeovers: Times::register(
                registry,
                "holdfast_metadata_takeover",
                "Takeover time: from the first conflicting request until the fenced session's resources are released",
                "cause",
                Cause::NAMES,
            ),
            recalls: Times::register(
                registry,
                "holdfast_metadata_recall",
                "Time that changes wait for the recall of leases or delegations",
                "what",
                Recalled::NAMES,
            ),
            namespace: Meter::default(),
            ended_sessions_refused,
            totals: Totals::register(registry),
            waiting,
            shards,
            leads: by_shard(registry, shards, "holdfast_metadata_leads", "1 when this server leads the shard"),
            term: by_shard(registry, shards, "holdfast_metadata_term", "Raft term of the shard"),
            applied_index: by_shard(
                registry,
                shards,
                "holdfast_metadata_applied_index",
                "Index of the last applied log entry",
            ),
            log_index: by_shard(registry, shards, "holdfast_metadata_log_index", "Index of the last log entry"),
            halted,
            rebuild,
            cluster: ClusterMetrics::register(registry),
            slow: SlowLog::new(slow),
            heard_ms: AtomicU64::new(0),
            started: Instant::now(),
            status: Mutex::new(None),
        }
    }

    /// Records an answered request.
    pub fn request(&self, name: &'static str, took: Duration, failed: bool) {
        self.requests.observe(name, took, failed);
    }

    /// Records a query or mutation that this server has served as leader.
    pub fn served(&self, took: Duration) {
        self.namespace.observe(0, took);
    }

    /// Records the error of a reply.
    pub fn refused(&self, error: &MetadataError) {
        if matches!(error, MetadataError::SessionEnded { .. }) {
            self.ended_sessions_refused.inc();
        }
    }

    /// Decides which requests are logged as slow.
    pub fn slow_log(&self) -> &SlowLog {
        &self.slow
    }

    /// Records the duration of a stage.
    pub fn stage(&self, stage: &'static str, took: Duration) {
        self.stages.observe(stage, took, false);
    }

    /// The queries and mutations that this process has served.
    pub fn traffic(&self) -> Traffic {
        let metadata = Tally { bytes: 0, latencies: self.namespace.latencies() };
        Traffic { uptime_us: self.started.elapsed().as_micros() as u64, metadata, ..Traffic::default() }
    }

    /// Counts an event that the core reports, and logs it if operators need it.
    pub fn reported(&self, report: &Report) {
        match report {
            Report::Recalled { what, took } => self.recalls.observe(what.name(), *took, false),
            Report::Resumed { previous, session, client } => {
                let host = &client.host;
                let mount = &client.mount_point;
                tracing::info!(session = session.0, previous = previous.0, ?host, ?mount, "mount resumed");
            }
            Report::Admission(text) => tracing::warn!("{text}"),
            Report::AdmissionDelayed(text) => tracing::info!("{text}"),
            Report::Event(event) => say_event(event),
            Report::Shortened { volume, inode, bytes } => {
                let (volume, inode) = (volume.0, inode.0);
                tracing::warn!(volume, inode, bytes, "removing what was appended to a file after the restored backup");
            }
            Report::TakenOver(takeover) => {
                self.takeovers.observe(takeover.cause.name(), takeover.took, false);
                say_taken_over(takeover);
            }
        }
    }

    /// Records the event loop's periodic status, which also proves that the loop is alive.
    pub fn heard(&self, status: ServerStatus, behind: Option<String>, counters: &Counters, waiting: usize) {
        self.totals.set(counters);
        self.waiting.set(i64::try_from(waiting).unwrap_or(i64::MAX));
        for (at, shard) in status.shards.iter().enumerate().take(2) {
            self.leads[at].set(i64::from(shard.leader == Some(status.id)));
            self.term[at].set(shard.term.0.cast_signed());
            self.applied_index[at].set(shard.applied.0.cast_signed());
            self.log_index[at].set(shard.last.0.cast_signed());
        }
        self.halted.set(i64::from(status.halted.is_some()));
        self.heard_ms.store(self.started.elapsed().as_millis() as u64, Ordering::Relaxed);
        *self.status.lock() = Some((status, behind));
    }

    /// Records the cluster's health as its leader sees it, and what this server finds itself.
    pub fn assessed(&self, overview: Option<Arc<Overview>>, own: Vec<Finding>) {
        self.cluster.set(overview, own);
    }

    /// Records the rebuild's progress. `None` unless this server leads the cluster shard.
    pub fn rebuilds(&self, status: Option<&RebuildStatus>) {
        let gauged = |number: u64| i64::try_from(number).unwrap_or(i64::MAX);
        let numbers = status.map_or([0; 4], |status| {
            let copies = status.copies_left();
            let seconds = if copies == 0 { 0 } else { status.seconds_left.map_or(-1, gauged) };
            [gauged(copies), status.under_way.into(), gauged(status.bytes_left), seconds]
        });
        for (gauge, number) in self.rebuild.iter().zip(numbers) {
            gauge.set(number);
        }
    }

    fn silent_for(&self) -> Duration {
        self.started.elapsed().saturating_sub(Duration::from_millis(self.heard_ms.load(Ordering::Relaxed)))
    }
}

/// Logs an event of the cluster. A warning means that an operator should look.
fn say_event(event: &ClusterEvent) {
    let (code, phase, actor): (&str, &str, _) = (&event.code, event.phase.into(), event.actor.to_string());
    let [subject, message, cause] = [&event.subject, &event.message, &event.cause].map(|text| escape::line(text));
    if event.severity == Severity::Notice {
        tracing::info!(event = code, phase, subject = &*subject, cause = &*cause, actor, "{message}");
    } else {
        tracing::warn!(event = code, phase, subject = &*subject, cause = &*cause, actor, "{message}");
    }
}

/// Logs one event per takeover.
fn say_taken_over(takeover: &Takeover) {
    let Takeover { volume, session, client, by, cause, reason, took } = takeover;
    let by_client = by.as_ref().map(|(_, client)| client);
    tracing::info!(
        volume = volume.0,
        old_session = session.0,
        old_host = client.host,
        old_mount = client.mount_point,
        old_instance = client.instance,
        new_session = by.as_ref().map(|(session, _)| session.0),
        new_host = by_client.map(|client| client.host.as_str()),
        new_mount = by_client.map(|client| client.mount_point.as_str()),
        new_instance = by_client.map(|client| client.instance.as_str()),
        cause = cause.name(),
        reason,
        took_ms = took.as_millis() as u64,
        "session taken over"
    );
}

/// The event loop reports at every tick. After this much silence the server counts as hung.
const SILENT_MAX: Duration = Duration::from_secs(30);

impl holdfast_telemetry::http::Health for Metrics {
    fn alive(&self) -> Result<(), String> {
        let silent = self.silent_for();
        if silent > SILENT_MAX { Err(format!("the event loop has not run for {} s", silent.as_secs())) } else { Ok(()) }
    }

    fn ready(&self) -> Result<(), String> {
        let status = self.status.lock();
        let (status, behind) = status.as_ref().ok_or("starting")?;
        if let Some(reason) = &status.halted {
            return Err(format!("halted: {reason}; replace this server"));
        }
        match status.shards.iter().position(|shard| shard.leader.is_none()) {
            Some(at) => Err(format!("shard {} has no leader: are the other metadata servers up?", self.shards[at].0)),
            None => behind.clone().map_or(Ok(()), Err),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_telemetry::http::Health;
    use holdfast_telemetry::metrics::{offences, text};
    use holdfast_types::{LogIndex, ServerId, SessionId, Term, VolumeId};
    use holdfast_wire::admin::ShardStatus;
    use holdfast_wire::metadata::ClientRecord;

    fn metrics() -> (Metrics, Registry) {
        let mut registry = Registry::default();
        (Metrics::register(&mut registry, [ShardId::CLUSTER, ShardId::VOLUMES], Duration::from_secs(1)), registry)
    }

    fn status(leader: Option<u64>) -> ServerStatus {
        let shard =
            ShardStatus { leader: leader.map(ServerId), term: Term(3), applied: LogIndex(9), last: LogIndex(11) };
        ServerStatus { id: ServerId(1), pid: 1, shards: vec![shard.clone(), shard], halted: None }
    }

    #[test]
    fn metric_names_are_unique_and_documented() {
        let (_, registry) = metrics();
        assert_eq!(offences(&registry, "holdfast_"), Vec::<String>::new());
        let mut all: Vec<_> = names().collect();
        all.sort_unstable();
        all.dedup();
        assert_eq!(all.len(), names().count(), "two requests of one name");
    }

    #[test]
    fn takeovers_and_recalls_are_counted_by_kind() {
        let (metrics, registry) = metrics();
        let client = ClientRecord::default();
        let took = Duration::from_millis(70);
        let takeover = Takeover {
            volume: VolumeId(1),
            session: SessionId(7),
            client: client.clone(),
            by: Some((SessionId(8), client)),
            cause: Cause::Fence,
            reason: "fenced by an administrator".into(),
            took,
        };
        metrics.reported(&Report::TakenOver(Box::new(takeover)));
        metrics.reported(&Report::Recalled { what: Recalled::Write, took });
        let over = MetadataError::SessionEnded { reason: holdfast_wire::end_reason::EndReason::Fenced };
        metrics.refused(&over);
        let text = text(&registry);
        for line in [
            "holdfast_metadata_takeover_seconds_count{cause=\"fence\"} 1",
            "holdfast_metadata_takeover_seconds_count{cause=\"silence\"} 0",
            "holdfast_metadata_recall_seconds_count{what=\"file\"} 1",
            "holdfast_metadata_ended_sessions_refused_total 1",
        ] {
            assert!(text.lines().any(|other| other == line), "no {line} in\n{text}");
        }
    }

    #[test]
    fn rebuild_metrics_include_the_time_left() {
        let (metrics, registry) = metrics();
        let told = |status: Option<RebuildStatus>| {
            metrics.rebuilds(status.as_ref());
            let text = text(&registry);
            let value = |line: &str| Some(line.strip_prefix("holdfast_metadata_rebuild_")?.to_owned());
            text.lines().filter_map(value).collect::<Vec<_>>()
        };
        let status = RebuildStatus { lost: 3, under_way: 2, bytes_left: 900, ..RebuildStatus::default() };
        let known = RebuildStatus { seconds_left: Some(40), ..status.clone() };
        assert_eq!(told(Some(known)), ["groups_left 5", "groups_under_way 2", "bytes_left 900", "seconds_left 40"]);
        assert_eq!(told(Some(status))[3], "seconds_left -1");
        assert_eq!(told(Some(RebuildStatus::default()))[3], "seconds_left 0");
        assert_eq!(told(None)[0], "groups_left 0");
    }

    #[test]
    fn readiness_names_what_is_missing() {
        let (metrics, registry) = metrics();
        assert_eq!(metrics.ready(), Err("starting".into()));
        metrics.heard(status(None), None, &Counters::default(), 0);
        assert!(metrics.ready().is_err_and(|reason| reason.contains("no leader")));
        metrics.heard(status(Some(1)), None, &Counters { applied: 5, ..Counters::default() }, 3);
        metrics.heard(status(Some(1)), None, &Counters { applied: 6, ..Counters::default() }, 3);
        assert_eq!((metrics.ready(), metrics.alive()), (Ok(()), Ok(())));
        let text = text(&registry);
        for line in ["holdfast_metadata_applied_total 6", "holdfast_metadata_leads{shard=\"1\"} 1"] {
            assert!(text.lines().any(|other| other == line), "no {line} in\n{text}");
        }
        metrics.heard(status(Some(1)), Some("catching up".into()), &Counters::default(), 0);
        assert_eq!(metrics.ready(), Err("catching up".into()));
        let halted = ServerStatus { halted: Some("shard1 at 9".into()), ..status(Some(1)) };
        metrics.heard(halted, None, &Counters::default(), 0);
        assert!(metrics.ready().is_err_and(|reason| reason.contains("shard1 at 9")));
    }
}
