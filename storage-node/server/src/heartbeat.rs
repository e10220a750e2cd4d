//! Sends heartbeats to shard 0's leader and copies of them to the other voters, and follows the leader's map.

use crate::clock::now;
use crate::control::Control;
use crate::kept::watermark::{WatermarkFile, Witnessed};
use crate::metrics::Metrics;
use crate::owner::Owner;
use crate::shell::{fetch_map, take_map};
use crate::status::{Missing, SharedStatus, Vitals};
use holdfast_storage_core::Input;
use holdfast_storage_core::latency::{Gauge, micros};
use holdfast_types::limits::{NODE_HEARTBEAT, NODE_TTL};
use holdfast_types::{MapVersion, NodeId};
use holdfast_wire::evidence::{JournalPositions, NodeEvidence};
use holdfast_wire::extensions::Extensions;
use holdfast_wire::health::{DiskDamage, DiskReports, MisplacedDisks};
use holdfast_wire::metadata::{DiskState, Heartbeat, MetadataError, Request, Response};
use holdfast_wire::reach::PathTimes;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, watch};

/// How long one metadata server may take to answer a heartbeat before another is asked.
const PATIENCE: Duration = Duration::from_millis(1000);
/// Most heartbeats in flight, so that they do not pile up at a hung leader.
const UNDER_WAY_MAX: usize = 4;
/// How long the leader may hold a long poll for a newer map.
const MAP_WAIT: Duration = Duration::from_secs(5);
/// Pause after a poll that brought no newer map.
const MAP_PAUSE: Duration = Duration::from_millis(100);

/// Heartbeats may fail this long without a warning: enough for an election, or for a predecessor to time out.
const FAILING_GRACE: Duration = Duration::from_secs(5);
/// Interval at which the warning repeats.
const FAILING_AGAIN: Duration = Duration::from_secs(30);

/// The heartbeat task's state.
pub(crate) struct Beat {
    pub node: NodeId,
    pub address: String,
    pub labels: Vec<(String, String)>,
    pub control: Arc<Control>,
    pub shared_status: Arc<SharedStatus>,
    pub owner: Weak<Owner>,
    pub fetching: Arc<AtomicBool>,
    pub metrics: Arc<Metrics>,
    pub watermark_file: Arc<WatermarkFile>,
    /// Recent round-trip time of heartbeats.
    pub round_trip: Mutex<Gauge>,
    pub path_times: watch::Receiver<PathTimes>,
    pub failing: Mutex<Failing>,
    pub contact: watch::Sender<Contact>,
}

/// A run of heartbeats that have failed.
#[derive(Debug, Default)]
pub(crate) struct Failing {
    since: Option<Instant>,
    logged: Option<Instant>,
    /// Since when every reply has been a refusal. A new leader refuses a node at a new address until its predecessor
    /// has timed out.
    refused_since: Option<Instant>,
}

/// Whether the leader admits this process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Contact {
    /// It has not said so yet.
    Waiting,
    /// It has answered a heartbeat, and has not refused the process since.
    Heard,
    /// The leader has refused the process for all of [`FAILING_GRACE`]. Holds its reason.
    Refused(String),
}

impl Beat {
    fn message(&self) -> Heartbeat {
        let state = |(id, incarnation, vitals): &(_, _, Arc<Vitals>)| {
            let (read_us, write_us) = vitals.speed();
            DiskState {
                id: *id,
                incarnation: *incarnation,
                capacity: vitals.capacity.load(Ordering::Relaxed),
                free: vitals.free.load(Ordering::Relaxed),
                reserve: vitals.reserve.load(Ordering::Relaxed),
                oldest_operation_ms: vitals.oldest().as_millis() as u64,
                failed: vitals.failed.load(Ordering::Relaxed),
                read_us,
                write_us,
                stored: vitals.stored.load(Ordering::Relaxed),
            }
        };
        let missing: Vec<_> = self
            .shared_status
            .missing
            .iter()
            .map(|(id, why)| (*id, why.incarnation(), Arc::new(Vitals::failed())))
            .collect();
        Heartbeat {
            node: self.node,
            address: self.address.clone(),
            labels: self.labels.clone(),
            pid: std::process::id(),
            disks: self.shared_status.disks.iter().chain(&missing).map(state).collect(),
            acknowledged: MapVersion(self.shared_status.acknowledged.load(Ordering::Relaxed)),
            leaving: self.shared_status.leaving.load(Ordering::Relaxed),
            round_trip_us: self.round_trip.lock().reading(now(), Duration::ZERO).map(micros),
        }
    }

    fn disk_reports(&self) -> DiskReports {
        let empty = self.shared_status.missing.iter().filter(|(_, why)| **why == Missing::Empty);
        let damage = self.shared_status.disks.iter().map(|(disk, _, vitals)| DiskDamage {
            disk: *disk,
            unrepaired: vitals.damaged.load(Ordering::Relaxed),
            repaired: vitals.repaired.load(Ordering::Relaxed),
        });
        DiskReports {
            empty: empty.map(|(disk, _)| *disk).collect(),
            damage: damage.filter(|damage| damage.unrepaired > 0 || damage.repaired > 0).collect(),
        }
    }

    fn journal_positions(&self, evidence: &NodeEvidence) -> JournalPositions {
        let mut positions = JournalPositions::default();
        for (disk, incarnation, vitals) in &self.shared_status.disks {
            if let Some(evidence) = evidence.disk(*disk) {
                positions.add(
                    evidence,
                    (*incarnation, vitals.changed_to.load(Ordering::Relaxed)),
                    &vitals.earlier_ends,
                );
            }
        }
        positions
    }

