//! Tests of the replicated log on three servers.

use super::{World, create, envelope, outcome};
use crate::api::{Caller, Input, Limits};
use holdfast_types::{InodeId, ShardId};
use holdfast_wire::metadata::{MetadataError, Request};
use holdfast_wire::namespace::{NewNode, Outcome, Query};
use holdfast_wire::peer::PeerMessage;

const ROOT: InodeId = InodeId::ROOT;

fn small_logs() -> Limits {
    Limits {
        persist_tables_after: 8,
        log_kept: 4,
        snapshot_part_bytes: 512,
        snapshot_parts_in_flight: 2,
        ..Limits::default()
    }
}

#[test]
fn a_minority_of_servers_may_stop_at_any_time() {
    let mut world = World::formed(3, 3);
    let (s, _) = world.attach();
    for round in 0..6u64 {
        let leader = world.leader(ShardId::VOLUMES).unwrap();
        let dir = world.create(s, ROOT, &format!("d{round}"), NewNode::Directory);
        world.crash(leader, round);
        let file = world.create(s, dir.inode, "f", NewNode::File);
        assert_ne!(world.leader(ShardId::VOLUMES), Some(leader));
        assert_eq!(world.attributes(s, file.inode).links, 1);
        world.start(leader);
        world.run(40);
        world.check();
    }
    assert_eq!(world.attributes(s, ROOT).links, 8);
}

#[test]
fn leaving_leader_hands_over_without_an_election_timeout() {
    let mut world = World::formed(3, 3);
    let (s, _) = world.attach();
    for round in 0..6 {
        let shards = [ShardId::CLUSTER, ShardId::VOLUMES];
        let leader = world.leader(shards[round % 2]).unwrap();
        let mutation = world.mutation(s, create(ROOT, &format!("d{round}"), NewNode::Directory, false));
        let asked = world.leader(ShardId::VOLUMES).unwrap();
        let under_way = world.ask_as(asked, Caller::Client, mutation);
        world.step(leader, Input::Leave);
        world.deliver();
        // Other servers lead before the shortest election timeout, without any clock advancing.
        world.run(2);
        let leaders = shards.map(|shard| world.leader(shard));
        assert!(leaders.iter().all(|now| now.is_some_and(|now| now != leader)), "{leaders:?}");
        let told = world.answer(under_way).expect("told what came of it").result.clone();
        assert!(!matches!(told, Err(MetadataError::Namespace(_))), "{told:?}");
        world.crash(leader, round as u64);
        world.start(leader);
        world.run(40);
        world.check();
    }
}

#[test]
fn leaving_leader_first_lets_a_storage_node_leave_its_views() {
    let mut world = World::formed(3, 3);
    let leader = world.leader(ShardId::CLUSTER).unwrap();
    let node = holdfast_types::NodeId(2);
    world.step(leader, Input::Leave);
    world.run(1);
    let request = holdfast_wire::metadata::Request::LeaveViews { node };
    let request = super::envelope(ShardId::CLUSTER, holdfast_types::SessionId::NONE, request);
    let leaving = world.ask_as(leader, Caller::Storage(node), request);
    // The command is still uncommitted when the wait for a notice ends.
    world.tick_servers();
    world.tick_servers();
    world.deliver();
    assert!(world.answer(leaving).expect("answered").result.is_ok());
    assert_eq!(world.leader(ShardId::CLUSTER), Some(leader));
    world.run(1);
    assert!(world.leader(ShardId::CLUSTER).is_some_and(|next| next != leader));
    assert!(world.map().views.iter().all(|view| view.members().all(|member| member.node != node)));
}

#[test]
fn a_leader_whose_port_is_closed_is_replaced_before_the_election_timeout() {
    for reversed in [false, true] {
        let mut world = World::formed(3, 3);
        let (s, _) = world.attach();
        let leader = world.leader(ShardId::VOLUMES).unwrap();
        world.crash(leader, 1);
        let mut followers: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
        if reversed {
            followers.reverse();
        }
        let exited = Input::ServerExited { server: holdfast_types::ServerId(leader) };
        world.step(followers[0], exited.clone());
        let mutation = world.mutation(s, create(ROOT, "d", NewNode::Directory, false));
        let asked = world.ask_as(followers[0], Caller::Client, mutation);
        world.run(1);
        assert_eq!(world.answer(asked), None, "the request waits for the election");
        world.step(followers[1], exited);
        world.run(3);
        assert!(world.leader(ShardId::VOLUMES).is_some_and(|next| next != leader));
        world.until("it is answered", |world| world.answer(asked).is_some());
        assert_ne!(world.answer(asked).unwrap().result, Err(MetadataError::NotLeader { hint: None }));
    }
}

