//! Volumes and pools that run full.

use super::fake::Service;
use super::world::{World, config, write_at};
use crate::{Call, Config};
use holdfast_types::prng::Prng;
use holdfast_types::size::MIB;
use holdfast_wire::namespace::{NamespaceError, SetAttributes};
use std::time::Duration;

pub(super) fn mounted(seed: u64, exclusive: bool, (bytes_max, pool): (u64, u64)) -> World {
    let mut config = Config { async_ops_max: 100, keeps_journal: true, ..config() };
    let mut service = Service::new();
    config.client.exclusive = exclusive;
    service.bytes_max = bytes_max;
    service.pool = pool;
    service.xattrs_unknown = false;
    let mut world = World::with(seed, config, service);
    world.mount();
    world
        .ask(Call::ReadDirectory { inode: holdfast_types::InodeId::ROOT, after: 0, limit: 1, plus: true })
        .expect("listed");
    world.run_for(Duration::from_millis(100));
    world
}

/// Appends to some files, and makes them longer and shorter, far beyond what there is room for. Returns whether all that was acknowledged is there.
fn overfill(world: &mut World, seed: u64) -> bool {
    let mut prng = Prng::new(seed);
    let mut refused = 0;
    let mut files: Vec<_> = (0..5).map(|n| (world.create(&format!("f{n}")), Vec::new())).collect();
    for number in 1..=200 {
        let ((inode, handle), content) = &mut files[prng.below(5) as usize];
        let end = content.len() as u64;
        let done = match prng.below(20) {
            0 => {
                world.run_for(Duration::from_millis(prng.below(1500)));
                Ok(())
            }
            1 | 2 => {
                let size = prng.below(end + MIB);
                let set = SetAttributes { size: Some(size), ..SetAttributes::default() };
                world.ask(Call::SetAttributes { inode: *inode, set }).map(|_| content.resize(size as usize, 0))
            }
            _ => {
                let data = vec![number; prng.between(1, 100_000) as usize];
                world.write(*handle, end, data.clone()).map(|_| content.extend(data))
            }
        };
        refused += u32::from(done.is_err());
    }
    world.run_for(Duration::from_secs(5));
    // A write that was refused may have left a part of itself, also where the file was made longer since.
    let is_there = |found: Vec<u8>, content: &[u8]| {
        found.len() >= content.len() && found.iter().zip(content).all(|(found, byte)| found == byte || *byte == 0)
    };
    refused > 0 && files.iter().all(|((inode, _), content)| is_there(world.service.content(*inode), content))
}

#[test]
fn what_a_mount_has_acknowledged_is_not_refused_later() {
    for (exclusive, room) in [(true, (3 * MIB, u64::MAX)), (true, (u64::MAX, 3 * MIB)), (false, (u64::MAX, 3 * MIB))] {
        for seed in 0..15 {
            assert!(overfill(&mut mounted(seed, exclusive, room), seed), "seed {seed}, {exclusive}, {room:?}");
        }
    }
}

#[test]
fn a_sole_mount_acknowledges_no_write_beyond_the_limit() {
    for seed in 0..15 {
        assert!(overfill(&mut mounted(seed, false, (3 * MIB, u64::MAX)), seed), "seed {seed}");
    }
}

/// A repetition would undo what other calls have done to the same bytes meanwhile.
#[test]
fn a_new_worker_does_not_repeat_a_write_that_waits_for_space() {
    let mut world = mounted(4, true, (u64::MAX, 3 * MIB / 2));
    let (inode, handle) = world.create("f");
    world.run_for(Duration::from_millis(100));
    let id = world.start(write_at(handle, 0, vec![1; MIB as usize]));
    assert!(!world.completed.contains_key(&id), "the pool is too low to promise the space");
    // The new worker flushes the bytes again, and the fake service charges every flush.
    world.service.pool = u64::MAX;
    // Other bytes in the kernel's second delivery of the call show whether the new worker writes them.
    world.calls.insert(id, write_at(handle, 0, vec![2; MIB as usize]));
    world.kill();
    world.wait(id).expect("written");
    world.ask(Call::SyncAll).expect("synced");
    assert_eq!(world.service.content(inode).first(), Some(&1));
}

#[test]
fn close_waits_for_the_data_only_while_the_pool_is_low() {
    for (pool, waits) in [(u64::MAX, false), (100 * MIB, true)] {
        let mut world = mounted(4, false, (u64::MAX, pool));
        // Creates are synchronous until the mount knows the root's ACL and has inode numbers. `close` then always waits.
        for name in ["first", "second"] {
            world.create(name);
            world.run_for(Duration::from_millis(100));
        }
        let (inode, handle) = world.create("f");
        world.write(handle, 0, vec![1; 5000]).expect("buffered");
        world.ask(Call::Flush { handle }).expect("closed");
        assert_eq!(world.core.mount().data.files.get(inode).expect("in use").data.is_clean(), waits);
    }
}

