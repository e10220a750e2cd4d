//! A server whose directory is rolled back catches up or waits; it never decides an election with what it has
//! forgotten.

mod all_servers;
mod power_cut;
mod shards;

use super::{Server, World, name};
use crate::History;
use crate::api::{Caller, Config, Input, Limits, Recovered, StartError};
use crate::core::MetadataCore;
use crate::testing::disk::ShardDisk;
use holdfast_store::{Batch, KeyRange, MemoryTable, Table, View};
use holdfast_types::{InjectedBug, InjectedBugs, InodeId, LogIndex, ServerId, SessionId, ShardId};
use holdfast_wire::admin::ServerPlace;
use holdfast_wire::history::{HistoryReport, Trust};
use holdfast_wire::namespace::{NewNode, Outcome, Query};
use holdfast_wire::peer::PeerMessage;
use raft::eraftpb::{Message, MessageType};
use std::time::Duration;

const ROOT: InodeId = InodeId::ROOT;
const VOLUMES: ShardId = ShardId::VOLUMES;

/// A snapshot of a server's disk.
#[derive(Clone)]
struct Snapshot {
    disks: [ShardDisk; 2],
    history: History,
}

fn duplicate(disk: &ShardDisk) -> ShardDisk {
    let (table, mut rows) = (MemoryTable::new(), Batch::new());
    disk.table.range(KeyRange::all()).map(Result::unwrap).for_each(|(key, value)| rows.put(key, value));
    table.commit(rows).unwrap();
    table.persist().unwrap();
    ShardDisk { table, ..disk.clone() }
}

impl World {
    fn server(&mut self, id: u64) -> &mut Server {
        self.servers.get_mut(&id).unwrap()
    }

    fn snapshot(&self, id: u64) -> Snapshot {
        let server = &self.servers[&id];
        Snapshot { disks: server.disks.each_ref().map(duplicate), history: server.history.clone() }
    }

    fn roll_back(&mut self, id: u64, snapshot: Snapshot) {
        self.crash(id, 0);
        (self.server(id).disks, self.server(id).history) = (snapshot.disks, snapshot.history);
    }

    fn stop_cleanly(&mut self, id: u64) {
        self.server(id).history = self.core(id).history_at_stop().expect("it has caught up");
        self.crash(id, 0);
    }

    /// The volume shard's leader, then the other servers.
    fn roles(&mut self) -> [u64; 3] {
        self.run(20);
        let leader = self.leader(VOLUMES).unwrap();
        [leader, leader % 3 + 1, (leader + 1) % 3 + 1]
    }

    fn has(&mut self, session: SessionId, text: &str) -> bool {
        let found = self.query(session, Query::Lookup { parent: ROOT, name: name(text) });
        matches!(found, Ok(Outcome::Entry { .. }))
    }

    /// Lets many election timeouts pass, and returns what a server waits for. No server may lead by then.
    fn waits(&mut self, id: u64) -> String {
        self.run(100);
        assert_eq!([ShardId::CLUSTER, VOLUMES].map(|shard| self.leader(shard)), [None, None]);
        self.core(id).waiting().expect("it waits")
    }

    fn until_caught_up(&mut self, id: u64) {
        self.until("it catches up", |world| {
            let applied = |id: u64| world.core(id).shards()[1].applied;
            world.core(id).waiting().is_none()
                && world.leader(VOLUMES).is_some_and(|leader| applied(id) == applied(leader))
        });
    }
}

/// An entry is committed on A and B only. Everything crashes, B is rolled back, and B and C start first.
fn without_the_only_holder(change: impl FnOnce(&mut Config), stopped: bool) -> (World, SessionId, [u64; 3]) {
    let mut world = World::new(3, 3, change);
    let (s, _) = world.attach();
    let [a, b, c] = world.roles();
    world.crash(c, 1);
    if stopped {
        world.stop_cleanly(b);
    }
    let snapshot = world.snapshot(b);
    if stopped {
        world.start(b);
    }
    world.create(s, ROOT, "acknowledged", NewNode::File);
    // A remembers after the crash that the entry is committed.
    world.server(a).disks[1].table.persist().unwrap();
    world.crash(a, 2);
    world.roll_back(b, snapshot);
    [b, c].into_iter().for_each(|id| world.start(id));
    (world, s, [a, b, c])
}

