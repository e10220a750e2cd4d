//! The roster's decisions, against a cluster that carries out each step at once.

use super::members::Found;
use super::voters::{self, Step};
use super::{Node, View, members, tokens};
use holdfast_types::{DiskId, ServerId, ShardId};
use holdfast_wire::admin::{ServerPlace, StoragePlace};
use holdfast_wire::credential::CredentialId;
use holdfast_wire::hosts::{Host, Permit, Roster, Stage};
use holdfast_wire::shards::{NewServer, ShardSummary};

struct World {
    roster: Roster,
    view: View,
    /// Every step so far.
    steps: Vec<Step>,
}

fn entry(name: &str) -> Host {
    Host {
        secret: name.into(),
        metadata_address: format!("{name}:4100"),
        storage_address: format!("{name}:4200"),
        ..Host::default()
    }
}

fn found(node: u64, disk: u32) -> Found {
    [(node, [DiskId(disk)].into())].into()
}

fn add(id: u64, host: &str, replaces: Option<u64>) -> Step {
    Step::AddServer { new: server(1, id, host), replaces }
}

fn server(shard: u32, id: u64, host: &str) -> NewServer {
    NewServer { server: ServerId(id), address: format!("{host}:4100"), shard: ShardId(shard), founds: false }
}

impl World {
    /// The first host, `a`, and these others, all running.
    fn with(others: &[&str]) -> Self {
        let view = View { servers: [(1, ServerPlace::Voter)].into(), ..View::default() };
        let mut world = Self { roster: members::found(entry("a")), view, steps: Vec::new() };
        world.start(1);
        for name in others {
            let id = world.admit(name);
            world.start(id);
        }
        world
    }

    fn admit(&mut self, name: &str) -> u64 {
        let id = members::admit(&mut self.roster, entry(name), &Found::new(), &self.view).expect("admitted");
        self.view.present.insert(id);
        self.settle();
        id
    }

    fn start(&mut self, id: u64) {
        let host = self.roster.hosts.get(&id).expect("admitted");
        self.view.nodes.entry(id).or_insert(Node::new(&host.storage_address, StoragePlace::In));
        self.view.present.insert(id);
        self.view.ready.extend(host.metadata_id);
        self.settle();
    }

    fn node(&mut self, id: u64) -> &mut Node {
        self.view.nodes.get_mut(&id).expect("registered")
    }

    fn leave(&mut self, id: u64) {
        self.node(id).place = StoragePlace::Gone;
        members::remove(&mut self.roster, id, Stage::Leaving, &self.view);
        self.settle();
    }

    fn settle(&mut self) {
        voters::review(&mut self.roster, &self.view);
        while let Some(step) = voters::steps(&self.roster, &self.view).pop() {
            match step {
                Step::AddServer { ref new, replaces } => {
                    self.arrive(new);
                    self.view.servers.extend(replaces.map(|old| (old, ServerPlace::Gone)));
                }
                Step::RemoveServer { id } => drop(self.view.servers.insert(id, ServerPlace::Gone)),
                Step::MoveServer { id, .. } => assert!(self.view.moved.remove(&id)),
                Step::RemoveNode { id } => self.node(id).place = StoragePlace::Gone,
            }
            self.steps.push(step);
            voters::review(&mut self.roster, &self.view);
        }
    }

    fn arrive(&mut self, new: &NewServer) {
        assert_eq!(new.founds, self.view.is_unfounded(new.shard), "a shard has exactly one founder");
        self.view.servers.insert(new.server.0, ServerPlace::Voter);
        self.view.shards.0.push(ShardSummary {
            id: new.shard,
            servers: vec![new.server],
            leader: None,
            volumes: 0,
            inodes: 0,
            exists: true,
            takes_volumes: false,
        });
    }

    fn set_shards(&mut self, count: u32) -> Result<usize, String> {
        voters::set_last_shard(&mut self.roster, ShardId(count), &self.view)?;
        self.settle();
        Ok(voters::hosts_missing(&self.roster, &self.view))
    }

