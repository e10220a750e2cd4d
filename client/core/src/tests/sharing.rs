//! Another host comes: caching stops, and starts again when it has gone.

use super::fake::{GROUPS, Service};
use super::world::{World, config, name, write_at};
use crate::{Call, ClientError, Config, HandleId, Input, Notice, OpenMode, Reply};
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::{ChunkIndex, GroupId, InodeId};
use holdfast_wire::end_reason::EndReason;
use holdfast_wire::lock::{Lock, LockKind, LockSpace};
use holdfast_wire::metadata::Event;
use holdfast_wire::namespace::SetAttributes;
use holdfast_wire::open::Access;
use holdfast_wire::resume::{USES_MAX, Use};
use std::time::Duration;

pub(super) fn uncached(seed: u64) -> World {
    let mut service = Service::new();
    service.holds_volume = false;
    let mut world = World::with(seed, config(), service);
    world.mount();
    world
}

#[test]
fn before_it_says_that_it_stopped_everything_is_flushed_and_dropped() {
    for seed in 0..30 {
        let mut world = World::new(seed);
        world.mount();
        world.loss = if seed % 2 == 0 { 0 } else { 10 };
        let (inode, handle) = world.create("a");
        let (other, closed) = world.create("b");
        world.write(handle, 10, vec![5; 200_000]).expect("write");
        world.write(closed, 0, vec![6; 10]).expect("write");
        world.ask(Call::Release { handle: closed }).expect("close");
        world.service.events.push((1, Event::RecallVolume));
        world.run_until("the notice", |w| w.notices.contains(&Notice::VolumeRecalled { event: 1 }));
        assert!(world.core.cache_ttl(world.now).is_zero());
        // A page that the kernel writes back while it invalidates.
        world.write(handle, 0, vec![4; 10]).expect("written through");
        assert_eq!(world.service.content(inode)[..10], [4; 10]);
        world.run_for(Duration::from_secs(3));
        assert_eq!(world.service.stopped, None, "the kernel has not confirmed");
        world.step(Input::Invalidated { event: 1 });
        world.run_until("the answer", |w| w.service.stopped.is_some());
        assert_eq!(world.service.stopped, Some(vec![(inode, Access::Write)]), "what is open is named");
        assert_eq!(world.service.content(inode), [vec![4; 10], vec![5; 200_000]].concat());
        assert_eq!(world.service.content(other), [6; 10]);
        assert!(world.service.inodes.values().all(|row| row.bound == 0), "no session holds a reservation");
        // The other host removes the name: the file stays, since it is open here.
        world.loss = 0;
        world.run_for(Duration::from_secs(1));
        world.service.inodes.get_mut(&inode).expect("there").orphan = true;
        assert_eq!(world.read(handle, 0, 10).expect("read"), [4; 10]);
        world.ask(Call::Release { handle }).expect("close");
        world.run_until("the orphan is let go", |w| !w.service.inodes.contains_key(&inode));
    }
}

/// Recalls the volume lease, and returns the uses that the mount has reported by its release.
fn reported_uses(world: &mut World) -> Option<Vec<(InodeId, Use)>> {
    world.service.events.push((1, Event::RecallVolume));
    world.run_until("the notice", |w| w.notices.contains(&Notice::VolumeRecalled { event: 1 }));
    world.step(Input::Invalidated { event: 1 });
    world.run_until("the release", |w| w.service.stopped.is_some());
    world.service.use_report.take().expect("a report").uses
}

#[test]
fn the_release_of_the_volume_commits_the_sizes_of_open_files_in_batches() {
    let mut world = World::new(1);
    world.mount();
    let files: Vec<_> = (0..300).map(|number| world.create(&number.to_string())).collect();
    for (_, handle) in &files {
        world.write(*handle, 0, vec![1; 10]).expect("write");
    }
    let before = world.service.mutations;
    reported_uses(&mut world);
    for (inode, _) in &files {
        assert_eq!(world.service.content(*inode), [1; 10]);
    }
    assert!(world.service.inodes.values().all(|row| row.bound == 0), "no session holds a reservation");
    let mutations = world.service.mutations - before;
    assert!(mutations < 100, "{mutations} mutations");
}

