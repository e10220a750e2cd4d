//! The roster after a restore: that of the backup, with the hosts that have joined the restore as they are now.

use crate::cluster::Cluster;
use crate::tables::Row;
use crate::tables::hosts as rows;
use holdfast_store::Batch;
use holdfast_types::LogIndex;
use holdfast_wire::hosts::Host;
use std::collections::BTreeMap;

/// Writes the roster's head, and the rows of those `joined` hosts that it lists. They keep their credentials.
pub(super) fn write(machine: &Cluster, joined: &BTreeMap<u64, Host>, version: LogIndex, batch: &mut Batch) {
    if let Some(row) = machine.hosts.restored(version) {
        batch.put(rows::roster(), row.encode());
    }
    for (id, before) in machine.hosts.all() {
        let Some(now) = joined.get(id) else { continue };
        let host = Host {
            credential: before.credential,
            admin: before.admin,
            has_voted: before.has_voted || now.has_voted,
            retired_disks: before.retired_disks.clone(),
            ..now.clone()
        };
        batch.put(rows::host(*id), host.encode());
    }
}