    fn servers(&self, shard: u32) -> Vec<u64> {
        self.view.servers_of(ShardId(shard)).map(|(id, _)| id).collect()
    }

    fn host(&self, id: u64) -> (Stage, Option<u64>) {
        self.roster.hosts.get(&id).map(|host| (host.stage, host.metadata_id)).expect("admitted")
    }
}

#[test]
fn a_shards_only_server_stays_after_its_dismissal_until_another_replaces_it() {
    let mut world = World::with(&["b", "c"]);
    world.roster.last_shard.0 = ShardId(2);
    world.arrive(&NewServer { founds: true, ..server(2, 20, "a") });
    world.roster.dismissed.insert(20);
    for id in [4, 5, 6] {
        let name = id.to_string();
        world.roster.hosts.insert(id, entry(&name));
        world.view.present.insert(id);
    }
    world.settle();
    assert_eq!(world.servers(2), [20]);
    [4, 5, 6].into_iter().for_each(|id| world.start(id));
    assert_eq!(world.servers(2), [4, 5, 6]);
}

#[test]
fn one_voter_stays_alone_until_two_more_run() {
    let mut world = World::with(&["b"]);
    let third = world.admit("c");
    assert_eq!(world.steps, [], "the third server has not started");
    world.start(third);
    assert_eq!(world.steps, [add(2, "b", None), add(3, "c", None)]);
}

#[test]
fn only_three_hosts_get_a_metadata_server_even_if_all_join_at_once() {
    let mut world = World::with(&[]);
    let ids = ["b", "c", "d", "e"].map(|name| world.admit(name));
    assert_eq!(ids.map(|id| (id, world.host(id).1)), [(2, Some(2)), (3, Some(3)), (4, None), (5, None)]);
}

#[test]
fn a_repeated_join_keeps_its_id_and_a_changed_one_gets_another() {
    let mut world = World::with(&[]);
    world.view.prepared.insert(2);
    assert_eq!([world.admit("b"), world.admit("b")], [3, 3]);
    let moved = Host { secret: "b".into(), ..entry("elsewhere") };
    assert_eq!(members::admit(&mut world.roster, moved, &Found::new(), &world.view), Ok(4));
    world.settle();
    assert_eq!(world.host(3), (Stage::Left, None));
    assert_eq!(members::find(&world.roster, "b").map(|(id, _)| id), Some(4));
}

#[test]
fn a_host_that_never_starts_does_not_hold_up_the_growth() {
    let mut world = World::with(&["b"]);
    let silent = world.admit("c");
    let fourth = world.admit("d");
    world.view.present.remove(&silent);
    world.settle();
    world.start(fourth);
    assert_eq!(world.steps, [add(2, "b", None), add(4, "d", None)]);
    assert_eq!(world.host(silent), (Stage::Member, None));
}

#[test]
fn a_server_that_dies_while_it_joins_makes_way_only_for_a_running_one() {
    let mut world = World::with(&["b", "c"]);
    world.view.servers.insert(3, ServerPlace::Joining { replaces: None });
    world.view.present.remove(&3);
    world.steps.clear();
    let fourth = world.admit("d");
    assert_eq!(world.steps, []);
    world.start(fourth);
    assert_eq!(world.steps, [Step::RemoveServer { id: 3 }, add(4, "d", None)]);
}

#[test]
fn a_leaving_voter_waits_for_its_heir_and_is_replaced_in_one_step() {
    let mut world = World::with(&["b", "c", "d"]);
    world.steps.clear();
    world.leave(2);
    assert_eq!((world.host(2), world.steps.len()), ((Stage::Leaving, Some(2)), 0));
    assert!(voters::waits_for(&world.roster, 2, &world.view).contains("d:4100"));
    world.start(4);
    assert_eq!(world.steps, [add(4, "d", Some(2))]);
    assert_eq!(world.host(2), (Stage::Left, None));

    world.leave(3);
    assert_eq!(world.steps[1..], [Step::RemoveServer { id: 3 }], "no host can take the vote");
}

