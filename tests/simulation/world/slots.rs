//! Where the metadata servers run. Each shard of volumes has [`SLOTS`] consecutive slots. A server's successor runs in
//! its slot, under the id that is [`SLOTS`] higher.
//! A *false start* is a shard that runs in the slots of a later one, and is abandoned.

use crate::Sim;
use holdfast_store::MemoryTable;
use holdfast_types::{ServerId, ShardId};
use std::ops::Range;

/// The metadata servers of a shard.
pub(crate) const SLOTS: usize = 3;
/// The ids that each shard has for its servers.
const IDS: u64 = 1_000;
/// A false start's number is this much higher than that of the shard whose slots it uses.
const FALSE_START: u64 = 4;

/// The index of a server in the simulator.
pub(crate) fn slot_of(server: ServerId) -> usize {
    ((server.0 / IDS) % FALSE_START) as usize * SLOTS + (server.0 % IDS - 1) as usize % SLOTS
}

/// The first server that runs in a slot.
pub(crate) fn first_in(slot: usize) -> ServerId {
    ServerId((slot / SLOTS) as u64 * IDS + (slot % SLOTS) as u64 + 1)
}

/// The server of a false start that runs in a slot.
pub(crate) fn false_starter_in(slot: usize) -> ServerId {
    ServerId(first_in(slot).0 + FALSE_START * IDS)
}

/// The shard of volumes that a server holds.
pub(crate) fn shard_of(server: ServerId) -> ShardId {
    ShardId((server.0 / IDS) as u32 + 1)
}

pub(crate) fn successor_of(server: ServerId) -> ServerId {
    ServerId(server.0 + SLOTS as u64)
}

/// The shard of volumes that a slot's servers hold.
pub(crate) fn shard_in(slot: usize) -> ShardId {
    ShardId((slot / SLOTS) as u32 + 1)
}

/// The slots of a shard's voters. For shard 0, those of its founders.
pub(crate) fn slots_of(shard: ShardId) -> Range<usize> {
    let first = shard.0.saturating_sub(1) as usize * SLOTS;
    first..first + SLOTS
}

impl Sim {
    /// The shards of volumes.
    pub(crate) fn shards(&self) -> impl Iterator<Item = ShardId> + use<> {
        (1..=self.setup.shards).map(ShardId)
    }

    /// A shard's table on its first server.
    pub(crate) fn table_of(&self, shard: ShardId) -> &MemoryTable {
        &self.servers[slots_of(shard).start].tables[shard.slot()]
    }

    /// The running server that considers itself leader of a shard. If several do, the one with the highest term.
    pub(crate) fn leader_in(&self, shard: ShardId) -> Option<usize> {
        let core = |at: &usize| self.servers[*at].process.as_ref().map(|process| &process.core);
        let leaders = (0..self.servers.len()).filter(|at| core(at).is_some_and(|core| core.leads(shard)));
        leaders.max_by_key(|at| core(at).map(|core| core.shards()[shard.slot()].term))
    }

    /// The leader of shard 0, or with 1 that of the clients' volume.
    pub(crate) fn leader_of(&self, shard: usize) -> Option<usize> {
        self.leader_in([ShardId::CLUSTER, self.setup.main_shard][shard])
    }
}
