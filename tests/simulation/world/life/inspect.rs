//! The operator's commands that only read. `fsck` and a metadata backup must find nothing wrong at any moment.

use super::desk::check_tables;
use crate::replicas::rot_key;
use crate::slots::shard_in;
use crate::snapshots::hands::{Hands, unexpected};
use crate::{Sim, VOLUME};
use bytes::Bytes;
use holdfast_metadata_core::Caller;
use holdfast_store::{Batch, MemoryTable, Table};
use holdfast_types::{InodeId, LogIndex, MapVersion, NodeId, ShardId, VolumeId};
use holdfast_wire::admin::{AdminAnswer, AdminRequest, TableCheck};
use holdfast_wire::authority::AuthorityRequest;
use holdfast_wire::group::KeyRange;
use holdfast_wire::map::MapUpdate;
use holdfast_wire::metadata::{Request, Response};
use holdfast_wire::permission::Roles;
use holdfast_wire::reach::PathReport;

fn require_clean(check: &TableCheck) -> Result<(), String> {
    match check.failed.as_ref().or(check.findings.first()) {
        Some(finding) => Err(format!("the table check finds: {finding}")),
        None => Ok(()),
    }
}

/// Checks one server's tables, and one group's chunks.
pub(super) async fn fsck(hands: &mut Hands) -> Result<(), String> {
    let server = hands.any_slot();
    hands.ask_server(server, AdminRequest::Authorize { command: "fsck".into(), roles: Roles::ADMINISTER }).await;
    if let Some(AdminAnswer::Check(begun)) = hands.ask_server(server, AdminRequest::CheckBegin).await
        && let Some(AdminAnswer::Check(done)) =
            hands.ask_server(server, AdminRequest::CheckPoll { check: begun.check }).await
    {
        require_clean(&done)?;
    }
    let request = AdminRequest::ListFiles { after: (VolumeId(0), InodeId(0)), limit: 1_000 };
    if let Some(AdminAnswer::Refused(reason)) = hands.ask_server(server, request).await {
        return Err(reason);
    }
    let Response::Map(MapUpdate::Full(map)) =
        hands.command(Request::GetMap { have: MapVersion(0), wait: false }).await?
    else {
        return Ok(());
    };
    let (group, view) = *hands.prng.pick(&map.groups().filter(|(_, view)| !view.is_dormant()).collect::<Vec<_>>());
    let (member, at) = (view.primary, view.primary.node.0 as usize - 1);
    hands.ask_node(at, AdminRequest::HeldFamilies).await;
    hands.ask_node(at, AdminRequest::ListVersions { member, group, range: KeyRange::ALL }).await;
    hands.ask_node(at, AdminRequest::ListNumberedChunks { member, group, range: KeyRange::ALL, limit: 1_000 }).await;
    let request = AdminRequest::ListChunks { member, group, range: KeyRange::ALL, limit: 1_000, verify: true };
    let Some(AdminAnswer::Chunks(chunks)) = hands.ask_node(at, request).await else { return Ok(()) };
    let inodes: Vec<_> = chunks.iter().map(|facts| (facts.chunk.volume, facts.chunk.inode)).collect();
    let mut damaged: Vec<_> = chunks.iter().filter(|facts| facts.damaged).map(|facts| (group, facts.chunk)).collect();
    for request in [AdminRequest::ListDamage, AdminRequest::ListGivenUp { after: None }] {
        if let Some(AdminAnswer::Damage(known)) = hands.ask_node(at, request).await {
            damaged.extend(known.into_iter().map(|known| (known.group, known.chunk)));
        }
    }
    if let Some(&(volume, inode)) = inodes.first() {
        hands.ask_server(server, AdminRequest::FindPaths { volume, inodes: vec![inode], after: None }).await;
    }
    for (group, chunk) in damaged {
        let key = rot_key(group, chunk);
        if !hands.with(move |sim| sim.nodes.iter().any(|node| node.rotten.contains(&key))).await {
            return Err(format!("{chunk} on {member} is damaged without a fault"));
        }
    }
    let shard = inodes.first().map_or(ShardId::VOLUMES, |(volume, _)| volume.shard());
    let inodes: Vec<_> = inodes.into_iter().filter(|(volume, _)| volume.shard() == shard).collect();
    for request in [Request::InspectInodes { inodes: inodes.clone() }, Request::InspectVersions { inodes }] {
        hands.ask(shard, request).await.map_err(unexpected)?;
    }
    Ok(())
}