#[test]
fn a_cancelled_drain_keeps_the_host() {
    let mut world = World::with(&["b", "c", "d"]);
    members::remove(&mut world.roster, 2, Stage::Leaving, &world.view);
    world.settle();
    assert_eq!([world.host(2), world.host(4)], [(Stage::Member, Some(2)), (Stage::Member, None)]);
}

#[test]
fn the_last_voter_cannot_leave_and_a_formed_cluster_is_never_unused() {
    let mut world = World::with(&[]);
    assert!(voters::has_last_vote(&world.roster, 1, &world.view) && members::is_unused(&world.roster,));
    world.view.is_formed = true;
    world.settle();
    assert!(!members::is_unused(&world.roster,));
    let grown = World::with(&["b", "c"]);
    assert!(!voters::has_last_vote(&grown.roster, 1, &grown.view));
}

#[test]
fn a_shard_begins_once_three_spare_hosts_run_its_servers_and_replaces_its_own_voters() {
    let mut world = World::with(&["b", "c", "d", "e"]);
    assert_eq!(world.set_shards(3), Ok(4));
    assert_eq!(world.host(4), (Stage::Member, None), "two hosts stay spares");
    world.admit("f");
    [5, 4].into_iter().for_each(|id| world.start(id));
    assert!(world.servers(2).is_empty());
    world.start(6);
    assert_eq!([world.servers(1), world.servers(2)], [[1, 2, 3], [4, 5, 6]]);

    assert!(world.set_shards(1).expect_err("in use").contains("give at least 2"));
    assert_eq!(world.set_shards(2), Ok(0));
    world.admit("g");
    world.steps.clear();
    world.leave(5);
    world.start(7);
    assert_eq!(world.steps, [Step::AddServer { new: server(2, 7, "g"), replaces: Some(5) }]);
    [4, 6].into_iter().for_each(|id| world.leave(id));
    assert!(
        voters::has_last_vote(&world.roster, 7, &world.view) && !voters::has_last_vote(&world.roster, 1, &world.view)
    );
}

#[test]
fn a_founder_that_another_has_preceded_loses_its_metadata_server() {
    let mut silent = World::with(&["b", "c", "d", "e", "f", "g"]);
    silent.set_shards(2).expect("set");
    silent.view.present.remove(&4);
    [5, 6, 7, 4].into_iter().for_each(|id| silent.start(id));
    assert_eq!((silent.servers(2), silent.host(4).1), (vec![5, 6, 7], None));

    let mut by_hand = World::with(&["b", "c", "d", "e", "f"]);
    by_hand.set_shards(2).expect("set");
    by_hand.arrive(&NewServer { founds: true, ..server(2, 20, "x") });
    [4, 5, 6].into_iter().for_each(|id| by_hand.start(id));
    assert_eq!(by_hand.servers(2), [5, 6, 20]);
}

#[test]
fn a_shard_that_a_restore_has_dropped_gets_a_successor_with_the_next_number() {
    let mut world = World::with(&["b", "c", "d", "e", "f"]);
    world.set_shards(2).expect("set");
    world.view.lost.insert(ShardId(2));
    world.settle();
    [4, 5, 6].into_iter().for_each(|id| world.start(id));
    assert_eq!((world.servers(2).len(), world.servers(3).len()), (0, 3));
    assert!(
        world
            .set_shards(1)
            .expect_err("in use")
            .ends_with("shard 3 has servers, and cannot be removed; give at least 2")
    );
    assert_eq!(world.set_shards(8), Err("this cluster can have 1 to 7 metadata shards".into()));
    assert_eq!(world.set_shards(2), Ok(0));
}

#[test]
fn a_reinstalled_host_replaces_the_one_at_its_address_only_if_that_is_down() {
    let mut world = World::with(&["b", "c"]);
    let again = Host { secret: "reinstalled".into(), ..entry("a") };
    let refusal = members::admit(&mut world.roster, again.clone(), &Found::new(), &world.view).expect_err("in use");
    assert!(refusal.contains("storage node 1 runs at a:4200"), "{refusal}");
    world.node(1).is_alive = false;
    assert_eq!(members::admit(&mut world.roster, again, &Found::new(), &world.view), Ok(4));
    world.view.present.insert(4);
    world.settle();
    world.start(4);
    assert_eq!((world.host(1), world.servers(1)), ((Stage::Left, None), vec![2, 3, 4]));
}