#[test]
fn an_open_for_writing_is_not_reported() {
    let mut world = World::new(1);
    world.mount();
    let (inode, _) = world.create("a");
    world.ask(Call::Open { inode, mode: OpenMode { write: true, ..OpenMode::default() } }).expect("opened");
    assert_eq!(reported_uses(&mut world), Some(Vec::new()));
}

#[test]
fn more_uses_than_a_report_holds_are_reported_as_unknown() {
    for (locks, reported) in [(USES_MAX, Some(USES_MAX)), (USES_MAX + 1, None)] {
        let mut world = World::new(1);
        world.mount();
        let (inode, _) = world.create("a");
        for end in 0..locks as u64 {
            let lock = Lock { space: LockSpace::Range, owner: 1, pid: 1, start: 0, end, kind: Some(LockKind::Shared) };
            assert_eq!(world.ask(Call::SetLock { inode, lock, wait: false }), Ok(Reply::Locked { granted: true }));
        }
        assert_eq!(reported_uses(&mut world).map(|uses| uses.len()), reported);
    }
}

#[test]
fn uncached_everything_is_asked_and_written_through() {
    let mut world = uncached(1);
    let (inode, handle) = world.create("a");
    world.write(handle, 0, &b"hello"[..]).expect("write");
    assert_eq!(world.service.content(inode), b"hello", "durable and committed before the reply");
    // Another host appends and renames.
    let key = *world.service.chunks.keys().next().expect("stored");
    world.service.chunks.get_mut(&key).expect("stored").extend_from_slice(b" you");
    world.service.inodes.get_mut(&inode).expect("there").attributes.size = 9;
    assert_eq!(world.stat(inode).size, 9);
    assert_eq!(world.read(handle, 0, 100).expect("read"), b"hello you");
    let entry = world.service.entries.remove(&(InodeId::ROOT, name("a"))).expect("named");
    world.service.entries.insert((InodeId::ROOT, name("b")), entry);
    assert!(world.ask(Call::Lookup { parent: InodeId::ROOT, name: name("a") }).is_err());
    assert!(world.ask(Call::Lookup { parent: InodeId::ROOT, name: name("b") }).is_ok());
    assert!(world.service.inodes[&inode].opener);
    world.ask(Call::Release { handle }).expect("close");
    world.run_until("the opener is forgotten", |w| !w.service.inodes[&inode].opener);
}

#[test]
fn closing_and_opening_again_leaves_the_opener_on_record() {
    for seed in 0..30 {
        let mut world = uncached(seed);
        world.loss = 20;
        let (inode, mut handle) = world.create("a");
        for _ in 0..10 {
            world.start(Call::Release { handle });
            match world.ask(Call::Open { inode, mode: OpenMode::default() }) {
                Ok(Reply::Opened { handle: again, .. }) => handle = again,
                other => panic!("open: {other:?}"),
            }
            assert!(world.service.inodes[&inode].opener, "seed {seed}");
        }
    }
}

#[test]
fn alone_again_it_caches_again_and_believes_nothing_older() {
    let mut world = uncached(3);
    let (inode, handle) = world.create("a");
    world.write(handle, 0, &b"one"[..]).expect("write");
    // A question from before is under way when caching starts.
    let early = world.start(Call::GetAttributes { inode });
    world.service.holds_volume = true;
    world.service.events.push((1, Event::GrantVolume));
    world.run_until("caching", |w| w.notices.contains(&Notice::VolumeGranted));
    world.wait(early).expect("answered");
    // A change from before, answered late, would end what is known once more.
    world.run_for(Duration::from_millis(100));
    world.stat(inode);
    world.at_once(Call::GetAttributes { inode }).expect("cached now");
    world.at_once(write_at(handle, 3, &b"two"[..])).expect("buffered");
    // Unlinked while open, although the service forgot the opener when caching began.
    world.service.inodes.get_mut(&inode).expect("there").opener = false;
    world.ask(Call::Unlink { parent: InodeId::ROOT, name: name("a") }).expect("unlink");
    assert!(world.service.inodes.contains_key(&inode), "kept for the handle");
    assert_eq!(world.read(handle, 0, 10).expect("read"), b"onetwo");
}

