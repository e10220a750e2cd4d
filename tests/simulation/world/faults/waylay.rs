//! Ambushes on clients: a client is partitioned from the metadata servers just when another client wants its lease, or
//! overwrites and reads what a straggler could undo.

use super::DRIFT_PPM_MAX;
use super::ambush::FENCED_AFTER;
use crate::blocks::{SLOT_BYTES, fill, first_slot_from, offset_of, slots_within};
use crate::client::Client;
use crate::script::{APART, State};
use crate::setup::Flavour;
use crate::{AUDITOR, Local, Phase, Sim};
use bytes::Bytes;
use holdfast_client_core::{Call, HandleId, OpenMode};
use holdfast_sim::{Actor, WorldTime};
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::{ChunkKey, GroupId, InodeId};
use holdfast_wire::chunk::{ChunkOp, ChunkRequest, Tracking};
use holdfast_wire::namespace::{SetAttributes, XattrMode};
use holdfast_wire::open::OPEN_XATTR;
use std::time::Duration;

/// A renewal counts as delayed if its reply took this long. A lease timed from that reply would outlast the leader's
/// wait for it.
const HELD: Duration = Duration::from_millis(800);
/// A renewal answered within this time has most of its lease left.
const AT_ONCE: Duration = Duration::from_millis(100);
/// Long enough for a write or read to finish, with one retry.
const SOON: Duration = Duration::from_millis(120);

/// A client with this many calls in flight gets no more overwrites and rereads. Each reread makes it resend all its
/// writes, and each of those may become a straggler that calls for another.
const CALLS_WAITING_MAX: usize = 200;

/// An ambush on a client.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Waylaid {
    /// The client is partitioned just after a renewal. Its clock runs as slow as allowed and the leader's as fast, and
    /// another client changes an inode that it caches.
    Renewed { client: usize, inode: InodeId },
    /// As `Renewed`, but the leader is partitioned too. A new leader, which granted the client nothing, commits the
    /// change.
    WithLeader { client: usize, inode: InodeId },
    /// The client has a file open whose open policy has just become exclusive. It goes silent, and another client opens
    /// the file.
    Holding { client: usize, other: usize, inode: InodeId },
    /// An administrator fences the client while it writes to a delegated file. The client reaches only the primary,
    /// which also reaches its peers. The peers learn of the fence, but not that the primary was removed.
    Sidelined { client: usize, primary: Actor, file: Written },
    /// From now on, new cluster maps are withheld from all actors.
    Unaware { until: WorldTime },
    /// A straggler is a duplicate of the client's write to this slot. The client overwrites the slot.
    Overwrites { client: usize, inode: InodeId, slot: u64 },
    /// The client reads that slot from storage. The first read carries the floor that releases the straggler.
    Rereads { client: usize, inode: InodeId, slot: u64, times: u32 },
    /// The fenced client keeps writing.
    WritesOn { client: usize, mount: usize, file: Written, until: WorldTime },
}

/// The target of a client's writes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Written {
    handle: HandleId,
    inode: InodeId,
    slot: u64,
}

/// The first slot that a write covers entirely.
fn first_slot_of(request: &ChunkRequest, bytes: usize) -> Option<(InodeId, u64)> {
    let ChunkOp::Write { chunk, offset, .. } = &request.op else { return None };
    let start = chunk.index.0 * CHUNK_BYTES + u64::from(*offset);
    let slot = first_slot_from(start);
    (offset_of(slot) + SLOT_BYTES <= start + bytes as u64).then_some((chunk.inode, slot))
}

impl Sim {
    fn may_waylay(&self) -> bool {
        let hostile = self.phase == Phase::Hostile && !self.setup.directed;
        hostile && self.world.now() > self.waylay_after && self.setup.clients > 1
    }

    fn waylay(&mut self, ambush: Waylaid) {
        self.waylay_after = self.world.now() + Duration::from_secs(12);
        self.stats.faults += 1;
        self.world.after(self.director, Duration::from_micros(1), Local::Waylay(ambush));
    }