#[test]
fn a_host_with_the_disk_of_a_node_that_is_down_keeps_the_id_but_not_the_vote_or_the_credential() {
    let mut world = World::with(&["b", "c"]);
    world.roster.hosts.get_mut(&2).expect("listed").credential = Some(CredentialId(7));
    assert_eq!(
        members::admit(&mut world.roster.clone(), entry("copy"), &found(2, 1), &world.view),
        Ok(4),
        "node 2 runs"
    );
    world.node(2).is_alive = false;
    for _ in 0..2 {
        assert_eq!(members::admit(&mut world.roster, entry("new"), &found(2, 1), &world.view), Ok(2));
        world.settle();
    }
    world.start(2);
    assert_eq!((world.servers(1), world.roster.hosts[&2].credential), (vec![1, 3, 4], None));
    assert_eq!(members::find(&world.roster, "b"), None);
}

#[test]
fn a_host_with_a_last_replica_is_displaced_only_by_its_removal() {
    let mut world = World::with(&["b", "c"]);
    world.node(3).is_alive = false;
    world.node(3).last_replicas.insert(DiskId(2));
    let admit = |world: &World, name, found: &Found| {
        let mut roster = world.roster.clone();
        let id = members::admit(&mut roster, Host { secret: "new".into(), ..entry(name) }, found, &world.view)?;
        Ok::<_, String>((id, roster.hosts[&3].stage, members::lacking_disks(id, found, &world.view).len()))
    };
    assert_eq!(admit(&world, "c", &Found::new()), Ok((3, Stage::Member, 1)), "its disk is not mounted");
    assert_eq!(admit(&world, "x", &found(3, 2)), Ok((3, Stage::Member, 0)), "its disk has moved");
    assert!(admit(&world, "x", &found(3, 1)).expect_err("another disk has moved").ends_with("host remove 3"));
    members::remove(&mut world.roster, 3, Stage::Lost, &world.view);
    assert_eq!(admit(&world, "x", &found(3, 1)), Ok((3, Stage::Member, 1)));
    assert_eq!(admit(&world, "c", &Found::new()), Ok((4, Stage::Lost, 0)));
}

#[test]
fn a_member_that_takes_over_the_disk_of_another_node_keeps_its_vote() {
    let mut world = World::with(&["b", "c", "d"]);
    world.node(4).is_alive = false;
    let refusal = members::admit(&mut world.roster.clone(), entry("b"), &found(4, 1), &world.view);
    assert!(refusal.expect_err("its own node runs").contains("storage node 2"));
    world.node(2).is_alive = false;
    let mut needed = World { roster: world.roster.clone(), view: world.view.clone(), steps: Vec::new() };
    needed.node(2).last_replicas.insert(DiskId(1));
    for (mut world, former) in [(world, Stage::Left), (needed, Stage::Member)] {
        for _ in 0..2 {
            assert_eq!(members::admit(&mut world.roster, entry("b"), &found(4, 1), &world.view), Ok(4));
            world.settle();
        }
        assert_eq!([world.host(2), world.host(4)], [(former, None), (Stage::Member, Some(2))]);
        assert_eq!(world.servers(1), [1, 2, 3]);
    }
}

#[test]
fn voters_that_were_told_of_each_others_addresses_keep_their_servers() {
    let mut world = World::with(&["b", "c"]);
    world.steps.clear();
    world.view.addresses = [(1, "a"), (2, "b"), (3, "c")].map(|(id, at)| (id, format!("{at}:4100"))).into();
    world.view.dialled = [(1, "x"), (2, "y"), (3, "z")].map(|(id, at)| (id, format!("{at}:4100"))).into();
    members::relocate(&mut world.roster, 2, "y:4100", "y:4200", &world.view).expect("moved");
    world.view.note_moves(&world.roster);
    world.settle();
    assert_eq!(world.steps, [Step::MoveServer { id: 2, address: "y:4100".into() }]);
    members::relocate(&mut world.roster, 3, "elsewhere:4100", "elsewhere:4200", &world.view).expect("moved");
    assert_eq!([world.host(2).1, world.host(3).1], [Some(2), None]);
}