#[test]
fn an_ended_session_fails_what_waits_and_says_what_is_lost() {
    let mut world = World::new(4);
    world.mount();
    let (inode, handle) = world.create("a");
    world.write(handle, 0, vec![1; 5000]).expect("buffered");
    world.service.events.push((1, Event::Ended { reason: EndReason::Fenced }));
    world.run_until("the end", |w| {
        w.notices.iter().any(|n| matches!(n, Notice::SessionOver { lost_bytes: 5000, reason, .. } if *reason == EndReason::Fenced.to_string()))
    });
    let Some(Notice::SessionOver { lost, .. }) = world.notices.last() else { panic!("{:?}", world.notices) };
    let [file] = lost.as_slice() else { panic!("{lost:?}") };
    assert_eq!((file.inode, file.path.as_deref(), file.size, file.committed), (inode, Some(&b"a"[..]), 5000, 0));
    assert_eq!(file.pieces.iter().map(|(_, bytes)| bytes.len()).sum::<usize>(), 5000);
    assert!(world.ask(Call::Fsync { inode, handle: None, data_only: false }).is_err());
    assert!(world.write(handle, 0, vec![1; 5]).is_err());
    assert_eq!(world.ask(Call::Release { handle }), Ok(Reply::Done));
}

#[test]
fn calls_of_an_ended_session_wait_for_their_cancellation_where_that_is_asked_for() {
    let mut world = World::with(6, Config { block_when_over: true, ..config() }, Service::new());
    world.mount();
    let (inode, handle) = world.create("a");
    world.write(handle, 0, vec![1; 5000]).expect("buffered");
    let early = world.start(Call::Fsync { inode, handle: None, data_only: false });
    world.end_session(EndReason::Fenced);
    world.step(Input::Tick);
    let late = world.start(Call::GetAttributes { inode });
    world.run_for(Duration::from_secs(5));
    for id in [early, late] {
        assert!(!world.completed.contains_key(&id), "{:?}", world.completed);
        world.step(Input::Cancel { id });
        assert_eq!(world.wait(id), Err(ClientError::Interrupted));
    }
    // Closing does not wait, nor does the unmount.
    assert!(matches!(world.ask(Call::Flush { handle }), Err(ClientError::SessionOver { .. })));
    assert_eq!(world.ask(Call::Release { handle }), Ok(Reply::Done));
    assert_eq!(world.ask(Call::Unmount), Ok(Reply::Done));
}

#[test]
fn a_session_that_ends_before_sizes_are_published_has_not_unmounted_well() {
    let mut world = World::new(5);
    world.mount();
    let (_, handle) = world.create("a");
    world.write(handle, 0, vec![1; 5000]).expect("buffered");
    let leaving = world.start(Call::Unmount);
    world.run_until("the bytes are stored", |w| w.core.buffered_bytes() == 0);
    assert!(!world.completed.contains_key(&leaving));
    world.end_session(EndReason::Fenced);
    world.step(Input::Tick);
    assert!(world.wait(leaving).is_err(), "no host will ever see these bytes");
    assert!(matches!(world.notices.last(), Some(Notice::SessionOver { lost_bytes: 5000, .. })), "{:?}", world.notices);
}

/// Simulator's seed 925: they were left where they were, and showed when the file grew.
#[test]
fn what_stands_beyond_a_cut_by_others_goes_with_a_cut_of_our_own() {
    let mut world = uncached(1);
    let (inode, handle) = world.create("a");
    world.write(handle, 0, vec![1; 100_000]).expect("written");
    let cut = |size| Call::SetAttributes { inode, set: SetAttributes { size: Some(size), ..SetAttributes::default() } };
    // Another host has cut the file to 10 bytes; one of our writes arrived after that, and storage has just said so.
    let row = world.service.inodes.get_mut(&inode).expect("there");
    row.attributes.size = 10;
    row.attributes.cuts = 1;
    row.bound = 0;
    world.ask(Call::GetAttributes { inode }).expect("asked");
    world.core.mount().data.files.get_mut(inode).expect("open").data.extend_to(100_000);
    world.ask(cut(50_000)).expect("longer than 10");
    let held: usize = world.service.chunks.values().map(Vec::len).max().unwrap_or(0);
    assert!(held <= 50_000, "{held} bytes are left");
    world.ask(cut(100_000)).expect("longer");
    assert_eq!(world.read(handle, 50_000, 50_000).expect("read"), vec![0; 50_000]);
}