#[test]
fn no_closed_file_is_lost_while_other_hosts_fill_a_large_pool_fast() {
    for (exclusive, limit) in [(false, u64::MAX), (true, u64::MAX), (false, 64 * MIB)] {
        let mut world = mounted(4, exclusive, (limit, 100_000 * MIB));
        world.service.has_reserve = true;
        let mut closed = Vec::new();
        // 4 GB a second.
        for number in 0..260 {
            let (inode, handle) = world.create(&format!("f{number}"));
            let stored = world.write(handle, 0, vec![1; 5000]).and_then(|_| world.ask(Call::Flush { handle }));
            closed.extend(stored.is_ok().then_some(inode));
            world.service.pool = world.service.pool.saturating_sub(400 * MIB);
            world.run_for(Duration::from_millis(100));
        }
        world.run_for(Duration::from_secs(5));
        assert!((240..260).contains(&closed.len()), "{} files were closed", closed.len());
        assert!(closed.iter().all(|inode| world.service.content(*inode) == [1; 5000]), "{exclusive}, {limit}");
    }
}

/// A mount that has written files, and then nothing for a minute.
fn idle(exclusive: bool, room: (u64, u64)) -> World {
    let mut world = mounted(4, exclusive, room);
    for name in ["first", "second"] {
        let (_, handle) = world.create(name);
        world.write(handle, 0, vec![1; 5000]).expect("written");
        world.ask(Call::Release { handle }).expect("released");
        world.run_for(Duration::from_millis(100));
    }
    world.run_for(Duration::from_secs(60));
    world
}

#[test]
fn a_mount_asks_for_the_free_space_only_while_it_may_write() {
    let queries_in_a_minute = |world: &mut World| {
        let before = world.service.space_queries;
        world.run_for(Duration::from_secs(60));
        world.service.space_queries - before
    };
    let mut world = idle(false, (u64::MAX, u64::MAX));
    assert_eq!(queries_in_a_minute(&mut world), 0);
    let (_, handle) = world.create("log");
    world.run_for(Duration::from_secs(60));
    assert!(queries_in_a_minute(&mut world) >= 17, "one for each renewal");
    world.at_once(write_at(handle, 0, vec![1; 5000])).expect("buffered");
}

#[test]
fn the_first_file_after_idleness_is_refused_if_the_space_has_gone_meanwhile() {
    for exclusive in [false, true] {
        let mut world = idle(exclusive, (u64::MAX, 100_000 * MIB));
        world.service.pool = 0;
        let (_, handle) = world.create("f");
        assert_eq!(world.write(handle, 0, vec![1; 5000]), Err(crate::ClientError::NoSpace));

        let mut world = idle(exclusive, (u64::MAX, u64::MAX));
        world.service.bytes_max = 20_000;
        let (_, handle) = world.create("f");
        assert_eq!(world.write(handle, 0, vec![1; 50_000]), Err(NamespaceError::Quota.into()));
    }
}

#[test]
fn after_idleness_close_waits_for_the_data_until_a_pool_that_has_shrunk_proves_steady() {
    let close_waits = |world: &mut World, name: &str| {
        let (inode, handle) = world.create(name);
        world.write(handle, 0, vec![1; 5000]).expect("written");
        world.ask(Call::Flush { handle }).expect("closed");
        world.core.mount().data.files.get(inode).expect("in use").data.is_clean()
    };
    for (pool, waits) in [(99_000 * MIB, false), (5_000 * MIB, true)] {
        let mut world = idle(false, (u64::MAX, 100_000 * MIB));
        world.service.pool = pool;
        assert!(close_waits(&mut world, "before the answer"));
        world.run_for(Duration::from_millis(100));
        assert_eq!(close_waits(&mut world, "after one answer"), waits);
        world.run_for(Duration::from_millis(1_100));
        assert!(!close_waits(&mut world, "after two answers"));
    }
}

#[test]
fn writes_that_were_acknowledged_before_a_lower_limit_was_known_are_stored() {
    for exclusive in [false, true] {
        let mut world = mounted(5, exclusive, (64 * MIB, u64::MAX));
        world.service.bytes_max = 4096;
        let (inode, handle) = world.create("f");
        world.write(handle, 0, vec![1; 50_000]).expect("buffered");
        world.ask(Call::Flush { handle }).expect("closed");
        world.ask(Call::SyncAll).expect("durable");
        assert_eq!(world.service.content(inode), [1; 50_000]);
        assert_eq!(world.write(handle, 50_000, vec![2; 50_000]), Err(NamespaceError::Quota.into()));
    }
}

