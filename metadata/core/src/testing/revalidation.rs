//! Tests of the query with which a mount keeps its pages after its leases have ended.

use super::sessions::two_sessions;
use super::{World, envelope};
use crate::api::Caller;
use holdfast_types::{InodeId, LogIndex, SessionId, ShardId};
use holdfast_wire::lease::BATCH_MAX;
use holdfast_wire::metadata::{MetadataError, Request};
use holdfast_wire::namespace::{Mutation, NamespaceError, NewNode, Outcome, Query, SetAttributes};
use holdfast_wire::open::Access;

const VOLUMES: ShardId = ShardId::VOLUMES;

fn applied(world: &mut World, session: SessionId) -> LogIndex {
    world.call_as(Caller::Client, envelope(VOLUMES, session, Request::Query(Query::StatVolume))).applied
}

#[test]
fn each_right_to_write_counts_as_a_change_after_a_fence_and_under_a_new_leader() {
    let mut world = World::formed(3, 3);
    let (reader, writer) = two_sessions(&mut world);
    let all = ["read", "chmod", "opened", "leased", "cut"]
        .map(|name| world.create(writer, InodeId::ROOT, name, NewNode::File).inode);
    let [read, chmod, opened, leased, cut] = all;
    let before = applied(&mut world, reader);
    for mutation in [
        Mutation::Open { inode: read, access: Access::Read },
        Mutation::SetAttributes { inode: chmod, set: SetAttributes { mode: Some(0o600), ..SetAttributes::default() } },
        Mutation::Open { inode: opened, access: Access::Write },
        Mutation::Acquire { inodes: vec![leased] },
        Mutation::SetAttributes { inode: cut, set: SetAttributes { size: Some(0), ..SetAttributes::default() } },
    ] {
        world.mutate(writer, mutation).unwrap();
    }
    let fence = envelope(VOLUMES, SessionId::NONE, Request::EndSession { session: writer });
    world.call_as(Caller::Admin, fence).result.unwrap();
    let after = applied(&mut world, reader);
    world.crash(world.leader(VOLUMES).unwrap(), 1);

    let since = |index| Query::Revalidate { files: all.map(|inode| (inode, index)).to_vec() };
    assert_eq!(world.query(reader, since(before)), Ok(Outcome::Leases(vec![read, chmod])));
    assert_eq!(world.query(reader, since(after)), Ok(Outcome::Leases(all.to_vec())));
    let too_many = Query::Revalidate { files: vec![(read, after); BATCH_MAX + 1] };
    assert_eq!(world.query(reader, too_many), Err(MetadataError::Namespace(NamespaceError::Invalid)));
    world.check();
}
