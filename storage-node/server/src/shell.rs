//! Starts the effects of one slice's core. It makes no decisions and never waits.

use crate::audit::{Audit, CHUNK_REFUSED};
use crate::clock::now;
use crate::control::Control;
use crate::disk::Disk;
use crate::inlet::Inlet;
use crate::kept::map::MapFile;
use crate::kept::operators::OperatorsFile;
use crate::kept::scrub::ScrubFile;
use crate::metrics::{CoreTotals, Metrics, add};
use crate::peers::Peers;
use crate::requests::Requests;
use crate::status::SharedStatus;
use crate::timings::{Answered, RequestTimings};
use holdfast_storage_core::combine::Acknowledgements;
use holdfast_storage_core::local::LocalError;
use holdfast_storage_core::readiness::Arrears;
use holdfast_storage_core::{Awaited, CatchUp, Effect, Input, Moment, Scrubbed, StorageCore};
use holdfast_types::{DiskId, Incarnation, MapVersion, MemberId, NodeId, ShardId};
use holdfast_wire::chunk::{ChunkAnswer, Refusal};
use holdfast_wire::group::ScrubResult;
use holdfast_wire::map::MapUpdate;
use holdfast_wire::metadata::{MetadataError, Request, Response};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Deadline of a request from the core to the leader. The core retries.
const ASK_DEADLINE: Duration = Duration::from_secs(3);
/// How long one metadata server may take to answer such a request.
const ASK_TIMEOUT: Duration = Duration::from_secs(1);

/// The destinations of a core's effects. The slices of a node share all but the timings and totals.
pub(crate) struct Shell {
    pub node: NodeId,
    /// The index of its slice.
    pub slice: usize,
    pub acknowledgements: Arc<Mutex<Acknowledgements>>,
    /// Held while a map is published, so that an older one never replaces a newer one.
    pub publishing: Arc<Mutex<()>>,
    pub disks: BTreeMap<DiskId, Arc<Disk>>,
    pub peers: Arc<Peers>,
    pub requests: Arc<Requests>,
    pub control: Arc<Control>,
    pub shared_status: Arc<SharedStatus>,
    pub owner: Weak<dyn Inlet>,
    pub runtime: tokio::runtime::Handle,
    /// A map fetch is in flight.
    pub fetching: Arc<AtomicBool>,
    pub map_file: Arc<MapFile>,
    pub operators_file: Arc<OperatorsFile>,
    pub audit: Arc<Audit>,
    pub timings: RequestTimings,
    pub totals: CoreTotals,
    pub metrics: Arc<Metrics>,
    pub scrubs: Arc<ScrubFile>,
}

impl Shell {
    /// The newest version that any slice has published.
    pub fn map_version(&self) -> MapVersion {
        MapVersion(self.shared_status.map_version.load(Ordering::Acquire))
    }

    /// Publishes the core's new map, unless another slice was first.
    pub fn map_changed(&mut self, core: &StorageCore) {
        let _publishing = self.publishing.lock();
        let map = core.map();
        if map.version <= self.map_version() {
            return;
        }
        self.operators_file.take(core.operators(), &self.runtime);
        if core.routes_version() <= self.map_version() {
            return self.shared_status.map_version.store(map.version.0, Ordering::Release);
        }
        self.peers.learn(map);
        // A slice that sees this version goes on at once, and needs the addresses.
        self.shared_status.map_version.store(map.version.0, Ordering::Release);
        self.map_file.take(map);
        let node = self.node;
        let member = |&(disk, incarnation, _): &(DiskId, Incarnation, _)| MemberId { node, disk, incarnation };
        let members: Vec<MemberId> = self.shared_status.disks.iter().map(member).collect();
        let arrears = Arrears::of(map, node, &members);
        self.shared_status.readiness.lock().on_map(now(), arrears);
        let shared = map.groups().filter(|(_, view)| {
            members.iter().any(|member| view.has(*member)) && view.in_sync.iter().any(|other| other.node != node)
        });
        let shared = shared.count();
        self.shared_status.shared_views.send_if_modified(|count| std::mem::replace(count, shared) != shared);
    }

