//! Small files are fetched before a program that reads them one after another opens them.

use super::async_ops::{ROOT, WRITE, create, made};
use super::prefetch::{list, remount};
use super::world::{World, config, name};
use crate::{Call, Config, HandleId, OpenMode, Reply};
use holdfast_types::{ChunkIndex, InodeId};
use holdfast_wire::lease::{ReadRecall, Recalled};
use holdfast_wire::namespace::{FileKind, NewNode, SetAttributes};
use std::time::Duration;

const FILE_BYTES: usize = 100;
/// What a program takes for a file that is in memory.
const PAUSE: Duration = Duration::from_micros(200);

fn content(inode: InodeId) -> Vec<u8> {
    vec![inode.0 as u8; FILE_BYTES]
}

fn add_files(world: &mut World, parent: InodeId, count: usize) -> Vec<InodeId> {
    let add = |number| {
        let (inode, handle) = made(world.ask(create(parent, &format!("f{number}"), NewNode::File, Some(WRITE))));
        let handle = handle.expect("open");
        world.write(handle, 0, content(inode)).expect("written");
        world.ask(Call::Release { handle }).expect("closed");
        inode
    };
    (0..count).map(add).collect()
}

/// A fresh mount that has listed a root directory of small files.
fn listed(count: usize, is_shared: bool, config: Config) -> (World, Vec<InodeId>) {
    let mut files = Vec::new();
    let mut world = remount(config, is_shared, |world| files = add_files(world, ROOT, count));
    list(&mut world, ROOT);
    (world, files)
}

fn open(world: &mut World, inode: InodeId, mode: OpenMode) -> HandleId {
    match world.ask(Call::Open { inode, mode }) {
        Ok(Reply::Opened { handle, .. }) => handle,
        other => panic!("{other:?}"),
    }
}

/// Returns a file's content, and whether the read had to wait.
fn read(world: &mut World, inode: InodeId) -> (Vec<u8>, bool) {
    let handle = open(world, inode, OpenMode::default());
    let id = world.start(Call::read(handle, 0, 4096));
    let has_waited = !world.completed.contains_key(&id);
    let Ok(Reply::Data(data)) = world.wait(id) else { panic!("not read") };
    world.ask(Call::Release { handle }).expect("closed");
    (data.into_bytes().to_vec(), has_waited)
}

/// Reads and checks files. Returns how many reads had to wait.
fn waits(world: &mut World, files: impl IntoIterator<Item = InodeId>) -> usize {
    let has_waited = |inode: &InodeId| {
        let (found, has_waited) = read(world, *inode);
        assert_eq!(found, content(*inode));
        world.run_for(PAUSE);
        has_waited
    };
    files.into_iter().filter(has_waited).count()
}

/// Reads a tree as `grep -r` does.
fn waits_in_tree(world: &mut World, directory: InodeId) -> usize {
    let mut waited = 0;
    for entry in list(world, directory) {
        waited += match entry.kind {
            FileKind::Directory => waits_in_tree(world, entry.inode),
            _ => waits(world, [entry.inode]),
        };
    }
    waited
}

/// Reads three files, the last of which starts the fetches of the next three. Their answers stay on their way.
fn hold_fetches(world: &mut World, files: &[InodeId]) {
    waits(world, files[..2].iter().copied());
    let handle = open(world, files[2], OpenMode::default());
    world.hold_reads = true;
    world.start(Call::read(handle, 0, 4096));
    world.run_for(Duration::from_millis(1));
    world.hold_reads = false;
    assert_eq!(world.sent_chunks, 6);
}

#[test]
fn a_directory_that_is_read_in_order_is_fetched_once_and_ahead() {
    for is_shared in [false, true] {
        let (mut world, files) = listed(500, is_shared, config());
        let waited = waits(&mut world, files);
        assert!(waited <= 6, "{waited} of 500 reads waited");
        assert_eq!(world.sent_chunks, 500);
        let rounds = world.service.unconfirmed_reads.iter().filter(|is_unconfirmed| !**is_unconfirmed).count();
        assert_eq!(rounds, 0, "the mount has confirmed its map");
    }
}

#[test]
fn a_directory_that_is_read_in_random_order_is_fetched_once_and_ahead() {
    let mut files = Vec::new();
    let mut world = remount(config(), true, |world| files = add_files(world, ROOT, 500));
    let mut waited = 0;
    for number in (1..=500).map(|n| n * 193 % 500) {
        world.ask(Call::Lookup { parent: ROOT, name: name(&format!("f{number}")) }).expect("found");
        waited += waits(&mut world, [files[number]]);
    }
    assert!(waited <= 40, "{waited} of 500 reads waited");
    assert_eq!(world.sent_chunks, 500);
}

#[test]
fn a_walk_finds_the_files_of_the_next_directories_fetched() {
    let mut world = remount(config(), true, |world| {
        for outer in 0..6 {
            let (parent, _) = made(world.ask(create(ROOT, &format!("d{outer}"), NewNode::Directory, None)));
            for inner in 0..10 {
                let (directory, _) = made(world.ask(create(parent, &format!("d{inner}"), NewNode::Directory, None)));
                add_files(world, directory, 5);
            }
        }
    });
    let waited = waits_in_tree(&mut world, ROOT);
    assert!(waited <= 30, "{waited} of 300 reads waited");
    assert_eq!(world.sent_chunks, 300);
}

#[test]
fn a_few_reads_fetch_little_and_nothing_follows_the_last() {
    let (mut world, files) = listed(100, true, config());
    waits(&mut world, files[..2].iter().copied());
    assert_eq!(world.sent_chunks, 2);
    waits(&mut world, [files[2]]);
    world.run_for(Duration::from_secs(2));
    assert_eq!(world.sent_chunks, 6);
    waits(&mut world, files[50..52].iter().copied());
    assert_eq!(world.sent_chunks, 8, "after a pause, the count starts again");
}

