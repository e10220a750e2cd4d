//! Tests of metadata servers whose disks are nearly full.

use super::{World, create, name};
use crate::api::{Input, ticks};
use bytes::Bytes;
use holdfast_types::{InodeId, SessionId, ShardId};
use holdfast_wire::metadata::MetadataError;
use holdfast_wire::namespace::{Mutation, NamespaceError, NewNode, SetAttributes, XattrMode};
use std::time::Duration;

const ROOT: InodeId = InodeId::ROOT;

/// Long enough for the leader to learn that space is low, or is available again.
fn a_while(world: &mut World) {
    world.run(ticks(Duration::from_secs(6)));
}

fn refused(world: &mut World, session: SessionId, mutation: Mutation) -> bool {
    match world.mutate(session, mutation) {
        Ok(_) => false,
        Err(MetadataError::Namespace(NamespaceError::NoSpace)) => true,
        Err(other) => panic!("{other:?}"),
    }
}

#[test]
fn low_space_on_a_majority_refuses_only_growth() {
    let mut world = World::formed(3, 3);
    let (s, _) = world.attach();
    let file = |name: &str| create(ROOT, name, NewNode::File, false);
    let a = world.create(s, ROOT, "a", NewNode::File).inode;
    let leader = world.leader(ShardId::VOLUMES).expect("one leads");
    let follower = (1..=3).find(|id| *id != leader).expect("two follow");
    world.step(follower, Input::Room { low: true });
    a_while(&mut world);
    assert!(!refused(&mut world, s, file("b")), "a minority is left behind");
    world.step(leader, Input::Room { low: true });
    a_while(&mut world);
    let xattr = |value: &'static [u8]| Mutation::SetXattr {
        inode: a,
        name: Bytes::from_static(b"user.x"),
        value: Bytes::from_static(value),
        mode: XattrMode::Set,
    };
    assert!(refused(&mut world, s, file("c")) && refused(&mut world, s, xattr(b"1")));
    let link = Mutation::Link { inode: a, parent: ROOT, name: name("l") };
    assert!(refused(&mut world, s, link.clone()));
    // Existing files can still be opened, changed and removed.
    let Mutation::Create { parent, name: a_name, node, mode, umask, uid, gid, open, .. } = file("a") else {
        unreachable!()
    };
    let again = Mutation::Create { parent, name: a_name, node, mode, umask, uid, gid, exclusive: false, open };
    assert!(!refused(&mut world, s, again));
    let shorter = SetAttributes { size: Some(0), ..SetAttributes::default() };
    assert!(!refused(&mut world, s, Mutation::SetAttributes { inode: a, set: shorter }));
    assert!(!refused(&mut world, s, Mutation::Unlink { parent: ROOT, name: name("b"), open: None }));
    world.check();
    // A new leader uses the log and the reports that it receives itself.
    world.crash(leader, 1);
    world.until("another one leads", |world| world.leader(ShardId::VOLUMES).is_some_and(|other| other != leader));
    assert!(refused(&mut world, s, file("c")));
    world.step(follower, Input::Room { low: false });
    a_while(&mut world);
    assert!(!refused(&mut world, s, file("c")) && !refused(&mut world, s, link));
    world.check();
}

#[test]
fn every_server_knows_a_new_pools_space() {
    let mut world = World::new(3, 3, |_| {});
    world.storage.get_mut(&3).unwrap().alive = false;
    world.run(ticks(Duration::from_secs(3)));
    world.storage.get_mut(&3).unwrap().alive = true;
    world.until("formed", |world| world.leader(ShardId::CLUSTER).is_some() && !world.map().views.is_empty());
    world.run(2);
    assert!((1..=3).all(|id| world.core(id).pool().share(1) > 0));
}