    /// Trigger: a client receives the reply to a renewal that it sent at `asked`.
    pub(crate) fn renewal_heard(&mut self, client: usize, asked: WorldTime) {
        let took = self.world.now().since(asked);
        // Most renewals are answered at once, because a recall is pending.
        let one_in = if took < AT_ONCE { 40 } else { 2 };
        if !self.may_waylay() || (AT_ONCE..HELD).contains(&took) || !self.prng.chance(1, one_in) {
            return;
        }
        if self.clients[client].mount.is_none() {
            return;
        }
        if let Some(inode) = self.clients[client].script.written().filter(|_| took >= HELD && self.prng.chance(1, 3)) {
            return self.claim(client, inode);
        }
        let Some(inode) = self.cached_by(client) else { return };
        if self.somebody_else(client).is_some() {
            let with_leader = took < AT_ONCE;
            self.waylay(if with_leader {
                Waylaid::WithLeader { client, inode }
            } else {
                Waylaid::Renewed { client, inode }
            });
        }
    }

    /// An inode that a client caches under a read lease.
    fn cached_by(&self, client: usize) -> Option<InodeId> {
        let now = self.world.local_now(self.clients[client].actor);
        let mount = self.clients[client].mount.as_ref()?;
        let shared = |inode: &InodeId| mount.core.buffering_inodes(now).all(|file| file != *inode);
        self.clients[client].script.known().filter(|inode| mount.core.keeps(now, *inode) && shared(inode)).last()
    }

    /// Trigger: shard 1 has a new leader that cannot commit yet. Keeps a client from learning of it, and makes another
    /// change an inode that the first caches under the old leader's lease.
    pub(super) fn change_under_new_leader(&mut self) {
        let Some((client, inode)) = (0..AUDITOR).find_map(|client| Some((client, self.cached_by(client)?))) else {
            return;
        };
        let Some(other) = self.somebody_else(client) else { return };
        let servers: Vec<Actor> = self.servers.iter().map(|server| server.actor).collect();
        self.part_for(self.clients[client].actor, &servers, Duration::from_secs(1));
        self.change_elsewhere(other, inode);
    }

    /// Trigger: a client's request to a storage node has become a straggler.
    pub(super) fn write_held_back(&mut self, client: usize, request: &ChunkRequest, bytes: usize) {
        if let Some((inode, slot)) = first_slot_of(request, bytes) {
            self.world.after(self.director, SOON, Local::Waylay(Waylaid::Overwrites { client, inode, slot }));
        }
    }

    /// A running client's handle of a file, unless that client is stuck.
    fn live_handle(&self, client: usize, inode: InodeId) -> Option<HandleId> {
        let Client { actor, script, mount, .. } = &self.clients[client];
        let is_stuck = mount.as_ref().is_some_and(|mount| mount.calls.len() >= CALLS_WAITING_MAX);
        script.handle_of(inode).filter(|_| script.state == State::Live && self.world.is_running(*actor) && !is_stuck)
    }

    fn overwrite(&mut self, client: usize, inode: InodeId, slot: u64) {
        let Some(handle) = self.live_handle(client, inode) else { return };
        self.write_at_once(client, (handle, inode), slot..slot + 1);
        self.world.after(self.director, SOON, Local::Waylay(Waylaid::Rereads { client, inode, slot, times: 2 }));
    }

    fn reread(&mut self, client: usize, inode: InodeId, slot: u64, times: u32) {
        let Some(handle) = self.live_handle(client, inode).filter(|_| times > 0) else { return };
        self.forget_what_was_read(client);
        self.call(client, APART, Call::read(handle, offset_of(slot), SLOT_BYTES as u32));
        let next = Waylaid::Rereads { client, inode, slot, times: times - 1 };
        self.world.after(self.director, SOON, Local::Waylay(next));
    }

    /// Another client that can make a change now.
    fn somebody_else(&mut self, than: usize) -> Option<usize> {
        (0..AUDITOR).find(|at| {
            let client = &self.clients[*at];
            let is_live = client.script.state == State::Live && self.world.is_running(client.actor);
            *at != than && is_live && !self.is_out_of_touch(*at)
        })
    }