    /// Sends heartbeats forever.
    pub async fn run(self: Arc<Self>) {
        let under_way = Arc::new(Semaphore::new(UNDER_WAY_MAX));
        let mut next = tokio::time::Instant::now();
        loop {
            // Also while the leader hangs, because its successor counts them. News is only for the leader.
            if tokio::time::Instant::now() >= next {
                next = holdfast_rpc::next_beat(NODE_HEARTBEAT);
                if let Some(request) = self.request() {
                    self.control.copy(&request);
                }
            }
            if let Ok(permit) = Arc::clone(&under_way).try_acquire_owned() {
                let beat = Arc::clone(&self);
                tokio::spawn(async move {
                    beat.once().await;
                    drop(permit);
                });
            }
            let _ = tokio::time::timeout_at(next, self.shared_status.news.notified()).await;
        }
    }

    fn extensions(&self, owner: &Owner) -> Extensions {
        let evidence = owner.evidence();
        let mut extensions =
            Extensions::default().with(&evidence).with(&self.journal_positions(&evidence)).with(&self.disk_reports());
        if let Some(open) = owner.open_fences() {
            extensions.set(&open);
        }
        if let Some(in_use) = owner.volumes_in_use() {
            extensions.set(&in_use);
        }
        if let Some(report) = owner.audit_report() {
            extensions.set(&report);
        }
        if let Some(Witnessed { watermark, point }) = self.watermark_file.newest() {
            extensions.set(&watermark);
            if let Some(point) = point {
                extensions.set(&point);
            }
        }
        let kept = owner.kept();
        if !kept.0.is_empty() {
            extensions.set(&kept);
        }
        if self.shared_status.misplaced != MisplacedDisks::default() {
            extensions.set(&self.shared_status.misplaced);
        }
        let blank = self.shared_status.blank_plain_disks();
        if !blank.0.is_empty() {
            extensions.set(&blank);
        }
        let times = self.path_times.borrow();
        if !times.0.is_empty() {
            extensions.set(&*times);
        }
        extensions
    }

    fn request(&self) -> Option<Request> {
        let extensions = self.extensions(&*self.owner.upgrade()?);
        Some(Request::HeartbeatV2 { heartbeat: self.message(), extensions })
    }

    async fn once(&self) {
        let sent_at = now();
        let Some(request) = self.request() else { return };
        match self.control.ask(request, NODE_TTL, PATIENCE).await {
            Ok(Response::HeardV2 { version, extensions, .. }) => {
                self.metrics.leader_heard();
                let now = now();
                self.round_trip.lock().add(now, now.since(sent_at));
                *self.failing.lock() = Failing::default();
                self.contact.send_if_modified(|contact| std::mem::replace(contact, Contact::Heard) != Contact::Heard);
                if let Ok(Some(watermark)) = extensions.get() {
                    self.watermark_file.take(Witnessed { watermark, point: extensions.get().ok().flatten() });
                }
                if let Some(owner) = self.owner.upgrade() {
                    let rates = extensions.get().ok().flatten().unwrap_or_default();
                    owner.submit([
                        Input::LeaderHeard { sent_at, version },
                        Input::Rates(rates),
                        Input::Audits(extensions.get().ok().flatten().unwrap_or_default()),
                    ]);
                }
                if version.0 > self.shared_status.map_version.load(Ordering::Relaxed) {
                    let runtime = tokio::runtime::Handle::current();
                    fetch_map(&self.control, &self.shared_status, self.owner.clone(), &self.fetching, &runtime);
                }
            }
            Ok(other) => tracing::warn!(?other, "unexpected reply to a heartbeat"),
            Err(error) => self.failed(error),
        }
    }

    fn failed(&self, error: MetadataError) {
        let mut failing = self.failing.lock();
        let Failing { since, logged, refused_since } = &mut *failing;
        let since = since.get_or_insert_with(Instant::now);
        let is_refusal = matches!(error, MetadataError::Invalid { .. });
        *refused_since = is_refusal.then(|| refused_since.unwrap_or_else(Instant::now));
        if since.elapsed() < FAILING_GRACE {
            return tracing::debug!(%error, "heartbeat not answered");
        }
        if logged.is_none_or(|logged| logged.elapsed() >= FAILING_AGAIN) {
            *logged = Some(Instant::now());
            tracing::warn!(%error, seconds = since.elapsed().as_secs(), "heartbeats to the metadata leader keep failing");
        }
        if let MetadataError::Invalid { reason } = error
            && refused_since.is_some_and(|since| since.elapsed() >= FAILING_GRACE)
        {
            self.contact.send_replace(Contact::Refused(reason));
        }
    }

    /// Keeps asking for newer maps, for ever.
    pub async fn follow_map(self: Arc<Self>) {
        loop {
            let have = MapVersion(self.shared_status.map_version.load(Ordering::Relaxed));
            let asked = Instant::now();
            let result = self.control.ask(Request::GetMapV2 { have, wait: true }, MAP_WAIT, MAP_WAIT).await;
            let took = take_map(&self.control, &self.shared_status, &self.owner, result).await;
            let newer = self.shared_status.map_version.load(Ordering::Relaxed) > have.0;
            if !(took && newer) && asked.elapsed() < MAP_PAUSE {
                tokio::time::sleep(MAP_PAUSE).await;
            }
        }
    }
}
