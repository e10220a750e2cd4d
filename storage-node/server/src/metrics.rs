//! The storage node's metrics, with their units and meanings.

use crate::status::SharedStatus;
use holdfast_journal::IoBackend;
use holdfast_telemetry::http::Health;
use holdfast_telemetry::meter::Meter;
use holdfast_telemetry::metrics::{self, Counter, Gauge, Registry, Times};
use holdfast_telemetry::slow::SlowLog;
use holdfast_wire::chunk::ChunkOp;
use holdfast_wire::group::ScrubResult;
use holdfast_wire::traffic::{Tally, Traffic};
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use strum::VariantNames;

macro_rules! counters {
    ($($name:ident, $help:literal;)+) => {
        /// Counters of one node.
        #[derive(Debug, Default)]
        pub struct Counters {
            $(#[doc = $help] pub $name: Counter,)+
        }

        impl Counters {
            fn register(registry: &mut Registry) -> Self {
                let counters = Self::default();
                $(registry.register(
                    concat!("holdfast_storage_", stringify!($name)), $help, counters.$name.clone()
                );)+
                counters
            }
        }
    };
}

counters! {
    changes, "Changes made durable";
    batches, "Batches of changes, each with one journal sync";
    write_bytes, "Bytes of writes made durable";
    local_reads, "Reads of any kind served by the chunk stores";
    reads_in_place, "Reads served from memory without a hand-off to another thread";
    ring_reads, "Reads served from a disk through io_uring, without a hand-off to another thread";
    local_failures, "Changes and reads that a disk failed or refused";
    checkpoints, "Checkpoints completed";
    blocks_damaged, "4 KiB blocks that failed their checksum or were unreadable";
    blocks_repaired, "Damaged blocks repaired from another member";
    scrub_bytes, "Bytes read to verify their checksums";
    scrubs, "Group scrubs completed on this node's disks, including those led by other primaries";
    scrub_differences, "Chunks that a scrub found to differ between members";
    messages, "Messages from other nodes";
    envelopes, "Calls that carried several small reads, writes or purges";
    enveloped_requests, "Requests that arrived in envelopes";
    reconciliations, "Reconciliations completed as primary after a view change or a refused change";
    reconciled_copies, "Copies that reconciliation sent to in-sync members whose data differed";
    resyncs_interrupted, "Resyncs from this node that ended early because the member left or was dropped";
    ended_sessions_refused, "Requests refused because their session has ended, such as those from a fenced host";
    strange_messages, "Messages dropped because they were for another epoch or disk incarnation";
    member_reads, "Reads served as an in-sync member other than the primary";
    replicas_halted, "Replicas that halted after an internal error";
}

/// Stages of a request, and work of the disks' threads.
const STAGES: &[&str] = &["queue", "turn", "disk", "members", "batch", "local_read", "checkpoint"];

/// Everything a storage node counts.
pub struct Metrics {
    /// Plain totals.
    pub counters: Counters,
    requests: Times,
    stages: Times,
    reads: Meter,
    writes: Meter,
    waiting: Gauge,
    disks: BTreeMap<&'static str, Gauge>,
    bytes_copied: Counter,
    groups_copied: Gauge,
    slow: SlowLog,
    heard_ms: AtomicU64,
    started: Instant,
    /// Status of the running node. `None` while its disks are closed.
    shared_status: RwLock<Option<Arc<SharedStatus>>>,
}

impl Metrics {
    /// Registers everything; requests that take `slow` or longer are logged.
    pub fn register(registry: &mut Registry, slow: Duration) -> Self {
        let waiting = Gauge::default();
        registry.register(
            "holdfast_storage_requests_waiting",
            "Requests received and not yet answered",
            waiting.clone(),
        );
        let by_backend = metrics::Family::<[(&'static str, &'static str); 1], Gauge>::default();
        let disks = IoBackend::ALL
            .map(|backend| (backend.name(), by_backend.get_or_create(&[("io", backend.name())]).clone()))
            .into();
        registry.register("holdfast_storage_disks", "Disks in use, by I/O backend", by_backend);
        metrics::start_time(registry, "holdfast_storage_start_time", "Start time of this node since the Unix epoch");
        let bytes_copied = Counter::default();
        let groups_copied = Gauge::default();
        registry.register(
            "holdfast_storage_rebuild_bytes_copied",
            "Bytes copied as primary to other members for a rebuild, resync or repair",
            bytes_copied.clone(),
        );
        registry.register(
            "holdfast_storage_rebuild_groups_copying",
            "Groups in which this node, as primary, is resyncing a member",
            groups_copied.clone(),
        );
        Self {
            counters: Counters::register(registry),
            requests: Times::register(
                registry,
                "holdfast_storage_request",
                "Time from a request's arrival to its reply",
                "operation",
                ChunkOp::VARIANTS.iter().copied(),
            ),
            stages: Times::register(
                registry,
                "holdfast_storage_stage",
                "Time spent in each stage of a request and in the disk threads",
                "stage",
                STAGES.iter().copied(),
            ),
            reads: Meter::default(),
            writes: Meter::default(),
            waiting,
            disks,
            bytes_copied,
            groups_copied,
            slow: SlowLog::new(slow),
            heard_ms: AtomicU64::new(0),
            started: Instant::now(),
            shared_status: RwLock::default(),
        }
    }

    /// Records an answered request.
    pub(crate) fn request(&self, name: &'static str, bytes: usize, took: Duration, refused: bool) {
        self.requests.observe(name, took, refused);
        match (name, refused) {
            ("read", false) => self.reads.observe(bytes, took),
            ("write", false) => self.writes.observe(bytes, took),
            _ => {}
        }
    }

    /// Decides which requests are logged as slow.
    pub(crate) fn slow_log(&self) -> &SlowLog {
        &self.slow
    }

    /// How long a stage, or a piece of work, took.
    pub fn stage(&self, stage: &'static str, took: Duration) {
        self.stages.observe(stage, took, false);
    }

    /// The reads and writes that this process has served.
    pub(crate) fn traffic(&self) -> Traffic {
        let tally = |meter: &Meter| Tally { bytes: meter.bytes(), latencies: meter.latencies() };
        Traffic {
            uptime_us: self.started.elapsed().as_micros() as u64,
            reads: tally(&self.reads),
            writes: tally(&self.writes),
            copied_bytes: self.bytes_copied.get(),
            ..Traffic::default()
        }
    }

    /// Counts an opened disk under its I/O backend.
    pub(crate) fn disk_uses(&self, backend: IoBackend) {
        self.disks[backend.name()].inc();
    }

    /// Publishes the status of the assembled node to the health checks.
    pub(crate) fn stands(&self, shared_status: Arc<SharedStatus>) {
        *self.shared_status.write() = Some(shared_status);
    }

    fn shared_status(&self) -> Option<Arc<SharedStatus>> {
        self.shared_status.read().clone()
    }

    /// The node's disks are closed before they are reopened.
    pub(crate) fn disks_closed(&self) {
        *self.shared_status.write() = None;
        for gauge in self.disks.values() {
            gauge.set(0);
        }
    }

    /// The leader answered a heartbeat.
    pub(crate) fn leader_heard(&self) {
        self.heard_ms.store(self.started.elapsed().as_millis().max(1) as u64, Ordering::Relaxed);
    }
}

/// A node that the leader has not answered for this long is not ready.
const LEADER_SILENT_MAX: Duration = Duration::from_secs(5);
/// A disk that spends this long on one batch is considered hung.
const DISK_HANGS: Duration = Duration::from_secs(30);

impl Health for Metrics {
    fn alive(&self) -> Result<(), String> {
        let Some(shared_status) = self.shared_status() else { return Ok(()) };
        // A disk recovers once its shortage has ended, so the process must stay alive.
        let has_failed = |vitals: &crate::status::Vitals| {
            vitals.failed.load(Ordering::Relaxed) && vitals.failure.shortage().is_none()
        };
        if shared_status.disks.iter().all(|(.., vitals)| has_failed(vitals)) {
            return Err("all disks failed; replace them".into());
        }
        Ok(())
    }

    fn ready(&self) -> Result<(), String> {
        let shared_status = self.shared_status().ok_or("starting: disks are being opened")?;
        let heard = self.heard_ms.load(Ordering::Relaxed);
        let silent = self.started.elapsed().saturating_sub(Duration::from_millis(heard));
        if heard == 0 || silent > LEADER_SILENT_MAX {
            return Err(format!(
                "no metadata leader has answered for {} s: are the metadata servers up and reachable?",
                silent.as_secs()
            ));
        }
        for (disk, _, vitals) in &shared_status.disks {
            if vitals.failed.load(Ordering::Relaxed) {
                return Err(format!("disk {} failed; replace it", disk.0));
            }
            if vitals.oldest() > DISK_HANGS {
                return Err(format!("disk {} has not answered for {} s", disk.0, vitals.oldest().as_secs()));
            }
        }
        let has_room = |disk| shared_status.disks.iter().any(|(id, _, vitals)| *id == disk && !vitals.is_full());
        let behind = shared_status.readiness.lock().groups_behind(crate::clock::now(), has_room);
        match behind.ok_or("starting: the cluster map has not arrived")? {
            0 => Ok(()),
            groups => Err(format!("catching up: {groups} groups lack this node's replica; stop no other node yet")),
        }
    }
}

pub(crate) fn add(counter: &Counter, amount: u64) {
    counter.inc_by(amount);
}

/// Adds what one slice's core reports to the node's metrics. Owned by the slice's shell.
pub(crate) struct CoreTotals {
    metrics: Arc<Metrics>,
    /// What the core reported last.
    counted: holdfast_storage_core::Counters,
    copied: u64,
    groups_copied: usize,
    waiting: usize,
}

/// Moves a gauge by the change in one slice's part of it.
fn shift(gauge: &Gauge, part: &mut usize, now: usize) {
    let before = std::mem::replace(part, now);
    if now != before {
        gauge.inc_by(now as i64 - before as i64);
    }
}

/// Adds the growth of one slice's total to a counter.
fn raise(counter: &Counter, before: u64, now: u64) {
    if now > before {
        add(counter, now - before);
    }
}

impl Drop for CoreTotals {
    /// The metrics outlive the cores when the node restarts in-process.
    fn drop(&mut self) {
        self.waiting(0);
        self.copied(self.copied, 0);
    }
}

impl CoreTotals {
    pub fn new(metrics: Arc<Metrics>) -> Self {
        Self { metrics, counted: Default::default(), copied: 0, groups_copied: 0, waiting: 0 }
    }

    /// Records the number of requests in the core.
    pub fn waiting(&mut self, requests: usize) {
        shift(&self.metrics.waiting, &mut self.waiting, requests);
    }

    /// Updates the metrics from the core's counters.
    pub fn counted(&mut self, now: holdfast_storage_core::Counters) {
        let counters = &self.metrics.counters;
        let before = std::mem::replace(&mut self.counted, now);
        raise(&counters.reconciliations, before.reconciliations, now.reconciliations);
        raise(&counters.reconciled_copies, before.reconciled_copies, now.reconciled_copies);
        raise(&counters.resyncs_interrupted, before.resyncs_interrupted, now.resyncs_interrupted);
        raise(&counters.strange_messages, before.strange_messages, now.strange_messages);
        raise(&counters.member_reads, before.member_reads, now.member_reads);
        raise(&counters.replicas_halted, before.halts, now.halts);
    }

    /// Records the bytes copied to other members so far, and the number of groups that are resyncing.
    pub fn copied(&mut self, bytes: u64, groups: usize) {
        raise(&self.metrics.bytes_copied, std::mem::replace(&mut self.copied, bytes), bytes);
        shift(&self.metrics.groups_copied, &mut self.groups_copied, groups);
    }

    /// A scrub has ended.
    pub fn scrubbed(&self, result: &ScrubResult) {
        add(&self.metrics.counters.scrubs, 1);
        add(&self.metrics.counters.scrub_differences, result.different);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_telemetry::metrics::{offences, text};

    #[test]
    fn metric_names_are_unique_and_have_help() {
        let mut registry = Registry::default();
        let metrics = Metrics::register(&mut registry, Duration::from_secs(1));
        add(&metrics.counters.batches, 3);
        metrics.disk_uses(IoBackend::Threads);
        assert!(text(&registry).contains("holdfast_storage_disks{io=\"threads\"} 1\n"));
        assert!(text(&registry).contains("holdfast_storage_disks{io=\"io_uring\"} 0\n"));
        assert_eq!(offences(&registry, "holdfast_storage_"), Vec::<String>::new());
        assert!(text(&registry).contains("holdfast_storage_batches_total 3\n"));
        assert!(metrics.ready().is_err_and(|reason| reason.contains("starting")));
    }

    #[test]
    fn totals_are_sums_over_the_slices() {
        let metrics = Arc::new(Metrics::register(&mut Registry::default(), Duration::from_secs(1)));
        let mut slices = vec![CoreTotals::new(Arc::clone(&metrics)), CoreTotals::new(Arc::clone(&metrics))];
        for (slice, count) in [(0, 5), (1, 2), (0, 7)] {
            slices[slice].waiting(count);
            slices[slice].copied(count as u64, count);
            slices[slice].counted(holdfast_storage_core::Counters { member_reads: count as u64, ..Default::default() });
        }
        let gauges = || [metrics.waiting.get(), metrics.groups_copied.get()];
        assert_eq!((gauges(), metrics.bytes_copied.get(), metrics.counters.member_reads.get()), ([9, 9], 9, 9));
        slices.pop();
        assert_eq!((gauges(), metrics.bytes_copied.get()), ([7, 7], 9));
    }
}