    /// Makes another client set the exclusive open policy on a file that `client` has open.
    fn claim(&mut self, client: usize, inode: InodeId) {
        if let Some(other) = self.somebody_else(client) {
            let (name, value) = (Bytes::from_static(OPEN_XATTR), Bytes::from_static(b"exclusive"));
            self.waylay_after = self.world.now() + Duration::from_secs(1);
            self.call(other, APART, Call::SetXattr { inode, name, value, mode: XattrMode::Set });
        }
    }

    /// Trigger: the open policy has been set. Partitions a client that has the file open.
    pub(crate) fn claimed(&mut self, other: usize, call: &Call) {
        let Call::SetXattr { inode, name, .. } = call else { return };
        let has = |at: &usize| *at != other && self.clients[*at].script.handle_of(*inode).is_some();
        // The client must be fenced before the hostile phase ends.
        let lasts = self.world.now() + FENCED_AFTER < WorldTime::after_start(self.setup.hostile);
        if name == OPEN_XATTR
            && lasts
            && !self.setup.directed
            && let Some(client) = (0..AUDITOR).find(has)
        {
            self.waylay(Waylaid::Holding { client, other, inode: *inode });
        }
    }

    /// Trigger: a client sends a primary a write to an uncontended file.
    pub(super) fn writing_alone(&mut self, client: usize, primary: Actor, request: &ChunkRequest, bytes: usize) {
        let waits = self.setup.flavour == Flavour::Zombies && self.may_waylay() && client != AUDITOR;
        let writes = matches!(request.op, ChunkOp::Write { .. });
        if !waits || !writes || request.tracking == Tracking::Contended || !self.prng.chance(1, 2) {
            return;
        }
        let Some((inode, slot)) = first_slot_of(request, bytes) else { return };
        let watched = self.other_members(primary, request.group).len() >= 2;
        if watched && let Some(handle) = self.clients[client].script.take_handle(inode) {
            self.waylay(Waylaid::Sidelined { client, primary, file: Written { handle, inode, slot } });
        }
    }

    /// Fires an ambush on a client.
    pub(crate) fn spring_on_client(&mut self, ambush: Waylaid) {
        if self.phase != Phase::Hostile {
            return;
        }
        self.world.trace().note(&[], || format!("ambush {ambush:?}"));
        let servers: Vec<Actor> = self.servers.iter().map(|server| server.actor).collect();
        match ambush {
            Waylaid::Renewed { client, inode } => {
                let Some(other) = self.somebody_else(client) else { return };
                self.part_for(self.clients[client].actor, &servers, Duration::from_secs(7));
                let rate = DRIFT_PPM_MAX as i32;
                self.world.set_clock_rate(self.clients[client].actor, -rate);
                if let Some(leader) = self.leader_of(1) {
                    self.world.set_clock_rate(self.servers[leader].actor, rate);
                }
                self.change_elsewhere(other, inode);
            }
            Waylaid::WithLeader { client, inode } => {
                let (Some(other), Some(leader)) = (self.somebody_else(client), self.leader_of(1)) else { return };
                let (client, leader) = (self.clients[client].actor, self.servers[leader].actor);
                let everyone: Vec<Actor> = (0..self.director.0).map(Actor).filter(|actor| *actor != client).collect();
                self.part_for(client, &servers, Duration::from_secs(7));
                self.part_for(leader, &everyone, Duration::from_secs(7));
                self.change_elsewhere(other, inode);
            }
            Waylaid::Holding { client, other, inode } => {
                self.part_for(self.clients[client].actor, &servers, FENCED_AFTER);
                let mode = OpenMode { write: true, ..OpenMode::default() };
                self.call(other, APART, Call::Open { inode, mode });
            }
            Waylaid::Sidelined { client, primary, file } => {
                let (length, now) = (Duration::from_secs(8), self.world.now());
                let Some(mount) = self.clients[client].mount.as_ref().map(|mount| mount.number) else { return };
                self.ambush_after = self.ambush_after.max(now + length);
                let others = self.nodes.iter().map(|node| node.actor).filter(|node| *node != primary);
                let others: Vec<Actor> = servers.iter().copied().chain(others).collect();
                self.part_for(self.clients[client].actor, &others, length);
                self.part_for(primary, &servers, length);
                self.fence_client(client);
                let until = now + length;
                for (delay, next) in [
                    (Duration::from_secs(1), Waylaid::Unaware { until }),
                    (Duration::from_secs(2), Waylaid::WritesOn { client, mount, file, until }),
                ] {
                    self.world.after(self.director, delay, Local::Waylay(next));
                }
            }
            Waylaid::Overwrites { client, inode, slot } => return self.overwrite(client, inode, slot),
            Waylaid::Rereads { client, inode, slot, times } => return self.reread(client, inode, slot, times),
            Waylaid::Unaware { until } => {
                self.maps_held = Some((until, self.director));
                return;
            }
            Waylaid::WritesOn { client, mount, file, until } => {
                let is_live = self.clients[client].mount.as_ref().is_some_and(|now| now.number == mount);
                if is_live && self.world.now() < until {
                    self.write_at_once(client, (file.handle, file.inode), file.slot..file.slot + 1);
                    self.world.after(self.director, Duration::from_millis(200), Local::Waylay(ambush));
                }
                return;
            }
        }
        self.stats.ambushes += 1;
    }

