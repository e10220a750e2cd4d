//! The feature level in shard 0, which owns it. Shard 1 keeps a copy for its own `apply` (`tables::level`).
//!
//! Invariants:
//! * The level only rises.
//! * A server neither loads nor applies a level that it does not know.

use super::Cluster;
use super::map::deltas::Change;
use crate::api::Caller;
use crate::error::{Applied, Fail};
use crate::machine::Context;
use crate::tables::level::ensure_known;
use crate::txn::Txn;
use holdfast_wire::level::Level;
use holdfast_wire::metadata::{MetadataError, Response};

impl Cluster {
    /// The feature level.
    pub(crate) fn level(&self) -> Level {
        Level::from_stored(self.settings.feature_level)
    }

    /// Raises the level. `checked` is the member count when the leader checked the builds. If a member has joined
    /// since, the command is refused, because that member may run an older build.
    pub(super) fn raise_level(
        &mut self,
        txn: &mut Txn<'_>,
        context: &Context<'_>,
        to: Level,
        checked: usize,
    ) -> Applied<Response> {
        if to > self.level() && self.groups.is_empty() {
            return unavailable("the pool is not formed yet: not all storage nodes have registered");
        }
        self.set_level(txn, context, to, checked)
    }

    /// Raises the level before the pool has formed. Afterwards only an operator may, because that rules out a rollback.
    pub(super) fn raise_unformed(
        &mut self,
        txn: &mut Txn<'_>,
        context: &Context<'_>,
        to: Level,
        checked: usize,
    ) -> Applied<Response> {
        if !self.groups.is_empty() {
            return Ok(Response::Done);
        }
        self.set_level(txn, context, to, checked)
    }

    fn set_level(&mut self, txn: &mut Txn<'_>, context: &Context<'_>, to: Level, checked: usize) -> Applied<Response> {
        if to <= self.level() {
            return Ok(Response::Done);
        }
        if checked != self.members_ever() {
            return unavailable("a server has joined while the builds were checked");
        }
        ensure_known(to)?;
        self.settings.feature_level = to.0;
        self.publish(txn, context, Change::default());
        // No delta carries the level.
        self.deltas.forget();
        Ok(Response::Done)
    }

    /// The number of servers and nodes ever recorded. Their rows are permanent, so it only rises.
    pub(super) fn members_ever(&self) -> usize {
        self.servers.len() + self.nodes.len()
    }

    /// All metadata servers and storage nodes that are not gone.
    pub(super) fn present_members(&self) -> impl Iterator<Item = Caller> + '_ {
        let servers = self.addresses().into_keys().map(Caller::Server);
        servers.chain(self.present().map(|(id, _)| Caller::Storage(*id)))
    }
}

fn unavailable(reason: &str) -> Applied<Response> {
    Err(Fail::Refused(MetadataError::Unavailable { reason: reason.into() }))
}
