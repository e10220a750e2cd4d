//! Who is told of acknowledged writes that the cluster refuses, before and after a worker is replaced,
//! and what the mount stores again when the operator gives up data.

use super::async_ops::early;
use super::fake::Service;
use super::world::{World, config};
use crate::{Call, ClientError, Config, Durability, HandleId, OpenMode, Reply};
use holdfast_types::{ChunkIndex, InodeId, LogIndex, SetId};
use std::time::Duration;

const LOST: Result<Reply, ClientError> = Err(ClientError::Damaged);
const DONE: Result<Reply, ClientError> = Ok(Reply::Done);

fn with_file() -> (World, InodeId, HandleId) {
    let mut world = World::with(1, Config { keeps_journal: true, ..config() }, Service::new());
    world.mount();
    let (inode, handle) = world.create("f");
    (world, inode, handle)
}

fn open(world: &mut World, inode: InodeId, durable: Durability) -> HandleId {
    match world.ask(Call::Open { inode, mode: OpenMode { write: true, durable, ..OpenMode::default() } }) {
        Ok(Reply::Opened { handle, .. }) => handle,
        other => panic!("open: {other:?}"),
    }
}

fn fsync(inode: InodeId, handle: HandleId) -> Call {
    Call::Fsync { inode, handle: Some(handle), data_only: false }
}

/// A new worker knows that bytes were lost, but not that a damaged block was the cause.
pub(super) fn plain(result: Result<Reply, ClientError>) -> Result<Reply, ClientError> {
    if matches!(result, Err(ClientError::Protocol { .. })) { LOST } else { result }
}

#[test]
fn each_writer_is_told_once_whichever_call_was_told_first() {
    for (first, killed) in ["close", "fsync", "write"].into_iter().flat_map(|first| [(first, false), (first, true)]) {
        let (mut world, inode, closes) = with_file();
        let [syncs, other] = [Durability::Buffered, Durability::Data].map(|durable| open(&mut world, inode, durable));
        world.service.refuses_writes = true;
        world.write(closes, 0, vec![1; 100]).expect("buffered");
        let told = match first {
            "close" => {
                world.run_for(Duration::from_secs(2));
                world.ask(Call::Flush { handle: other })
            }
            "fsync" => world.ask(fsync(inode, other)),
            _ => world.write(other, 100, vec![2; 100]),
        };
        assert_eq!(told, LOST, "{first}");
        let later = open(&mut world, inode, Durability::Buffered);
        assert_eq!(world.ask(Call::Flush { handle: later }), DONE, "{first}: it was opened after the report");
        if killed {
            world.kill();
        }
        for call in [Call::Flush { handle: closes }, fsync(inode, syncs)] {
            assert_eq!(
                [world.ask(call.clone()), world.ask(call)].map(plain),
                [LOST, DONE],
                "{first}, killed: {killed}"
            );
        }
    }
}

#[test]
fn a_write_that_is_refused_at_once_fails_no_other_call() {
    let (mut world, inode, handle) = with_file();
    let durable = open(&mut world, inode, Durability::Data);
    world.service.refuses_writes = true;
    assert_eq!(world.write(durable, 0, vec![1; 100]), LOST);
    for call in [fsync(inode, handle), Call::Flush { handle }, Call::SyncAll, Call::Unmount] {
        assert_eq!(world.ask(call), DONE);
    }
}

#[test]
fn a_sync_reports_every_loss_and_the_unmount_those_that_no_writer_was_told() {
    for (told, killed) in [(false, false), (false, true), (true, false), (true, true)] {
        let (mut world, _, handle) = with_file();
        world.service.refuses_writes = true;
        world.write(handle, 0, vec![1; 100]).expect("buffered");
        world.run_for(Duration::from_secs(2));
        if told {
            assert_eq!(world.ask(Call::Flush { handle }), LOST);
        }
        if killed {
            world.kill();
        }
        assert_eq!([world.ask(Call::SyncAll), world.ask(Call::SyncAll)].map(plain), [LOST, DONE], "{told}, {killed}");
        world.ask(Call::Release { handle }).expect("closed");
        assert_eq!(plain(world.ask(Call::Unmount)), if told { DONE } else { LOST }, "{told}, {killed}");
    }
}

#[test]
fn an_fsync_after_the_last_close_reports_the_loss() {
    for killed in [false, true] {
        let (mut world, inode, handle) = with_file();
        world.service.refuses_writes = true;
        world.write(handle, 0, vec![1; 100]).expect("buffered");
        world.ask(Call::Release { handle }).expect("closed");
        world.run_for(Duration::from_secs(2));
        if killed {
            world.kill();
        }
        let later = open(&mut world, inode, Durability::Buffered);
        assert_eq!(
            [world.ask(fsync(inode, later)), world.ask(fsync(inode, later))].map(plain),
            [LOST, DONE],
            "killed: {killed}"
        );
    }
}