#[test]
fn a_false_alarm_of_one_follower_deposes_no_leader() {
    let mut world = World::formed(3, 3);
    let leader = world.leader(ShardId::VOLUMES).unwrap();
    let terms = |world: &World| world.core(leader).shards().map(|shard| shard.term);
    let before = terms(&world);
    let follower = (1..=3).find(|id| *id != leader).unwrap();
    for _ in 0..40 {
        world.step(follower, Input::ServerExited { server: holdfast_types::ServerId(leader) });
        world.run(1);
    }
    assert_eq!((world.leader(ShardId::VOLUMES), terms(&world)), (Some(leader), before));
}

#[test]
fn leaving_leader_redirects_to_its_successor() {
    let mut world = World::formed(3, 3);
    let (s, _) = world.attach();
    let leader = world.leader(ShardId::VOLUMES).unwrap();
    world.step(leader, Input::Leave);
    // Until it has stepped down, Raft drops proposals and callers are told to retry.
    world.deliver_while(|world| world.core(leader).leads(ShardId::VOLUMES));
    assert_eq!(world.core(leader).other_leader(ShardId::VOLUMES), None, "no leader is elected yet");
    let mutation = world.mutation(s, create(ROOT, "d", NewNode::Directory, false));
    let asked = world.ask_as(leader, Caller::Client, mutation);
    world.run(2);
    let hint = world.leader(ShardId::VOLUMES).filter(|next| *next != leader).map(holdfast_types::ServerId);
    assert!(hint.is_some());
    assert_eq!(world.answer(asked).expect("told").result, Err(MetadataError::NotLeader { hint }));
}

#[test]
fn all_servers_may_crash_at_once() {
    let mut world = World::formed(3, 3);
    let (s, _) = world.attach();
    let made = world.create(s, ROOT, "d", NewNode::Directory);
    for seed in 0..5 {
        (1..=3).for_each(|id| world.crash(id, seed * 10 + id));
        (1..=3).for_each(|id| world.start(id));
        assert_eq!(world.attributes(s, made.inode).links, 2);
        world.check();
    }
}

#[test]
fn partitioned_leader_neither_reads_nor_commits() {
    let mut world = World::formed(3, 3);
    let (s, _) = world.attach();
    let old = world.leader(ShardId::VOLUMES).unwrap();
    world.isolated.insert(old);
    let read = envelope(ShardId::VOLUMES, s, Request::Query(Query::GetAttributes { inode: ROOT }));
    let reading = world.ask_as(old, Caller::Client, read);
    let lost = world.mutation(s, create(ROOT, "lost", NewNode::File, false));
    let writing = world.ask_as(old, Caller::Client, lost);
    world.until("the others elect", |world| world.leader(ShardId::VOLUMES).is_some());
    world.create(s, ROOT, "kept", NewNode::File);
    world.run(40);
    assert!(!world.core(old).leads(ShardId::VOLUMES), "without a quorum it steps down");
    assert!(matches!(world.answer(reading).unwrap().result, Err(MetadataError::NotLeader { .. })));
    assert!(matches!(world.answer(writing).unwrap().result, Err(MetadataError::Unavailable { .. })));
    world.isolated.clear();
    world.run(40);
    let counters = world.core(old).counters();
    assert!(counters.leaderships_lost_in_flight > 0 && counters.suffixes_cut > 0, "{counters:?}");
    let listed = world.query(s, Query::ReadDirectory { inode: ROOT, after: 0, limit: 9, plus: false }).unwrap();
    assert!(matches!(listed, Outcome::Directory { entries, .. } if entries.len() == 1));
    world.check();
}