#[test]
fn appends_go_where_the_end_is_when_their_turn_comes() {
    for seed in 0..30 {
        let mut world = uncached(seed);
        world.loss = if seed % 2 == 0 { 0 } else { 20 };
        let (inode, _) = world.create("a");
        let mode = OpenMode { append: true, ..OpenMode::default() };
        let Ok(Reply::Opened { handle, .. }) = world.ask(Call::Open { inode, mode }) else { panic!("open") };
        let mut want = Vec::new();
        for round in 0..10_u8 {
            world.run_until("nothing is held beyond the end", |w| w.service.inodes[&inode].bound == 0);
            // Another host has appended since we last heard of the file.
            let other = vec![200 + round; 5 + usize::from(round)];
            world.service.append(inode, &other);
            want.extend_from_slice(&other);
            // Two at once of ours, in the order of their calls.
            for part in 0..2 {
                let data = vec![2 * round + part; 10];
                want.extend_from_slice(&data);
                world.start(write_at(handle, 0, data));
            }
            world.run_until("both are committed", |w| w.service.inodes[&inode].attributes.size == want.len() as u64);
            assert_eq!(world.service.content(inode), want);
        }
    }
}

/// Found by the simulator: who read the log elsewhere saw zeros where a record was on its way.
#[test]
fn no_size_is_reported_beyond_an_unfinished_append() {
    for seed in 0..10 {
        let mut world = uncached(seed);
        let (inode, handle) = world.create("a");
        let size = 2 * CHUNK_BYTES - 10;
        let set = SetAttributes { size: Some(size), ..SetAttributes::default() };
        world.ask(Call::SetAttributes { inode, set }).expect("longer");
        let mode = OpenMode { write: true, append: true, ..OpenMode::default() };
        let Ok(Reply::Opened { handle: log, .. }) = world.ask(Call::Open { inode, mode }) else { panic!("open") };
        // The record lies in two chunks, of which the first one's group does not answer.
        let volume = world.core.mount().cx.session.volume().id;
        world.service.stuck = Some(GroupId::of(volume, inode, ChunkIndex(1), GROUPS));
        let append = write_at(log, 0, vec![7; 20]);
        let append = world.start(append);
        world.write(handle, 0, vec![1; 5]).expect("elsewhere in the file");
        world.run_for(Duration::from_secs(10));
        assert_eq!(world.service.inodes[&inode].attributes.size, size, "seed {seed}");
        world.service.stuck = None;
        world.wait(append).expect("appended");
        assert_eq!(world.service.inodes[&inode].attributes.size, size + 20);
    }
}

#[test]
fn a_write_on_top_of_one_that_waits_goes_to_what_others_left_before_it() {
    for seed in 0..30 {
        let mut world = uncached(seed);
        let (inode, handle) = world.create("a");
        world.write(handle, 0, &b"hello"[..]).expect("write");
        world.run_until("nothing is held beyond the end", |w| w.service.inodes[&inode].bound == 0);
        // The answer that gives room for this one is still on its way when another host cuts the file to nothing.
        let first = world.start(write_at(handle, 0, vec![1; 1000]));
        world.run_until("room is given", |w| w.service.inodes[&inode].bound > 0);
        world.service.index += 1;
        let row = world.service.inodes.get_mut(&inode).expect("there");
        row.attributes.generation = row.attributes.generation.next();
        row.attributes.size = 0;
        row.bound = 0;
        let over = write_at(handle, 300, vec![2; 100]);
        let over = world.start(over);
        world.wait(over).expect("written");
        assert_eq!(
            world.service.content(inode).get(300..400),
            Some(&[2; 100][..]),
            "seed {seed}: acknowledged, and gone"
        );
        world.wait(first).expect("written");
    }
}

