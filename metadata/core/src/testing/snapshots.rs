//! Tests of snapshots, clones and rollbacks of the namespace.

use super::model::{Model, compare, step};
use super::sessions::renew;
use super::{World, envelope, name, restore};
use crate::api::Caller;
use crate::command::{FamilyChange, FamilyCommand, VolumesCommand};
use crate::tables::snapshot::{self, SnapshotRow};
use crate::tables::versions::{FAMILY, MEMBER, VERSIONED};
use crate::tables::{Row, volume};
use holdfast_store::{Batch, KeyRange, Table, View};
use holdfast_types::prng::Prng;
use holdfast_types::{Generation, InodeId, SessionId, ShardId, Timestamp, VolumeId};
use holdfast_wire::async_ops::AsyncOp;
use holdfast_wire::family::Family;
use holdfast_wire::metadata::{ClientRecord, Event, MetadataError, Request, Response};
use holdfast_wire::namespace::{Mutation, NamespaceError, NewNode, Outcome, Query, SetAttributes};
use holdfast_wire::snapshot::{NewSnapshot, Snapshot, SnapshotRequest};
use holdfast_wire::volume::VolumeRecord;
use std::time::Duration;

const ROOT: InodeId = InodeId::ROOT;
const VOLUMES: ShardId = ShardId::VOLUMES;

pub(super) fn admin(world: &mut World, request: Request) -> Result<Response, MetadataError> {
    let shard = request.route().shard.unwrap_or(ShardId::CLUSTER);
    world.call_as(Caller::Admin, envelope(shard, SessionId::NONE, request)).result
}

pub(super) fn ask(world: &mut World, request: SnapshotRequest) -> Result<Response, MetadataError> {
    admin(world, Request::Snapshot(Box::new(request)))
}

fn nonce(world: &mut World) -> u128 {
    world.requests += 1;
    u128::from(world.requests) << 64 | 2
}

pub(super) fn mount(world: &mut World, volume: &str) -> (SessionId, VolumeRecord) {
    let (client, read_only, nonce) = (ClientRecord::default, volume.contains('@'), nonce(world));
    let request = Request::OpenSession { volume: volume.into(), client: client(), read_only, nonce };
    let opened = world.call(ShardId::CLUSTER, SessionId::NONE, request);
    let Ok(Response::SessionOpened { session, volume, .. }) = opened else { panic!("{opened:?}") };
    world.session_shards.insert(session, volume.shard);
    world.call(volume.shard, session, Request::Attach { volume: volume.clone(), client: client(), read_only }).unwrap();
    (session, volume)
}

pub(super) fn unmount(world: &mut World, session: SessionId) {
    world.call(world.shard_of(session), session, Request::Detach).unwrap();
    world.run(25);
}

fn verify(world: &mut World, volume: &str, model: &Model) {
    let (session, _) = mount(world, volume);
    compare(world, session, model);
    unmount(world, session);
}

/// Asks the leader for a snapshot. Returns the request's number.
pub(super) fn begin(world: &mut World, new: &NewSnapshot) -> u64 {
    let shard = new.volume.shard();
    let request = envelope(shard, SessionId::NONE, Request::Snapshot(SnapshotRequest::Create(new.clone()).into()));
    world.ask_until(world.leader(shard).unwrap(), Caller::Admin, request, Duration::from_secs(50))
}

/// Does what a mount does about the leader's requests. Returns the number of its `Paused` request, if it sent one.
pub(super) fn obey(world: &mut World, session: SessionId) -> Option<u64> {
    let (events, _) = renew(world, session, 0).unwrap();
    let mut paused = None;
    for (number, event) in events {
        if event == Event::Flush {
            world.query(session, Query::Flushed { number }).unwrap();
        } else if event == Event::Pause {
            let shard = world.shard_of(session);
            let request = envelope(shard, session, Request::Query(Query::Paused { number }));
            paused = Some(world.ask_as(world.leader(shard).unwrap(), Caller::Client, request));
        }
    }
    paused
}

