//! Tells the storage nodes whom the cluster no longer admits. They are the witnesses of a metadata restore.

use crate::cluster::Cluster;
use crate::cluster::servers::is_gone;
use crate::machine::Context;
use crate::tables::credential::CredentialRow;
use holdfast_types::MapVersion;
use holdfast_wire::credential::{CredentialId, Scope};
use holdfast_wire::hosts::{Host, Stage};
use holdfast_wire::level::Feature;
use holdfast_wire::map::MapUpdate;
use holdfast_wire::revocations::{DepartedHost, Revocations};
use holdfast_wire::scheduler;
use std::collections::BTreeSet;

impl Cluster {
    /// Has the revocations sent with the next update of the map.
    pub(crate) fn note_revocation(&mut self, context: &Context<'_>) {
        self.revocations_changed = MapVersion(context.index.0);
    }

    /// The revocations, if a storage node that needs this update may lack some.
    pub(crate) fn revocations_for(&self, update: &MapUpdate) -> Option<Revocations> {
        let is_news = match update {
            MapUpdate::Unchanged => false,
            MapUpdate::Full(_) => true,
            MapUpdate::Delta(delta) => self.revocations_changed > delta.from || !delta.nodes_removed.is_empty(),
        };
        (is_news && self.level().has(Feature::KeptRevocations)).then(|| self.revocations())
    }

    /// Whom the cluster admits now, and whom no longer.
    pub(crate) fn revocations(&self) -> Revocations {
        let hosts = self.hosts.all();
        let valid: BTreeSet<CredentialId> = self.credentials.valid().map(|(id, _)| id).collect();
        let of_voters: BTreeSet<CredentialId> = hosts.values().filter_map(|host| host.admin).collect();
        let is_operator = |(id, row): &(CredentialId, &CredentialRow)| {
            let is_own = !id.is_issued() || of_voters.contains(id) || row.name == scheduler::CREDENTIAL;
            row.scope == Scope::Administrator && row.expires_ms.is_none() && !is_own
        };
        let is_entitled = |host: &Host| host.credential.is_some_and(|id| valid.contains(&id));
        let members = hosts.iter().filter(|(_, host)| host.stage == Stage::Member && is_entitled(host));
        let departed = hosts.iter().filter(|(_, host)| host.stage != Stage::Member);
        let administrators = self.credentials.valid().filter(is_operator);
        Revocations {
            version: self.version(),
            administrators: administrators.map(|(id, row)| (id, row.name.clone())).collect(),
            members: members.map(|(id, host)| (*id, host.secret.clone())).collect(),
            departed: departed.map(|(id, host)| (*id, describe(host))).collect(),
            nodes_gone: self.nodes.keys().copied().filter(|id| self.is_gone(*id)).collect(),
            servers_gone: self.servers.iter().filter(|(_, row)| is_gone(row)).map(|(id, _)| *id).collect(),
            authorities: self.keys.authorities.keys.clone(),
            valid,
            extensions: Default::default(),
        }
    }
}

fn describe(host: &Host) -> DepartedHost {
    DepartedHost {
        secret: host.secret.clone(),
        storage_address: host.storage_address.clone(),
        has_left: host.stage == Stage::Left,
        has_voted: host.has_voted || host.metadata_id.is_some(),
    }
}