#[test]
fn a_rolled_back_server_and_a_lagging_one_wait_for_the_third() {
    for stopped in [false, true] {
        let (mut world, s, [a, b, c]) = without_the_only_holder(|_| {}, stopped);
        for id in [b, c] {
            assert!(world.waits(id).contains(&format!("admin metadata proceed --without {a}")));
        }
        world.start(a);
        assert!(world.has(s, "acknowledged"));
        world.until_caught_up(b);
        world.check();
    }
    let (mut world, s, _) =
        without_the_only_holder(|config| config.bugs = InjectedBugs::of([InjectedBug::HistoryNotCompared]), false);
    assert!(!world.has(s, "acknowledged"), "without the comparison the entry is lost");
}

#[test]
fn a_server_that_has_compared_its_history_elects_no_older_log() {
    let (mut world, s, [a, b, c]) = without_the_only_holder(|_| {}, false);
    world.start(a);
    world.run(2);
    world.crash(a, 3);
    world.run(100);
    assert_eq!(world.leader(VOLUMES), None);
    for id in [b, c] {
        assert!(world.core(id).waiting().is_some_and(|text| text.contains("is catching up")));
    }
    world.start(a);
    assert!(world.has(s, "acknowledged"));
    world.check();
}

#[test]
fn skipped_server_halts_if_it_returns_with_lost_entries() {
    let (mut world, s, [a, b, c]) = without_the_only_holder(|_| {}, false);
    world.waits(b);
    [b, c].into_iter().for_each(|id| world.step(id, Input::Proceed { without: vec![ServerId(a)] }));
    world.create(s, ROOT, "afterwards", NewNode::File);
    world.start(a);
    world.until("it halts", |world| world.halted(a).is_some());
    assert!(world.halted(a).unwrap().contains(&format!("backup --unconfirmed {a}")), "{:?}", world.halted(a));
    world.run(40);
    assert!(world.has(s, "afterwards"));
}

#[test]
fn rolled_back_follower_catches_up_under_an_idle_leader() {
    let small = Limits { persist_tables_after: 8, log_kept: 4, snapshot_part_bytes: 512, ..Limits::default() };
    // Without the comparison the leader does not learn of the restart, as if the notification were lost.
    for (limits, unannounced) in [(Limits::default(), false), (small, false), (Limits::default(), true)] {
        let mut world = World::new(3, 3, |config| {
            (config.limits, config.bugs) =
                (limits, InjectedBugs::of(unannounced.then_some(InjectedBug::HistoryNotCompared)));
        });
        let (s, _) = world.attach();
        let [a, b, c] = world.roles();
        let snapshot = world.snapshot(b);
        for n in 0..30 {
            world.create(s, ROOT, &format!("f{n}"), NewNode::File);
        }
        world.run(10);
        world.roll_back(b, snapshot);
        world.start(b);
        world.until_caught_up(b);
        assert_eq!(world.leader(VOLUMES), Some(a), "without an election");
        world.crash(c, 1);
        world.create(s, ROOT, "with it", NewNode::File);
        world.check();
    }
}

#[test]
fn heartbeat_does_not_commit_entries_revived_by_a_rollback() {
    let mut world = World::formed(3, 3);
    let (s, _) = world.attach();
    let [a, ..] = world.roles();
    world.isolated.insert(a);
    for n in 0..20 {
        let never = world.mutation(s, super::create(ROOT, &format!("never{n}"), NewNode::File, false));
        world.ask_as(a, Caller::Client, never);
    }
    let snapshot = world.snapshot(a);
    world.create(s, ROOT, "kept", NewNode::File);
    world.isolated.clear();
    world.until_caught_up(a);
    let leader = world.leader(VOLUMES).unwrap();
    let status = world.core(leader).shards()[1].clone();
    world.roll_back(a, snapshot);
    world.start(a);
    world.run(1);
    // It was sent before the leader learned of the restart.
    let mut heartbeat = Message { term: status.term.0, commit: status.applied.0, ..Message::default() };
    heartbeat.set_msg_type(MessageType::MsgHeartbeat);
    deliver(&mut world, (leader, a), heartbeat);
    world.until_caught_up(a);
    world.check();
}