    /// Starts one effect.
    pub fn start(&mut self, effect: Effect) {
        match effect {
            Effect::Local { disk, ticket, command, priority, request } => {
                let trace = self.timings.given(ticket, &command, request);
                match self.disks.get(&disk) {
                    Some(disk) => disk.start(ticket, command, priority, trace),
                    None => self.tell(Input::LocalDone { ticket, result: Err(LocalError::Failed) }),
                }
            }
            Effect::SendPeer { to, message, payload, request } => {
                self.peers.send(to, &message, payload, self.timings.sent(&message, request))
            }
            Effect::Answer { id, answer, payload, awaited } => self.answer(id, &answer, payload, awaited),
            Effect::AskView { token, request } => self.ask(token, request),
            Effect::FetchMap { .. } => {
                fetch_map(&self.control, &self.shared_status, Weak::clone(&self.owner), &self.fetching, &self.runtime)
            }
            Effect::Acknowledged(version) => {
                if let Some(version) = self.acknowledgements.lock().note(self.slice, version) {
                    self.shared_status.acknowledged.fetch_max(version.0, Ordering::Relaxed);
                    self.shared_status.news.notify_one();
                }
            }
            Effect::ScrubNoted(noted) => {
                self.scrubs.note(&noted);
                if let Some(result) = noted.result {
                    self.totals.scrubbed(&result);
                    log_scrubbed(&noted, &result);
                }
            }
            Effect::SessionEnded(session) => self.requests.end_session(session),
            Effect::Relay(input) => self.tell(*input),
            Effect::Halted { group, disk, reason } => tracing::error!(
                %group, %disk, reason,
                "a replica has halted after an internal error, and leaves its group until it has caught up. Please report this"
            ),
            Effect::Restart { group } => drop(self.shared_status.halted.set(group)),
            Effect::DiskFailed { disk } => {
                if let Some(disk) = self.disks.get(&disk) {
                    disk.vitals.failed.store(true, Ordering::Relaxed);
                }
                self.shared_status.news.notify_one();
            }
        }
    }

    fn answer(&mut self, id: u64, answer: &ChunkAnswer, payload: bytes::Bytes, awaited: Option<Awaited>) {
        let refusal = if let ChunkAnswer::Refused(refusal) = answer { Some(refusal) } else { None };
        let is_admitted = !matches!(
            refusal,
            Some(Refusal::Forbidden | Refusal::SessionEnded | Refusal::OldMap { .. } | Refusal::NotServing { .. })
        );
        let caller = self.requests.take(id, is_admitted);
        let bytes = payload.len();
        let answered = self.timings.answered(id, caller.as_ref().map(|(_, arrived)| *arrived), awaited);
        if let Some((respond, _)) = caller {
            if refusal == Some(&Refusal::Forbidden) {
                self.audit.refused(respond.link().peer().caller(), CHUNK_REFUSED);
            }
            respond.send(answer, payload, answered.as_ref().map(Answered::delay));
        }
        if refusal == Some(&Refusal::SessionEnded) {
            add(&self.metrics.counters.ended_sessions_refused, 1);
        }
        if let Some(answered) = answered {
            answered.record(refusal, bytes, &self.metrics);
        }
    }

    fn tell(&self, input: Input) {
        if let Some(owner) = self.owner.upgrade() {
            owner.send(input);
        }
    }

    fn ask(&self, token: u64, request: Request) {
        let control = Arc::clone(&self.control);
        let owner = Weak::clone(&self.owner);
        self.runtime.spawn(async move {
            // The leader may have frozen with that node.
            if matches!(request, Request::ReportUnresponsive { .. }) {
                control.copy(&request);
            }
            let result = control.ask(request, ASK_DEADLINE, ASK_TIMEOUT).await;
            if let Some(owner) = owner.upgrade() {
                owner.send(Input::ViewAnswer { token, result });
            }
        });
    }

    /// Drops the disks and connections, so that their threads and tasks can end.
    pub fn close(&mut self) {
        self.disks.clear();
        self.peers.close();
    }
}