#[test]
fn a_successor_without_a_cluster_answers_a_sync_only_if_nothing_is_dirty() {
    for dirty in [false, true] {
        let (mut world, inode, handle) = with_file();
        world.write(handle, 0, vec![1; 100]).expect("buffered");
        if !dirty {
            world.ask(fsync(inode, handle)).expect("durable");
        }
        world.cut = true;
        world.kill();
        let sync = world.start(Call::SyncAll);
        world.run_for(Duration::from_secs(1));
        assert_eq!(world.completed.contains_key(&sync), !dirty);
        world.cut = false;
        assert_eq!(world.wait(sync), DONE);
        assert_eq!(world.service.content(inode), [1; 100]);
    }
}

/// The groups restart without their chunks.
fn give_up_all_chunks(world: &mut World) {
    world.service.chunks.clear();
    world.service.map.breaks.given_up.insert(SetId::DEFAULT, LogIndex(7));
    world.service.publish_map(2);
}

#[test]
fn uncommitted_bytes_that_are_given_up_are_stored_again_before_their_commit() {
    let (mut world, inode, handle) = with_file();
    world.write(handle, 0, vec![1; 6000]).expect("buffered");
    assert_eq!(world.ask(fsync(inode, handle)), DONE);
    assert_eq!(world.service.inodes[&inode].attributes.size, 0, "the size is not committed");
    give_up_all_chunks(&mut world);
    // One newer write is in flight when the map arrives, and one is dirty.
    world.write(handle, 5000, vec![2; 2000]).expect("buffered");
    let sync = world.start(fsync(inode, handle));
    world.write(handle, 0, vec![3; 10]).expect("buffered");
    assert_eq!(world.wait(sync), DONE);
    assert_eq!(world.service.content(inode)[10..5000], [1; 4990], "the sync has waited for them");
    world.run_until("the commit", |world| world.service.inodes[&inode].attributes.size == 7000);
    assert_eq!(world.service.content(inode), [vec![3; 10], vec![1; 4990], vec![2; 2000]].concat());
}

#[test]
fn staged_content_that_is_given_up_is_stored_again_before_its_file_is_created() {
    let mut world = early(1, false);
    let files = ["held", "stored"].map(|name| world.create(name));
    // The second create waits for the first, whose content is held up.
    world.service.stuck = Some(world.core.mount().cx.session.group(files[0].0, ChunkIndex(0)));
    for (_, handle) in files.into_iter().rev() {
        world.write(handle, 0, vec![1; 100]).expect("buffered");
        assert_eq!(world.ask(Call::Flush { handle }), DONE);
        assert_eq!(world.ask(Call::Release { handle }), DONE);
    }
    world.run_for(Duration::from_secs(2));
    assert_eq!(Vec::from_iter(world.service.chunks.keys().map(|chunk| chunk.inode)), [files[1].0]);
    give_up_all_chunks(&mut world);
    world.service.stuck = None;
    assert_eq!(world.ask(Call::SyncAll), DONE);
    for (inode, _) in files {
        assert_eq!(world.service.content(inode), [1; 100]);
    }
}

/// The replay of a shared log writes only what lies beyond its committed size.
#[test]
fn a_file_whose_given_up_appends_are_not_stored_again_does_not_count_as_a_shared_log() {
    let (mut world, inode, plain) = super::delegations::delegated(1);
    let handle =
        super::overtaking::open(&mut world, inode, OpenMode { write: true, append: true, ..OpenMode::default() });
    world.ask(Call::Release { handle: plain }).expect("closed");
    world.write(handle, 0, vec![1; 6000]).expect("buffered");
    world.run_until("it is stored", |world| !world.service.chunks.is_empty());
    world.delay = Duration::from_millis(400);
    world.run_until("the commit", |world| world.service.inodes[&inode].attributes.size == 6000);
    world.delay = Duration::ZERO;
    world.hold_chunks = true;
    give_up_all_chunks(&mut world);
    world.run_until("it is sent again", World::are_reads_held);
    world.run_for(Duration::from_secs(1));
    world.cut = true;
    super::reconnect::end(&mut world, holdfast_types::Sequence(0));
    let logs = |world: &World| Some(world.core.state().cx.resume.as_ref()?.footprint()?.logs.len());
    world.run_until("it asks", |world| logs(world).is_some());
    assert_eq!(logs(&world), Some(0));
}
