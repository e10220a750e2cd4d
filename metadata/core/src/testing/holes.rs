//! Tests of block maps: what files with holes cost, and their recount from storage.

use super::levels::{finalize, formed_at, log_mutation, start_anew, unowned_session};
use super::limits::{limit, publish, reserve, usage};
use super::{World, name, snapshots};
use crate::api::Caller;
use crate::tables::blocks::{BLOCKS, RECOUNT, SEARCH};
use holdfast_store::{KeyRange, View};
use holdfast_types::size::{KIB, MIB};
use holdfast_types::{Generation, InodeId, SessionId, ShardId};
use holdfast_wire::allocation::Allocation;
use holdfast_wire::blocks::Count;
use holdfast_wire::chunk::{ByteRange, ChunkOp};
use holdfast_wire::level::Level;
use holdfast_wire::metadata::MetadataError;
use holdfast_wire::namespace::{Mutation, NamespaceError, NewNode, Outcome, SetAttributes};
use holdfast_wire::open::Access;

const ROOT: InodeId = InodeId::ROOT;
const TIB: u64 = 1 << 40;
const FULL: Result<u64, MetadataError> = Err(MetadataError::Namespace(NamespaceError::Quota));

fn size(size: u64) -> SetAttributes {
    SetAttributes { size: Some(size), ..SetAttributes::default() }
}

fn resize(world: &mut World, session: SessionId, inode: InodeId, to: u64) {
    world.mutate(session, Mutation::Resize { inode, set: size(to), written: 0, is_cut: false }).expect("resized");
}

fn change(used: &[(u64, u64)], freed: &[(u64, u64)]) -> Count {
    let ranges =
        |list: &[(u64, u64)]| list.iter().map(|(start, bytes)| ByteRange::new(*start, start + bytes)).collect();
    Count {
        generation: Generation(1),
        written: 0,
        keep: None,
        used: ranges(used),
        freed: ranges(freed),
        overdraw: false,
    }
}

/// Returns the bytes that the file counts with afterwards.
fn count(world: &mut World, session: SessionId, inode: InodeId, count: Count) -> Result<u64, MetadataError> {
    match world.mutate(session, Mutation::Count { inode, count: Box::new(count) })? {
        Outcome::Counted { attributes, .. } => Ok(attributes.allocation().bytes(attributes.size)),
        other => panic!("{other:?}"),
    }
}

fn rows(world: &World, table: u8) -> usize {
    world.table(1, ShardId::VOLUMES).range(KeyRange::prefix(vec![table])).count()
}

fn limited() -> (World, SessionId, InodeId) {
    let mut world = World::formed(1, 3);
    let (session, _) = world.attach();
    limit(&mut world, Some(4 * MIB), None);
    let inode = world.create(session, ROOT, "image", NewNode::File).inode;
    (world, session, inode)
}

#[test]
fn only_used_blocks_count_against_the_limit() {
    let (mut world, s, image) = limited();
    resize(&mut world, s, image, TIB);
    assert_eq!(usage(&mut world, s).bytes_used, 0);
    assert_eq!(count(&mut world, s, image, change(&[(0, MIB), (TIB / 2, 2 * MIB)], &[])), Ok(3 * MIB));
    assert_eq!(count(&mut world, s, image, change(&[(0, 2 * MIB + 4 * KIB)], &[])), FULL);
    assert_eq!(reserve(&mut world, s, image, 2 * TIB, TIB + MIB + 1), Err(NamespaceError::Quota));
    assert_eq!(reserve(&mut world, s, image, 2 * TIB, TIB + MIB), Ok(TIB + MIB));
    assert_eq!(count(&mut world, s, image, change(&[(MIB, MIB / 2)], &[])), FULL, "the reservation holds the rest");
    let giving_up = Count { keep: Some(TIB + MIB / 2), ..change(&[(MIB, MIB / 2)], &[]) };
    assert_eq!(count(&mut world, s, image, giving_up), Ok(7 * MIB / 2));
    publish(&mut world, s, image, TIB + MIB / 2, false);
    assert_eq!(usage(&mut world, s).bytes_used, 4 * MIB);
    limit(&mut world, Some(MIB), None);
    assert_eq!(count(&mut world, s, image, change(&[(0, MIB)], &[])), Ok(4 * MIB), "an overwrite above the limit");
    assert_eq!(count(&mut world, s, image, change(&[], &[(MIB / 2, TIB / 2)])), Ok(5 * MIB / 2));
    world.check();
    world.mutate(s, Mutation::SetAttributes { inode: image, set: size(0) }).expect("the reservation is not kept");
    assert_eq!((usage(&mut world, s).bytes_used, rows(&world, BLOCKS)), (0, 0));
    world.check();
}

#[test]
fn a_file_whose_holes_are_filled_has_no_map() {
    let (mut world, s, image) = limited();
    resize(&mut world, s, image, MIB - 1);
    assert_eq!(count(&mut world, s, image, change(&[(0, MIB / 2)], &[])), Ok(MIB / 2));
    assert_eq!(rows(&world, BLOCKS), 1);
    assert_eq!(count(&mut world, s, image, change(&[(MIB / 2, MIB / 2)], &[])), Ok(MIB));
    assert_eq!((world.attributes(s, image).allocation(), rows(&world, BLOCKS)), (Allocation::Full, 0));
    let unaligned = count(&mut world, s, image, change(&[(1, MIB)], &[]));
    assert_eq!(unaligned, Err(MetadataError::Namespace(NamespaceError::Invalid)));
}