/// Logs a finished scrub. Every in-sync member's node does so.
fn log_scrubbed(noted: &Scrubbed, result: &ScrubResult) {
    let group = noted.group.0;
    let disk = noted.disk.0;
    let ScrubResult { chunks, bytes, bad, repaired, different, equalized } = *result;
    if result.is_clean() {
        tracing::info!(group, disk, chunks, bytes, bad, repaired, different, equalized, "scrub ended");
    } else {
        let advice = "scrub ended with unresolved problems: see `holdfast admin scrub` and docs/operations/servers.md";
        tracing::error!(group, disk, chunks, bytes, bad, repaired, different, equalized, "{advice}");
    }
}

/// Logs resync progress: at the start of a large resync, every minute, and at its end.
pub(crate) fn log_catching_up(news: &CatchUp) {
    let CatchUp { node, moment, bytes, groups, groups_left, took, bytes_left, time_left } = *news;
    let seconds = took.as_secs_f64().ceil() as u64;
    match moment {
        Moment::Begun | Moment::GoesOn => {
            let seconds_left = time_left.map(|left| left.as_secs());
            let what = if moment == Moment::Begun { "catching up a node" } else { "still catching up a node" };
            tracing::info!(%node, bytes, groups, groups_left, bytes_left, seconds_left, seconds, "{what}");
        }
        Moment::Ended => tracing::info!(%node, bytes, groups, seconds, "finished catching up a node"),
    }
}

/// Fetches the map at once, unless a fetch is already in flight.
pub(crate) fn fetch_map(
    control: &Arc<Control>,
    shared_status: &Arc<SharedStatus>,
    owner: Weak<dyn Inlet>,
    fetching: &Arc<AtomicBool>,
    runtime: &tokio::runtime::Handle,
) {
    if fetching.swap(true, Ordering::AcqRel) {
        return;
    }
    let control = Arc::clone(control);
    let shared_status = Arc::clone(shared_status);
    let fetching = Arc::clone(fetching);
    runtime.spawn(async move {
        let have = MapVersion(shared_status.map_version.load(Ordering::Relaxed));
        let result = control.ask(Request::GetMapV2 { have, wait: false }, ASK_DEADLINE, ASK_TIMEOUT).await;
        fetching.store(false, Ordering::Release);
        take_map(&control, &shared_status, &owner, result).await;
    });
}

/// Submits a fetched map to the core. Returns whether the reply held one.
pub(crate) async fn take_map(
    control: &Control,
    shared_status: &SharedStatus,
    owner: &Weak<impl Inlet + ?Sized>,
    result: Result<Response, MetadataError>,
) -> bool {
    if let Ok(Response::Map(update) | Response::MapV2(update, _) | Response::MapWithRevocations(update, ..)) = &result
        && let MapUpdate::Full(map) = update
        && map.is_too_old()
    {
        static WARNED: std::sync::Once = std::sync::Once::new();
        WARNED.call_once(|| {
            tracing::warn!(
                "the cluster is at feature level {}, so this node serves nothing until you run: holdfast admin upgrade \
                 finalize",
                map.level()
            );
        });
        return false;
    }
    let input = match result {
        Ok(Response::Map(update)) => Input::Map(update),
        Ok(Response::MapV2(update, access)) => {
            shared_status.families.take(&update, &access.families).await;
            Input::MapWithAccess(update, access)
        }
        Ok(Response::MapWithRevocations(update, access, revocations)) => {
            let SharedStatus { families, revocations: file, .. } = shared_status;
            tokio::join!(families.take(&update, &access.families), file.take(*revocations));
            Input::MapWithAccess(update, access)
        }
        Ok(other) => {
            tracing::warn!(?other, "unexpected reply to a request for the cluster map");
            return false;
        }
        Err(error) => {
            tracing::debug!(%error, "no map");
            return false;
        }
    };
    if let Input::Map(MapUpdate::Full(map)) | Input::MapWithAccess(MapUpdate::Full(map), _) = &input {
        control.learn(&map.servers_of(ShardId::CLUSTER));
    }
    owner.upgrade().map(|owner| owner.send(input)).is_some()
}