#[test]
fn a_server_far_behind_gets_a_snapshot() {
    let mut world = World::new(3, 3, |config| config.limits = small_logs());
    let (s, _) = world.attach();
    let leader = world.leader(ShardId::VOLUMES).unwrap();
    let behind = (1..=3).find(|id| *id != leader && world.leader(ShardId::CLUSTER) != Some(*id)).unwrap();
    for round in 0..3 {
        world.isolated.insert(behind);
        // The leader keeps entries for the receiver of its last snapshot until that has been silent for this long.
        world.run(100);
        for n in 0..40 {
            world.create(s, ROOT, &format!("r{round}n{n}"), NewNode::File);
        }
        let before = world.core(behind).counters().snapshots_installed;
        if round == 1 {
            // It stops in the middle of the transfer, and restarts from its old state.
            world.isolated.clear();
            world.run(1);
            world.crash(behind, 3);
            world.start(behind);
        }
        world.isolated.clear();
        let last = world.core(leader).shards()[1].applied;
        world.until("it catches up", |world| world.core(behind).shards()[1].applied >= last);
        let counters = world.core(behind).counters();
        assert!(round == 1 || counters.snapshots_installed > before, "{counters:?}");
        world.crash(behind, round);
        world.start(behind);
        world.run(20);
        world.check();
    }
    assert!(world.core(leader).counters().logs_cut > 0);
}

#[test]
fn entries_during_a_transfer_need_no_second_snapshot() {
    let mut world = World::new(3, 3, |config| config.limits = small_logs());
    let (s, _) = world.attach();
    let leader = world.leader(ShardId::VOLUMES).unwrap();
    let behind = (1..=3).find(|id| *id != leader && world.leader(ShardId::CLUSTER) != Some(*id)).unwrap();
    let mut names = 0..;
    let mut work_without_it = |world: &mut World| {
        world.isolated.insert(behind);
        names.by_ref().take(40).for_each(|n| _ = world.create(s, ROOT, &format!("n{n}"), NewNode::File));
        world.isolated.clear();
    };
    work_without_it(&mut world);
    let is_part = |message: &PeerMessage| matches!(message, PeerMessage::Snapshot(part) if part.part == 3);
    let is_under_way = |world: &mut World| world.messages.iter().any(|(_, _, message)| is_part(message));
    for _ in 0..20 {
        world.tick_servers();
        world.deliver_while(|world| !is_under_way(world));
        if is_under_way(&mut world) {
            break;
        }
    }
    assert!(is_under_way(&mut world));
    work_without_it(&mut world);
    let last = world.core(leader).shards()[1].applied;
    world.until("it catches up", |world| world.core(behind).shards()[1].applied >= last);
    assert_eq!(world.core(behind).counters().snapshots_installed, 1);
    world.run(40);
    world.check();
}

#[test]
fn crash_during_snapshot_install_is_recovered() {
    let mut world = World::new(3, 3, |config| config.limits = small_logs());
    let (s, _) = world.attach();
    let leader = world.leader(ShardId::VOLUMES).unwrap();
    let behind = (1..=3).find(|id| *id != leader && world.leader(ShardId::CLUSTER) != Some(*id)).unwrap();
    world.isolated.insert(behind);
    for n in 0..40 {
        world.create(s, ROOT, &format!("n{n}"), NewNode::File);
    }
    let disks = world.servers[&behind].disks.clone();
    world.isolated.clear();
    world.until("it has it", |world| world.core(behind).counters().snapshots_installed > 0);
    world.run(5);
    // Combine the current table with the earlier log.
    let server = world.servers.get_mut(&behind).unwrap();
    server.core = None;
    (server.disks[1].entries, server.disks[1].base) = (disks[1].entries.clone(), disks[1].base);
    server.disks[1].hard_state = disks[1].hard_state;
    world.start(behind);
    world.create(s, ROOT, "more", NewNode::File);
    world.run(40);
    world.check();
}