    /// Makes client `by` change an inode that another client caches.
    pub(crate) fn change_elsewhere(&mut self, by: usize, inode: InodeId) {
        let gid = Some(self.record.calls.len() as u32);
        let set = SetAttributes { gid, ..SetAttributes::default() };
        self.call(by, APART, Call::SetAttributes { inode, set });
    }

    /// Makes a client write some slots of a file and sync them.
    pub(crate) fn write_at_once(
        &mut self,
        client: usize,
        (handle, inode): (HandleId, InodeId),
        slots: std::ops::Range<u64>,
    ) {
        let data = fill(self.record.calls.len() as u64 + 1, slots.clone()).into();
        let offset = offset_of(slots.start);
        self.call(client, APART, Call::write(handle, offset, data));
        self.call(client, APART, Call::Fsync { inode, handle: None, data_only: true });
    }

    /// Trigger: a primary copies a chunk for a resync. Makes a client write to that chunk at once, and delays the read.
    pub(crate) fn copying(&mut self, at: usize, group: GroupId, chunk: ChunkKey) {
        let busy = self.copy_met.is_some_and(|(until, ..)| self.world.now() < until);
        if self.phase != Phase::Hostile || busy || !self.prng.chance(1, 2) {
            return;
        }
        let view = self.leaders_map().and_then(|map| map.view(group).cloned());
        if view.is_none_or(|view| view.primary.node != self.nodes[at].id || view.syncing.is_empty()) {
            return;
        }
        // A scenario that checks a file's content itself keeps it out of the record, and expects no other write to it.
        if self.setup.directed && !self.record.handles.values().any(|inode| *inode == chunk.inode) {
            return;
        }
        let writes = |client: usize| {
            let is_live = self.clients[client].script.state == State::Live;
            Some((client, self.clients[client].script.handle_of(chunk.inode).filter(|_| is_live)?))
        };
        let Some((client, handle)) = (0..AUDITOR).find_map(writes) else { return };
        let Some(slots) = slots_within(chunk.index.0, self.prng.next_u64()) else { return };
        self.copy_met = Some((self.world.now() + Duration::from_millis(30), group, chunk));
        self.stats.copies_met += 1;
        self.write_at_once(client, (handle, chunk.inode), slots);
    }

    /// Extra latency for reading a chunk whose copy is to race with a write.
    pub(crate) fn late_copy(&self, group: GroupId, chunk: ChunkKey) -> Duration {
        let met = self.copy_met.filter(|(_, of, copied)| (*of, *copied) == (group, chunk));
        met.map_or(Duration::ZERO, |(until, ..)| until.since(self.world.now()))
    }
}
