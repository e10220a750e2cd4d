//! The core tells its shell which call waits for a message, and which nodes a group lacks.

use super::async_ops::{ROOT, WRITE, create, early, make};
use super::world::World;
use crate::{Call, CallId, Effect, Input};
use bytes::Bytes;
use holdfast_types::{DiskId, Epoch, GroupId, Incarnation, InodeId, MemberId, NodeId};
use holdfast_wire::map::{NodeRecord, View};
use holdfast_wire::namespace::NewNode;
use std::time::Duration;

const CALL: CallId = CallId(1 << 40);

/// Steps the core without delivering anything. Returns the waiter of each message that it sends.
fn waiters(world: &mut World, input: Input) -> Vec<Option<CallId>> {
    let mut effects = Vec::new();
    world.core.step(world.now, input, &mut effects);
    let waiter = |effect: &Effect| match effect {
        Effect::SendMetadata { ticket, .. } | Effect::SendChunk { ticket, .. } => Some(world.core.waiter(*ticket)),
        _ => None,
    };
    effects.iter().filter_map(waiter).collect()
}

fn fsync(inode: InodeId) -> Input {
    Input::Call { id: CALL, call: Call::Fsync { inode, handle: None, data_only: false } }
}

#[test]
fn an_fsync_waits_for_the_messages_of_its_file() {
    let mut world = early(1, false);
    let (inode, handle) = make(&mut world, "file", NewNode::File, Some(WRITE));
    world.ask(Call::Fsync { inode, handle, data_only: false }).expect("the create is committed");
    let data = Bytes::from_static(b"bytes");
    world.ask(Call::write(handle.expect("open"), 0, data)).expect("buffered");
    assert!(waiters(&mut world, fsync(inode)).contains(&Some(CALL)));
}

#[test]
fn an_fsync_waits_for_the_batch_of_a_call_that_has_returned() {
    let mut world = early(1, false);
    world.run_for(Duration::from_millis(100));
    let mkdir = CallId(CALL.0 - 1);
    waiters(&mut world, Input::Call { id: mkdir, call: create(ROOT, "directory", NewNode::Directory, None) });
    assert!(waiters(&mut world, fsync(ROOT)).contains(&Some(CALL)));
    assert!(world.core.is_uncommitted(mkdir) && !world.core.is_uncommitted(CALL));
}

#[test]
fn a_group_lacks_the_nodes_that_are_down_only_while_it_cannot_serve() {
    let mut world = early(1, false);
    let member = |id| MemberId { node: NodeId(id), disk: DiskId(1), incarnation: Incarnation(1) };
    let mut missing = |alive: u64| {
        let node = |id| NodeRecord {
            id: NodeId(id),
            address: String::new(),
            labels: vec![],
            disks: vec![],
            alive: id <= alive,
        };
        let map = world.core.mount().cx.metadata.cluster.map_mut();
        map.min_in_sync = 2;
        map.nodes = (1..=4).map(|id| (NodeId(id), node(id))).collect();
        let in_sync = (1..=alive).map(member).collect();
        map.views = vec![View { epoch: Epoch(1), primary: member(1), in_sync, syncing: vec![] }];
        map.homes = vec![(1..=3).map(|id| (NodeId(id), DiskId(1))).collect()];
        Vec::from_iter(world.core.missing_nodes(GroupId(0)))
    };
    assert_eq!(missing(1), [NodeId(2), NodeId(3)]);
    assert_eq!(missing(2), []);
}
