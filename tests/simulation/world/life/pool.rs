//! The operator's commands on servers, disks, sessions and credentials, and the disasters that need a person.

use super::hosts::EXTRA;
use super::pools::HDD;
use super::{await_pool, draw_repertoire, inspect, is_hostile};
use crate::node::DISK;
use crate::slots::{shard_in, slot_of};
use crate::snapshots::hands::{Hands, unexpected};
use crate::{AUDITOR, Phase, Sim};
use holdfast_journal::memory::Loss;
use holdfast_metadata_core::Caller;
use holdfast_types::{InstanceGeneration, NodeId, ServerId, ShardId};
use holdfast_wire::admin::{AdminRequest, StoragePlace};
use holdfast_wire::credential::{AuditReport, CredentialId, NewCredential, Publication, Scope};
use holdfast_wire::evidence::Risk;
use holdfast_wire::health::DiskReports;
use holdfast_wire::level::Level;
use holdfast_wire::metadata::{MetadataError, Request, Response};

#[derive(Clone, Copy, Debug)]
enum Command {
    AddNode,
    Drain,
    Undrain,
    RemoveNode,
    /// A planned restart of a storage node.
    RestartNode,
    ReplaceDisk,
    RemoveServer,
    /// A host dies for good, often in a power cut.
    LoseHost,
    /// Other data fills a disk. Only in lives without clients, whose checks allow no `ENOSPC`.
    FillDisk,
    /// A block rots on all of its replicas.
    LoseBlock,
    Scrub,
    /// `storage recover`, which risks no acknowledged write here, because no disk is restored from a copy.
    Recover,
    Finalize,
    Fence,
    MoveInstance,
    Credentials,
    Fsck,
    BackUp,
    Look,
}

impl Command {
    const ALL: &[Self] = {
        use Command::*;
        &[
            AddNode,
            Drain,
            Undrain,
            RemoveNode,
            RestartNode,
            ReplaceDisk,
            RemoveServer,
            LoseHost,
            FillDisk,
            LoseBlock,
            Scrub,
            Recover,
            Finalize,
            Fence,
            MoveInstance,
            Credentials,
            Fsck,
            BackUp,
            Look,
        ]
    };
}

/// Gives commands for as long as the faults go on.
pub(crate) async fn manage(mut hands: Hands) -> Result<(), String> {
    let mut commands = draw_repertoire(&mut hands.prng, Command::ALL);
    commands.push(Command::Look);
    await_pool(&mut hands).await;
    while is_hostile(&hands).await {
        let command = *hands.prng.pick(&commands);
        give(&mut hands, command).await.map_err(|reason| format!("{command:?}: {reason}"))?;
        hands.sleep(10, 2_000).await;
    }
    Ok(())
}

