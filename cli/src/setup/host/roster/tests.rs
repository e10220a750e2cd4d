//! The roster's decisions, against a cluster that carries out each step at once.

use super::*;

struct World {
    roster: Roster,
    view: View,
    /// Every step so far.
    steps: Vec<Step>,
}

fn entry(name: &str) -> Entry {
    Entry::new(name, &format!("{name}:4100"), &format!("{name}:4200"))
}

fn add(id: u64, host: &str, replaces: Option<u64>) -> Step {
    Step::AddServer { id, address: format!("{host}:4100"), replaces }
}

impl World {
    /// The first host, `a`, and these others, all running.
    fn with(others: &[&str]) -> Self {
        let view = View { servers: [(1, ServerPlace::Voter)].into(), ..View::default() };
        let mut world = Self { roster: Roster::new("a", "a:4100", "a:4200"), view, steps: Vec::new() };
        world.start(1);
        for name in others {
            let id = world.admit(name);
            world.start(id);
        }
        world
    }

    fn admit(&mut self, name: &str) -> u64 {
        let id = self.roster.admit(entry(name), &self.view).expect("admitted");
        self.view.present.insert(id);
        self.settle();
        id
    }

    fn start(&mut self, id: u64) {
        let host = self.roster.get(id).expect("admitted");
        let address = host.storage_address.clone();
        self.view.nodes.entry(id).or_insert(Node { address, place: StoragePlace::In, is_alive: true, groups_left: 0 });
        self.view.present.insert(id);
        self.view.ready.extend(host.seat);
        self.settle();
    }

    fn node(&mut self, id: u64) -> &mut Node {
        self.view.nodes.get_mut(&id).expect("registered")
    }

    fn leave(&mut self, id: u64) {
        self.node(id).place = StoragePlace::Gone;
        self.roster.depart(id, Stage::Leaving);
        self.settle();
    }

    fn settle(&mut self) {
        self.roster.review(&self.view);
        while let Some(step) = self.roster.steps(&self.view).pop() {
            match step {
                Step::AddServer { id, replaces, .. } => {
                    self.view.servers.insert(id, ServerPlace::Voter);
                    self.view.servers.extend(replaces.map(|old| (old, ServerPlace::Gone)));
                }
                Step::RemoveServer { id } => drop(self.view.servers.insert(id, ServerPlace::Gone)),
                Step::RemoveNode { id } => self.node(id).place = StoragePlace::Gone,
            }
            self.steps.push(step);
            self.roster.review(&self.view);
        }
    }

    fn host(&self, id: u64) -> (Stage, Option<u64>) {
        self.roster.get(id).map(|host| (host.stage, host.seat)).expect("admitted")
    }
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
fn only_three_hosts_get_a_seat_even_if_all_join_at_once() {
    let mut world = World::with(&[]);
    let ids = ["b", "c", "d", "e"].map(|name| world.admit(name));
    assert_eq!(ids.map(|id| (id, world.host(id).1)), [(2, Some(2)), (3, Some(3)), (4, None), (5, None)]);
}

#[test]
fn a_repeated_join_keeps_its_id_and_a_changed_one_gets_another() {
    let mut world = World::with(&[]);
    world.view.prepared.insert(2);
    assert_eq!([world.admit("b"), world.admit("b")], [3, 3]);
    let moved = Entry { secret: "b".into(), ..entry("elsewhere") };
    assert_eq!(world.roster.admit(moved, &world.view), Ok(4));
    world.settle();
    assert_eq!(world.host(3), (Stage::Left, None));
    assert_eq!(world.roster.find("b").map(|(id, _)| id), Some(4));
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
    assert!(world.roster.waits_for(2, &world.view).contains("d:4100"));
    world.start(4);
    assert_eq!(world.steps, [add(4, "d", Some(2))]);
    assert_eq!(world.host(2), (Stage::Left, None));

    world.leave(3);
    assert_eq!(world.steps[1..], [Step::RemoveServer { id: 3 }], "no host can take the vote");
}

#[test]
fn a_cancelled_drain_keeps_the_host() {
    let mut world = World::with(&["b", "c", "d"]);
    world.roster.depart(2, Stage::Leaving);
    world.settle();
    assert_eq!([world.host(2), world.host(4)], [(Stage::Member, Some(2)), (Stage::Member, None)]);
}

#[test]
fn an_address_is_free_only_once_its_host_is_down_and_written_off() {
    let mut world = World::with(&["b", "c"]);
    let again = Entry { secret: "reinstalled".into(), ..entry("b") };
    world.node(2).is_alive = false;
    assert!(world.roster.admit(again.clone(), &world.view).expect_err("in use").contains("host remove 2"));
    world.roster.depart(2, Stage::Lost);
    assert_eq!(world.roster.admit(again, &world.view), Ok(4));
}

#[test]
fn the_last_voter_cannot_leave_and_a_formed_cluster_is_never_unused() {
    let mut world = World::with(&[]);
    assert!(world.roster.has_last_vote(1, &world.view) && world.roster.is_unused());
    world.view.is_formed = true;
    world.settle();
    assert!(!world.roster.is_unused());
    let grown = World::with(&["b", "c"]);
    assert!(!grown.roster.has_last_vote(1, &grown.view));
}
