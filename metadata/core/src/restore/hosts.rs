//! The roster after a restore: that of the backup, with the hosts that have joined the restore as they are now, and
//! without those that have departed since.

use super::{Outcome, Plan};
use crate::cluster::Cluster;
use crate::tables::Row;
use crate::tables::hosts as rows;
use holdfast_store::Batch;
use holdfast_types::LogIndex;
use holdfast_wire::hosts::{Host, Stage};
use holdfast_wire::revocations::Revocations;
use std::collections::BTreeMap;

/// The hosts. Those that have joined the restore keep their credentials, unless those have ended `since`.
pub(super) fn restored(
    machine: &Cluster,
    plan: &Plan,
    since: Option<&Revocations>,
    outcome: &mut Outcome,
) -> BTreeMap<u64, Host> {
    let mut hosts = machine.hosts.all().clone();
    for (id, before) in &mut hosts {
        let Some(now) = plan.hosts.get(id) else { continue };
        *before = Host {
            credential: before.credential,
            admin: before.admin,
            has_voted: before.has_voted || now.has_voted,
            retired_disks: before.retired_disks.clone(),
            ..now.clone()
        };
    }
    let Some(since) = since else { return hosts };
    for (id, host) in hosts.iter_mut().filter(|(_, host)| host.credential.is_some_and(|id| !since.valid.contains(&id)))
    {
        // A host that a token has taken back, then or now, asks for another credential.
        if plan.hosts.contains_key(id) {
            host.credential = None;
        } else if let Some(secret) = since.members.get(id) {
            host.credential = None;
            host.secret.clone_from(secret);
        }
    }
    for (id, now) in since.departed.iter().filter(|(id, now)| now.has_left || !plan.hosts.contains_key(id)) {
        outcome.hosts_removed.extend(hosts.get(id).filter(|before| before.stage == Stage::Member).map(|_| *id));
        let host = hosts.entry(*id).or_default();
        host.secret.clone_from(&now.secret);
        host.storage_address.clone_from(&now.storage_address);
        host.has_voted |= now.has_voted;
        (host.metadata_id, host.credential, host.admin) = (None, None, None);
        // The backup does not know that its node drains, so `Leaving` would count as a cancelled departure.
        host.stage = if now.has_left || !host.has_servers() { Stage::Left } else { Stage::Lost };
    }
    hosts
}

/// Writes the roster.
pub(super) fn write(machine: &Cluster, hosts: &BTreeMap<u64, Host>, version: LogIndex, batch: &mut Batch) {
    let Some(row) = machine.hosts.restored(version) else { return };
    batch.put(rows::roster(), row.encode());
    for (id, host) in hosts {
        batch.put(rows::host(*id), host.encode());
    }
}
