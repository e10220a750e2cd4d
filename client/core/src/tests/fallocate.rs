//! `fallocate(2)` on a contended file: it may extend the file, and never removes another host's bytes.

use super::sharing::uncached;
use super::survival::survivor;
use super::world::{World, write_at};
use crate::{Call, ClientError, HandleId, Input, Reply, ZeroMode};
use holdfast_types::InodeId;
use holdfast_wire::namespace::NamespaceError;
use std::time::Duration;

fn extend(handle: HandleId, offset: u64, length: u64) -> Call {
    Call::Zero { handle, offset, length, mode: ZeroMode::Extend }
}

/// A file of 100 sevens.
fn written(world: &mut World) -> (InodeId, HandleId) {
    let (inode, handle) = world.create("f");
    world.write(handle, 0, vec![7; 100]).expect("durable");
    (inode, handle)
}

/// Another host appends 5,000 nines, unless this one holds the end. Returns where they begin.
fn append_elsewhere(world: &mut World, inode: InodeId) -> Option<usize> {
    let service = &mut world.service;
    let row = service.inodes.get_mut(&inode).filter(|row| row.bound <= row.attributes.size)?;
    let start = row.attributes.size as usize;
    let chunk = service.chunks.values_mut().next().expect("written");
    chunk.resize(start, 0);
    chunk.extend([9; 5000]);
    row.attributes.size += 5000;
    service.index += 1;
    Some(start)
}

#[test]
fn an_extension_keeps_what_another_host_appends_at_any_moment() {
    let mut raced = 0;
    for (length, kills) in [(0, false), (0, true), (10, false), (10, true)] {
        for moment in 0..16 {
            let mut world = survivor(1, false);
            world.mount();
            let (inode, handle) = written(&mut world);
            let call = world.start(extend(handle, 1000 - length, length));
            for _ in 0..moment {
                world.happen();
            }
            if kills {
                world.kill();
            }
            let appended = append_elsewhere(&mut world, inode);
            assert_eq!(world.wait(call), Ok(Reply::Done));
            let content = world.service.content(inode);
            assert_eq!(content.len(), appended.map_or(1000, |start| start + 5000), "at {moment}, kills {kills}");
            let other = |(at, byte): (usize, &u8)| *byte != 9 && !(1000 - length as usize..1000).contains(&at);
            assert_eq!(content.iter().enumerate().skip(appended.unwrap_or(1000)).find(|byte| other(*byte)), None);
            raced += u32::from(appended == Some(100) && moment > 1);
        }
    }
    assert!(raced > 0, "no append came between the refresh and the extension");
}

#[test]
fn a_new_worker_does_not_repeat_an_extension_after_another_hosts_truncate() {
    let mut world = survivor(1, false);
    world.mount();
    let (inode, handle) = written(&mut world);
    let call = world.start(extend(handle, 1000, 0));
    world.run_until("the extension", |world| world.service.inodes[&inode].attributes.size == 1000);
    world.kill();
    let row = world.service.inodes.get_mut(&inode).expect("it exists");
    row.attributes.size = 100;
    row.attributes.cuts += 1;
    row.bound = 0;
    world.service.index += 1;
    assert_eq!(world.wait(call), Ok(Reply::Done));
    assert_eq!(world.service.content(inode), [7; 100]);
}

#[test]
fn an_allocation_succeeds_whenever_another_host_empties_the_file() {
    for moment in 0..12 {
        let mut world = uncached(1);
        let (inode, handle) = written(&mut world);
        let call = world.start(Call::Allocate { handle, offset: 8192, length: 4096 });
        for _ in 0..moment {
            world.happen();
        }
        let row = world.service.inodes.get_mut(&inode).expect("it exists");
        row.attributes.size = 0;
        row.attributes.generation = row.attributes.generation.next();
        row.bound = 0;
        world.service.index += 1;
        assert_eq!(world.wait(call), Ok(Reply::Done), "at {moment}");
    }
}

#[test]
fn an_extension_beyond_the_limit_fails() {
    let mut world = uncached(1);
    let (inode, handle) = written(&mut world);
    world.service.bytes_max = 8192;
    assert_eq!(world.ask(extend(handle, 1 << 20, 0)), Err(NamespaceError::Quota.into()));
    assert_eq!(world.service.content(inode), [7; 100]);
    world.write(handle, 100, vec![8; 100]).expect("nothing was lost");
}

#[test]
fn a_punch_that_storage_refuses_fails_across_two_restarts() {
    for killed_after in 0..20 {
        let mut world = survivor(1, false);
        world.mount();
        let (_, handle) = written(&mut world);
        world.service.refuses_zeroing = true;
        world.hold_chunks = true;
        let call = world.start(Call::Zero { handle, offset: 10, length: 10, mode: ZeroMode::KeepSize });
        world.run_until("the request to storage", World::are_reads_held);
        world.killed_after = Some(killed_after);
        world.kill();
        world.release_reads();
        assert_eq!(world.wait(call), Err(ClientError::NoSpace), "killed again after {killed_after} effects");
    }
}

#[test]
fn a_refused_extension_that_was_interrupted_fails_no_other_call() {
    let mut world = uncached(1);
    let (inode, handle) = written(&mut world);
    world.service.bytes_max = 8192;
    let mutations = world.service.mutations;
    let id = world.start(extend(handle, 1 << 20, 0));
    world.run_until("the reservation to be refused", |w| w.service.mutations > mutations);
    world.step(Input::Cancel { id });
    world.run_for(Duration::from_millis(100));
    world.write(handle, 100, vec![8; 100]).expect("nothing was lost");
    assert_eq!(world.ask(Call::Fsync { inode, handle: Some(handle), data_only: false }), Ok(Reply::Done));
}

#[test]
fn a_write_beyond_a_gap_is_flushed_when_an_extension_has_spared_it_the_claim() {
    let mut world = uncached(1);
    let (inode, handle) = written(&mut world);
    // The write still waits for the attributes when the extension overtakes it.
    let write = world.start(write_at(handle, 20_000, vec![8; 100]));
    let extension = world.start(extend(handle, 32_768, 0));
    assert_eq!(world.wait(write), Ok(Reply::Written { offset: 20_000, length: 100 }));
    assert_eq!(world.wait(extension), Ok(Reply::Done));
    let content = world.service.content(inode);
    assert_eq!(content.len(), 32_768);
    assert_eq!(content[20_000..20_100], [8; 100]);
}

#[test]
fn a_punch_across_the_end_zeroes_all_or_none_of_another_hosts_append() {
    let mut raced = 0;
    for moment in 0..16 {
        let mut world = uncached(1);
        let (inode, handle) = written(&mut world);
        let call = world.start(Call::Zero { handle, offset: 50, length: 1 << 20, mode: ZeroMode::KeepSize });
        for _ in 0..moment {
            world.happen();
        }
        let is_punched = world.service.content(inode)[50] == 0;
        let appended = append_elsewhere(&mut world, inode);
        assert_eq!(world.wait(call), Ok(Reply::Done));
        if appended.is_some() && !is_punched {
            assert_eq!(world.service.content(inode)[50..], [0; 5050], "the append came first, at {moment}");
            raced += u32::from(moment > 1);
        }
    }
    assert!(raced > 0, "no append came between the refresh and the reservation");
}
