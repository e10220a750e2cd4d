//! Shard 0's record of the shards that hold volumes, and of the shard that each metadata server holds.
//!
//! Invariants:
//! * A server holds one shard of volumes, for life. A replacement holds the shard of the server that it replaces.
//! * A shard *exists* from the arrival of its first server. Its number is never used again.
//! * A family lives in one shard, which is part of the ids of all its members.
//!
//! Shard 1 has no rows here, so that a cluster with one shard has the tables of the earlier releases.

use super::is_gone;
use crate::cluster::Cluster;
use crate::cluster::map::deltas::Change;
use crate::error::{Applied, Fail};
use crate::machine::Context;
use crate::tables::cluster::{self as cluster_rows, ServerRow};
use crate::txn::Txn;
use holdfast_types::shards::SHARDS_MAX;
use holdfast_types::{ServerId, ShardId, Term};
use holdfast_wire::admin::ServerPlace;
use holdfast_wire::metadata::{MetadataError, Response};
use holdfast_wire::service_terms::ServiceTerms;
use holdfast_wire::shards::NewServer;
use std::collections::BTreeMap;

impl Cluster {
    /// The shards that exist, with their service terms.
    pub(crate) fn service_terms(&self) -> ServiceTerms {
        let first = ServiceTerms::from(self.settings.service_term);
        self.shards.terms().fold(first, |terms, (shard, term)| terms.with(shard, term))
    }

    /// A shard's service term, if it exists.
    pub(crate) fn service_term(&self, shard: ShardId) -> Option<Term> {
        if shard == ShardId::VOLUMES {
            return Some(self.settings.service_term);
        }
        self.shards.terms().find(|(known, _)| *known == shard).map(|(_, term)| term)
    }

    /// The shards that exist, ascending.
    pub(crate) fn shard_ids(&self) -> impl Iterator<Item = ShardId> + '_ {
        std::iter::once(ShardId::VOLUMES).chain(self.shards.terms().map(|(shard, _)| shard))
    }

    /// Whether a shard exists.
    pub(crate) fn has_shard(&self, shard: ShardId) -> bool {
        self.shard_ids().any(|known| known == shard)
    }

    /// Whether a server was ever added to a shard after the first.
    pub(crate) fn is_sharded(&self) -> bool {
        self.shards.has_holders()
    }

    /// The shard of volumes that a server holds.
    pub(crate) fn shard_of(&self, server: ServerId) -> ShardId {
        self.shards.held_by(server).unwrap_or(ShardId::VOLUMES)
    }

    /// The servers of a shard that have not left.
    pub(crate) fn servers_of(&self, shard: ShardId) -> impl Iterator<Item = (ServerId, &ServerRow)> {
        let held = self.servers.iter().filter(move |(id, row)| self.shard_of(**id) == shard && !is_gone(row));
        held.map(|(id, row)| (*id, row))
    }

    /// The shards of the servers that have not left and do not hold shard 1.
    pub(crate) fn further_servers(&self) -> BTreeMap<ServerId, ShardId> {
        let present = self.addresses().into_keys().map(|id| (id, self.shard_of(id)));
        present.filter(|(_, shard)| *shard != ShardId::VOLUMES).collect()
    }

    /// The servers that are on record as a shard's voters.
    pub(crate) fn voters_of(&self, shard: ShardId) -> Vec<ServerId> {
        self.servers_of(shard).filter(|(_, row)| row.place == ServerPlace::Voter).map(|(id, _)| id).collect()
    }

    /// The shards that exist and still have a server, ascending. The others were abandoned, or lost in a restore.
    pub(crate) fn shards_in_use(&self) -> impl Iterator<Item = ShardId> + '_ {
        self.shard_ids().filter(|shard| *shard == ShardId::VOLUMES || self.servers_of(*shard).next().is_some())
    }

    /// Whether a shard has a volume or a snapshot that a user can still get at.
    pub(crate) fn holds_data(&self, shard: ShardId) -> bool {
        let in_use = self.volumes.values().filter(|row| !row.deleting).map(|row| &row.record.id);
        in_use.chain(self.deleted.rows().keys()).chain(self.families.snapshots().keys()).any(|id| id.shard() == shard)
    }

    /// Whether a shard has yet to remove the chunks of a purged volume.
    pub(crate) fn is_purging(&self, shard: ShardId) -> bool {
        self.volumes.deleting().any(|row| row.record.id.shard() == shard)
    }

    /// Whether a server is to vote in shard 0, and not only to follow it.
    pub(super) fn votes_in_cluster(&self, server: ServerId) -> bool {
        self.shard_of(server).votes_among(self.shards_in_use().count())
    }

    /// Records that a shard's leader has this term. The shard exists from then on.
    pub(crate) fn raise_service_term(&mut self, txn: &mut Txn<'_>, context: &Context<'_>, shard: ShardId, term: Term) {
        if self.service_term(shard).is_some_and(|known| known >= term) {
            return;
        }
        if shard == ShardId::VOLUMES {
            self.settings.service_term = term;
            txn.put(cluster_rows::settings(), &self.settings);
        } else {
            self.shards.set_term(txn, shard, term);
        }
        let service_terms = ServiceTerms::default().with(shard, term);
        self.publish(txn, context, Change { service_terms, ..Change::default() });
    }

    /// Starts adding a server to a shard. The first one founds it.
    pub(crate) fn add_to_shard(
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
                "metadata shard {number} was lost in a restore or abandoned, and its number cannot be used again; choose another"
            )
        } else if *founds == has_servers && !self.servers.contains_key(server) {
            format!("the servers of metadata shard {number} have just changed; run the command again")
        } else {
            return self.add_server(txn, context, (*server, address), *shard, None);
        };
        Err(Fail::Refused(MetadataError::Invalid { reason }))
    }
}