fn deliver(world: &mut World, (from, to): (u64, u64), message: Message) {
    let bytes = protobuf::Message::write_to_bytes(&Message { from, to, ..message }).unwrap().into();
    let message = PeerMessage::Raft { shard: VOLUMES, from_incarnation: 0, to_incarnation: 0, bytes };
    world.step(to, Input::Peer { from: ServerId(from), message });
}

#[test]
fn a_forgotten_vote_is_not_cast_again() {
    let mut world = World::formed(3, 3);
    let [a, b, c] = world.roles();
    let snapshots = [b, c].map(|id| (id, world.snapshot(id)));
    world.crash(a, 1);
    world.until("another leads", |world| world.leader(VOLUMES).is_some());
    let (voter, snapshot) = snapshots.into_iter().find(|(id, _)| world.leader(VOLUMES) != Some(*id)).unwrap();
    let term = world.core(voter).shards()[1].term;
    world.roll_back(voter, snapshot);
    [a, voter].into_iter().for_each(|id| world.start(id));
    let is_history = |(_, _, message): &(u64, u64, PeerMessage)| matches!(message, PeerMessage::History(_));
    world.step(voter, Input::Tick { wall: world.core(voter).clock.stamp() });
    world.deliver_while(|world| {
        world.messages.retain(is_history);
        true
    });
    assert!(world.core(voter).waiting().is_none_or(|text| text.contains("is catching up")), "it is admitted");
    let mut request = Message { term: term.0, log_term: term.0, index: 1 << 20, ..Message::default() };
    request.set_msg_type(MessageType::MsgRequestVote);
    deliver(&mut world, (a, voter), request);
    let state = world.servers[&voter].disks[1].hard_state;
    assert!(state.term == term && state.vote != ServerId(a), "{state:?}");
}

#[test]
fn two_survivors_restart_unaided_unless_both_crash() {
    let mut world = World::formed(3, 3);
    let (s, _) = world.attach();
    let [a, b, c] = world.roles();
    world.crash(c, 1);
    for (round, id) in [b, a, a, b].into_iter().enumerate() {
        world.crash(id, round as u64);
        world.run(30);
        world.start(id);
        world.create(s, ROOT, &format!("f{round}"), NewNode::File);
        world.run(10);
    }
    [a, b].into_iter().for_each(|id| world.stop_cleanly(id));
    [a, b].into_iter().for_each(|id| world.start(id));
    world.create(s, ROOT, "after a clean stop", NewNode::File);
    [a, b].into_iter().for_each(|id| world.crash(id, id));
    [a, b].into_iter().for_each(|id| world.start(id));
    assert!(world.waits(a).contains("did not stop cleanly"));
    assert!(world.core(a).history_at_stop().is_none(), "a stop while it waits is no clean one");
    [a, b].into_iter().for_each(|id| world.step(id, Input::Proceed { without: vec![ServerId(c)] }));
    assert!(world.has(s, "after a clean stop"));
    world.start(c);
    world.until_caught_up(c);
    world.check();
}

