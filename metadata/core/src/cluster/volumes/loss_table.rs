//! The rows of the unmarked groups and of the breaks, in memory. `losses.rs` says what they mean.

use crate::error::Applied;
use crate::tables::loss::{self as rows, UNCOMPARED, UnmarkedRow};
use crate::tables::number_at;
use crate::txn::{Txn, decode};
use holdfast_store::{KeyRange, View};
use holdfast_types::{Epoch, GroupId, ShardId};
use holdfast_wire::branches::Breaks;
use std::collections::BTreeMap;

/// Reads the cluster's breaks. A cluster that has had none has no row.
pub(crate) fn load_breaks(view: &dyn View) -> Applied<Breaks> {
    let key = rows::breaks();
    view.get(&key)?.map_or_else(|| Ok(Breaks::default()), |value| decode(&key, &value))
}

/// The unmarked groups.
#[derive(Debug, Default)]
pub(crate) struct Unmarked(BTreeMap<(ShardId, GroupId), UnmarkedRow>);

impl Unmarked {
    pub(crate) fn load(view: &dyn View) -> Applied<Self> {
        let mut all = Self::default();
        for pair in view.range(KeyRange::prefix(vec![rows::UNMARKED])) {
            let (key, value) = pair?;
            all.0.insert(
                (ShardId(number_at(&key, 0) as u32), GroupId(number_at(&key, 1) as u32)),
                decode(&key, &value)?,
            );
        }
        Ok(all)
    }

    /// The epoch in which a group restarted, if a shard has yet to mark it.
    pub(crate) fn get(&self, shard: ShardId, group: GroupId) -> Option<Epoch> {
        self.0.get(&(shard, group)).map(|row| row.epoch)
    }

    /// The groups that a shard has yet to mark, ascending, each with that epoch.
    pub(crate) fn of(&self, shard: ShardId) -> impl Iterator<Item = (GroupId, Epoch)> + '_ {
        self.0.range((shard, GroupId(0))..=(shard, GroupId(u32::MAX))).map(|((_, group), row)| (*group, row.epoch))
    }

    /// Those of them that an operator has given up.
    pub(crate) fn given_up(&self, shard: ShardId) -> impl Iterator<Item = (GroupId, Epoch)> + '_ {
        self.of(shard).filter(|(_, epoch)| *epoch != UNCOMPARED)
    }

    /// The others, which a metadata restore could not list.
    pub(crate) fn uncompared(&self, shard: ShardId) -> impl Iterator<Item = GroupId> + '_ {
        self.of(shard).filter(|(_, epoch)| *epoch == UNCOMPARED).map(|(group, _)| group)
    }

    pub(crate) fn put(&mut self, txn: &mut Txn<'_>, shard: ShardId, group: GroupId, epoch: Epoch) {
        txn.put(rows::key(shard, group), &UnmarkedRow { epoch });
        self.0.insert((shard, group), UnmarkedRow { epoch });
    }

    pub(crate) fn remove(&mut self, txn: &mut Txn<'_>, shard: ShardId, group: GroupId) {
        txn.remove(rows::key(shard, group));
        self.0.remove(&(shard, group));
    }
}