#[test]
fn unread_files_take_a_quarter_of_the_cache_at_most() {
    let (mut world, files) = listed(400, true, Config { read_cache_bytes: 256 * 4096, ..config() });
    for (number, inode) in files.iter().enumerate().take(200) {
        waits(&mut world, [*inode]);
        assert!(world.sent_chunks <= number as u64 + 1 + 64, "{} fetches for {number} reads", world.sent_chunks);
    }
    assert!(world.sent_chunks > 200 + 32, "{} fetches", world.sent_chunks);
}

#[test]
fn files_that_other_hosts_may_write_are_not_fetched_ahead() {
    let mut files = Vec::new();
    let mut world = remount(config(), true, |world| files = add_files(world, ROOT, 20));
    world.service.leases_data = false;
    list(&mut world, ROOT);
    assert_eq!(waits(&mut world, files[..10].iter().copied()), 10);
    assert_eq!(world.sent_chunks, 10);
}

#[test]
fn bytes_that_were_fetched_before_a_recall_are_not_served_after_it() {
    for is_in_flight in [false, true] {
        let (mut world, files) = listed(10, true, config());
        let inode = files[3];
        hold_fetches(&mut world, &files);
        if !is_in_flight {
            world.release_reads();
        }
        world.service.recalls.push(ReadRecall { number: 5, what: Recalled::Inode(inode) });
        world.run_until("the answer", |world| world.service.recalled == 5);
        world.service.index += 1;
        for (_, bytes) in world.service.chunks.iter_mut().filter(|(chunk, _)| chunk.inode == inode) {
            bytes.fill(0xee);
        }
        // The file has a new lease when the old bytes arrive.
        world.stat(inode);
        world.release_reads();
        assert_eq!(read(&mut world, inode), (vec![0xee; FILE_BYTES], true));
        assert_eq!(read(&mut world, files[4]), (content(files[4]), false));
    }
}

#[test]
fn bytes_that_were_fetched_before_a_local_change_are_not_served_after_it() {
    for is_shared in [false, true] {
        let (mut world, files) = listed(10, is_shared, config());
        hold_fetches(&mut world, &files);
        let handle = open(&mut world, files[3], WRITE);
        world.write(handle, 0, vec![0xee; FILE_BYTES]).expect("written");
        world.ask(Call::Release { handle }).expect("closed");
        for size in [10, FILE_BYTES as u64] {
            let set = SetAttributes { size: Some(size), ..SetAttributes::default() };
            world.ask(Call::SetAttributes { inode: files[4], set }).expect("resized");
        }
        world.ask(Call::SyncAll).expect("synced");
        world.run_for(Duration::from_millis(10));
        world.release_reads();
        assert_eq!(read(&mut world, files[3]).0, [0xee; FILE_BYTES]);
        assert_eq!(read(&mut world, files[4]).0, [&content(files[4])[..10], &[0; FILE_BYTES - 10]].concat());
    }
}

#[test]
fn a_confirmation_does_not_cover_a_file_that_was_leased_after_it() {
    let (mut world, files) = listed(200, true, config());
    waits(&mut world, files[..8].iter().copied());
    world.run_for(Duration::from_secs(2));
    world.service.holds_map = true;
    for (first, is_leased_anew) in [(100, false), (150, true)] {
        if is_leased_anew {
            world.service.recalls.push(ReadRecall { number: 5, what: Recalled::Everything });
            world.run_until("the answer", |world| world.service.recalled == 5);
            world.run_for(Duration::from_secs(2));
            // Another host may have written.
            world.service.index += 1;
            world.stat(ROOT);
            list(&mut world, ROOT);
        }
        world.service.unconfirmed_reads.clear();
        waits(&mut world, files[first..first + 3].iter().copied());
        world.run_for(Duration::from_millis(1));
        let rounds = world.service.unconfirmed_reads.iter().filter(|is_unconfirmed| !**is_unconfirmed).count();
        // Each of the four groups needs one, whether a read or a prefetch reaches it first.
        assert!(if is_leased_anew { rounds >= 4 } else { rounds == 0 }, "{rounds} rounds");
    }
}

#[test]
fn a_prefetch_from_a_stuck_group_is_given_up_and_a_read_that_has_joined_it_goes_on() {
    let (mut world, files) = listed(10, true, config());
    let group_of = |world: &mut World, inode| world.core.mount().cx.session.group(inode, ChunkIndex(0));
    let groups: Vec<_> = files.iter().map(|inode| group_of(&mut world, *inode)).collect();
    let stuck = (3..6).find(|at| !groups[..3].contains(&groups[*at])).expect("a file in another group");
    world.service.stuck = Some(groups[stuck]);
    waits(&mut world, files[..3].iter().copied());
    world.run_for(Duration::from_secs(2));
    let sent = world.sent_chunks;
    world.run_for(Duration::from_secs(10));
    assert_eq!(world.sent_chunks, sent, "a prefetch is still retried");

    let (mut world, files) = listed(10, true, config());
    world.service.stuck = Some(groups[stuck]);
    hold_fetches(&mut world, &files);
    let handle = open(&mut world, files[stuck], OpenMode::default());
    let id = world.start(Call::read(handle, 0, 4096));
    world.service.stuck = None;
    world.release_reads();
    let Ok(Reply::Data(data)) = world.wait(id) else { panic!("not read") };
    assert_eq!(data.into_bytes(), content(files[stuck]));
}
