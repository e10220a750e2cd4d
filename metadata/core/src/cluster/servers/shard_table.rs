//! Shard 0's rows about the shards of volumes after the first.

use crate::error::Applied;
use crate::tables::number_at;
use crate::tables::shard::{self as rows, HolderRow, ShardRow};
use crate::txn::{Txn, decode};
use holdfast_store::{KeyRange, View};
use holdfast_types::{ServerId, ShardId, Term};
use std::collections::BTreeMap;

/// The rows of the shards after the first.
#[derive(Debug, Default)]
pub(crate) struct Shards {
    rows: BTreeMap<ShardId, ShardRow>,
    holders: BTreeMap<ServerId, ShardId>,
}

impl Shards {
    pub(crate) fn load(view: &dyn View) -> Applied<Self> {
        let mut shards = Self::default();
        for pair in view.range(KeyRange::prefix(vec![rows::SHARD])) {
            let (key, value) = pair?;
            shards.rows.insert(ShardId(number_at(&key, 0) as u32), decode(&key, &value)?);
        }
        for pair in view.range(KeyRange::prefix(vec![rows::HOLDER])) {
            let (key, value) = pair?;
            shards.holders.insert(ServerId(number_at(&key, 0)), decode::<HolderRow>(&key, &value)?.shard);
        }
        Ok(shards)
    }

    /// Records the shard of a new server.
    pub(super) fn assign(&mut self, txn: &mut Txn<'_>, server: ServerId, shard: ShardId) {
        if shard != ShardId::VOLUMES {
            txn.put(rows::holder(server), &HolderRow { shard });
            self.holders.insert(server, shard);
        }
    }

    /// The shard of a server that does not hold shard 1.
    pub(super) fn held_by(&self, server: ServerId) -> Option<ShardId> {
        self.holders.get(&server).copied()
    }

    /// Whether a server was ever assigned.
    pub(super) fn has_holders(&self) -> bool {
        !self.holders.is_empty()
    }

    /// The shards that exist with their service terms, ascending.
    pub(super) fn terms(&self) -> impl Iterator<Item = (ShardId, Term)> + '_ {
        self.rows.iter().map(|(shard, row)| (*shard, row.service_term))
    }

    pub(super) fn set_term(&mut self, txn: &mut Txn<'_>, shard: ShardId, service_term: Term) {
        let row = ShardRow { service_term };
        txn.put(rows::key(shard), &row);
        self.rows.insert(shard, row);
    }
}
