//! Metadata server membership. Shard 0 records it, and each shard's leader changes its Raft configuration to match.
//!
//! ```text
//! (none) ──recorded by the first leader──▶ Voter ──remove, or replaced──▶ Leaving ──out of both shards──▶ Gone
//! (none) ──add──▶ Joining ──votes in both shards (and any server it replaces is out of both)──▶ Voter
//! ```
//! "Both shards" are shard 0 and the server's shard of volumes. A change is made in that shard first, because the server
//! may lead it, and needs shard 0's log for that. [`ShardId::votes_among`] says who only follows shard 0 as a learner.
//!
//! * An id is used once: its row is permanent.
//! * One change runs at a time in each shard, and none may leave a shard without a reachable majority.
//! * A shard without volumes can be *abandoned*: all its servers leave at once, and only shard 0 carries that out.
//! * A server is identified by its log's incarnation. A server that lost its log has lost its votes and
//!   acknowledgements, and is refused.
//!
//! The submodules check changes of the membership, and assign servers and volumes to shards.

pub(crate) mod membership;
pub(crate) mod shard_choice;
pub(super) mod shard_table;
mod shards;

use super::Cluster;
use super::map::deltas::Change;
use crate::error::{Applied, Fail};
use crate::machine::Context;
use crate::replica::members::Wanted;
use crate::tables::cluster::{self as rows, ServerRow};
use crate::txn::Txn;
use holdfast_types::{ServerId, ShardId, Term};
use holdfast_wire::admin::{ServerPlace, ServerRecord};
use holdfast_wire::metadata::{MetadataError, Response};
use std::collections::BTreeMap;

/// Maximum servers of a shard, including those joining or leaving.
const SERVERS_MAX: usize = 9;

impl Cluster {
    /// Records the founding servers, once.
    pub(super) fn found(&mut self, txn: &mut Txn<'_>, context: &Context<'_>, founders: &[(ServerId, String)]) {
        if self.servers.is_empty() {
            for (id, address) in founders {
                self.put_server(
                    txn,
                    *id,
                    ServerRow { address: address.clone(), incarnation: 0, place: ServerPlace::Voter },
                );
            }
            self.publish_servers(txn, context);
        }
    }

    /// Records log incarnations on first contact. They identify the servers from then on.
    pub(super) fn learn_incarnations(&mut self, txn: &mut Txn<'_>, incarnations: &[(ServerId, u64)]) {
        for (id, incarnation) in incarnations {
            if let Some(row) = self.servers.get(id).filter(|row| row.incarnation == 0) {
                self.put_server(txn, *id, ServerRow { incarnation: *incarnation, ..row.clone() });
            }
        }
    }

    /// Starts adding a server.
    pub(super) fn add_server(
        &mut self,
        txn: &mut Txn<'_>,
        context: &Context<'_>,
        (server, address): (ServerId, &str),
        shard: ShardId,
        replaces: Option<ServerId>,
    ) -> Applied<Response> {
        let place = ServerPlace::Joining { replaces };
        let is_same = |row: &ServerRow| row.place == place && row.address == address && self.shard_of(server) == shard;
        if self.servers.get(&server).is_some_and(is_same) {
            return Ok(Response::Done);
        }
        if self.servers.contains_key(&server) || server.0 == 0 {
            return Err(invalid(format!(
                "the id of metadata server {} is or was in use in this cluster; choose a new id",
                server.0
            )));
        }
        // A replacement may reuse its predecessor's address, because the two do not run there at the same time.
        let others = || self.servers.iter().filter(|(id, row)| !is_gone(row) && replaces != Some(**id));
        if let Some((id, _)) = others().find(|(_, row)| row.address == address) {
            return Err(invalid(format!("{address} is the address of metadata server {}; choose another", id.0)));
        }
        // A new shard holds nothing yet, so its servers may all be announced before the first one starts.
        if self.has_shard(shard) {
            self.require_no_change(shard)?;
        }
        if replaces.is_some_and(|old| self.servers.get(&old).is_none_or(|row| row.place != ServerPlace::Voter)) {
            return Err(invalid("the server to replace is not a metadata server of this cluster; check its id".into()));
        }
        if self.servers_of(shard).count() >= SERVERS_MAX {
            return Err(invalid(format!("a shard can have at most {SERVERS_MAX} metadata servers; remove one first")));
        }
        self.shards.assign(txn, server, shard);
        self.put_server(txn, server, ServerRow { address: address.into(), incarnation: 0, place });
        self.publish_servers(txn, context);
        Ok(Response::Done)
    }

    /// Starts removing a server, or cancels its joining.
    pub(super) fn remove_server(
        &mut self,
        txn: &mut Txn<'_>,
        context: &Context<'_>,
        server: ServerId,
    ) -> Applied<Response> {
        let Some(row) = self.servers.get(&server).cloned() else {
            return Err(invalid(format!("there is no metadata server {}", server.0)));
        };
        let shard = self.shard_of(server);
        match row.place {
            ServerPlace::Leaving | ServerPlace::Gone => return Ok(Response::Done),
            ServerPlace::Joining { .. } => {}
            ServerPlace::Voter => self.require_no_change(shard)?,
        }
        if self.voters_of(shard) == [server] {
            return Err(invalid("the last metadata server of a shard cannot leave; add another one first".into()));
        }
        self.put_server(txn, server, ServerRow { place: ServerPlace::Leaving, ..row });
        self.publish_servers(txn, context);
        Ok(Response::Done)
    }

