//! The pools' free space, for `statfs(2)`.
//!
//! * Shard 0's leader computes it from heartbeats and sends it to all other servers once a second. Shard 1's leader
//!   needs it for `statfs(2)`, and the next leader needs it until it has heard from every node.
//! * It visits every node for that, so it answers all questions of one tick with one measurement of each range.
//! * Each byte is stored on `replicas` disks. A disk receives writes in proportion to the groups placed on it, so the
//!   available space is what can be written until the first disk is full.
//! * A volume's figures depend on its pool, on its set's number of replicas, and on the disks that its own groups are on.
//! * A dead node has no free space and receives no writes.

use crate::api::{Effect, ticks};
use crate::cluster::Cluster;
use crate::cluster::groups::pools::Pool;
use crate::cluster::groups::sets;
use crate::cluster::liveness::heard::Heard;
use crate::cluster::placement::Place;
use holdfast_types::{GroupRange, NodeId, PoolId, ServerId, VolumeId};
use holdfast_wire::metadata::DiskState;
use holdfast_wire::peer::{PeerMessage, PoolSpace};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

/// Ticks between two broadcasts.
const SAY_TICKS: u64 = ticks(Duration::from_secs(1));

/// This server's knowledge of the pools' space.
#[derive(Debug, Default)]
pub(crate) struct Space {
    /// The last value computed or received, for the groups that the cluster was formed with.
    known: Option<PoolSpace>,
    /// The same for the other ranges that a volume may have.
    others: Vec<(GroupRange, PoolSpace)>,
    said: u64,
    /// What this server has measured since the last tick.
    measured: RefCell<Vec<(GroupRange, Option<PoolSpace>)>>,
}

impl Space {
    /// Answers questions about space. `heard` is each node's last heartbeat, if this server leads shard 0.
    pub(crate) fn gauge<'a>(
        &'a self,
        machine: &'a Cluster,
        heard: Option<&'a BTreeMap<NodeId, Heard>>,
    ) -> PoolGauge<'a> {
        PoolGauge { machine, heard, stored: self, range: machine.formed() }
    }

    /// Stores the value sent by shard 0's leader.
    pub(crate) fn hear(&mut self, space: PoolSpace) {
        self.known = Some(space);
    }

    /// Stores the values for the other ranges.
    pub(crate) fn hear_others(&mut self, spaces: Vec<(GroupRange, PoolSpace)>) {
        self.others = spaces;
    }

    /// Drops the last tick's measurements. As leader of shard 0, sends the current value to the other servers when it
    /// is due.
    pub(crate) fn tick(
        &mut self,
        machine: &Cluster,
        heard: Option<&BTreeMap<NodeId, Heard>>,
        me: ServerId,
        now: u64,
        out: &mut Vec<Effect>,
    ) {
        self.measured.get_mut().clear();
        // The first value goes out at once: until then, each `close` waits for its data.
        if self.known.is_some() && now < self.said + SAY_TICKS {
            return;
        }
        self.said = now;
        let measure = |range| space(machine, heard?, range);
        let Some(formed) = measure(machine.formed()) else { return };
        let sizes = |all: GroupRange| sets::parts(machine, all).map(move |part| GroupRange { groups: part.end, ..all });
        let ranges = sets::all(machine).flat_map(sizes).filter(|range| *range != machine.formed());
        self.known = Some(formed);
        self.others = ranges.filter_map(|range| Some((range, measure(range)?))).collect();
        for to in machine.servers.keys().copied().filter(|to| *to != me) {
            out.push(Effect::Send { to, message: PeerMessage::Space(formed) });
            if !self.others.is_empty() {
                out.push(Effect::Send { to, message: PeerMessage::Spaces(self.others.clone()) });
            }
        }
    }

    /// A range's space, as it was when it was first asked for in this tick.
    fn measure(&self, machine: &Cluster, heard: &BTreeMap<NodeId, Heard>, range: GroupRange) -> Option<PoolSpace> {
        let mut measured = self.measured.borrow_mut();
        if let Some((_, found)) = measured.iter().find(|(of, _)| *of == range) {
            return *found;
        }
        let found = space(machine, heard, range);
        measured.push((range, found));
        found
    }
}

/// Computes the pool's space on demand, as the volumes in one range of groups see it.
#[derive(Clone, Copy)]
pub(crate) struct PoolGauge<'a> {
    machine: &'a Cluster,
    heard: Option<&'a BTreeMap<NodeId, Heard>>,
    stored: &'a Space,
    range: GroupRange,
}

impl PoolGauge<'_> {
    /// The gauge for the volumes of a family.
    pub(crate) fn of(self, family: VolumeId) -> Self {
        Self { range: self.machine.range_of(family), ..self }
    }

    /// The pool's space, as far as this server knows.
    pub(crate) fn space(&self) -> PoolSpace {
        self.measure().unwrap_or_else(|| {
            // The leader or the range is new, and no value has arrived yet.
            let total = capacity(self.machine, self.range);
            PoolSpace { total, free: total, available: total }
        })
    }

    /// The space that each of so many sessions may count on, or 0 while the pool's space is unknown. Half is held back
    /// for sessions that write without asking, and for disks that fill unevenly.
    pub(crate) fn share(&self, sessions: usize) -> u64 {
        self.measure().map_or(0, |space| space.available / 2 / sessions.max(1) as u64)
    }

    /// This tick's value if this server leads shard 0 and has heard from all live nodes, or else the last one.
    fn measure(&self) -> Option<PoolSpace> {
        let other = || self.stored.others.iter().find(|(range, _)| *range == self.range).map(|(_, space)| *space);
        let known = || if self.range == self.machine.formed() { self.stored.known } else { other() };
        self.heard.and_then(|heard| self.stored.measure(self.machine, heard, self.range)).or_else(known)
    }
}