/// Copies one server's tables while they change, and checks the copy. It gives up if the server does not answer.
pub(super) async fn back_up(hands: &mut Hands) -> Result<(), String> {
    let (server, backup, at_least) = (hands.any_slot(), 0, LogIndex(0));
    for request in [AdminRequest::BackupBegin { at_least }, AdminRequest::BackupJoin { backup, at_least }] {
        hands.ask_server(server, request).await;
        hands.sleep(1, 50).await;
    }
    let copies = [MemoryTable::new(), MemoryTable::new()];
    for (shard, copy) in [ShardId::CLUSTER, shard_in(server)].into_iter().zip(&copies) {
        let mut next = Some(Bytes::new());
        while let Some(after) = next {
            let request = AdminRequest::BackupRows { backup, shard, after };
            let Some(AdminAnswer::Rows { rows, last }) = hands.ask_server(server, request).await else { return Ok(()) };
            next = rows.last().filter(|_| !last).map(|(key, _)| key.clone());
            let mut batch = Batch::new();
            for (key, value) in rows {
                batch.put(key, value);
            }
            copy.commit(batch).map_err(unexpected)?;
            hands.sleep(1, 50).await;
        }
    }
    hands.ask_server(server, AdminRequest::BackupEnd { backup }).await;
    require_clean(&check_tables(&copies[0], &copies[1]))
}

/// Sends the remaining questions and reports. None may fail, or harm a server.
pub(super) async fn look_around(hands: &mut Hands) -> Result<(), String> {
    let (server, node) = (hands.any_slot(), hands.prng.below(4) as usize);
    for request in [
        AdminRequest::Events { after: 0 },
        AdminRequest::Usage { name: None },
        AdminRequest::UpgradeStatus,
        AdminRequest::Traffic,
        AdminRequest::Authority(AuthorityRequest::Survey),
        AdminRequest::Launches(Vec::new()),
        AdminRequest::DiskKeys(holdfast_wire::encryption::DiskKeyRequest::List),
    ] {
        hands.ask_server(server, request).await;
    }
    hands.ask_server_as(Caller::Client, server, AdminRequest::ReportMount(Default::default())).await;
    if hands.ask_node(node, AdminRequest::HeldMap).await.is_some() {
        let (from, report) =
            (Caller::Storage(NodeId(node as u64 + 1)), hands.with(move |sim| sim.probe_paths(node)).await);
        hands.ask_server_as(from, server, AdminRequest::ReportPaths(report)).await;
        hands.ask_server_as(from, server, AdminRequest::ReportLaunches(Vec::new())).await;
    }
    for request in [Request::Status, Request::DescribeVolumes { after: String::new(), limit: 5 }] {
        hands.command(request).await?;
    }
    let volume = hands.describe(VOLUME).await?.record.id;
    let locks = Request::ListLocks { volume, after: InodeId(0), limit: 10 };
    for request in [Request::ListResumable, Request::ListHolders { volume, path: Vec::new() }, locks] {
        hands.ask(volume.shard(), request).await.map_err(unexpected)?;
    }
    Ok(())
}

impl Sim {
    /// The nodes that one of them reaches now.
    fn probe_paths(&mut self, from: usize) -> PathReport {
        let (me, mut report) = (self.nodes[from].actor, PathReport::default());
        for node in self.nodes.iter().filter(|node| node.actor != me) {
            let network = self.world.network();
            let is_cut = network.is_blocked(me, node.actor) || network.is_blocked(node.actor, me);
            let is_reached = !is_cut && self.world.is_running(node.actor);
            if is_reached { &mut report.reached } else { &mut report.failed }.push(node.id);
        }
        report
    }
}
