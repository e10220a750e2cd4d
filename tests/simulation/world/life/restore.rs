//! The loss of all metadata servers, some commands after a backup. `run/restore.rs` looks closer at changed files.
//!
//! * Whatever was in the backup and has not changed since is as it was.
//! * A snapshot that was deleted since is gone, or is as it was.
//! * A volume that has moved since is back in its old place, with its snapshots.
//! * A file is unreadable only if it has changed, and `fsck` reports it.
//! * All that also holds if a storage node is off during the restore, and returns later.

use super::desk::check_tables;
use super::volumes;
use crate::Sim;
use crate::restore::Backup;
use crate::slots::SLOTS;
use crate::snapshots::album::{Content, Member};
use crate::snapshots::hands::{Hands, unexpected};
use holdfast_metadata_core::restore::Outcome;
use holdfast_sim::Actor;
use holdfast_types::{ShardId, VolumeId};
use holdfast_wire::lost_tail::FINDING_PREFIX;
use holdfast_wire::metadata::Response;
use holdfast_wire::snapshot::SnapshotRequest;
use std::collections::BTreeSet;

/// Backs the metadata up, goes on working, and restores it. The model returns to the backup.
pub(crate) async fn lose_and_restore(mut hands: Hands) -> Result<(), String> {
    // Without a schedule of metadata backups, a full pool may purge what a move has left.
    hands.with(|sim| (0..sim.nodes.len()).for_each(|at| sim.free_disk(at))).await;
    hands.sleep(500, 1_000).await;
    let backup = hands.with(|sim| sim.back_up_metadata()).await?;
    let backed_up = hands.album().members.clone();
    hands.album().changed.clear();
    hands.album().retired = Some(BTreeSet::new());
    let mut hands = volumes::work_after_backup(hands).await?;
    hands.sleep(1, 2_000).await;
    let left_out = hands.prng.chance(1, 3).then(|| hands.prng.next_u64() as usize);
    let left_out = hands.with(move |sim| left_out.and_then(|draw| sim.switch_off_running_node(draw))).await;
    let outcome = hands.with(move |sim| sim.restore_into_first_servers(&backup)).await?;
    // The server starts, and drops the volumes that were purged since the backup.
    hands.sleep(3_000, 3_000).await;
    if let Some(node) = left_out {
        hands.sleep(1, 10_000).await;
        hands.with(move |sim| sim.switch_on(node)).await;
        hands.sleep(10_000, 10_000).await;
    }
    let reported = hands.with(|sim| sim.lost_files()).await?;

    let all = SnapshotRequest::List { volume: None, name: None, after: VolumeId(0) };
    let listed = match hands.ask_snapshots(all).await {
        Ok(Response::Snapshots(listed)) => listed,
        other => return Err(unexpected(other)),
    };
    let mut album = hands.album();
    let mut kept = album.retired.take().unwrap_or_default();
    kept.extend(std::mem::take(&mut album.members).into_keys());
    for member in backed_up.into_values() {
        // A purged volume returns without its data, and is deleted as a stray.
        if kept.contains(&member.id) || listed.iter().any(|snapshot| snapshot.id == member.id) {
            let changed = album.changed.iter().filter(|(volume, _)| *volume == member.id).map(|(_, inode)| *inode);
            let changed: Vec<_> = changed.collect();
            let prefix = format!("{FINDING_PREFIX}{}:", member.name);
            // What a late comparison finds is given up block by block, which the check of the tables does not see.
            if outcome.volumes_uncompared.contains(&member.id)
                || reported.iter().any(|found| found.starts_with(&prefix))
            {
                album.excuses.reported_in_restore.insert(member.id);
                album.excuses.lost_in_restore.extend(changed.iter().map(|inode| (member.id, *inode)));
            }
            let content = if changed.is_empty() { member.content.clone() } else { unsettled(&member) };
            changed.into_iter().for_each(|inode| content.doubt(inode));
            album.add(Member { content, ..member });
        }
    }
    Ok(())
}

fn unsettled(member: &Member) -> Content {
    member.content.get().map(Content::with_files_of).unwrap_or_default()
}

impl Sim {
    /// Loses the metadata first, so that no view changes.
    fn switch_off_running_node(&mut self, draw: usize) -> Option<Actor> {
        let node = &self.nodes[draw % self.nodes.len()];
        let actor = node.process.as_ref().map(|_| node.actor)?;
        self.lose_metadata();
        self.switch_off(actor);
        Some(actor)
    }

    fn restore_into_first_servers(&mut self, backup: &Backup) -> Result<Outcome, String> {
        self.lose_metadata();
        // The person may not have seen yet that the last replacement is complete.
        self.hosts.retired.clear();
        for at in (0..self.servers.len()).filter(|at| at % SLOTS > 0) {
            self.hosts.retired.push(self.servers[at].id);
            self.switch_off(self.servers[at].actor);
        }
        self.restore_metadata(backup)
    }

    /// The findings of the table check, which may only be lost files.
    fn lost_files(&self) -> Result<Vec<String>, String> {
        let mut lost = Vec::new();
        for shard in self.shards() {
            let check = check_tables(self.table_of(ShardId::CLUSTER), self.table_of(shard));
            let is_other = |finding: &&String| !finding.starts_with(FINDING_PREFIX);
            if let Some(finding) = check.failed.as_ref().or(check.findings.iter().find(is_other)) {
                return Err(format!("after the restore, the check of {shard} finds: {finding}"));
            }
            lost.extend(check.findings);
        }
        Ok(lost)
    }
}