#[test]
fn a_sync_of_the_mount_reports_bytes_that_were_refused_after_their_close() {
    let mut world = mounted(6, false, (u64::MAX, u64::MAX));
    let (_, handle) = world.create("f");
    world.write(handle, 0, vec![1; 5000]).expect("buffered");
    world.ask(Call::Release { handle }).expect("closed");
    world.service.refuses_writes = true;
    world.run_for(Duration::from_secs(5));
    assert_eq!(world.ask(Call::SyncAll).err(), Some(crate::ClientError::Damaged));
    world.ask(Call::SyncAll).expect("reported once");
}

#[test]
fn small_files_far_below_a_limit_wait_for_nothing_and_lose_nothing() {
    for exclusive in [false, true] {
        let mut world = mounted(1, exclusive, (16 * MIB, u64::MAX));
        let mut write = |number: u8| {
            let (inode, handle) = world.create(&format!("f{number}"));
            let data = vec![number; 10_000].into();
            world.at_once(Call::write(handle, 0, data)).expect("buffered");
            world.run_for(Duration::from_millis(2));
            world.ask(Call::Release { handle }).expect("closed");
            inode
        };
        let files: Vec<_> = (0..=255).map(|number| (write(number), number)).collect();
        let granted: u64 = world.service.inodes.values().map(|row| row.bound).sum();
        assert!(granted <= 10 * MIB, "{granted} bytes are kept from others");
        world.run_for(Duration::from_secs(5));
        assert!(files.into_iter().all(|(inode, number)| world.service.content(inode) == [number; 10_000]));
    }
}

#[test]
fn no_file_is_refused_for_room_that_others_have_reserved_and_not_used() {
    for exclusive in [false, true] {
        let mut world = mounted(2, exclusive, (4 * MIB, u64::MAX));
        let mut write = |number: u8| {
            let (inode, handle) = world.create(&format!("f{number}"));
            world.write(handle, 0, vec![number; 16_384]).expect("it fits, to the last block");
            world.run_for(Duration::from_millis(2));
            inode
        };
        let files: Vec<_> = (0..=255).map(|number| (write(number), number)).collect();
        world.ask(Call::SyncAll).expect("durable");
        assert!(files.into_iter().all(|(inode, number)| world.service.content(inode) == [number; 16_384]));
    }
}

#[test]
fn two_files_beyond_a_limit_do_not_wait_for_each_other() {
    let mut world = mounted(3, false, (MIB, u64::MAX));
    // Until the service has answered, the mount does not count the limit down.
    world.core.mount().writes.space = crate::file::Space::default();
    let handles = ["a", "b"].map(|name| world.create(name).1);
    world.run_for(Duration::from_millis(100));
    for write in handles.map(|handle| world.start(write_at(handle, 0, vec![1; 2 * MIB as usize]))) {
        assert_eq!(world.wait(write), Err(NamespaceError::Quota.into()));
    }
}

#[test]
fn delegated_writes_that_were_acknowledged_before_a_first_limit_was_known_are_stored() {
    let mut service = Service::new();
    (service.holds_volume, service.leases, service.delegates) = (false, true, true);
    let mut world = World::with(1, config(), service);
    world.mount();
    world.run_for(Duration::from_secs(2));
    let (inode, handle) = world.create("f");
    world.service.bytes_max = 4096;
    world.at_once(write_at(handle, 0, vec![1; 50_000])).expect("buffered");
    world.ask(Call::Flush { handle }).expect("closed");
    world.ask(Call::SyncAll).expect("durable");
    assert_eq!(world.service.content(inode), [1; 50_000]);
}

#[test]
fn a_shared_mount_acknowledges_no_write_beyond_the_limit_and_seldom_waits() {
    const RECORD: usize = 10_000;
    let mut service = Service::new();
    service.holds_volume = false;
    service.leases = true;
    service.delegates = true;
    service.bytes_max = MIB;
    let mut world = World::with(1, config(), service);
    world.mount();
    world.run_for(Duration::from_secs(2));
    let (inode, handle) = world.create("log");
    let mut accepted = 0;
    let mut waits = 0;
    loop {
        let write = world.start(write_at(handle, accepted as u64, vec![1; RECORD]));
        // Near the limit, the service grants only what each write needs.
        waits += usize::from(accepted < 50 * RECORD && !world.completed.contains_key(&write));
        if world.wait(write).is_err() {
            break;
        }
        accepted += RECORD;
        assert!(accepted as u64 <= MIB, "{accepted} bytes are accepted");
    }
    world.ask(Call::SyncAll).expect("no accepted write is lost");
    assert!(world.service.content(inode).len() >= accepted);
    assert!(accepted >= 100 * RECORD && waits <= 10, "{waits} waits for {accepted} bytes");
}
