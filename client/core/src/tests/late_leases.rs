//! A lease arrives while a write that was sent without one is unanswered. Another host may have replaced or removed
//! that write's bytes meanwhile, so they are not the file's content.

use super::sharing::uncached;
use super::world::{World, write_at};
use crate::{Call, CallId, HandleId, OpenMode, Reply};
use holdfast_types::InodeId;
use std::time::Duration;

struct LateLease {
    world: World,
    inode: InodeId,
    handle: HandleId,
    appender: HandleId,
    unanswered: CallId,
}

/// A file has 1,000 bytes. Storage has taken an overwrite of bytes 500 to 600, and its answer is slow. Another host
/// then changes the file. Last, a write of the first byte brings a delegation.
fn late_lease(seed: u64, other_host: impl FnOnce(&mut World, InodeId)) -> LateLease {
    let mut world = uncached(seed);
    let (inode, handle) = world.create("a");
    let mode = OpenMode { write: true, append: true, ..OpenMode::default() };
    let Ok(Reply::Opened { handle: appender, .. }) = world.ask(Call::Open { inode, mode }) else { panic!("open") };
    world.write(handle, 0, vec![1; 1000]).expect("write");
    world.run_until("the release of the reservation", |world| world.service.inodes[&inode].bound == 0);

    world.hold_chunks = true;
    let unanswered = world.start(write_at(handle, 500, vec![2; 100]));
    world.run_until("the write is sent", World::are_reads_held);
    world.delay = Duration::from_secs(4);
    world.release_reads();
    world.delay = Duration::ZERO;
    assert_eq!(world.service.content(inode)[500], 2, "storage has the write");

    world.service.index += 1;
    other_host(&mut world, inode);
    world.run_for(Duration::from_secs(3));
    world.service.delegates = true;
    world.start(write_at(handle, 0, vec![4]));
    world.run_for(Duration::from_millis(100));
    assert!(world.service.delegated.contains_key(&inode) && !world.completed.contains_key(&unanswered));
    LateLease { world, inode, handle, appender, unanswered }
}

fn truncate_to_zero(world: &mut World, inode: InodeId) {
    let row = world.service.inodes.get_mut(&inode).expect("there");
    row.attributes.generation = row.attributes.generation.next();
    row.attributes.size = 0;
    row.bound = 0;
}

#[test]
fn a_read_shows_the_other_hosts_overwrite() {
    for seed in 0..5 {
        let LateLease { mut world, handle, unanswered, .. } =
            late_lease(seed, |world, _| world.service.chunks.values_mut().next().expect("stored")[500..600].fill(3));
        assert_eq!(world.read(handle, 500, 100).expect("read"), [3; 100], "seed {seed}");
        world.wait(unanswered).expect("it came before the overwrite");
        world.at_once(write_at(handle, 0, vec![5])).expect("the lease is in use");
    }
}

#[test]
fn a_read_shows_nothing_that_a_truncation_has_removed() {
    for seed in 0..5 {
        let LateLease { mut world, handle, .. } = late_lease(seed, truncate_to_zero);
        assert_eq!(world.read(handle, 500, 100).expect("read").len(), 0, "seed {seed}");
    }
}

#[test]
fn the_size_does_not_cover_a_write_that_a_truncation_has_removed() {
    for seed in 0..5 {
        let LateLease { mut world, inode, unanswered, .. } = late_lease(seed, truncate_to_zero);
        assert!(world.stat(inode).size <= 1, "seed {seed}");
        world.wait(unanswered).expect("it came before the truncation");
    }
}

#[test]
fn an_append_leaves_no_hole_for_a_write_that_a_truncation_has_removed() {
    for seed in 0..5 {
        let LateLease { mut world, inode, appender, .. } = late_lease(seed, truncate_to_zero);
        world.write(appender, 0, vec![5; 2]).expect("append");
        world.ask(Call::Fsync { inode, handle: None, data_only: false }).expect("durable");
        assert_eq!(world.service.content(inode), [4, 5, 5], "seed {seed}");
    }
}
