//! Metadata backup and restore: the real `restore` module, with a stand-in for the command that drives it.
//!
//! A restore leaves the first server of each shard as its only one.

use super::Sim;
use super::life::hosts::address_of;
use super::slots::slots_of;
use bytes::Bytes;
use holdfast_journal::MemoryDisk;
use holdfast_journal::memory::Loss;
use holdfast_metadata_core::restore::{Outcome, Plan, Server, Survey};
use holdfast_metadata_core::{HardState, History, LogRecord};
use holdfast_storage_core::combine;
use holdfast_storage_core::local::{LocalCommand, LocalOutcome, Version};
use holdfast_store::{Batch, KeyRange, MemoryTable, Table, View};
use holdfast_types::{GroupId, InjectedBug, MemberId, ServerId, ShardId, Timestamp};
use holdfast_wire::inventory::Listing;
use std::collections::BTreeMap;

/// The versions in one listing. Few, so that a group needs several.
const LISTED_MAX: u32 = 3;

/// The rows of all shards.
pub(super) struct Backup {
    created: Timestamp,
    rows: BTreeMap<ShardId, Vec<(Bytes, Bytes)>>,
}

fn text(error: impl ToString) -> String {
    error.to_string()
}

impl Sim {
    /// Copies the tables of each shard's leader.
    pub(super) fn back_up_metadata(&self) -> Result<Backup, String> {
        let rows = |shard: ShardId| {
            let leader = self.leader_in(shard).ok_or("a backup needs a leader")?;
            let rows = self.servers[leader].tables[shard.slot()].range(KeyRange::all());
            Ok((shard, rows.collect::<Result<Vec<_>, _>>().map_err(text)?))
        };
        let rows = self.shards().chain([ShardId::CLUSTER]).map(rows).collect::<Result<_, String>>()?;
        Ok(Backup { created: self.world.civil_now(self.servers[0].actor), rows })
    }

    /// Stops every metadata server for good.
    pub(super) fn lose_metadata(&mut self) {
        for at in 0..self.servers.len() {
            self.crash_actor(self.servers[at].actor, Loss::Process);
        }
    }

    /// Restores a backup into the first server of each shard, and starts those.
    pub(super) fn restore_metadata(&mut self, backup: &Backup) -> Result<Outcome, String> {
        let mut survey = Survey::default();
        for (shard, rows) in &backup.rows {
            rows.iter().try_for_each(|(key, value)| survey.row(*shard, key, value)).map_err(text)?;
        }
        let mut restoration = survey.plan(&self.restore_plan(backup)).map_err(text)?;
        let mut restored = Vec::new();
        for shard in self.shards() {
            let (table, mut batch) = (MemoryTable::new(), Batch::new());
            let mut rows = backup.rows[&shard].iter();
            rows.try_for_each(|(key, value)| restoration.volumes_row(key, value, &mut batch)).map_err(text)?;
            table.commit(batch).map_err(text)?;
            let mut list = |member, group, range| self.list_versions(member, group, range);
            restoration.finish_volumes(shard, &table, Some(&mut list)).map_err(text)?;
            restored.push((slots_of(shard).start, [MemoryTable::new(), table]));
        }
        for (at, tables) in restored {
            tables[0].commit(restoration.cluster_rows()).map_err(text)?;
            tables.iter().try_for_each(Table::persist).map_err(text)?;
            let disks = [(); 2].map(|()| MemoryDisk::new(self.prng.next_u64()));
            let server = &mut self.servers[at];
            (server.tables, server.disks, server.history) = (tables, disks, History::default());
            for shard in server.shards() {
                let ((mut log, _), base) = (server.open(shard.slot())?, restoration.at[&shard]);
                let hard_state = HardState { term: base.term, vote: ServerId(0), commit: base.index };
                log.append(&[LogRecord::Restart { base }, LogRecord::HardState(hard_state)]).map_err(text)?;
                log.sync().map_err(text)?;
            }
            self.restart_actor(self.servers[at].actor);
        }
        Ok(restoration.outcome().clone())
    }

    fn restore_plan(&self, backup: &Backup) -> Plan {
        let running = || self.nodes.iter().filter_map(|node| Some((node, node.process.as_ref()?)));
        let held =
            running().map(|(node, process)| (node.id, combine::held(process.cores.all.iter().map(|core| core.held()))));
        let families = running().map(|(node, _)| &node.families).max_by_key(|known| known.version);
        let families = families.filter(|_| self.setup.bug != Some(InjectedBug::RestoreTrustsBackup));
        let server = |shard| {
            let id = self.servers[slots_of(shard).start].id;
            Server { id, address: address_of(id), incarnation: if self.setup.records_servers { id.0 } else { 0 } }
        };
        Plan {
            servers: self.shards().map(|shard| (shard, server(shard))).collect(),
            created: backup.created,
            now: self.world.civil_now(self.servers[0].actor),
            held: held.collect(),
            families: families.cloned().unwrap_or_default(),
            ..Plan::default()
        }
    }

    pub(super) fn list_versions(
        &self,
        member: MemberId,
        group: GroupId,
        range: holdfast_wire::group::KeyRange,
    ) -> Result<Listing, String> {
        let process = self.nodes.iter().find(|node| node.id == member.node).and_then(|node| node.process.as_ref());
        let command = LocalCommand::Versions { group, range, limit: LISTED_MAX, measures: false };
        match process.map(|process| process.store.reader().serve(&command)) {
            Some(Ok(LocalOutcome::Versions { versions, through })) => Ok(Version::listing(&versions, through)),
            other => Err(format!("{member} cannot list {group}: {other:?}")),
        }
    }
}