#[test]
fn space_set_aside_beyond_the_end_goes_with_a_truncation_or_the_file() {
    let (mut world, s, image) = limited();
    let deletes = |world: &mut World| {
        world.run(10);
        std::mem::take(&mut world.chunks).iter().any(|request| matches!(request.op, ChunkOp::Delete { .. }))
    };
    assert_eq!(count(&mut world, s, image, change(&[(0, MIB), (TIB, MIB)], &[])), Ok(2 * MIB));
    resize(&mut world, s, image, MIB);
    assert_eq!((usage(&mut world, s).bytes_used, deletes(&mut world)), (2 * MIB, false));
    resize(&mut world, s, image, MIB);
    assert_eq!((usage(&mut world, s).bytes_used, deletes(&mut world)), (MIB, true));
    let other = world.create(s, ROOT, "empty", NewNode::File).inode;
    assert_eq!(count(&mut world, s, other, change(&[(TIB, MIB)], &[])), Ok(MIB));
    world.mutate(s, Mutation::Unlink { parent: ROOT, name: name("empty"), open: None }).expect("removed");
    assert_eq!((usage(&mut world, s).bytes_used, deletes(&mut world), rows(&world, BLOCKS)), (MIB, true, 0));
    world.check();
}

#[test]
fn what_an_old_mount_writes_is_counted_all_the_same() {
    let (mut world, s, image) = limited();
    let longer = world.mutate(s, Mutation::SetAttributes { inode: image, set: size(TIB) });
    assert_eq!(longer, Err(MetadataError::Namespace(NamespaceError::Quota)), "its holes are not free");
    resize(&mut world, s, image, 64 * MIB);
    assert_eq!(count(&mut world, s, image, change(&[(32 * MIB, MIB)], &[])), Ok(MIB));
    world.allocated = vec![ByteRange::new(0, 5 * MIB)];
    publish(&mut world, s, image, 64 * MIB, false);
    world.until("the file is recounted", |world| rows(world, RECOUNT) == 0);
    assert_eq!(usage(&mut world, s).bytes_used, 6 * MIB, "what was set aside stays");
    world.check();
}

#[test]
fn a_clone_finishes_the_recount_that_was_queued_at_its_snapshot() {
    let mut world = World::formed(1, 3);
    let (s, volume) = snapshots::mount(&mut world, "main");
    let image = world.create(s, ROOT, "image", NewNode::File).inode;
    resize(&mut world, s, image, 64 * MIB);
    (world.allocated, world.chunks_stuck) = (vec![ByteRange::new(0, MIB)], true);
    publish(&mut world, s, image, 64 * MIB, false);
    let snapshot = snapshots::take(&mut world, volume.id, "early", Some(s));
    assert_eq!(rows(&world, RECOUNT), 1);
    world.chunks_stuck = false;
    snapshots::clone(&mut world, snapshot.id, "copy");
    // The snapshot keeps its search for later clones.
    world.until("all is recounted", |world| (rows(world, RECOUNT), rows(world, SEARCH)) == (0, 1));
    let (copy, _) = snapshots::mount(&mut world, "copy");
    assert_eq!(world.attributes(copy, image).allocation(), Allocation::Mapped(MIB));
    world.check();
}

#[test]
fn a_punch_beside_another_writer_is_checked_against_storage() {
    let mut world = World::formed(1, 3);
    let (s, other) = super::sessions::two_sessions(&mut world);
    let image = world.create(s, ROOT, "image", NewNode::File).inode;
    resize(&mut world, s, image, 64 * MIB);
    assert_eq!(count(&mut world, s, image, change(&[(0, MIB)], &[])), Ok(MIB));
    assert_eq!(
        (count(&mut world, s, image, change(&[], &[(0, 4 * KIB)])), rows(&world, RECOUNT)),
        (Ok(MIB - 4 * KIB), 0)
    );
    world.mutate(s, Mutation::Open { inode: image, access: Access::Read }).expect("opened");
    world.mutate(other, Mutation::Open { inode: image, access: Access::Write }).expect("opened");
    world.answering.insert(other);
    world.allocated = vec![ByteRange::new(0, 10)];
    assert_eq!(count(&mut world, s, image, change(&[], &[(0, MIB)])), Ok(0));
    world.until("the file is recounted", |world| rows(world, RECOUNT) == 0);
    assert_eq!(usage(&mut world, s).bytes_used, 4 * KIB);
}

#[test]
fn files_of_level_1_are_recounted_after_the_upgrade() {
    let mut world = formed_at(1, 1);
    let (s, image) = (unowned_session(&mut world, "main"), InodeId(2));
    log_mutation(&mut world, s, super::create(ROOT, "image", NewNode::File, false));
    log_mutation(&mut world, s, Mutation::SetAttributes { inode: image, set: size(900 * MIB) });
    start_anew(&mut world);
    (world.allocated, world.chunks_stuck) = (vec![ByteRange::new(MIB, 5 * MIB - 1)], true);
    finalize(&mut world, Caller::Admin, Level::LOWEST).expect("raised");
    world.until("storage is asked", |world| !world.chunks.is_empty());
    assert_eq!(usage(&mut world, s).bytes_used, 900 * MIB);
    world.chunks_stuck = false;
    world.until("the lost request is repeated", |world| rows(world, RECOUNT) + rows(world, SEARCH) == 0);
    assert_eq!(world.attributes(s, image).allocation(), Allocation::Mapped(4 * MIB));
    assert_eq!(usage(&mut world, s).bytes_used, 4 * MIB);
    world.check();
}