pub(super) fn new_snapshot(world: &mut World, volume: VolumeId, name: &str) -> NewSnapshot {
    NewSnapshot { volume, name: name.into(), labels: Default::default(), nonce: nonce(world) }
}

pub(super) fn finish(
    world: &mut World,
    new: &NewSnapshot,
    writer: Option<SessionId>,
) -> Result<Snapshot, MetadataError> {
    let request = begin(world, new);
    world.until("the snapshot has a result", |world| {
        writer.and_then(|session| obey(world, session));
        world.answer(request).is_some()
    });
    match world.take(request).unwrap().result? {
        Response::Snapshots(mut one) => Ok(one.remove(0)),
        other => panic!("{other:?}"),
    }
}

pub(super) fn take(world: &mut World, volume: VolumeId, name: &str, writer: Option<SessionId>) -> Snapshot {
    let new = new_snapshot(world, volume, name);
    finish(world, &new, writer).unwrap()
}

pub(super) fn listed(world: &mut World) -> Vec<String> {
    let request = SnapshotRequest::List { volume: None, name: None, after: VolumeId(0) };
    let Ok(Response::Snapshots(all)) = ask(world, request) else { panic!() };
    all.iter().map(Snapshot::full_name).collect()
}

pub(super) fn clone(world: &mut World, snapshot: VolumeId, name: &str) {
    let (name, nonce, (limits, open, labels)) = (name.into(), nonce(world), Default::default());
    let request = SnapshotRequest::Clone { snapshot, name, limits, open, labels, nonce };
    let first = ask(world, request.clone()).unwrap();
    assert_eq!(ask(world, request).unwrap(), first, "a retry finds the same volume");
}

fn roll_back(world: &mut World, to: &Snapshot) -> Result<Response, MetadataError> {
    let cluster = &world.core(world.leader(ShardId::CLUSTER).unwrap()).cluster.machine;
    let labels_version = cluster.volumes[&to.source].labels_version;
    let request = SnapshotRequest::Rollback { snapshot: to.id, labels_version, nonce: nonce(world) };
    ask(world, request)
}

fn purge(world: &mut World, name: &str) {
    admin(world, Request::DeleteVolume { name: name.into(), seen: None }).unwrap();
    for volume in super::deleted::listed(world) {
        admin(world, Request::PurgeVolume { volume: volume.record.id }).unwrap();
    }
}

fn rows(world: &World, tables: &[u8]) -> usize {
    let table = world.table(world.leader(VOLUMES).unwrap(), VOLUMES);
    tables.iter().map(|prefix| table.range(KeyRange::prefix(vec![*prefix])).count()).sum()
}

/// The volumes and snapshots that should exist, with their contents.
struct Album {
    volumes: Vec<(String, Model)>,
    snapshots: Vec<(Snapshot, Model)>,
}

impl Album {
    /// Changes a volume, and may take a snapshot in between.
    fn write(&mut self, world: &mut World, prng: &mut Prng, round: u32) {
        let at = prng.below(self.volumes.len() as u64) as usize;
        let (name, model) = &mut self.volumes[at];
        let (session, record) = mount(world, name);
        for part in 0..2 {
            for _ in 0..prng.below(25) {
                step(world, session, model, prng);
            }
            if prng.chance(1, 2) {
                self.snapshots
                    .push((take(world, record.id, &format!("s{round}-{part}"), Some(session)), model.clone()));
            }
        }
        compare(world, session, model);
        unmount(world, session);
    }

