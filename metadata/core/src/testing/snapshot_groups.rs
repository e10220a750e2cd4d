//! Tests of group snapshots.

use super::sessions::{renew, two_sessions};
use super::shards::TWO;
use super::silent_mounts::silence_all_but;
use super::snapshots::{admin, ask, begin, clone, listed, mount, new_snapshot, obey, take};
use super::{World, create, envelope};
use crate::api::Caller;
use crate::cluster::{Cluster, snapshots};
use crate::machine::Machine;
use crate::tables::Row;
use crate::tables::snapshot::{TreeRow, tree};
use holdfast_store::{Batch, Table};
use holdfast_types::{InodeId, SessionId, ShardId, VolumeId};
use holdfast_wire::family::MEMBERS_MAX;
use holdfast_wire::metadata::{Envelope, Event, MetadataError, Request, Response};
use holdfast_wire::namespace::{NewNode, Query};
use holdfast_wire::snapshot::{
    FENCE_SILENT_LABEL, GROUP_LABEL, GROUP_VOLUMES_MAX, NewGroup, Snapshot, SnapshotRequest,
};
use std::time::Duration;

const MAIN: VolumeId = VolumeId(1);

fn new_group(world: &mut World, volumes: &[VolumeId], name: &str) -> NewGroup {
    NewGroup { volumes: volumes.to_vec(), ..new_snapshot(world, MAIN, name).into() }
}

fn begin_group(world: &mut World, new: &NewGroup) -> u64 {
    let request = Request::Snapshot(SnapshotRequest::CreateGroup(new.clone()).into());
    let leader = world.leader(new.shard()).unwrap();
    world.ask_until(leader, Caller::Admin, envelope(new.shard(), SessionId::NONE, request), Duration::from_secs(50))
}

fn result(world: &mut World, request: u64, writers: &[SessionId]) -> Result<Vec<Snapshot>, MetadataError> {
    world.until("the group has a result", |world| {
        writers.iter().for_each(|session| _ = obey(world, *session));
        world.answer(request).is_some()
    });
    match world.take(request).unwrap().result? {
        Response::Snapshots(members) => Ok(members),
        other => panic!("{other:?}"),
    }
}

fn finish(world: &mut World, new: &NewGroup, writers: &[SessionId]) -> Result<Vec<Snapshot>, MetadataError> {
    let request = begin_group(world, new);
    result(world, request, writers)
}

/// A cluster with the volumes `main` and `b`, and a mount of each.
fn two_volumes(servers: u64) -> (World, [VolumeId; 2], [SessionId; 2]) {
    let mut world = World::formed(servers, 3);
    let other = world.new_volume("b").id;
    let writers = ["main", "b"].map(|name| mount(&mut world, name).0);
    (world, [MAIN, other], writers)
}

/// The snapshots in shard 0, the pending ones too.
fn sealed(world: &World) -> usize {
    world.core(world.leader(ShardId::CLUSTER).unwrap()).cluster.machine.families.snapshots().len()
}

#[test]
fn a_leader_change_at_any_step_leaves_all_members_or_none_and_a_retry_finds_them() {
    for messages in (0..60).step_by(4) {
        let (mut world, volumes, writers) = two_volumes(3);
        let new = new_group(&mut world, &volumes, "s");
        begin_group(&mut world, &new);
        while obey(&mut world, writers[0]).is_none() {
            // The second writer's flush completes the stage, so the first is the first to hear of the pause.
            obey(&mut world, writers[1]);
            world.tick();
        }
        obey(&mut world, writers[1]);
        let left = std::cell::Cell::new(messages);
        world.deliver_while(|_| left.replace(left.get() - 1) > 0);
        let leader = world.leader(ShardId::VOLUMES).unwrap();
        world.crash(leader, 1);
        world.until("another leads", |world| {
            world.leader(ShardId::VOLUMES).and(world.leader(ShardId::CLUSTER)).is_some()
        });
        world.start(leader);
        world.run(5);
        assert_ne!(listed(&mut world).len(), 1, "after {messages} messages");
        let members = finish(&mut world, &new, &writers).unwrap();
        assert_eq!(finish(&mut world, &new, &[]).unwrap(), members, "a retry pauses no writer");
        assert_eq!((listed(&mut world), sealed(&world)), (vec!["main@s".into(), "b@s".into()], 2));
        assert_eq!((members[0].group(), members[0].created), (members[1].group(), members[1].created));
        assert_eq!(members[0].group().unwrap().size, 2);
        world.check();
    }
}

#[test]
fn no_writer_goes_on_before_all_have_paused() {
    let (mut world, volumes, [first, second]) = two_volumes(1);
    let new = new_group(&mut world, &volumes, "s");
    let request = begin_group(&mut world, &new);
    for _ in 0..5 {
        assert_eq!(obey(&mut world, first), None, "the other volume has not flushed");
        world.tick();
    }
    obey(&mut world, second);
    let paused = obey(&mut world, first).expect("both have flushed");
    world.run(10);
    assert!(world.answer(paused).is_none() && sealed(&world) == 0);
    result(&mut world, request, &[second]).unwrap();
    assert!(world.answer(paused).is_some());
}