    /// Starts removing all servers of a shard.
    pub(super) fn abandon_shard(&mut self, txn: &mut Txn<'_>, context: &Context<'_>, shard: ShardId) -> Applied<()> {
        if self.holds_data(shard) {
            return Err(invalid(format!("metadata shard {} has just got a volume, so it keeps its servers", shard.0)));
        }
        for (server, row) in self.servers_of(shard).map(|(id, row)| (id, row.clone())).collect::<Vec<_>>() {
            self.put_server(txn, server, ServerRow { place: ServerPlace::Leaving, ..row });
        }
        self.publish_servers(txn, context);
        Ok(())
    }

    /// Completes a membership change that both shards have carried out.
    pub(super) fn server_settled(&mut self, txn: &mut Txn<'_>, context: &Context<'_>, server: ServerId) {
        let Some(row) = self.servers.get(&server).cloned() else { return };
        match row.place {
            ServerPlace::Joining { replaces } => {
                self.raise_service_term(txn, context, self.shard_of(server), Term(0));
                self.put_server(txn, server, ServerRow { place: ServerPlace::Voter, ..row });
                if let Some((old, row)) = replaces.and_then(|old| Some((old, self.servers.get(&old)?.clone()))) {
                    self.put_server(txn, old, ServerRow { place: ServerPlace::Gone, ..row });
                }
            }
            ServerPlace::Leaving => self.put_server(txn, server, ServerRow { place: ServerPlace::Gone, ..row }),
            ServerPlace::Voter | ServerPlace::Gone => return,
        }
        self.publish_servers(txn, context);
    }

    /// Records a server's new address. A process that knows the server keeps the address in its own configuration.
    pub(super) fn move_server(&mut self, txn: &mut Txn<'_>, context: &Context<'_>, server: ServerId, to: &str) {
        if let Some(row) = self.servers.get(&server).filter(|row| !is_gone(row) && row.address != to).cloned() {
            self.put_server(txn, server, ServerRow { address: to.into(), ..row });
            self.publish_servers(txn, context);
        }
    }

    fn require_no_change(&self, shard: ShardId) -> Applied<()> {
        if self.servers_of(shard).any(|(_, row)| row.place != ServerPlace::Voter) {
            let reason = "another metadata server is joining or leaving; change them one at a time".into();
            return Err(Fail::Refused(MetadataError::Invalid { reason }));
        }
        Ok(())
    }

    fn put_server(&mut self, txn: &mut Txn<'_>, server: ServerId, row: ServerRow) {
        txn.put(rows::server(server), &row);
        self.servers.insert(server, row);
    }

    fn publish_servers(&mut self, txn: &mut Txn<'_>, context: &Context<'_>) {
        self.publish(txn, context, Change::default());
        // No delta carries the servers. They change rarely, so every peer gets the whole map instead.
        self.deltas.forget();
    }

    /// The addresses of all servers that are not gone.
    pub(crate) fn addresses(&self) -> BTreeMap<ServerId, String> {
        let present = self.servers.iter().filter(|(_, row)| !is_gone(row));
        present.map(|(id, row)| (*id, row.address.clone())).collect()
    }

    /// A server's recorded incarnation, or 0.
    pub(crate) fn incarnation_of(&self, server: ServerId) -> u64 {
        self.servers.get(&server).map_or(0, |row| row.incarnation)
    }

    /// A server's recorded state, or `None` if it is gone.
    pub(crate) fn place(&self, server: ServerId) -> Option<ServerPlace> {
        self.servers.get(&server).filter(|row| !is_gone(row)).map(|row| row.place)
    }

    /// Whether a joining server is to take this one's place.
    pub(super) fn is_replaced(&self, server: ServerId) -> bool {
        self.servers.values().any(|row| row.place == ServerPlace::Joining { replaces: Some(server) })
    }

    /// The membership that a shard of volumes must have, as one goal for each server.
    pub(crate) fn wanted(&self, shard: ShardId) -> Vec<(ServerId, Wanted)> {
        let change = |(id, row): (&ServerId, &ServerRow)| match row.place {
            ServerPlace::Joining { replaces } => Some((*id, Wanted::In(*id, replaces))),
            ServerPlace::Leaving | ServerPlace::Gone => Some((*id, Wanted::Out(*id))),
            // A replacement that was cancelled may have removed it.
            ServerPlace::Voter => (!self.is_replaced(*id)).then_some((*id, Wanted::In(*id, None))),
        };
        self.servers.iter().filter(|(id, _)| self.shard_of(**id) == shard).filter_map(change).collect()
    }

    /// The server list for the cluster status.
    pub(super) fn server_records(&self) -> Vec<ServerRecord> {
        let record = |(id, row): (&ServerId, &ServerRow)| ServerRecord {
            id: *id,
            address: row.address.clone(),
            place: row.place,
        };
        self.servers.iter().map(record).collect()
    }
}

/// Whether a server has left both shards.
pub(crate) fn is_gone(row: &ServerRow) -> bool {
    row.place == ServerPlace::Gone
}

fn invalid(reason: String) -> Fail {
    Fail::Refused(MetadataError::Invalid { reason })
}
