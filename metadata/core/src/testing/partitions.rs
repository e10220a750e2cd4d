//! Tests of which member leaves a view that has no in-sync member to spare, when storage nodes cannot reach each other.

use super::{World, envelope};
use crate::api::{Caller, ticks};
use holdfast_types::limits::NODE_TTL;
use holdfast_types::{GroupId, MemberId, SessionId, ShardId};
use holdfast_wire::map::View;
use holdfast_wire::metadata::Request;
use std::time::Duration;

const GROUP: GroupId = GroupId(0);

fn view(world: &World) -> View {
    world.map().views[0].clone()
}

/// Sends a request as the group's primary.
fn ask(world: &mut World, request: Request) {
    let from = Caller::Storage(view(world).primary.node);
    world.call_as(from, envelope(ShardId::CLUSTER, SessionId::NONE, request)).result.unwrap();
}

fn evict(world: &mut World, member: MemberId, silent: &[MemberId]) {
    let View { epoch, primary, .. } = view(world);
    ask(world, Request::Evict { group: GROUP, epoch, member, reporter: primary, silent: silent.to_vec() });
}

/// A group of three with one member syncing. Returns the primary, the in-sync backup and the syncing member.
fn degraded() -> (World, [MemberId; 3]) {
    let mut world = World::formed(1, 3);
    let View { primary, mut in_sync, .. } = view(&world);
    in_sync.retain(|member| *member != primary);
    evict(&mut world, in_sync[1], &[]);
    world.until("it is syncing", |world| !view(world).syncing.is_empty());
    (world, [primary, in_sync[0], in_sync[1]])
}

#[test]
fn the_member_that_is_cut_off_from_the_syncing_one_leaves() {
    for primary_is_alone in [true, false] {
        let (mut world, [primary, backup, syncing]) = degraded();
        let (silent, stays) = if primary_is_alone { (vec![backup, syncing], backup) } else { (vec![backup], primary) };
        evict(&mut world, backup, &silent);
        let next = view(&world);
        assert_eq!((next.primary, next.in_sync, next.syncing), (stays, vec![stays], vec![syncing]));
        world.check();
    }
}

#[test]
fn a_needed_member_stays_if_it_is_slow_but_reachable() {
    let (mut world, [_, backup, syncing]) = degraded();
    let before = view(&world);
    evict(&mut world, backup, &[]);
    evict(&mut world, backup, &[syncing]);
    assert_eq!(view(&world), before);
}

#[test]
fn no_needed_member_leaves_for_a_side_that_is_down() {
    for (backup_is_down, syncing_is_silent) in [(true, true), (false, true), (false, false)] {
        let (mut world, [_, backup, syncing]) = degraded();
        let before = view(&world);
        let down = if backup_is_down { backup } else { syncing };
        world.storage.get_mut(&down.node.0).unwrap().alive = false;
        world.run(ticks(NODE_TTL) / 2 + 10);
        evict(&mut world, backup, &if syncing_is_silent { vec![backup, syncing] } else { vec![backup] });
        assert_eq!(view(&world), before, "{down} is down");
    }
}

/// Five replicas are split into two and three, while one or two members of the larger side are not in sync.
#[test]
fn the_larger_side_of_every_split_becomes_writable() {
    let has = |set: u32, member: &MemberId| set & (1 << (member.node.0 - 1)) != 0;
    let mut world = World::new(1, 5, |config| (config.replicas, config.groups) = (5, 1)).when_formed();
    let members = view(&world).in_sync;
    let promote = |world: &mut World, member| {
        let epoch = view(world).epoch;
        ask(world, Request::Promote { group: GROUP, epoch, member });
    };
    let all_listed = |world: &mut World| {
        if view(world).members().count() < 5 {
            world.run(ticks(Duration::from_secs(6)));
        }
    };
    for (larger, behind) in (0..32_u32).filter(|set| set.count_ones() == 3).flat_map(|set| [(set, 1), (set, 2)]) {
        all_listed(&mut world);
        view(&world).syncing.into_iter().for_each(|member| promote(&mut world, member));
        let primary = view(&world).primary;
        for member in members.iter().filter(|member| has(larger, member) && **member != primary).take(behind) {
            evict(&mut world, *member, &[]);
        }
        for _ in 0..8 {
            all_listed(&mut world);
            let now = view(&world);
            let (near, far): (Vec<_>, Vec<_>) =
                now.members().partition(|m| has(larger, m) == has(larger, &now.primary));
            match now.in_sync.iter().find(|member| far.contains(member)) {
                Some(member) => evict(&mut world, *member, &far),
                None => near.into_iter().for_each(|member| promote(&mut world, member)),
            }
        }
        let end = view(&world);
        assert!(end.in_sync.iter().eq(members.iter().filter(|m| has(larger, m))), "{larger:05b}, {behind}: {end:?}");
    }
    world.check();
}