    fn change(&mut self, world: &mut World, prng: &mut Prng, round: u32) {
        let at = prng.below(self.snapshots.len().max(1) as u64) as usize;
        match (prng.below(9), self.snapshots.get(at)) {
            (0, Some((snapshot, model))) => {
                clone(world, snapshot.id, &format!("c{round}"));
                self.volumes.push((format!("c{round}"), model.clone()));
            }
            (1, Some((snapshot, model))) => {
                if let Some(volume) = self.volumes.iter_mut().find(|volume| volume.0 == snapshot.volume) {
                    roll_back(world, snapshot).unwrap();
                    volume.1 = model.clone();
                }
            }
            (2 | 3, Some(_)) => self.delete_snapshot(world, at),
            (4, _) if self.volumes.len() > 1 => {
                purge(world, &self.volumes.remove(prng.below(self.volumes.len() as u64) as usize).0);
            }
            _ => self.write(world, prng, round),
        }
    }

    fn delete_snapshot(&mut self, world: &mut World, at: usize) {
        ask(world, SnapshotRequest::Delete { snapshot: self.snapshots.remove(at).0.id }).unwrap();
    }

    fn verify(&self, world: &mut World) {
        self.volumes.iter().for_each(|(name, model)| verify(world, name, model));
        self.snapshots.iter().for_each(|(snapshot, model)| verify(world, &snapshot.full_name(), model));
        world.check();
    }
}

#[test]
fn every_member_keeps_its_contents_and_the_last_one_frees_all_rows() {
    for seed in 0..6 {
        let (mut world, mut prng) = (World::formed(1, 3), Prng::new(seed));
        let mut album = Album { volumes: vec![("main".into(), Model::new())], snapshots: Vec::new() };
        for round in 0..48 {
            album.change(&mut world, &mut prng, round);
            if round % 16 == 15 {
                album.verify(&mut world);
            }
        }
        while !album.snapshots.is_empty() {
            album.delete_snapshot(&mut world, 0);
        }
        world.run(40);
        album.verify(&mut world);
        album.volumes.iter().for_each(|(name, _)| purge(&mut world, name));
        world.until("no row is left", |world| rows(world, VERSIONED) + rows(world, &[FAMILY, MEMBER]) == 0);
        world.check();
    }
}

#[test]
fn a_snapshot_and_a_clone_copy_no_rows_and_deleting_them_frees_old_versions() {
    let mut world = World::formed(1, 3);
    let (session, volume) = mount(&mut world, "main");
    for number in 0..20 {
        world.create(session, ROOT, &format!("f{number}"), NewNode::File);
    }
    let before = rows(&world, VERSIONED);
    let snapshot = take(&mut world, volume.id, "s", Some(session));
    assert_eq!(snapshot.inodes, 21);
    clone(&mut world, snapshot.id, "copy");
    world.run(5);
    assert_eq!(rows(&world, VERSIONED), before);
    for number in 0..20 {
        world
            .mutate(session, Mutation::Unlink { parent: ROOT, name: name(&format!("f{number}")), open: None })
            .unwrap();
    }
    purge(&mut world, "copy");
    ask(&mut world, SnapshotRequest::Delete { snapshot: snapshot.id }).unwrap();
    world.until("only the root is left", |world| rows(world, VERSIONED) == 1);
    world.check();
}

#[test]
fn a_mount_that_does_not_flush_fails_the_snapshot_and_is_not_fenced() {
    let mut world = World::formed(3, 3);
    let (session, volume) = mount(&mut world, "main");
    let new = new_snapshot(&mut world, volume.id, "s");
    let request = begin(&mut world, &new);
    world.until("it fails", |world| renew(world, session, 0).is_ok() && world.answer(request).is_some());
    let Err(MetadataError::SnapshotFailed { reason }) = world.take(request).unwrap().result else { panic!() };
    assert!(reason.contains(&format!("session {}", session.0)), "{reason}");
    world.create(session, ROOT, "alive", NewNode::File);
    assert_eq!(listed(&mut world), [""; 0]);
    take(&mut world, volume.id, "s", Some(session));
    let again = new_snapshot(&mut world, volume.id, "s");
    let refused = finish(&mut world, &again, Some(session));
    assert_eq!(refused, Err(MetadataError::SnapshotExists { name: "main@s".into() }));
    world.check();
}

