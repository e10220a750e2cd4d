//! Hard links and extended attributes as asynchronous operations.

use super::async_ops::{ROOT, early, make};
use super::replay::{GRANTED, fence};
use super::world::{World, name};
use crate::{Call, Reply};
use bytes::Bytes;
use holdfast_types::InodeId;
use holdfast_wire::async_ops::ASYNC_XATTR_BYTES_MAX;
use holdfast_wire::namespace::{NamespaceError, NewNode, XattrMode};

fn set(inode: InodeId, name: &'static str, value: impl Into<Bytes>) -> Call {
    Call::SetXattr { inode, name: name.into(), value: value.into(), mode: XattrMode::Set }
}

fn link(inode: InodeId) -> Call {
    Call::Link { inode, parent: ROOT, name: name("link") }
}

fn waits(world: &mut World, call: Call) -> bool {
    let before = world.now;
    world.ask(call).expect("done");
    world.now > before
}

#[test]
fn they_are_answered_at_once_and_replayed_after_a_fence() {
    let mut world = early(1, true);
    world.cut = true;
    let (inode, _) = make(&mut world, "f", NewNode::File, None);
    assert_eq!(world.at_once(set(inode, "user.a", "b")), Ok(Reply::Done));
    assert!(matches!(world.at_once(link(inode)), Ok(Reply::Attributes(shown)) if shown.links == 2 && shown.xattrs));
    assert_eq!(world.at_once(Call::ListXattrs { inode }), Ok(Reply::Names(vec!["user.a".into()])));
    let absent = Call::RemoveXattr { inode, name: "user.b".into() };
    assert_eq!(world.at_once(absent), Err(NamespaceError::NoAttribute.into()));
    fence(&mut world, GRANTED);
    world.ask(Call::SyncAll).expect("synced");
    assert_eq!(world.service.xattrs[&(inode, "user.a".into())], "b");
    assert_eq!(world.service.inodes[&inode].attributes.links, 2);
}

#[test]
fn they_take_effect_once_whenever_the_worker_is_killed() {
    let story = |world: &mut World| {
        let (inode, _) = make(world, "f", NewNode::File, None);
        assert_eq!(world.ask(set(inode, "user.a", "b")), Ok(Reply::Done));
        world.ask(link(inode)).expect("linked");
        world.ask(Call::SyncAll).expect("synced");
        assert_eq!((world.service.inodes[&inode].attributes.links, world.service.xattrs.len()), (2, 1));
    };
    let mut whole = early(1, true);
    let begun = whole.effects;
    story(&mut whole);
    for moment in begun..whole.effects {
        let mut world = early(1, true);
        world.killed_at = Some(moment);
        story(&mut world);
    }
}

#[test]
fn what_the_service_could_refuse_waits_for_it() {
    let mut world = early(1, false);
    let (inode, _) = make(&mut world, "f", NewNode::File, None);
    let large = Bytes::from(vec![1; ASYNC_XATTR_BYTES_MAX + 1]);
    for call in
        [set(inode, "trusted.a", "b"), set(inode, "holdfast.open", "shared"), set(inode, "user.a", large.clone())]
    {
        world.stat(inode);
        assert!(!waits(&mut world, set(inode, "user.a", "small")));
        assert!(waits(&mut world, call));
    }
    assert_eq!(world.ask(Call::GetXattr { inode, name: "user.a".into() }), Ok(Reply::Bytes(large)));
}