#[test]
fn the_purge_after_another_hosts_truncate_waits_for_the_writes_in_flight() {
    for seed in 0..10 {
        let mut world = uncached(seed);
        let (inode, handle) = world.create("a");
        world.write(handle, 0, vec![1; 1000]).expect("write");
        world.run_until("the release of the reservation", |w| w.service.inodes[&inode].bound == 0);
        let writes = [0, 500].map(|offset| world.start(write_at(handle, offset, vec![2; 100])));
        world.run_until("the first write is stored", |w| w.service.content(inode)[0] == 2);
        world.hold_chunks = true;
        world.service.index += 1;
        let row = world.service.inodes.get_mut(&inode).expect("there");
        let old = row.attributes.generation;
        row.attributes.generation = old.next();
        row.attributes.size = 0;
        row.bound = 0;
        world.run_for(Duration::from_millis(100));
        assert!(world.are_reads_held(), "seed {seed}: the second write is not in flight");
        world.release_reads();
        for write in writes {
            world.wait(write).expect("it counts as made before the truncate");
        }
        assert!(world.service.chunks.keys().all(|key| key.generation != old), "seed {seed}: no file owns a chunk");
    }
}

#[test]
fn a_read_shows_nothing_that_was_written_above_a_cut_and_is_not_published() {
    for length in [5, 100] {
        let mut world = uncached(9);
        let (inode, handle) = world.create("a");
        world.write(handle, 0, &b"hello"[..]).expect("write");
        world.stat(inode);
        let read = world.start(Call::read(handle, 0, length));
        // Before storage is asked another host cuts the file, and a third one's write beyond the new end is made and not yet committed.
        let cut = |world: &mut World| {
            world.service.index += 1;
            let row = world.service.inodes.get_mut(&inode).expect("there");
            row.attributes.size = 2;
            row.attributes.cuts += 1;
        };
        cut(&mut world);
        world.service.chunks.values_mut().next().expect("stored").splice(2.., *b"XYZ");
        let Ok(Reply::Data(data)) = world.wait(read) else { panic!("read") };
        assert_eq!(data.into_bytes(), b"he"[..]);
        // What others have added since the size was heard of is shown.
        world.service.index += 1;
        world.service.inodes.get_mut(&inode).expect("there").attributes.size = 4;
        assert_eq!(world.read(handle, 0, length).expect("read"), b"heXY"[..length.min(4) as usize]);
        assert_eq!(world.read(handle, 0, 2).expect("read"), b"he");
    }
}

#[test]
fn what_was_asked_before_caching_began_is_not_kept() {
    let mut world = uncached(5);
    let (inode, handle) = world.create("a");
    world.write(handle, 0, &b"hello"[..]).expect("write");
    world.ask(Call::Release { handle }).expect("close");
    world.run_until("the opener is forgotten", |w| !w.service.inodes[&inode].opener);
    world.run_for(Duration::from_secs(1));
    world.hold_reads = true;
    let early = world.start(Call::GetAttributes { inode });
    world.run_for(Duration::from_millis(5));
    // Another host writes and leaves; then this one is alone.
    world.service.index += 1;
    world.service.inodes.get_mut(&inode).expect("there").attributes.size = 9;
    world.service.holds_volume = true;
    world.service.events.push((1, Event::GrantVolume));
    world.run_until("caching", |w| w.notices.contains(&Notice::VolumeGranted));
    world.release_reads();
    assert!(matches!(world.wait(early), Ok(Reply::Attributes(a)) if a.size == 5));
    assert_eq!(world.stat(inode).size, 9, "the older answer was kept");
}

#[test]
fn what_is_written_before_it_is_known_what_others_left_goes_to_what_they_left() {
    for read_first in [false, true] {
        let mut world = uncached(6);
        let (inode, handle) = world.create("a");
        world.write(handle, 0, &b"hello"[..]).expect("write");
        world.run_for(Duration::from_secs(1));
        // Another host cuts the file to nothing, writes anew and leaves. What is asked about it now is answered late.
        world.service.index += 1;
        let row = world.service.inodes.get_mut(&inode).expect("there");
        row.attributes.generation = row.attributes.generation.next();
        row.attributes.size = 0;
        world.service.append(inode, b"abcdefgh");
        let old: Vec<_> = world.service.chunks.keys().filter(|key| key.generation.0 == 1).copied().collect();
        assert_eq!(old.len(), 1);
        world.service.chunks.retain(|key, _| key.generation.0 != 1);
        world.hold_reads = true;
        world.service.holds_volume = true;
        world.service.events.push((1, Event::GrantVolume));
        world.run_until("caching", |w| w.notices.contains(&Notice::VolumeGranted));
        let read = read_first.then(|| world.start(Call::read(handle, 0, 100)));
        let write = world.start(write_at(handle, 2, &b"XY"[..]));
        world.service.holds_volume = false;
        world.service.events.push((2, Event::RecallVolume));
        world.run_until("the notice", |w| w.notices.contains(&Notice::VolumeRecalled { event: 2 }));
        world.step(Input::Invalidated { event: 2 });
        world.run_for(Duration::from_millis(50));
        assert!(!world.service.chunks.keys().any(|key| old.contains(key)), "written to a content that is no more");
        world.release_reads();
        world.wait(write).expect("written");
        world.run_until("the answer", |w| w.service.stopped.is_some());
        assert_eq!(world.service.content(inode), b"abXYefgh");
        if let Some(read) = read {
            let Ok(Reply::Data(data)) = world.wait(read) else { panic!("read") };
            let bytes = data.pieces.concat();
            assert!(bytes == b"abXYefgh" || bytes == b"abcdefgh", "{bytes:?}");
        }
    }
}