#[test]
fn a_leader_change_at_any_step_leaves_exactly_one_snapshot() {
    for messages in (0..60).step_by(4) {
        let mut world = World::formed(3, 3);
        let (session, volume) = mount(&mut world, "main");
        world.create(session, ROOT, "before", NewNode::File);
        let new = new_snapshot(&mut world, volume.id, "s");
        begin(&mut world, &new);
        while obey(&mut world, session).is_none() {
            world.tick();
        }
        let left = std::cell::Cell::new(messages);
        world.deliver_while(|_| left.replace(left.get() - 1) > 0);
        let leader = world.leader(VOLUMES).unwrap();
        world.crash(leader, 1);
        world.until("another leads", |world| world.leader(VOLUMES).and(world.leader(ShardId::CLUSTER)).is_some());
        world.start(leader);
        world.run(5);
        finish(&mut world, &new, Some(session)).unwrap();
        world.create(session, ROOT, "after", NewNode::File);
        assert_eq!(listed(&mut world), ["main@s"], "after {messages} messages");
        let (reader, _) = mount(&mut world, "main@s");
        assert_eq!(world.attributes(reader, ROOT).size, 1);
        let family = world.core(leader).cluster.machine.families.get(volume.id).unwrap();
        assert_eq!(family.snapshots().len(), 1);
        world.check();
    }
}

#[test]
fn the_table_checks_ignore_a_snapshot_that_was_sealed_and_never_committed() {
    let mut world = World::formed(1, 3);
    let (session, volume) = mount(&mut world, "main");
    world.create(session, ROOT, "f", NewNode::File);
    let mut family = Family::of(volume.id);
    family.version = world.map().version;
    family.seal(volume.id, VolumeId(2)).unwrap();
    let follow = FamilyCommand::Follow(FamilyChange { family, records: Vec::new() });
    world.command(1, VolumesCommand::Family(Box::new(follow)));
    assert_eq!(rows(&world, &[MEMBER]), 2);
    world.check();
}