#[test]
fn a_free_vote_goes_to_a_zone_that_has_none() {
    let mut world = World::with(&["b", "c", "d", "e"]);
    for (id, zone) in (1..).zip(["a", "a", "b", "b", "c"]) {
        world.node(id).labels = vec![("zone".into(), zone.into())];
    }
    world.view.servers.insert(2, ServerPlace::Gone);
    world.settle();
    assert_eq!([2, 4, 5].map(|id| world.host(id).1), [None, None, Some(5)]);
}

#[test]
fn a_host_that_the_roster_lacks_is_found_by_the_address_of_its_node() {
    let world = World::with(&["b", "c"]);
    for roster in [&world.roster, &Roster::default()] {
        assert_eq!(members::named(roster, "b", &world.view), Ok(2));
        assert!(members::named(roster, "", &world.view).is_err());
    }
}

#[test]
fn a_voter_that_moves_gets_a_new_server_unless_it_is_the_only_one() {
    let mut world = World::with(&["b", "c"]);
    world.steps.clear();
    assert!(members::relocate(&mut world.roster, 3, "b:4100", "b:4200", &world.view).is_err());
    members::relocate(&mut world.roster, 3, "x:4100", "x:4200", &world.view).expect("moved");
    world.settle();
    world.start(3);
    assert_eq!(world.steps, [Step::RemoveServer { id: 3 }, add(4, "x", None)]);

    let mut alone = World::with(&[]);
    alone.view.addresses.insert(1, "a:4100".into());
    members::relocate(&mut alone.roster, 1, "x:4100", "x:4200", &alone.view).expect("moved");
    assert_eq!(alone.host(1), (Stage::Member, Some(1)));
}

#[test]
fn a_removed_host_does_not_become_a_member_by_running_again() {
    let mut world = World::with(&["b", "c"]);
    world.node(2).is_alive = false;
    members::remove(&mut world.roster, 2, Stage::Lost, &world.view);
    world.node(2).is_alive = true;
    voters::review(&mut world.roster, &world.view);
    assert_eq!(world.host(2), (Stage::Lost, None));
    assert!(world.roster.hosts[&2].has_voted);
}

#[test]
fn a_host_that_only_mounts_gets_no_metadata_server_and_no_id_of_a_node() {
    let mut world = World::with(&[]);
    for (secret, id) in [("x", 10_001), ("x", 10_001), ("", 10_002), ("", 10_003)] {
        let new = Host { secret: secret.into(), ..Host::default() };
        assert_eq!(members::admit_client(&mut world.roster, new, &world.view), Ok(id));
        world.view.present.insert(id);
    }
    assert_eq!((world.admit("b"), world.host(10_001)), (2, (Stage::Member, None)));
}

#[test]
fn an_old_copy_of_the_file_undoes_nothing() {
    let mut world = World::with(&["b", "c", "d"]);
    let copy = world.roster.clone();
    world.leave(4);
    world.admit("e");
    let before = world.roster.clone();
    members::merge(&mut world.roster, copy);
    assert_eq!(world.roster, before);
}

#[test]
fn a_token_admits_its_kind_of_host_until_it_expires() {
    let permit = Permit { is_for_clients: true, until: 10 };
    let admits = |has_servers, now| tokens::check(Some(permit), has_servers, now).is_ok();
    assert_eq!([admits(false, 10), admits(true, 10), admits(false, 11)], [true, false, false]);
    let mut roster = Roster { tokens: [(1, permit)].into(), ..Roster::default() };
    tokens::add(&mut roster, 2, Permit { until: 20, ..permit }, 11).expect("added");
    assert!(roster.tokens.keys().eq([&2]));
}