/// The space of the volumes in a range, or `None` unless the cluster is formed and every live node is among those heard.
pub(crate) fn space(machine: &Cluster, heard: &BTreeMap<NodeId, Heard>, range: GroupRange) -> Option<PoolSpace> {
    if machine.groups.is_empty() {
        return None;
    }
    let mut free = 0_u64;
    let mut available = u64::MAX;
    for (node, row) in machine.present() {
        if !row.record.alive {
            continue;
        }
        for disk in heard.get(node)?.disks.iter().filter(|disk| !disk.failed) {
            if serves(machine, (*node, disk.id), range) {
                free = free.saturating_add(disk.free);
            }
            let here = machine.groups.homes_on((*node, disk.id), range);
            if here > 0 {
                available = available.min(times(disk, range.groups.into(), here.into()));
            }
        }
    }
    let total = capacity(machine, range);
    // Mounts take no free space at all for an outage of all storage nodes, so a live disk counts as one byte at least.
    let free = (free / replicas(machine, range)).max(u64::from(available != u64::MAX)).min(total);
    Some(PoolSpace { total, free, available: available.min(free) })
}

/// The capacity of a range's disks after replication, in bytes.
fn capacity(machine: &Cluster, range: GroupRange) -> u64 {
    let disks = machine.present().flat_map(|(node, row)| row.record.disks.iter().map(move |disk| (*node, disk)));
    let disks = disks.filter(|(node, disk)| serves(machine, (*node, disk.id), range));
    disks.map(|(_, disk)| disk.capacity).sum::<u64>() / replicas(machine, range)
}

/// Whether a disk counts towards a range's size. For the groups that the cluster was formed with, every disk of the
/// default pool does.
fn serves(machine: &Cluster, place: Place, range: GroupRange) -> bool {
    (range == machine.formed() && machine.pool_of(place) == Pool::DEFAULT) || machine.groups.homes_on(place, range) > 0
}

/// The space of a pool's disks, for volumes with the cluster's number of replicas that use all its groups. `None` unless
/// the cluster is formed and every live node of the pool is among those heard.
pub(super) fn of_pool(
    machine: &Cluster,
    heard: &BTreeMap<NodeId, Heard>,
    pool: Pool<'_>,
    disks: &[Place],
) -> Option<PoolSpace> {
    if pool == Pool::DEFAULT || machine.groups.is_empty() {
        return space(machine, heard, machine.formed());
    }
    let homes = |place: &Place| machine.groups.kept().get(place).map_or(0, |kept| u64::from(kept.homes));
    let all_homes = disks.iter().map(homes).sum();
    let mut sum = PoolSpace::default();
    let mut until_full = u64::MAX;
    for place in disks {
        let record = &machine.nodes.get(&place.0)?.record;
        sum.total += record.disks.iter().find(|disk| disk.id == place.1).map_or(0, |disk| disk.capacity);
        let states = if record.alive { &heard.get(&place.0)?.disks[..] } else { &[] };
        let Some(disk) = states.iter().find(|disk| disk.id == place.1 && !disk.failed) else { continue };
        sum.free = sum.free.saturating_add(disk.free);
        sum.available = sum.available.saturating_add(disk.free.saturating_sub(disk.reserve));
        if homes(place) > 0 {
            until_full = until_full.min(times(disk, all_homes, homes(place)));
        }
    }
    let [total, free, available] = [sum.total, sum.free.min(sum.total), sum.available.min(until_full)]
        .map(|bytes| bytes / replicas(machine, machine.formed()));
    Some(PoolSpace { total, free, available: available.min(free) })
}

fn replicas(machine: &Cluster, range: GroupRange) -> u64 {
    machine.replicas(range.set).max(1).into()
}

/// The bytes of file data to remove from a pool so that each disk has the `margin` for its capacity free above its reserve.
pub(crate) fn shortfall_of(
    machine: &Cluster,
    heard: &BTreeMap<NodeId, Heard>,
    pool: PoolId,
    margin: fn(u64) -> u64,
) -> u64 {
    let kept = machine.groups.kept();
    let ranges = sets::all(machine).filter(|range| range.set.pool() == pool);
    let groups: u128 = ranges.map(|range| u128::from(range.groups)).sum();
    let alive = machine.present().filter(|(_, row)| row.record.alive);
    let disks = alive.filter_map(|(node, _)| Some(heard.get(node)?.disks.iter().map(move |disk| (*node, disk))));
    let missing = disks.flatten().filter(|(_, disk)| !disk.failed).filter_map(|(node, disk)| {
        let kept = kept.get(&(node, disk.id)).filter(|_| machine.pool_of((node, disk.id)) == Pool::Numbered(pool))?;
        let missing = (disk.reserve + margin(disk.capacity)).saturating_sub(disk.free);
        (u128::from(missing) * groups).checked_div(u128::from(kept.homes + kept.leaving))
    });
    missing.max().map_or(0, |bytes| u64::try_from(bytes).unwrap_or(u64::MAX))
}

/// The bytes that the pool can take before this disk is full. The disk holds `here` of a volume's `groups` groups.
fn times(disk: &DiskState, groups: u64, here: u64) -> u64 {
    let room = disk.free.saturating_sub(disk.reserve);
    let bytes = u128::from(room) * u128::from(groups) / u128::from(here.max(1));
    u64::try_from(bytes).unwrap_or(u64::MAX)
}