#[test]
fn a_peer_remembers_a_later_run_across_a_clean_stop() {
    let mut world = World::formed(3, 3);
    let (s, _) = world.attach();
    let [a, b, c] = world.roles();
    world.stop_cleanly(b);
    let snapshot = world.snapshot(b);
    world.start(b);
    world.run(20);
    world.stop_cleanly(c);
    world.create(s, ROOT, "acknowledged", NewNode::File);
    world.stop_cleanly(a);
    world.roll_back(b, snapshot);
    [b, c].into_iter().for_each(|id| world.start(id));
    assert!(world.waits(b).contains("rolled back"));
    // The server still knows of the rollback after a restart.
    world.crash(b, 1);
    assert_eq!(world.servers[&b].history.trust, Trust::RolledBack);
    [a, b].into_iter().for_each(|id| world.start(id));
    assert!(world.has(s, "acknowledged"));
    world.check();
}

#[test]
fn partitioned_or_frozen_peer_does_not_vouch_for_a_copy() {
    for frozen in [false, true] {
        let mut world = World::formed(3, 3);
        let (s, _) = world.attach();
        let [a, b, c] = world.roles();
        let mut snapshot = world.snapshot(b);
        let core = if frozen { world.server(c).core.take() } else { None };
        world.isolated.insert(c);
        world.create(s, ROOT, "acknowledged", NewNode::File);
        world.crash(a, 1);
        if frozen {
            world.now = world.now + Duration::from_secs(3);
            world.server(c).core = core;
            world.run(1);
        } else {
            snapshot.history.trust = Trust::Copied;
        }
        world.roll_back(b, snapshot);
        world.isolated.clear();
        world.start(b);
        world.waits(b);
        world.start(a);
        assert!(world.has(s, "acknowledged"));
        world.check();
    }
}

#[test]
fn partitioned_peer_exposes_an_older_disk_snapshot() {
    for rolled_back in [false, true] {
        let mut world = World::formed(3, 3);
        let (s, _) = world.attach();
        let [a, b, c] = world.roles();
        let snapshot = world.snapshot(b);
        world.create(s, ROOT, "seen", NewNode::File);
        world.run(10);
        if rolled_back {
            world.isolated.insert(c);
            world.create(s, ROOT, "unseen", NewNode::File);
            world.roll_back(b, snapshot);
        }
        [a, b].into_iter().for_each(|id| world.crash(id, id));
        world.run(100);
        world.isolated.clear();
        world.start(b);
        if rolled_back {
            assert!(world.waits(b).contains("rolled back"));
            world.start(a);
        }
        // Without a rollback, two servers were killed together, and one that returns is enough.
        assert!(world.has(s, if rolled_back { "unseen" } else { "seen" }));
        world.check();
    }
}

/// Grows a cluster from `before` to `after` servers, crashes them all, and rolls server 1 back to before the growth.
fn grown(before: u64, after: u64, trust: Trust) -> (World, SessionId) {
    let mut world = World::formed(before, 3);
    let (s, _) = world.attach();
    world.run(20);
    let mut snapshot = world.snapshot(1);
    snapshot.history.trust = trust;
    for id in before + 1..=after {
        world.join(id, None).unwrap();
        world.make_server(id, true);
        world.until("it votes", |world| world.place(id) == Some(ServerPlace::Voter));
    }
    world.create(s, ROOT, "acknowledged", NewNode::File);
    world.run(60);
    (2..=after).for_each(|id| world.crash(id, id));
    world.roll_back(1, snapshot);
    (world, s)
}

#[test]
fn old_copy_learns_the_membership_from_its_peers() {
    use Trust::{Copied, Unclean};
    for (before, after, trust, head_start) in
        [(1, 3, Copied, 0), (1, 3, Unclean, 0), (1, 3, Copied, 40), (3, 5, Copied, 40)]
    {
        let (mut world, s) = grown(before, after, trust);
        world.start(1);
        world.run(head_start);
        (2..=after).for_each(|id| world.start(id));
        world.run(2);
        // Its election timeout passes first.
        for _ in 0..30 {
            world.step(1, Input::Tick { wall: world.core(1).clock.stamp() });
        }
        assert!(!world.core(1).leads(VOLUMES) && !world.core(1).leads(ShardId::CLUSTER), "{before}, {trust:?}");
        world.until_caught_up(1);
        assert!(world.has(s, "acknowledged"));
        world.check();
    }
}

