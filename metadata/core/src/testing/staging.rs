//! Content that a mount stores before a file's create or truncation: that operation adopts it,
//! or the session's end purges it.

use super::{World, create};
use holdfast_types::{Generation, InodeId, SessionId, ShardId, Timestamp};
use holdfast_wire::async_ops::AsyncOp;
use holdfast_wire::chunk::{ChunkOp, ChunkRequest};
use holdfast_wire::metadata::Request;
use holdfast_wire::namespace::{Mutation, NamespaceError, NewNode, Outcome, SetAttributes, Staged};

const STAMP: Timestamp = Timestamp { seconds: 2_000_000_000, nanos: 0 };
const WRITTEN_AT: Timestamp = Timestamp { seconds: 2_000_000_001, nanos: 0 };

pub(super) fn numbers<const N: usize>(world: &mut World, session: SessionId) -> [InodeId; N] {
    match world.mutate(session, Mutation::TakeNumbers { count: N as u32 }) {
        Ok(Outcome::Numbers { first, .. }) => std::array::from_fn(|n| InodeId(first.0 + n as u64)),
        other => panic!("{other:?}"),
    }
}

pub(super) fn stage(world: &mut World, session: SessionId, inodes: &[InodeId]) -> Staged {
    match world.mutate(session, Mutation::Stage { inodes: inodes.to_vec() }) {
        Ok(Outcome::Staged { generation }) => Staged { generation, size: 5000, mtime: Some(WRITTEN_AT) },
        other => panic!("{other:?}"),
    }
}

pub(super) fn create_written(inode: InodeId, content: Staged, is_open: bool) -> Mutation {
    let mutation = create(InodeId::ROOT, &inode.0.to_string(), NewNode::Written(content), is_open);
    Mutation::AsyncOps { first: 1, changes: vec![AsyncOp { stamp: STAMP, inode, mutation }] }
}

fn truncation() -> SetAttributes {
    SetAttributes { size: Some(0), ..SetAttributes::default() }
}

fn rewrite(inode: InodeId, content: Staged) -> Mutation {
    let mutation = Mutation::Rewrite { inode, set: truncation(), content };
    Mutation::AsyncOps { first: 1, changes: vec![AsyncOp { stamp: STAMP, inode: InodeId(0), mutation }] }
}

fn refusals(world: &mut World, session: SessionId, mutation: Mutation) -> Vec<(u32, NamespaceError)> {
    match world.mutate(session, mutation) {
        Ok(Outcome::AsyncOps { refused, .. }) => refused,
        other => panic!("{other:?}"),
    }
}

fn purged(world: &mut World) -> Vec<(InodeId, Generation)> {
    world.until("a purge", |world| !world.chunks.is_empty());
    world.run(20);
    let of_request = |request: ChunkRequest| match request.op {
        ChunkOp::Delete { inode, generation, .. } => (inode, generation),
        other => panic!("{other:?}"),
    };
    std::mem::take(&mut world.chunks).into_iter().map(of_request).collect()
}

#[test]
fn a_create_adopts_only_content_that_was_staged() {
    let mut world = World::formed(1, 3);
    let (session, _) = world.attach();
    let [closed, open, unstaged] = numbers(&mut world, session);
    let content = stage(&mut world, session, &[closed, open]);
    for (inode, is_open) in [(closed, false), (open, true)] {
        assert_eq!(refusals(&mut world, session, create_written(inode, content, is_open)), []);
        let file = world.attributes(session, inode);
        assert_eq!((file.generation, file.size, file.size_bound > 0), (content.generation, 5000, is_open));
        assert_eq!((file.btime, file.mtime, file.ctime), (STAMP, WRITTEN_AT, WRITTEN_AT));
    }
    let refused = refusals(&mut world, session, create_written(unstaged, content, false));
    assert_eq!(refused, [(0, NamespaceError::Invalid)]);
    world.check();
}

#[test]
fn a_rewrite_replaces_the_content_and_purges_the_old_one() {
    let mut world = World::formed(1, 3);
    let (session, _) = world.attach();
    let [inode] = numbers(&mut world, session);
    let old = stage(&mut world, session, &[inode]);
    assert_eq!(refusals(&mut world, session, create_written(inode, old, true)), []);
    let new = Staged { size: 7, ..stage(&mut world, session, &[inode]) };
    let unstaged = Staged { generation: new.generation.next(), ..new };
    assert_eq!(refusals(&mut world, session, rewrite(inode, unstaged)), [(0, NamespaceError::Invalid)]);
    assert_eq!(world.attributes(session, inode).size, 5000);
    assert_eq!(refusals(&mut world, session, rewrite(inode, new)), []);
    let file = world.attributes(session, inode);
    assert_eq!((file.generation, file.size, file.size_bound), (new.generation, 7, 0));
    assert_eq!(purged(&mut world), [(inode, old.generation)]);
    world.check();
}

#[test]
fn the_end_of_a_session_purges_uncommitted_content_and_no_file_gets_its_generation() {
    let mut world = World::formed(1, 3);
    let (session, _) = world.attach();
    let [inode] = numbers(&mut world, session);
    let adopted = stage(&mut world, session, &[inode]);
    assert_eq!(refusals(&mut world, session, create_written(inode, adopted, false)), []);
    let left = stage(&mut world, session, &[inode]);
    world.check();
    world.call(ShardId::VOLUMES, session, Request::Detach).unwrap();
    assert_eq!(purged(&mut world), [(inode, left.generation)]);
    let (next, _) = world.attach();
    assert_eq!(world.attributes(next, inode).size, 5000);
    world.mutate(next, Mutation::SetAttributes { inode, set: truncation() }).unwrap();
    assert!(world.attributes(next, inode).generation > left.generation);
    world.check();
}