async fn give(hands: &mut Hands, command: Command) -> Result<(), String> {
    let is_in_hdd = hands.album().has_pools && hands.prng.chance(1, 3);
    let at = if is_in_hdd {
        *hands.prng.pick(&HDD.collect::<Vec<_>>())
    } else {
        hands.prng.below(EXTRA as u64 + 1) as usize
    };
    let node = NodeId(at as u64 + 1);
    match command {
        Command::AddNode => {
            let is_new = |sim: &Sim| sim.hosts.lost_node != Some(EXTRA) && sim.hosts.blank != Some(EXTRA);
            hands.with(move |sim| is_new(sim).then(|| sim.switch_on(sim.nodes[EXTRA].actor))).await;
        }
        Command::Drain => _ = may_refuse(hands, Request::PlaceStorage { node, place: StoragePlace::Draining }).await?,
        Command::Undrain => _ = may_refuse(hands, Request::PlaceStorage { node, place: StoragePlace::In }).await?,
        Command::RemoveNode => {
            hands.with(move |sim| sim.upgrade.removes(sim.nodes[at].actor)).await;
            may_refuse(hands, Request::PlaceStorage { node, place: StoragePlace::Leaving { successor: None } }).await?;
        }
        Command::RestartNode => {
            may_refuse(hands, Request::LeaveViews { node }).await?;
            hands.with(move |sim| sim.restart_process(at)).await;
        }
        Command::ReplaceDisk => replace_disk(hands, at).await,
        Command::RemoveServer => remove_server(hands).await?,
        Command::LoseHost => {
            let slots = hands.album().slots;
            let (server, cuts_power) = (hands.prng.below(slots + 1), hands.prng.chance(2, 3));
            hands.with(move |sim| sim.lose_host((server < slots).then_some(server as usize), at, cuts_power)).await;
        }
        Command::FillDisk if hands.with(|sim| sim.setup.calls == 0).await => {
            hands.album().excuses.was_pool_full = true;
            hands.with(move |sim| sim.fill_disk(at)).await;
        }
        Command::FillDisk => {}
        Command::LoseBlock => hands.with(Sim::lose_block).await,
        Command::Scrub => scrub(hands, at).await,
        Command::Recover => _ = may_refuse(hands, Request::RecoverGroups { risk: Risk::Unconfirmed }).await?,
        // Before that, the rolling upgrade makes its own attempts, and checks what the release can read.
        Command::Finalize if hands.with(|sim| sim.upgrade.may_finalize()).await => {
            may_refuse(hands, Request::RaiseLevel { to: Level::NEWEST }).await?;
        }
        Command::Finalize => {}
        Command::Fence => fence(hands).await?,
        Command::MoveInstance => {
            if let Some(request) = hands.with(Sim::next_generation).await {
                let shard = hands.album().main_shard;
                hands.ask(shard, request).await.map_err(unexpected)?;
            }
        }
        Command::Credentials => use_credential(hands).await?,
        Command::Fsck => inspect::fsck(hands).await?,
        Command::BackUp => inspect::back_up(hands).await?,
        Command::Look => inspect::look_around(hands).await?,
    }
    Ok(())
}

/// Sends a request that the cluster may refuse, with a reason. Returns whether it was accepted.
pub(super) async fn may_refuse(hands: &mut Hands, request: Request) -> Result<bool, String> {
    match hands.ask(ShardId::CLUSTER, request).await {
        Ok(_) => Ok(true),
        Err(MetadataError::Invalid { .. }) => Ok(false),
        Err(error) => Err(unexpected(error)),
    }
}

/// Gives a node an empty disk. The node reports that until a person lets it start.
async fn replace_disk(hands: &mut Hands, at: usize) {
    hands.with(move |sim| (sim.hosts.blank.is_none() && sim.is_dispensable(at)).then(|| sim.swap_disk(at))).await;
}

/// Sends the report of a node that cannot start, because its disk is empty.
pub(super) async fn report_empty_disk(hands: &Hands) {
    let Some(at) = hands.with(|sim| sim.hosts.blank).await else { return };
    let slots = hands.album().slots as usize;
    for server in 0..slots {
        let request = AdminRequest::ReportDisks(DiskReports { empty: vec![DISK], damage: Vec::new() });
        hands.ask_server_as(Caller::Storage(NodeId(at as u64 + 1)), server, request).await;
    }
}

/// Removes a running metadata server. The status then asks for a third.
async fn remove_server(hands: &mut Hands) -> Result<(), String> {
    let at = hands.any_slot();
    let Some(server) = hands.with(move |sim| sim.retire(at)).await else { return Ok(()) };
    // A refusal may follow an attempt that is still in flight, so there is no way back.
    while !may_refuse(hands, Request::RemoveServer { server }).await? {
        hands.sleep(200, 1_000).await;
    }
    Ok(())
}

