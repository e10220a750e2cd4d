//! The pool's free space, for `statfs(2)`.
//!
//! * Shard 0's leader computes it from heartbeats and sends it to all other servers once a second. Shard 1's leader
//!   needs it for `statfs(2)`, and the next leader needs it until it has heard from every node.
//! * Each byte is stored on `replicas` disks. A disk receives writes in proportion to the groups placed on it, so the
//!   available space is what can be written until the first disk is full.
//! * A dead node has no free space and receives no writes.
//! * Mounts see the space of deleted volumes as free, because the leader purges those for a writer that needs it.

use super::Cluster;
use super::heard::Heard;
use crate::api::{Effect, ticks};
use holdfast_types::{NodeId, ServerId};
use holdfast_wire::metadata::DiskState;
use holdfast_wire::peer::{PeerMessage, PoolSpace};
use std::collections::BTreeMap;
use std::time::Duration;

/// Ticks between two broadcasts.
const SAY_TICKS: u64 = ticks(Duration::from_secs(1));
/// A disk is about to refuse writes when less than this percentage of it, and less than so many bytes, are free above its
/// reserve. The margin only shortens the writers' wait for a purge, and each byte of it costs undo.
const SHORT_PERCENT: u64 = 2;
const SHORT_BYTES: u64 = 1 << 30;

/// This server's knowledge of the pool's space.
#[derive(Debug, Default)]
pub(crate) struct Space {
    /// The last value computed or received.
    known: Option<PoolSpace>,
    said: u64,
    /// The bytes in deleted volumes.
    deleted: u64,
}

impl Space {
    /// Answers questions about space. `heard` is each node's last heartbeat, if this server leads shard 0.
    pub(crate) fn gauge<'a>(&self, machine: &'a Cluster, heard: Option<&'a BTreeMap<NodeId, Heard>>) -> PoolGauge<'a> {
        PoolGauge { machine, heard, known: self.known, deleted: self.deleted }
    }

    /// Stores the bytes in deleted volumes.
    pub(crate) fn set_deleted(&mut self, bytes: u64) {
        self.deleted = bytes;
    }

    /// Stores the value sent by shard 0's leader.
    pub(crate) fn hear(&mut self, space: PoolSpace) {
        self.known = Some(space);
    }

    /// As leader of shard 0, sends the current value to the other servers when it is due.
    pub(crate) fn tick(&mut self, gauge: PoolGauge<'_>, me: ServerId, now: u64, out: &mut Vec<Effect>) {
        // The first value goes out at once: until then, each `close` waits for its data.
        if self.known.is_some() && now < self.said + SAY_TICKS {
            return;
        }
        self.said = now;
        let Some(space) = gauge.measure() else { return };
        self.known = Some(space);
        let others = gauge.machine.servers.keys().copied().filter(|to| *to != me);
        out.extend(others.map(|to| Effect::Send { to, message: PeerMessage::Space(space) }));
    }
}

/// Computes the pool's space on demand.
#[derive(Clone, Copy)]
pub(crate) struct PoolGauge<'a> {
    machine: &'a Cluster,
    heard: Option<&'a BTreeMap<NodeId, Heard>>,
    known: Option<PoolSpace>,
    deleted: u64,
}

impl PoolGauge<'_> {
    /// The pool's space, as far as this server knows.
    pub(crate) fn space(&self) -> PoolSpace {
        let PoolSpace { total, free, available } = self.measure().or(self.known).unwrap_or_else(|| {
            // The leader is new and no value has arrived yet.
            let total = self.machine.pool_bytes();
            PoolSpace { total, free: total, available: total }
        });
        let more = self.deleted.min(total.saturating_sub(free));
        PoolSpace { total, free: free + more, available: available + more }
    }

    /// The space that each of so many sessions may count on, or 0 while the pool's space is unknown. Half is held back
    /// for sessions that write without asking, and for disks that fill unevenly.
    pub(crate) fn share(&self, sessions: usize) -> u64 {
        self.measure().or(self.known).map_or(0, |space| space.available / 2 / sessions.max(1) as u64)
    }

    /// `None` unless the pool is formed, and this server leads shard 0 and has heard from all live nodes.
    fn measure(&self) -> Option<PoolSpace> {
        space(self.machine, self.heard.filter(|_| self.machine.settings.groups > 0)?)
    }
}

/// The pool's space, or `None` unless every live node is among those heard.
pub(super) fn space(machine: &Cluster, heard: &BTreeMap<NodeId, Heard>) -> Option<PoolSpace> {
    let kept = machine.groups.kept();
    let groups = machine.groups.len() as u64;
    let (mut free, mut available) = (0_u64, u64::MAX);
    for (node, row) in machine.present() {
        if !row.record.alive {
            continue;
        }
        for disk in heard.get(node)?.disks.iter().filter(|disk| !disk.failed) {
            free = free.saturating_add(disk.free);
            let here = kept.get(&(*node, disk.id)).map_or(0, |kept| kept.homes);
            if here > 0 {
                available = available.min(times(disk, groups, u64::from(here)));
            }
        }
    }
    let total = machine.pool_bytes();
    let free = (free / u64::from(machine.settings.replicas.max(1))).min(total);
    Some(PoolSpace { total, free, available: available.min(free) })
}

/// The bytes of file data to remove so that no disk in use is about to refuse writes. 0 if none is.
pub(super) fn shortfall(machine: &Cluster, heard: &BTreeMap<NodeId, Heard>) -> u64 {
    let (kept, groups) = (machine.groups.kept(), machine.groups.len() as u128);
    let alive = machine.present().filter(|(_, row)| row.record.alive);
    let disks = alive.filter_map(|(node, _)| Some(heard.get(node)?.disks.iter().map(move |disk| (*node, disk))));
    let missing = disks.flatten().filter(|(_, disk)| !disk.failed).filter_map(|(node, disk)| {
        let kept = kept.get(&(node, disk.id))?;
        let missing = (disk.reserve + (disk.capacity / 100 * SHORT_PERCENT).min(SHORT_BYTES)).saturating_sub(disk.free);
        (u128::from(missing) * groups).checked_div(u128::from(kept.homes + kept.leaving))
    });
    missing.max().map_or(0, |bytes| u64::try_from(bytes).unwrap_or(u64::MAX))
}

/// The bytes that the pool can take before this disk is full. The disk holds `here` of the pool's `groups` groups.
fn times(disk: &DiskState, groups: u64, here: u64) -> u64 {
    let room = disk.free.saturating_sub(disk.reserve);
    let bytes = u128::from(room) * u128::from(groups) / u128::from(here.max(1));
    u64::try_from(bytes).unwrap_or(u64::MAX)
}
