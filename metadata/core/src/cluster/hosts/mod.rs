//! Stores the roster, and applies its changes. The registrars decide them, with the rules in `admin/host/src/rules`.
//!
//! Invariants:
//! * A change applies only to the version that it was decided on, so registrars on several voters never give one id twice.
//! * The entry that takes a credential from a host also revokes it, and fences its sessions. The cluster's last permanent
//!   administrator is never revoked, because no credential could replace it.
//!
//! The submodules keep its rows, when each host last called, and the keys that the cluster has certified.

pub(super) mod host_contacts;
pub(super) mod host_table;
pub(super) mod key_table;
pub(crate) mod keys;

use super::Cluster;
use super::map::deltas::Change;
use crate::command::HostCommand;
use crate::error::{Applied, Fail};
use crate::machine::Context;
use crate::txn::Txn;
use holdfast_types::ServerId;
use holdfast_wire::credential::{CredentialId, NewCredential, Scope};
use holdfast_wire::hosts::{Amendment, HostAnswer, Purpose, Roster};
use holdfast_wire::metadata::{MetadataError, Response};

pub(super) fn apply(
    cluster: &mut Cluster,
    txn: &mut Txn<'_>,
    context: &mut Context<'_>,
    command: &HostCommand,
) -> Applied<Response> {
    let current = cluster.hosts.version();
    match command {
        HostCommand::Begin { to, checked } => return cluster.raise_unformed(txn, context, *to, *checked as usize),
        HostCommand::Amend(amendment) if amendment.version == current => amend(cluster, txn, context, amendment),
        HostCommand::Issue { version, host, purpose } if *version == current => {
            issue(cluster, txn, context, *host, *purpose)?;
        }
        HostCommand::MoveServer { server, address } => cluster.move_server(txn, context, *server, address),
        HostCommand::RecordKey(record) => {
            keys::apply(cluster, txn, context, *record);
            return Ok(Response::Done);
        }
        HostCommand::Amend(_) | HostCommand::Issue { .. } => return Ok(Response::Hosts(HostAnswer::Outdated)),
    }
    Ok(Response::Hosts(HostAnswer::Version(cluster.hosts.version())))
}

/// The request for a host's credential.
pub(crate) fn new_credential(host: u64, purpose: Purpose, nonce: u128) -> NewCredential {
    let scope = match purpose {
        Purpose::Mount => Scope::Client,
        Purpose::Administer => Scope::Administrator,
    };
    NewCredential { name: purpose.name(host), scope, lifetime_seconds: None, nonce }
}

fn amend(cluster: &mut Cluster, txn: &mut Txn<'_>, context: &mut Context<'_>, amendment: &Amendment) {
    let dropped = cluster.hosts.dropped_by(amendment).into_iter();
    let revoked: Vec<CredentialId> = dropped.filter(|id| cluster.credentials.withdraw(txn, *id)).collect();
    if !revoked.is_empty() {
        cluster.fence_retired(txn, context, &revoked);
    }
    for (id, host) in &amendment.changed.hosts {
        // After a metadata restore, a row may still have the backup's address. That must not replace the server's.
        let has_moved = cluster.hosts.all().get(id).is_some_and(|old| old.metadata_address != host.metadata_address);
        let is_only = |metadata_id: &ServerId| cluster.addresses().keys().eq([metadata_id]);
        if let Some(metadata_id) =
            host.metadata_id.map(ServerId).filter(|metadata_id| has_moved && is_only(metadata_id))
        {
            cluster.move_server(txn, context, metadata_id, &host.metadata_address);
        }
    }
    keys::forget_replaced(cluster, txn, amendment);
    cluster.note_revocation(context);
    cluster.hosts.amend(txn, context.index, amendment);
}

fn issue(cluster: &mut Cluster, txn: &mut Txn<'_>, context: &Context<'_>, id: u64, purpose: Purpose) -> Applied<()> {
    let Some(mut host) = cluster.hosts.all().get(&id).cloned() else {
        return Err(Fail::Refused(MetadataError::Invalid { reason: format!("there is no host {id}") }));
    };
    if host.credential_for(purpose).is_some_and(|held| cluster.valid_credential(held).is_ok()) {
        return Ok(());
    }
    let new = new_credential(id, purpose, context.index.0.into());
    let level = cluster.level();
    let uptime_ms = cluster.credentials.uptime_ms();
    let created = cluster.credentials.create(txn, context, &new, uptime_ms, level)?;
    match purpose {
        Purpose::Mount => host.credential = Some(created),
        Purpose::Administer => {
            host.admin = Some(created);
            // Storage nodes learn the administrators with the map.
            cluster.publish(txn, context, Change::default());
        }
    }
    let changed = Roster { hosts: [(id, host)].into(), ..cluster.hosts.head().clone() };
    let amendment = Amendment { version: cluster.hosts.version(), changed, forgotten: Vec::new() };
    cluster.note_revocation(context);
    cluster.hosts.amend(txn, context.index, &amendment);
    Ok(())
}