#[test]
fn a_follower_survives_the_loss_of_its_leader_while_it_logs_a_snapshot() {
    let mut world = World::new(3, 3, |config| config.limits = small_logs());
    let (s, _) = world.attach();
    let leader = world.leader(ShardId::VOLUMES).unwrap();
    let behind = (1..=3).find(|id| *id != leader && world.leader(ShardId::CLUSTER) != Some(*id)).unwrap();
    world.isolated.insert(behind);
    for n in 0..40 {
        world.create(s, ROOT, &format!("n{n}"), NewNode::File);
    }
    world.isolated.clear();
    let is_last = |message: &PeerMessage| matches!(message, PeerMessage::Snapshot(part) if part.last && part.shard == ShardId::VOLUMES);
    let is_last_next = |world: &mut World| world.messages.front().is_some_and(|(_, _, message)| is_last(message));
    while !is_last_next(&mut world) {
        world.tick_servers();
        world.deliver_while(|world| !is_last_next(world));
    }
    // From now on, no write to a log completes.
    world.chaos = Some(holdfast_types::prng::Prng::new(1));
    let installed = world.core(behind).counters().snapshots_installed;
    world.deliver_while(|world| world.core(behind).counters().snapshots_installed == installed);
    assert!(world.core(behind).counters().snapshots_installed > installed);
    world.step(behind, Input::ServerExited { server: holdfast_types::ServerId(leader) });
    (0..30).for_each(|_| world.tick_servers());
    assert_eq!(world.halted(behind), None);
}

#[test]
fn the_same_seed_gives_the_same_run() {
    let trace = || {
        let mut world = World::formed(3, 3);
        let (s, _) = world.attach();
        let leader = world.leader(ShardId::VOLUMES).unwrap();
        world.create(s, ROOT, "a", NewNode::File);
        world.crash(leader, 1);
        world.create(s, ROOT, "b", NewNode::File);
        world.start(leader);
        world.run(30);
        (world.ticks, world.requests, (1..=3).map(|id| world.core(id).counters()).collect::<Vec<_>>())
    };
    assert_eq!(trace(), trace());
}

#[test]
fn a_follower_acknowledges_at_once_and_applies_at_its_tick_or_when_it_leads() {
    for is_elected in [false, true] {
        let mut world = World::formed(3, 3);
        let (s, _) = world.attach();
        world.run(10);
        let leader = world.leader(ShardId::VOLUMES).unwrap();
        let applied = |world: &World| [1, 2, 3].map(|id| world.core(id).shards()[1].applied.0);
        let before = applied(&world)[0];
        for number in 0..5 {
            let mutation = world.mutation(s, create(ROOT, &format!("d{number}"), NewNode::Directory, false));
            let request = world.ask_as(leader, Caller::Client, mutation);
            world.deliver();
            assert!(world.take(request).is_some_and(|answer| answer.result.is_ok()));
        }
        assert_eq!(applied(&world).iter().filter(|index| **index == before).count(), 2);
        if is_elected {
            world.step(leader, Input::Leave);
            world.deliver();
            let successor = world.leader(ShardId::VOLUMES).filter(|id| *id != leader).expect("another leads");
            assert!(applied(&world)[successor as usize - 1] > before + 5);
        } else {
            world.run(1);
            assert!(applied(&world).iter().all(|index| *index >= before + 4), "{:?}", applied(&world));
        }
        world.check();
    }
}

#[test]
fn concurrent_reads_share_one_round() {
    let mut world = World::formed(3, 3);
    let (s, _) = world.attach();
    let leader = world.leader(ShardId::VOLUMES).unwrap();
    let before = world.core(leader).counters();
    let read = || envelope(ShardId::VOLUMES, s, Request::Query(Query::GetAttributes { inode: ROOT }));
    let asked: Vec<u64> = (0..100).map(|_| world.ask_as(leader, Caller::Client, read())).collect();
    world.deliver();
    for request in asked {
        assert!(outcome(world.take(request).unwrap()).is_ok());
    }
    let after = world.core(leader).counters();
    assert_eq!(after.reads - before.reads, 100);
    assert!(after.read_rounds - before.read_rounds <= 3, "{}", after.read_rounds - before.read_rounds);
}

