//! Shard 0's record of the shards that hold volumes, and of the shard that each metadata server holds.
//!
//! Invariants:
//! * A server holds one shard of volumes, for life. A replacement holds the shard of the server that it replaces.
//! * A shard *exists* from the arrival of its first server. Its number is never used again.
//! * A family lives in one shard, which is part of the ids of all its members.
//!
//! Shard 1 has no rows here, so that a cluster with one shard has the tables of the earlier releases.

use super::Cluster;
use super::deltas::Change;
use super::servers::is_gone;
use crate::error::{Applied, Fail};
use crate::machine::Context;
use crate::tables::cluster::{self as cluster_rows, ServerRow};
use crate::tables::number_at;
use crate::tables::shard::{self as rows, HolderRow, ShardRow};
use crate::txn::{Txn, decode};
use holdfast_store::{KeyRange, View};
use holdfast_types::shards::SHARDS_MAX;
use holdfast_types::{ServerId, ShardId, Term};
use holdfast_wire::admin::ServerPlace;
use holdfast_wire::metadata::{MetadataError, Response};
use holdfast_wire::shards::{NewServer, ServiceTerms};
use std::collections::BTreeMap;

/// The rows of the shards after the first.
#[derive(Debug, Default)]
pub(super) struct Shards {
    rows: BTreeMap<ShardId, ShardRow>,
    holders: BTreeMap<ServerId, ShardId>,
}

impl Shards {
    pub(super) fn load(view: &dyn View) -> Applied<Self> {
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
}

impl Cluster {
    /// The shards that exist, with their service terms.
    pub(crate) fn service_terms(&self) -> ServiceTerms {
        let first = ServiceTerms::from(self.settings.service_term);
        self.shards.rows.iter().fold(first, |terms, (shard, row)| terms.with(*shard, row.service_term))
    }

    /// The shards that exist, ascending.
    pub(crate) fn shard_ids(&self) -> impl Iterator<Item = ShardId> + '_ {
        std::iter::once(ShardId::VOLUMES).chain(self.shards.rows.keys().copied())
    }

    /// Whether a shard exists.
    pub(crate) fn has_shard(&self, shard: ShardId) -> bool {
        self.shard_ids().any(|known| known == shard)
    }

    /// Whether a server was ever added to a shard after the first.
    pub(crate) fn is_sharded(&self) -> bool {
        !self.shards.holders.is_empty()
    }

    /// The shard of volumes that a server holds.
    pub(crate) fn shard_of(&self, server: ServerId) -> ShardId {
        self.shards.holders.get(&server).copied().unwrap_or(ShardId::VOLUMES)
    }

    /// The servers of a shard that have not left.
    pub(crate) fn servers_of(&self, shard: ShardId) -> impl Iterator<Item = (ServerId, &ServerRow)> {
        let held = self.servers.iter().filter(move |(id, row)| self.shard_of(**id) == shard && !is_gone(row));
        held.map(|(id, row)| (*id, row))
    }

    /// The shards of the servers that have not left and do not hold shard 1.
    pub(super) fn further_servers(&self) -> BTreeMap<ServerId, ShardId> {
        let present = self.addresses().into_keys().map(|id| (id, self.shard_of(id)));
        present.filter(|(_, shard)| *shard != ShardId::VOLUMES).collect()
    }

    /// The servers that are on record as a shard's voters.
    pub(crate) fn voters_of(&self, shard: ShardId) -> Vec<ServerId> {
        self.servers_of(shard).filter(|(_, row)| row.place == ServerPlace::Voter).map(|(id, _)| id).collect()
    }

    /// Records that a shard's leader has this term. The shard exists from then on.
    pub(super) fn raise_service_term(&mut self, txn: &mut Txn<'_>, context: &Context<'_>, shard: ShardId, term: Term) {
        if self.service_terms().iter().any(|known| known.0 == shard && known.1 >= term) {
            return;
        }
        if shard == ShardId::VOLUMES {
            self.settings.service_term = term;
            txn.put(cluster_rows::settings(), &self.settings);
        } else {
            let row = ShardRow { service_term: term };
            txn.put(rows::key(shard), &row);
            self.shards.rows.insert(shard, row);
        }
        let service_terms = ServiceTerms::default().with(shard, term);
        self.publish(txn, context, Change { service_terms, ..Change::default() });
    }

    /// Starts adding a server to a shard. The first one founds it.
    pub(super) fn add_to_shard(
        &mut self,
        txn: &mut Txn<'_>,
        context: &Context<'_>,
        new: &NewServer,
    ) -> Applied<Response> {
        let NewServer { server, address, shard, founds } = new;
        let has_servers = self.servers_of(*shard).next().is_some();
        let number = shard.0;
        let reason = if !shard.holds_volumes() {
            format!("a cluster has at most {SHARDS_MAX} metadata shards, numbered from 1")
        } else if self.has_shard(*shard) && !has_servers {
            format!(
                "metadata shard {number} was lost in a restore, and its number cannot be used again; choose another"
            )
        } else if *founds == has_servers && !self.servers.contains_key(server) {
            format!("the servers of metadata shard {number} have just changed; run the command again")
        } else {
            return self.add_server(txn, context, (*server, address), *shard, None);
        };
        Err(Fail::Refused(MetadataError::Invalid { reason }))
    }
}