#[test]
fn an_append_that_has_its_place_does_not_wait_for_other_files_flushes() {
    let mut service = Service::new();
    service.holds_volume = false;
    let mut world = World::with(1, Config { flush_requests_in_flight: 1, ..config() }, service);
    world.mount();
    let (_, other) = world.create("other");
    let (log, _) = world.create("log");
    world.write(other, 0, vec![7; 100]).expect("durable");
    let mode = OpenMode { write: true, append: true, ..OpenMode::default() };
    let Ok(Reply::Opened { handle, .. }) = world.ask(Call::Open { inode: log, mode }) else { panic!("not opened") };
    world.hold_chunks = true;
    let sent = world.sent_chunks;
    for handle in [other, handle] {
        world.start(write_at(handle, 0, vec![8; 10]));
        world.run_for(Duration::from_millis(100));
    }
    assert_eq!(world.sent_chunks - sent, 2);
}

fn appender(world: &mut World) -> (InodeId, HandleId, HandleId) {
    let (inode, plain) = world.create("log");
    world.write(plain, 0, vec![1; 100]).expect("durable");
    let mode = OpenMode { write: true, append: true, ..OpenMode::default() };
    let Ok(Reply::Opened { handle, .. }) = world.ask(Call::Open { inode, mode }) else { panic!("not opened") };
    (inode, plain, handle)
}

#[test]
fn an_append_after_another_hosts_takes_one_reservation_and_one_commit() {
    let mut world = uncached(1);
    let (inode, _, log) = appender(&mut world);
    world.service.append(inode, &[2; 500]);
    let mutations = world.service.mutations;
    assert_eq!(world.write(log, 0, vec![3; 10]), Ok(Reply::Written { offset: 600, length: 10 }));
    assert_eq!((world.service.mutations - mutations, world.service.inodes[&inode].bound), (2, 0));
}

#[test]
fn a_write_across_the_end_reaches_storage_whole() {
    let mut world = uncached(1);
    let (_, handle) = world.create("f");
    world.write(handle, 0, vec![1; 100]).expect("written");
    let write = world.start(write_at(handle, 50, vec![2; 100]));
    let stored = |world: &World| world.service.chunks.values().flatten().filter(|byte| **byte == 2).count();
    world.run_until("storage to have some of it", |world| stored(world) > 0);
    assert_eq!(stored(&world), 100);
    world.wait(write).expect("written");
}

#[test]
fn overwrites_in_flight_do_not_keep_other_hosts_from_the_end() {
    let mut world = uncached(1);
    let (inode, plain, log) = appender(&mut world);
    let set = SetAttributes { size: Some(CHUNK_BYTES), ..SetAttributes::default() };
    world.ask(Call::SetAttributes { inode, set }).expect("longer");
    let append = world.start(write_at(log, 0, vec![3; 10]));
    world.run_until("storage to have the append", |w| w.service.chunks.len() == 2);
    let volume = world.core.mount().cx.session.volume().id;
    world.service.stuck = Some(GroupId::of(volume, inode, ChunkIndex(0), GROUPS));
    world.start(write_at(plain, 0, vec![4; 10]));
    world.wait(append).expect("appended");
    assert_eq!(world.service.inodes[&inode].bound, 0);
}
