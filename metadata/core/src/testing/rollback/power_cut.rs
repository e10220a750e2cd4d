//! After a crash of all servers, a majority resumes by itself unless a witness knows of changes that it lacks.

use super::{ROOT, VOLUMES};
use crate::api::{Config, Input, RESUME_AFTER, ticks};
use crate::testing::World;
use holdfast_types::{ServerId, SessionId, ShardId};
use holdfast_wire::history::Trust;
use holdfast_wire::namespace::NewNode;
use std::time::Duration;

const DELAY: Duration = Duration::from_secs(3);

/// A cluster with a short delay and one acknowledged file.
fn cluster(servers: u64, change: impl FnOnce(&mut Config)) -> (World, SessionId) {
    let mut world = World::new(servers, 3, |config| {
        config.resume_after = Some(DELAY);
        change(config);
    })
    .when_formed();
    let (s, _) = world.attach();
    world.create(s, ROOT, "before", NewNode::File);
    world.run(30);
    (world, s)
}

impl World {
    /// Crashes every server, and starts those that are not `lost`.
    pub(super) fn cut_power(&mut self, lost: &[u64]) {
        let all: Vec<u64> = self.servers.keys().copied().collect();
        all.iter().for_each(|id| self.crash(*id, *id));
        all.into_iter().filter(|id| !lost.contains(id)).for_each(|id| self.start(id));
    }

    pub(super) fn set_alive(&mut self, nodes: &[u64], alive: bool) {
        nodes.iter().for_each(|node| self.storage.get_mut(node).unwrap().alive = alive);
    }
}

#[test]
fn a_majority_resumes_after_the_delay_and_the_lost_server_may_return() {
    let (mut world, s) = cluster(3, |config| config.resume_after = Some(RESUME_AFTER));
    let [a, b, _] = world.roles();
    world.create(s, ROOT, "last", NewNode::File);
    world.cut_power(&[a]);
    world.set_alive(&[a], false);
    world.run(ticks(RESUME_AFTER) - 110);
    assert!(world.waits(b).contains("It resumes without them in 1 s"));
    world.run(60);
    assert!(world.leader(VOLUMES).is_some() && world.leader(ShardId::CLUSTER).is_some());
    assert!(world.has(s, "before") && world.has(s, "last"));
    world.create(s, ROOT, "afterwards", NewNode::File);
    world.start(a);
    world.until_caught_up(a);
    world.check();
}

#[test]
fn three_of_five_resume_but_two_do_not() {
    let (mut world, s) = cluster(5, |_| {});
    world.cut_power(&[1, 2, 3]);
    assert!(world.waits(4).contains("If a majority is lost"));
    world.start(3);
    world.run(ticks(DELAY) - 5);
    assert!(world.core(4).waiting().is_some(), "the delay begins when the majority is complete");
    assert!(world.has(s, "before"));
    world.check();
}

#[test]
fn a_survivor_that_was_away_before_the_cut_loses_nothing() {
    let (mut world, s) = cluster(3, |_| {});
    let [a, _, c] = world.roles();
    world.crash(c, 1);
    world.create(s, ROOT, "without it", NewNode::File);
    world.run(30);
    world.cut_power(&[a]);
    assert!(world.has(s, "without it"));
    world.check();
}

#[test]
fn a_server_that_reports_a_longer_log_and_then_dies_is_given_up() {
    let (mut world, s) = cluster(3, |_| {});
    let [a, b, _] = world.roles();
    world.isolated.insert(a);
    let never = world.mutation(s, crate::testing::create(ROOT, "never", NewNode::File, false));
    world.ask_as(a, crate::api::Caller::Client, never);
    world.cut_power(&[]);
    world.isolated.clear();
    world.run(2);
    world.crash(a, 1);
    world.run(ticks(DELAY) - 5);
    assert!(world.core(b).waiting().is_some_and(|text| text.contains("is catching up") && text.contains("resumes")));
    assert!(world.has(s, "before") && !world.has(s, "never"));
    world.start(a);
    world.until_caught_up(a);
    world.check();
}

#[test]
fn a_storage_node_exposes_rolled_back_survivors() {
    for (both, witnessed) in [(false, true), (true, true), (false, false)] {
        let (mut world, s) = cluster(3, |_| {});
        let [a, b, c] = world.roles();
        let (snapshots, nodes) = ([b, c].map(|id| (id, world.snapshot(id))), world.storage.clone());
        if !both {
            world.crash(c, 1);
        }
        // It changes only shard 1, so the cluster map does not show it.
        world.create(s, ROOT, "acknowledged", NewNode::File);
        world.run(30);
        snapshots.into_iter().for_each(|(id, snapshot)| world.roll_back(id, snapshot));
        world.cut_power(&[a]);
        if !witnessed {
            world.storage = nodes;
            assert!(!world.has(s, "acknowledged"), "only the witnesses prevent the loss");
            continue;
        }
        for id in [b, c] {
            assert!(world.waits(id).contains("storage node 1 has seen changes that the running servers lack"));
        }
        world.start(a);
        assert!(world.has(s, "acknowledged"));
        world.check();
    }
}

#[test]
fn servers_that_proceed_without_witnessed_changes_need_a_restore() {
    let (mut world, s) = cluster(3, |_| {});
    let [a, b, c] = world.roles();
    world.crash(c, 1);
    let snapshot = world.snapshot(b);
    for n in 0..20 {
        world.create(s, ROOT, &format!("lost{n}"), NewNode::File);
    }
    world.run(30);
    world.roll_back(b, snapshot);
    world.cut_power(&[a]);
    assert!(world.waits(b).contains("was rolled back"));
    [b, c].into_iter().for_each(|id| world.step(id, Input::Proceed { without: vec![ServerId(a)] }));
    // They would give the inode numbers of the lost files to new ones, which would then show their bytes.
    world.run(100);
    world.assert_refuses(s);
}

#[test]
fn the_majority_waits_for_half_of_the_storage_nodes() {
    let (mut world, s) = cluster(3, |_| {});
    world.cut_power(&[3]);
    world.set_alive(&[2, 3], false);
    assert!(world.waits(1).contains("it must hear from 1 more storage node."));
    world.set_alive(&[2], true);
    assert!(world.has(s, "before"));
}

#[test]
fn a_copied_directory_keeps_both_survivors_waiting() {
    let (mut world, _) = cluster(3, |_| {});
    world.cut_power(&[2, 3]);
    world.server(2).history.trust = Trust::Copied;
    world.start(2);
    for id in [1, 2] {
        assert!(world.waits(id).contains("the directory of metadata server 2 may be out of date"));
    }
}

#[test]
fn no_majority_resumes_if_forbidden() {
    let (mut world, _) = cluster(3, |config| config.resume_after = None);
    world.cut_power(&[3]);
    world.run(ticks(RESUME_AFTER));
    assert!(world.waits(1).contains("`resume-after` is \"never\""));
}