#[test]
fn fsck_reports_a_snapshot_without_contents_only_if_it_is_listed() {
    let mut world = World::formed(1, 3);
    let (session, main) = mount(&mut world, "main");
    unmount(&mut world, session);
    let taken = take(&mut world, main.id, "s", None);
    let cluster = world.table(1, ShardId::CLUSTER);
    let volumes = world.table(1, VOLUMES);
    let found = || crate::fsck::check_snapshots(&cluster, &volumes).unwrap();
    assert_eq!(found(), [""; 0]);

    let mut batch = Batch::new();
    batch.remove(volume::key(taken.id));
    volumes.commit(batch).unwrap();
    assert_eq!(found(), [r#"snapshot "main@s" is listed, but has no contents"#]);

    let key = snapshot::key(taken.id);
    let pending = SnapshotRow { snapshot: taken, nonce: 0, pending: Some((1, world.map().version)) };
    let mut batch = Batch::new();
    batch.put(key, pending.encode());
    cluster.commit(batch).unwrap();
    assert_eq!(found(), [""; 0], "shard 0 is about to drop it");
}

#[test]
fn the_table_checks_ignore_a_volume_that_has_left_its_family_and_is_not_dropped_yet() {
    let mut world = World::formed(1, 3);
    let (session, volume) = mount(&mut world, "main");
    unmount(&mut world, session);
    take(&mut world, volume.id, "kept", None);
    let mut family = world.core(1).volumes.machine.families()[&volume.id].family.clone();
    family.remove(volume.id);
    family.version = family.version.next();
    let change = FamilyChange { family, records: Vec::new() };
    world.command(1, VolumesCommand::Family(Box::new(FamilyCommand::Follow(change))));
    assert_eq!(rows(&world, &[MEMBER]), 1);
    assert_eq!(crate::fsck::found_in(&world.table(1, ShardId::VOLUMES)), [""; 0]);
}

#[test]
fn a_leader_whose_replica_of_shard_0_lags_does_not_revive_a_swept_family() {
    let mut world = World::formed(1, 3);
    let (session, volume) = mount(&mut world, "main");
    unmount(&mut world, session);
    take(&mut world, volume.id, "last", None);
    purge(&mut world, "main");
    world.run(50);
    // The command of an earlier leader, whose replica of shard 0 had the snapshot's deletion.
    let known = &world.core(1).volumes.machine.families()[&volume.id].family;
    let change = FamilyChange { family: known.emptied(known.version.next()), records: Vec::new() };
    world.command(1, VolumesCommand::Family(Box::new(FamilyCommand::Follow(change))));
    world.run(200);
    let found = crate::fsck::check_snapshots(&world.table(1, ShardId::CLUSTER), &world.table(1, VOLUMES));
    assert_eq!(found.unwrap(), [""; 0]);
    assert!(world.core(1).volumes.machine.families().is_empty());
}

#[test]
fn a_snapshot_is_read_only_and_what_is_mounted_is_not_deleted_or_rolled_back() {
    let mut world = World::formed(1, 3);
    let (session, volume) = mount(&mut world, "main");
    let snapshot = take(&mut world, volume.id, "s", Some(session));
    assert!(matches!(roll_back(&mut world, &snapshot), Err(MetadataError::Busy { .. })));
    let (reader, _) = mount(&mut world, "main@s");
    let refused = world.mutate(reader, super::create(ROOT, "f", NewNode::File, false));
    assert_eq!(refused, Err(NamespaceError::ReadOnly.into()));
    let refused = ask(&mut world, SnapshotRequest::Delete { snapshot: snapshot.id });
    assert!(matches!(refused, Err(MetadataError::Busy { .. })));
    let (client, nonce) = (ClientRecord::default(), nonce(&mut world));
    let writable = Request::OpenSession { volume: "main@s".into(), client, read_only: false, nonce };
    assert!(world.call(ShardId::CLUSTER, SessionId::NONE, writable).is_err());
    world.check();
}

#[test]
fn a_mount_that_was_absent_during_a_rollback_learns_why_it_stays_out() {
    use crate::command::VolumesCommand;
    use holdfast_wire::end_reason::{EndReason, Wanted};
    use holdfast_wire::resume::{Claim, Resume};
    let mut world = World::formed(1, 3);
    let (previous, volume) = mount(&mut world, "main");
    let snapshot = take(&mut world, volume.id, "s", Some(previous));
    world.command(1, VolumesCommand::End { sessions: vec![(previous, EndReason::Displaced(Wanted::Snapshot))] });
    world.until("it is released", |world| world.core(1).volumes.machine.sessions().get(&previous).is_none());
    roll_back(&mut world, &snapshot).unwrap();
    let client = ClientRecord::default();
    let (session, volume) = world.open(client.clone());
    let resume = Resume { volume, client, read_only: false, claim: Claim { previous, ..Claim::default() } };
    let refusal = world.call(VOLUMES, session, Request::Resume(Box::new(resume))).unwrap_err().to_string();
    assert!(refusal.contains("the volume was rolled back to a snapshot"), "{refusal}");
}

#[test]
fn a_snapshot_leaves_out_an_open_file_without_a_name() {
    let mut world = World::formed(1, 3);
    let (session, _) = super::sessions::two_sessions(&mut world);
    let created = world.mutate(session, super::create(ROOT, "f", NewNode::File, true));
    let Ok(Outcome::Created { attributes, .. }) = created else { panic!() };
    let removed = world.mutate(session, Mutation::Unlink { parent: ROOT, name: name("f"), open: None });
    assert!(matches!(removed, Ok(Outcome::Removed { orphan: true, .. })));
    unmount(&mut world, SessionId(session.0 + 1));
    let snapshot = take(&mut world, VolumeId(1), "s", Some(session));
    assert_eq!(snapshot.inodes, 1);
    assert_eq!(world.attributes(session, attributes.inode).links, 0);
    let (reader, _) = mount(&mut world, "main@s");
    assert!(world.query(reader, Query::GetAttributes { inode: attributes.inode }).is_err());
    world.check();
}

/// The clone has the file at an older generation, so its next truncation issues the generation that is purged.
#[test]
fn the_purge_of_an_orphan_does_not_reach_a_clone_that_has_the_file() {
    let mut world = World::formed(1, 3);
    let (session, _) = world.attach();
    let taken = world.mutate(session, Mutation::TakeNumbers { count: 8 });
    let Ok(Outcome::Numbers { first: inode, .. }) = taken else { panic!("{taken:?}") };
    take(&mut world, VolumeId(1), "before", Some(session));
    let (stamp, mutation) =
        (Timestamp { seconds: 2_000_000_000, nanos: 0 }, super::create(ROOT, "f", NewNode::File, false));
    world.mutate(session, Mutation::AsyncOps { first: 1, changes: vec![AsyncOp { stamp, inode, mutation }] }).unwrap();
    let reserve = |generation| Mutation::Reserve { inode, generation: Generation(generation), bound: 9, least: 9 };
    world.mutate(session, reserve(1)).unwrap();
    super::limits::publish(&mut world, session, inode, 9, true);
    let origin = take(&mut world, VolumeId(1), "origin", Some(session));
    clone(&mut world, origin.id, "clone");
    ask(&mut world, SnapshotRequest::Delete { snapshot: origin.id }).unwrap();
    world.run(100);

    world.chunks_stuck = true;
    let set = SetAttributes { size: Some(0), ..SetAttributes::default() };
    world.mutate(session, Mutation::SetAttributes { inode, set }).unwrap();
    world.mutate(session, reserve(2)).unwrap();
    world.mutate(session, Mutation::Unlink { parent: ROOT, name: name("f"), open: Some(inode) }).unwrap();
    world.mutate(session, Mutation::Close { inode, keep_reading: false }).unwrap();
    let table = world.table(world.leader(VOLUMES).unwrap(), VOLUMES);
    let queued = table.range(KeyRange::prefix(crate::tables::purge::purge(VolumeId(1), inode, Generation(2))));
    assert_eq!(queued.count(), 1, "only in the volume's own layer");
}

#[test]
fn a_metadata_restore_keeps_snapshots_and_clones() {
    let (mut world, mut prng) = (World::formed(1, 3), Prng::new(11));
    let mut album = Album { volumes: vec![("main".into(), Model::new())], snapshots: Vec::new() };
    let mut round = 0;
    while album.volumes.len() < 2 || album.snapshots.len() < 3 {
        album.change(&mut world, &mut prng, round);
        round += 1;
    }
    world.run(20);
    let mut world = restore::restored(&restore::backup(&world, 1), &restore::plan(), &world);
    world.run(60);
    album.verify(&mut world);
    (round..round + 20).for_each(|round| album.change(&mut world, &mut prng, round));
    album.verify(&mut world);
}

/// The leader of shard 1 has only its own replica of shard 0, which may lack the undeletion.
#[test]
fn shard_0_decides_whether_the_volume_of_a_snapshot_is_deleted() {
    let (mut world, volume) = (World::formed(3, 3), VolumeId(1));
    super::deleted::fill_and_delete(&mut world, 4096);
    let new = new_snapshot(&mut world, volume, "refused");
    assert!(matches!(finish(&mut world, &new, None), Err(MetadataError::NoVolume { .. })));

    let undelete = envelope(ShardId::CLUSTER, SessionId::NONE, Request::UndeleteVolume { volume, name: "main".into() });
    world.ask_as(world.leader(ShardId::CLUSTER).unwrap(), Caller::Admin, undelete);
    let replica = &world.core(world.leader(VOLUMES).unwrap()).cluster.machine;
    assert!(replica.volume_named("main").is_none());
    take(&mut world, volume, "taken", None);
    assert_eq!(listed(&mut world), ["main@taken"]);
}