#[test]
fn a_mount_that_has_flushed_keeps_listening_for_the_pause() {
    let (mut world, volumes, [first, second]) = two_volumes(1);
    let new = new_group(&mut world, &volumes, "s");
    begin_group(&mut world, &new);
    world.tick();
    let (events, _) = renew(&mut world, first, 0).unwrap();
    let [(number, Event::Flush)] = events[..] else { panic!("{events:?}") };
    let listen = Request::Renew { seen: 0, wait: true, recalled: 0, unused: Vec::new() };
    let leader = world.leader(ShardId::VOLUMES).unwrap();
    let listen = Envelope { term: world.term(), ..envelope(ShardId::VOLUMES, first, listen) };
    let renewal = world.ask_as(leader, Caller::Client, listen);
    world.query(first, Query::Flushed { number }).unwrap();
    assert!(world.answer(renewal).is_none());
    obey(&mut world, second);
    let answer = world.take(renewal).unwrap().result.unwrap();
    assert!(
        matches!(&answer, Response::Renewed { events, .. } if matches!(events[..], [(_, Event::Pause)])),
        "{answer:?}"
    );
}

#[test]
fn members_may_be_of_one_family_or_never_mounted() {
    let mut world = World::formed(1, 3);
    let (main, _) = mount(&mut world, "main");
    let origin = take(&mut world, MAIN, "origin", Some(main));
    clone(&mut world, origin.id, "clone");
    let (copy, cloned) = mount(&mut world, "clone");
    let unused = world.new_volume("unused").id;
    for (session, name) in [(main, "f"), (copy, "g"), (copy, "h")] {
        world.create(session, InodeId::ROOT, name, NewNode::File);
    }
    let new = new_group(&mut world, &[cloned.id, unused, MAIN], "s");
    let members = finish(&mut world, &new, &[main, copy]).unwrap();
    assert_eq!(members.iter().map(|member| member.inodes).collect::<Vec<_>>(), [3, 1, 2]);
    for (session, snapshot, has) in [(main, "main@s", "f"), (copy, "clone@s", "g")] {
        world.create(session, InodeId::ROOT, "later", NewNode::File);
        let (reader, _) = mount(&mut world, snapshot);
        assert!(world.holds(reader, has) && !world.holds(reader, "later"), "{snapshot}");
    }
    world.check();
}

#[test]
fn overlapping_groups_take_turns_and_single_snapshots_do_not_overtake_them() {
    let (mut world, [a, b], writers) = two_volumes(1);
    let [first, later] = [(a, "first"), (b, "later")].map(|(volume, name)| new_snapshot(&mut world, volume, name));
    let groups = [([a, b], "ab"), ([b, a], "ba"), ([b, a], "ab")];
    let groups = groups.map(|(volumes, name)| new_group(&mut world, &volumes, name));
    begin(&mut world, &first);
    let [ab, ba, same_name] = groups.map(|new| begin_group(&mut world, &new));
    let later = begin(&mut world, &later);
    for request in [ab, ba, later] {
        result(&mut world, request, &writers).unwrap();
    }
    result(&mut world, same_name, &writers).unwrap_err();
    assert_eq!(listed(&mut world), ["main@first", "main@ab", "b@ab", "b@ba", "main@ba", "b@later"]);
    world.check();
}

#[test]
fn a_refusal_of_the_last_member_seals_none_and_is_known_beforehand() {
    let (mut world, [a, b], writers) = two_volumes(1);
    take(&mut world, b, "taken", Some(writers[1]));
    let deleted = world.new_volume("deleted").id;
    admin(&mut world, Request::DeleteVolume { name: "deleted".into(), seen: None }).unwrap();
    for (last, name, text) in [(b, "taken", "\"b@taken\" exists"), (deleted, "s", "no volume")] {
        let new = new_group(&mut world, &[a, last], name);
        let checked = ask(&mut world, SnapshotRequest::CheckGroup(new.clone())).unwrap_err();
        assert!(checked.to_string().contains(text), "{checked}");
        assert_eq!(finish(&mut world, &new, &writers), Err(checked));
        assert_eq!(sealed(&world), 1);
    }
    assert!(world.core(1).cluster.machine.families.get(a).is_none(), "the first member has a new layer");
    world.check();
}

#[test]
fn members_of_one_family_count_against_its_limit_together() {
    let mut world = World::formed(1, 3);
    let origin = take(&mut world, MAIN, "origin", None);
    clone(&mut world, origin.id, "clone");
    let cloned = world.core(1).cluster.machine.volume_named("clone").unwrap().id;
    let [both, one] = [&[MAIN, cloned][..], &[cloned]].map(|volumes| new_group(&mut world, volumes, "s"));
    let mut family = world.core(1).cluster.machine.families.get(MAIN).unwrap().clone();
    for id in (1000..).take(MEMBERS_MAX - 1 - family.members().count()) {
        family.seal(MAIN, VolumeId(id)).unwrap();
    }
    let (table, mut batch) = (world.table(1, ShardId::CLUSTER), Batch::new());
    batch.put(tree(MAIN), TreeRow { family, nonces: Vec::new() }.encode());
    table.commit(batch).unwrap();
    let machine = Cluster::load(&table).unwrap();
    let check = |new| snapshots::check_group(&machine, Default::default(), new);
    assert_eq!(check(&one), Ok(()));
    let refused = check(&both).unwrap_err().to_string();
    assert!(refused.contains("volume \"clone\"") && refused.contains("delete some"), "{refused}");
}