#[test]
fn copy_that_led_alone_stops_on_meeting_later_servers() {
    for (trust, restarts) in [(Trust::Copied, false), (Trust::Unclean, false), (Trust::Copied, true)] {
        let (mut world, s) = grown(1, 3, trust);
        // A storage node would expose the rollback first.
        world.set_alive(&[1, 2, 3], false);
        world.start(1);
        world.create(s, ROOT, "alone", NewNode::File);
        if restarts {
            world.crash(1, 1);
            world.start(1);
        }
        [2, 3].into_iter().for_each(|id| world.start(id));
        for _ in 0..2 {
            world.until("it ends", |world| world.servers[&1].stopped.is_some());
            assert!(world.server(1).stopped.take().unwrap().contains("led alone"));
            world.start(1);
        }
        assert!(world.waits(2).contains("proceed --without 1"));
        [2, 3].into_iter().for_each(|id| world.step(id, Input::Proceed { without: vec![ServerId(1)] }));
        assert!(world.has(s, "acknowledged") && !world.has(s, "alone"));
        world.check();
    }
}

#[test]
fn sole_voters_copy_waits_for_its_configured_peers() {
    for lost in [false, true] {
        let (mut world, s) = grown(1, 3, Trust::Copied);
        // A storage node would expose the rollback first.
        world.set_alive(&[1, 2, 3], false);
        world.config.listed = [1, 2, 3].map(ServerId).into();
        world.start(1);
        world.run(100);
        assert!(world.waits(1).contains("proceed --without 2 --without 3"));
        if lost {
            world.step(1, Input::Proceed { without: vec![ServerId(2), ServerId(3)] });
        } else {
            [2, 3].into_iter().for_each(|id| world.start(id));
        }
        world.until_caught_up(1);
        assert_eq!(world.has(s, "acknowledged"), !lost);
        world.check();
    }
}

#[test]
fn older_of_two_processes_with_one_id_stops() {
    let mut world = World::formed(3, 3);
    let [_, b, _] = world.roles();
    let snapshot = world.snapshot(b);
    let original = world.server(b).core.take();
    world.roll_back(b, snapshot);
    world.start(b);
    world.run(20);
    world.server(b).core = original;
    world.until("it ends", |world| world.servers[&b].stopped.is_some());
    assert!(world.servers[&b].stopped.as_ref().unwrap().contains("another process"));
}

#[test]
fn reverted_process_compares_its_history_again() {
    let mut world = World::formed(3, 3);
    let (s, _) = world.attach();
    let [a, b, c] = world.roles();
    let mut seen = world.servers[&c].history.peers[&ServerId(b)];
    world.crash(a, 1);
    // As after a revert of the whole host, with its memory.
    seen.applied[1] = LogIndex(world.core(b).shards()[1].last.0 + 1);
    let message = PeerMessage::History(Box::new(HistoryReport { seen, ..HistoryReport::default() }));
    world.step(b, Input::Peer { from: ServerId(c), message });
    assert!(world.waits(b).contains("rolled back"));
    world.start(a);
    world.until_caught_up(b);
    world.create(s, ROOT, "afterwards", NewNode::File);
    world.check();
}

#[test]
fn single_server_restarts_but_refuses_mismatched_shards() {
    let mut world = World::formed(1, 3);
    let (s, _) = world.attach();
    let [_, old] = world.snapshot(1).disks;
    world.create(s, ROOT, "acknowledged", NewNode::File);
    world.crash(1, 1);
    world.start(1);
    assert!(world.has(s, "acknowledged"));
    world.stop_cleanly(1);
    let server = &world.servers[&1];
    let recovered =
        Recovered { cluster: server.disks[0].recover(), volumes: old.recover(), history: server.history.clone() };
    let refused = MetadataCore::new(world.config.clone(), recovered, world.now).map(drop);
    assert!(matches!(refused, Err(StartError::RolledBack { shard: VOLUMES, .. })), "{refused:?}");
}