pub(super) async fn scrub(hands: &mut Hands, at: usize) {
    if hands.ask_node(at, AdminRequest::ScrubNow).await.is_some() {
        let (from, server) = (Caller::Storage(NodeId(at as u64 + 1)), hands.prng.below(3) as usize);
        let report = AuditReport::ScrubStarted { caller: Caller::Admin };
        hands.ask_server_as(from, server, AdminRequest::ReportAudit(report)).await;
        hands.ask_node(at, AdminRequest::ScrubStatus).await;
    }
}

async fn fence(hands: &mut Hands) -> Result<(), String> {
    let client = hands.prng.below(AUDITOR as u64) as usize;
    let chosen = move |sim: &mut Sim| sim.session_of(client).inspect(|session| _ = sim.record.forced.insert(*session));
    let Some(session) = hands.with(chosen).await else { return Ok(()) };
    hands.command(Request::FenceSession { session }).await?;
    let shard = hands.album().main_shard;
    hands.ask(shard, Request::EndSession { session }).await.map(drop).map_err(unexpected)
}

/// Takes a node plugin's credential through its life.
async fn use_credential(hands: &mut Hands) -> Result<(), String> {
    let (name, nonce) = (hands.draw_name(), hands.prng.next_u64().into());
    let scope = Scope::Node { node: name.clone() };
    hands
        .command(Request::CreateCredential(NewCredential { name: name.clone(), scope, lifetime_seconds: None, nonce }))
        .await?;
    match hands.command(Request::ListCredentials { after: CredentialId(0) }).await? {
        Response::Credentials(all) if all.iter().any(|credential| credential.name == name) => {}
        other => return Err(unexpected(other)),
    }
    let volume = hands.describe(crate::VOLUME).await?.record.id;
    let granted = Publication { read_only: false, instance: name.clone(), generation: InstanceGeneration(1) };
    for publication in [Some(granted), None] {
        hands.command(Request::PublishVolume { volume, node: name.clone(), publication, if_label: None }).await?;
    }
    hands.command(Request::RevokeCredential { name: name.clone() }).await?;
    let shard = hands.album().main_shard;
    hands.ask(shard, Request::AwaitRevocation { name }).await.map(drop).map_err(unexpected)
}

impl Sim {
    /// Marks a metadata server for replacement, unless another is being replaced or its shard is incomplete. An
    /// incomplete shard cannot replace a server, so it loses one only in a false start (`shards.rs`).
    fn retire(&mut self, at: usize) -> Option<ServerId> {
        let is_only_loss = self.hosts.retired.is_empty() && self.hosts.false_start.is_none();
        let server = (is_only_loss && !self.hosts.growing.contains(&shard_in(at))).then_some(self.servers[at].id);
        self.hosts.retired.extend(server);
        self.upgrade.removes(self.servers[at].actor);
        server
    }

    fn lose_block(&mut self) {
        let Some(map) = self.leaders_map().filter(|_| self.phase == Phase::Hostile) else { return };
        let (group, view) = *self.prng.pick(&map.groups().filter(|(_, view)| !view.is_dormant()).collect::<Vec<_>>());
        self.rot_all_replicas(group, view);
    }

    pub(super) fn restart_process(&mut self, node: usize) {
        let actor = self.nodes[node].actor;
        if self.phase == Phase::Hostile && self.world.is_up(actor) {
            self.crash_actor(actor, Loss::Process);
            self.restart_actor(actor);
        }
    }

    /// A host with a storage node, and perhaps a metadata server, never returns. It spares what cannot be replaced.
    fn lose_host(&mut self, server: Option<usize>, node: usize, cuts_power: bool) {
        if self.phase != Phase::Hostile {
            return;
        }
        if self.hosts.lost_node.is_none() && self.is_dispensable(node) {
            self.hosts.lost_node = Some(node);
            self.upgrade.removes(self.nodes[node].actor);
            self.switch_off(self.nodes[node].actor);
        }
        if let Some(lost) = server.and_then(|at| self.retire(at)) {
            self.switch_off(self.servers[slot_of(lost)].actor);
        }
        if cuts_power {
            self.cut_power();
        }
        self.stats.faults += 1;
    }
}