#[test]
fn a_seal_that_is_never_committed_drops_all_members_at_once() {
    let (mut world, [a, b], _) = two_volumes(1);
    let new = new_group(&mut world, &[a, b], "s");
    let writers = |volume| snapshots::writers(&world.core(1).cluster.machine, volume).collect();
    let seals = new.members().map(|new| holdfast_wire::snapshot::Seal { writers: writers(new.volume), new, pause: 1 });
    let request = Request::Snapshot(SnapshotRequest::SealGroup(seals.collect()).into());
    let seal = envelope(ShardId::CLUSTER, SessionId::NONE, request);
    world.call_as(Caller::Server(holdfast_types::ServerId(1)), seal).result.unwrap();
    world.until("both are dropped", |world| {
        assert_ne!(sealed(world), 1);
        sealed(world) == 0
    });
    assert_eq!(listed(&mut world), [""; 0]);
    world.check();
}

#[test]
fn a_malformed_group_is_refused_before_any_writer_hears_of_it() {
    let (mut world, [a, b], writers) = two_volumes(1);
    let many: Vec<VolumeId> = (1..=GROUP_VOLUMES_MAX as u64 + 1).map(VolumeId).collect();
    let (repeated, apart) = ([a, b, a], [a, TWO.volume(b)]);
    for (volumes, text) in
        [(&[][..], "1 to 32"), (&many, "not 33"), (&repeated, "repeated"), (&apart, "one metadata shard")]
    {
        let new = new_group(&mut world, volumes, "s");
        let refused = finish(&mut world, &new, &[]).unwrap_err().to_string();
        assert!(refused.contains(text), "{refused}");
        assert_eq!(renew(&mut world, writers[0], 0).unwrap().0, []);
    }
    let mut forged = new_snapshot(&mut world, a, "s");
    forged.labels.insert(GROUP_LABEL.into(), "group-1/2".into());
    assert!(matches!(ask(&mut world, SnapshotRequest::Create(forged)), Err(MetadataError::Invalid { .. })));
}

#[test]
fn a_silent_writer_fails_the_whole_group_or_is_noted_on_every_member() {
    let mut world = World::formed(1, 3);
    let (writer, live) = two_sessions(&mut world);
    let other = world.new_volume("b").id;
    world.mutate(writer, create(InodeId::ROOT, "f", NewNode::File, true)).unwrap();
    silence_all_but(&mut world, live);
    let mut new = new_group(&mut world, &[other, MAIN], "refused");
    assert!(finish(&mut world, &new, &[live]).unwrap_err().to_string().contains("--fence-silent"));
    assert_eq!(sealed(&world), 0);
    new = new_group(&mut world, &[other, MAIN], "fencing");
    new.labels.insert(FENCE_SILENT_LABEL.into(), String::new());
    for member in finish(&mut world, &new, &[live]).unwrap() {
        assert!(member.lacks_writes_of().unwrap().contains(&format!("session {}", writer.0)), "{member:?}");
    }
    world.check();
}

#[test]
fn a_silent_idle_mount_is_skipped_only_once_the_nodes_have_every_layer() {
    let mut world = World::formed(1, 3);
    let (idle, live) = two_sessions(&mut world);
    let other = world.new_volume("b").id;
    silence_all_but(&mut world, live);
    world.storage.get_mut(&1).unwrap().deaf = true;
    let new = new_group(&mut world, &[other, MAIN], "s");
    let request = begin_group(&mut world, &new);
    world.until("the live mount pauses", |world| obey(world, live).is_some());
    world.run(20);
    assert!(world.answer(request).is_none(), "a node could still put the idle mount's writes into the group");
    world.storage.get_mut(&1).unwrap().deaf = false;
    assert_eq!(result(&mut world, request, &[live]).unwrap()[1].lacks_writes_of(), None);
    renew(&mut world, idle, 0).unwrap();
}

/// Asserts that a group of a new volume and this one is refused, beforehand and at its seal, and leaves nothing.
pub(super) fn assert_refused_with(world: &mut World, volume: VolumeId, text: &str) {
    let (other, before) = (world.new_volume("beside").id, sealed(world));
    let new = new_group(world, &[other, volume], "group");
    for error in [ask(world, SnapshotRequest::CheckGroup(new.clone())).err(), finish(world, &new, &[]).err()] {
        assert!(error.as_ref().is_some_and(|error| error.to_string().contains(text)), "{error:?}");
    }
    assert_eq!(sealed(world), before);
}
