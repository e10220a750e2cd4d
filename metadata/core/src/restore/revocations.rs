//! The credentials and keys after a restore: those of the backup, without the ones that the storage nodes know to have
//! ended since.

use super::{Outcome, Plan, RestoreError};
use crate::cluster::Cluster;
use crate::tables::Row;
use crate::tables::credential::{self, CredentialRow};
use crate::tables::keys::{self, AuthoritiesRow, HolderRow};
use holdfast_store::Batch;
use holdfast_wire::authority::Holder;
use holdfast_wire::credential::{CredentialId, CredentialState, Scope};
use holdfast_wire::hosts::{Host, Stage};
use holdfast_wire::revocations::Revocations;
use holdfast_wire::scheduler;
use std::collections::{BTreeMap, BTreeSet};

/// The storage nodes' record, if it is newer than the backup.
pub(super) fn since<'a>(machine: &Cluster, plan: &'a Plan) -> Option<&'a Revocations> {
    Some(&plan.revocations).filter(|kept| kept.version > machine.version())
}

/// Revokes the credentials that have ended `since` the backup, and adds the administrators that were created.
pub(super) fn write_credentials(machine: &Cluster, since: &Revocations, outcome: &mut Outcome, batch: &mut Batch) {
    for (id, row) in machine.credentials.valid().filter(|(id, _)| !since.valid.contains(id)) {
        batch.put(credential::key(id), CredentialRow { standing: CredentialState::Revoked, ..row.clone() }.encode());
        outcome.revoked.extend((row.name != scheduler::CREDENTIAL).then(|| row.name.clone()));
    }
    for (id, name) in since.administrators.iter().filter(|(id, _)| machine.credentials.get(**id).is_none()) {
        let row = CredentialRow {
            name: name.clone(),
            scope: Scope::Administrator,
            standing: CredentialState::Valid,
            created: None,
            expires_ms: None,
            nonce: 0,
            extensions: Default::default(),
        };
        batch.put(credential::key(*id), row.encode());
        // The backup lacks its key, so it is like a credential from before the records.
        if machine.keys.authorities.is_recording {
            let holder = Holder::Client(id.0);
            batch.put(keys::holder(holder), HolderRow { holder, keys: Vec::new(), is_incomplete: true }.encode());
        }
    }
}

/// Writes the rows about public keys.
///
/// # Errors
/// If the restored cluster would sign with a retired key.
pub(super) fn write_keys(
    machine: &Cluster,
    plan: &Plan,
    hosts: &BTreeMap<u64, Host>,
    batch: &mut Batch,
) -> Result<(), RestoreError> {
    let mut row = machine.keys.authorities.clone();
    if let Some(since) = since(machine, plan) {
        row.keys.clone_from(&since.authorities);
    }
    if let Some((own, (current, retired))) = plan.authority.zip(row.keys.split_last()) {
        if retired.contains(&own) {
            return Err(RestoreError::RetiredKey);
        }
        if own != *current {
            row.strangers = hosts.iter().filter(|(_, host)| host.stage != Stage::Member).map(|(id, _)| *id).collect();
        }
    }
    if row != AuthoritiesRow::default() {
        batch.put(keys::authorities(), row.encode());
    }
    // Servers have renewed their keys since, and a restore signs for hosts while nothing records that.
    let of_hosts = hosts.values().flat_map(|host| [host.credential, host.admin]).flatten();
    let of_hosts: BTreeSet<Holder> = of_hosts.chain([CredentialId::CLIENT]).map(|id| Holder::Client(id.0)).collect();
    for row in machine.keys.holders.values().filter(|row| row.holder.is_server() || of_hosts.contains(&row.holder)) {
        batch.put(keys::holder(row.holder), HolderRow { is_incomplete: true, ..row.clone() }.encode());
    }
    Ok(())
}