#[test]
fn inconsistent_state_halts_the_server_and_names_the_entry() {
    let mut world = World::formed(1, 3);
    let (s, _) = world.attach();
    let d = world.create(s, ROOT, "d", NewNode::Directory);
    // Corrupt the table: keep the entry and delete its inode.
    let mut batch = holdfast_store::Batch::new();
    batch.remove(crate::tables::inode::key(holdfast_types::VolumeId(1), d.inode));
    holdfast_store::Table::commit(&world.table(1, ShardId::VOLUMES), batch).unwrap();
    let wrong = crate::invariants::check(ShardId::VOLUMES, &world.table(1, ShardId::VOLUMES)).unwrap();
    assert!(!wrong.is_empty(), "the checker sees it");
    let again = world.mutation(s, create(ROOT, "d", NewNode::File, false));
    let mut again = again;
    if let Request::Mutate(holdfast_wire::namespace::Mutation::Create { exclusive, .. }) = &mut again.request {
        *exclusive = false;
    }
    let request = world.ask_as(1, Caller::Client, again);
    world.run(5);
    assert!(matches!(world.answer(request).unwrap().result, Err(MetadataError::Unavailable { .. })));
    assert!(world.halted(1).unwrap().contains("missing"), "{:?}", world.halted(1));
    assert!(world.core(1).halted().unwrap().contains("shard1 at @"));
    assert!(world.core(1).leads(ShardId::CLUSTER), "the other shard goes on");
}

#[test]
fn halted_leader_is_replaced_and_never_redirects_to_itself() {
    let mut world = World::formed(3, 3);
    let (s, _) = world.attach();
    let d = world.create(s, ROOT, "d", NewNode::Directory);
    let leader = world.leader(ShardId::VOLUMES).unwrap();
    let mut batch = holdfast_store::Batch::new();
    batch.remove(crate::tables::inode::key(holdfast_types::VolumeId(1), d.inode));
    holdfast_store::Table::commit(&world.table(leader, ShardId::VOLUMES), batch).unwrap();
    let lookup = || Request::Query(Query::Lookup { parent: ROOT, name: super::name("d") });
    let mut hit = world.mutation(s, create(ROOT, "d", NewNode::File, false));
    if let Request::Mutate(holdfast_wire::namespace::Mutation::Create { exclusive, .. }) = &mut hit.request {
        *exclusive = false;
    }
    world.ask_as(leader, Caller::Client, hit);
    world.run(5);
    assert!(world.halted(leader).is_some());
    assert!(!world.core(leader).leads(ShardId::VOLUMES));
    let asked = world.ask_as(leader, Caller::Client, envelope(ShardId::VOLUMES, s, lookup()));
    assert_eq!(world.take(asked).unwrap().result, Err(MetadataError::NotLeader { hint: None }));
    world.until("another leads", |world| world.leader(ShardId::VOLUMES).is_some_and(|other| other != leader));
    assert!(matches!(
        world.query(s, Query::Lookup { parent: ROOT, name: super::name("d") }),
        Ok(Outcome::Entry { .. })
    ));
}

#[test]
fn server_halted_on_one_shard_hands_over_the_other() {
    let mut world = World::formed(3, 3);
    let (s, _) = world.attach();
    let volumes = world.leader(ShardId::VOLUMES).unwrap();
    // Shard 0 halts on the server that leads shard 1, whether it is a follower or the leader of shard 0.
    let core = world.servers.get_mut(&volumes).unwrap().core.as_mut().unwrap();
    core.cluster.halt(holdfast_types::LogIndex(1), &crate::error::Fail::Broken("its disk is full".into()));
    world.until("another leads the volumes", |world| {
        world.leader(ShardId::VOLUMES).is_some_and(|other| other != volumes)
            && world.leader(ShardId::CLUSTER).is_some_and(|other| other != volumes)
    });
    assert!(world.core(volumes).halted().is_some());
    world.create(s, ROOT, "after", NewNode::File);
    // Ending a session needs both shards: shard 0 fences it, then shard 1 cleans it up.
    world.call(ShardId::VOLUMES, s, Request::Detach).unwrap();
    assert!(world.attach().1, "alone again");
}

#[test]
fn a_leader_that_hands_over_to_a_dead_follower_keeps_stepping() {
    let mut world = World::formed(3, 3);
    let leader = world.leader(ShardId::CLUSTER).unwrap();
    (1..=3).filter(|id| *id != leader).for_each(|id| world.crash(id, 1));
    world.step(leader, Input::Leave);
    // A restarted node gives the leader a command of its own, which raft refuses during the transfer.
    world.storage.values_mut().for_each(|node| node.incarnation += 1);
    world.until("it steps down", |world| !world.core(leader).leads(ShardId::CLUSTER));
}
