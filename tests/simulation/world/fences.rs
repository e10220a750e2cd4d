//! Forcibly ends sessions whose hosts may still run: by an administrator's fence, or because the instance has moved.
//!
//! Such a host may keep serving cached data until its lease expires by its own clock (promise P3).

use super::record::CallRecord;
use super::{AUDITOR, Sim};
use holdfast_client_core::Reply;
use holdfast_metadata_core::{Caller, Input};
use holdfast_types::limits::{DRIFT_MARGIN, SESSION_TTL};
use holdfast_types::{InstanceGeneration, SessionId, ShardId};
use holdfast_wire::metadata::{Envelope, Request};
use std::time::Duration;

/// Call id of administrator requests. Their replies are ignored.
const ADMIN: u64 = 1 << 60;
/// The instance name that some mounts use.
const INSTANCE: &str = "app";

impl Sim {
    /// Sends an administrator's request to a shard's leader.
    pub(super) fn ask_as_admin(&mut self, shard: ShardId, request: Request) {
        let Some(leader) = self.leader_in(shard) else { return };
        let name = ADMIN + self.next_call();
        let envelope = Envelope::outside(shard, request);
        let deadline = self.world.local_now(self.servers[leader].actor) + Duration::from_secs(30);
        self.server_input(leader, Input::Request { request: name, from: Caller::Admin, envelope, deadline });
    }

    /// The session of a client's mount.
    pub(super) fn session_of(&self, client: usize) -> Option<SessionId> {
        self.clients[client].mount.as_ref().and_then(|mount| self.record.mounts[mount.number].session)
    }

    /// Fences a client as an administrator does: its data, and at once or slightly later its namespace access.
    pub(super) fn fence_client(&mut self, client: usize) {
        let Some(session) = self.session_of(client) else { return };
        self.record.forced.insert(session);
        self.stats.fenced_by_hand += 1;
        self.ask_as_admin(ShardId::CLUSTER, Request::FenceSession { session });
        if self.prng.chance(1, 2) {
            self.ask_as_admin(self.setup.main_shard, Request::EndSession { session });
        }
    }

    /// Picks the instance for a new mount. Usually there is none; otherwise it is the next generation, or an earlier
    /// one that arrives late.
    pub(super) fn draw_instance(&mut self, client: usize) -> (String, InstanceGeneration) {
        if client == AUDITOR || self.setup.directed || self.setup.clients == 1 || !self.prng.chance(1, 6) {
            return Default::default();
        }
        let late = self.prng.chance(1, 5);
        self.generation += u64::from(!late);
        (INSTANCE.into(), InstanceGeneration(self.generation.saturating_sub(u64::from(late))))
    }

    /// Picks whether a new mount is exclusive. That is rare in runs where clients should work concurrently.
    pub(super) fn draw_exclusive(&mut self, client: usize) -> bool {
        let one_in = if self.setup.clients == 1 { 4 } else { 30 };
        client != AUDITOR && !self.setup.directed && self.setup.focus.is_none() && self.prng.chance(1, one_in)
    }

    /// Moves the instance as an orchestrator does, which ends its current session.
    pub(super) fn raise_generation(&mut self) {
        if let Some(request) = self.next_generation() {
            self.ask_as_admin(self.setup.main_shard, request);
        }
    }

    /// The request that moves the instance, once a client has mounted the volume.
    pub(super) fn next_generation(&mut self) -> Option<Request> {
        let volume = self.record.volume?;
        self.generation += 1;
        let generation = InstanceGeneration(self.generation);
        Some(Request::RaiseGeneration { volume, instance: INSTANCE.into(), generation })
    }

    /// Records a completed mount.
    pub(super) fn mounted(&mut self, reply: &Reply) {
        self.stats.mounts += 1;
        let Reply::Mounted { volume, .. } = reply else { return };
        self.record.volume = Some(volume.id);
    }

    /// Whether a session has been ended or detached.
    pub(super) fn was_ended(&self, session: SessionId) -> bool {
        let maps = self.servers.iter().filter_map(|server| server.process.as_ref()).map(|process| process.core.map());
        let mut over = maps.map(|map| map.session_newest >= session && !map.sessions.contains_key(&session));
        self.truth[1].ended.contains_key(&session) || over.any(|over| over)
    }

    /// Whether a session was ended by force, or may have been.
    pub(super) fn is_forced(&self, session: SessionId) -> bool {
        self.record.forced.contains(&session)
    }

    /// Whether a call's reply may be stale: its session had been forcibly ended, and its host's lease had not expired.
    pub(super) fn may_be_old(&self, record: &CallRecord) -> bool {
        let (Some(returned), Some(session)) = (&record.returned, self.record.mounts[record.mount].session) else {
            return false;
        };
        let ended = self.truth[1].ended.get(&session).filter(|_| self.is_forced(session));
        ended.is_some_and(|ended| *ended <= returned.at && record.invoked_at.since(*ended) < SESSION_TTL + DRIFT_MARGIN)
    }
}
