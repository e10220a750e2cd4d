//! A new core takes over from one whose process is killed, and no caller notices.

use super::fake::Service;
use super::world::{World, config, name, write_at};
use crate::recovery_journal::{Change, Kind};
use crate::{Call, CallId, ClientError, Config, Durability, HandleId, Input, Notice, OpenMode, Reply, ZeroMode};
use holdfast_types::prng::Prng;
use holdfast_types::{InjectedBug, InjectedBugs, InodeId};
use holdfast_wire::end_reason::EndReason;
use holdfast_wire::lease::{ReadRecall, Recalled};
use holdfast_wire::lock::{Lock, LockKind, LockSpace};
use holdfast_wire::metadata::Event;
use holdfast_wire::namespace::{NewNode, RenameMode, SetAttributes};
use std::ops::Range;
use std::time::Duration;

pub(super) fn survivor(seed: u64, holds_volume: bool) -> World {
    let mut service = Service::new();
    service.holds_volume = holds_volume;
    World::with(seed, Config { keeps_journal: true, ..config() }, service)
}

/// A creation that fails if it is made twice.
fn make(world: &mut World, text: &str, node: NewNode, open: Option<OpenMode>) -> (InodeId, Option<HandleId>) {
    let call = Call::Create {
        parent: InodeId::ROOT,
        name: name(text),
        node,
        mode: 0o755,
        umask: 0,
        uid: 0,
        gid: 0,
        exclusive: true,
        open,
    };
    match world.ask(call) {
        Ok(Reply::Created { attributes, handle, new: true }) => (attributes.inode, handle),
        other => panic!("{text}: {other:?}"),
    }
}

fn open(world: &mut World, inode: InodeId, mode: OpenMode) -> HandleId {
    match world.ask(Call::Open { inode, mode }) {
        Ok(Reply::Opened { handle, .. }) => handle,
        other => panic!("open: {other:?}"),
    }
}

/// A day in the life of a mount: every call has one right answer, and only if nothing is lost and nothing is done twice.
fn story(world: &mut World) {
    world.mount();
    let write = OpenMode { write: true, ..OpenMode::default() };
    let (log, handle) = make(world, "log", NewNode::File, Some(write));
    let handle = handle.expect("opened");
    make(world, "dir", NewNode::Directory, None);
    let append = open(world, log, OpenMode { append: true, ..write });
    for line in 0..3 {
        world.write(append, 0, vec![b'a' + line; 3]).expect("appended");
    }
    world.write(handle, 1, &b"X"[..]).expect("written");
    let durable = open(world, log, OpenMode { append: true, durable: Durability::Data, ..write });
    world.write(durable, 0, &b"!"[..]).expect("durable");
    assert_eq!(world.read(handle, 0, 100).expect("read"), b"aXabbbccc!");
    let (old, temporary) = make(world, "old", NewNode::File, Some(write));
    let temporary = temporary.expect("opened");
    world.write(temporary, 0, &b"kept"[..]).expect("written");
    world.ask(Call::Unlink { parent: InodeId::ROOT, name: name("old") }).expect("removed once");
    let rename = Call::Rename {
        from_parent: InodeId::ROOT,
        from_name: name("log"),
        to_parent: InodeId::ROOT,
        to_name: name("new"),
        mode: RenameMode::NoReplace,
    };
    world.ask(rename).expect("renamed once");
    world
        .ask(Call::SetAttributes { inode: log, set: SetAttributes { size: Some(7), ..Default::default() } })
        .expect("cut");
    world.write(append, 0, &b"Z"[..]).expect("appended");
    let lock = Lock { space: LockSpace::Range, owner: 5, pid: 1, start: 0, end: 9, kind: Some(LockKind::Exclusive) };
    assert_eq!(world.ask(Call::SetLock { inode: log, lock, wait: false }), Ok(Reply::Locked { granted: true }));
    assert_eq!(world.read(temporary, 0, 100).expect("without a name"), b"kept");
    world.ask(Call::Fsync { inode: log, handle: None, data_only: false }).expect("durable");
    assert_eq!(world.service.content(log), b"aXabbbcZ");
    for handle in [handle, append, durable, temporary] {
        world.ask(Call::Release { handle }).expect("closed");
    }
    world.run_until("the file without a name to go", |w| !w.service.inodes.contains_key(&old));
    world.run_until("all to be given back", |w| w.service.inodes.values().all(|row| row.bound == 0 && !row.opener));
    world.ask(Call::Unmount).expect("flushed");
    let names: Vec<_> = world.service.entries.keys().map(|(_, name)| name.clone()).collect();
    assert_eq!(names, [name("dir"), name("new")]);
}

/// Zeros over bytes that are on their way to storage, and a file that grows over them.
fn zeros(world: &mut World) {
    world.mount();
    let write = OpenMode { write: true, ..OpenMode::default() };
    let (inode, handle) = make(world, "f", NewNode::File, Some(write));
    let handle = handle.expect("opened");
    world.write(handle, 0, vec![7; 100]).expect("written");
    let sends = world.start(Call::Fsync { inode, handle: None, data_only: true });
    world.ask(Call::Zero { handle, offset: 10, length: 50, mode: ZeroMode::KeepSize }).expect("zeros");
    world.wait(sends).expect("durable");
    world.write(handle, 100, vec![8; 10]).expect("written");
    let content = [vec![7; 10], vec![0; 50], vec![7; 40], vec![8; 10]].concat();
    assert_eq!(world.read(handle, 0, 200).expect("read"), content);
    world.ask(Call::Fsync { inode, handle: None, data_only: false }).expect("durable");
    assert_eq!(world.service.content(inode), content);
    world.ask(Call::Release { handle }).expect("closed");
    world.ask(Call::Unmount).expect("flushed");
}

/// Bytes that storage refuses: one caller is told, and not again.
fn refused_writes(world: &mut World) {
    world.mount();
    let write = OpenMode { write: true, ..OpenMode::default() };
    let (inode, handle) = make(world, "f", NewNode::File, Some(write));
    let handle = handle.expect("opened");
    let sync = Call::Fsync { inode, handle: Some(handle), data_only: false };
    for told in [sync.clone(), Call::Flush { handle }] {
        world.service.refuses_writes = true;
        world.write(handle, 0, vec![7; 4096]).expect("buffered");
        if matches!(told, Call::Flush { .. }) {
            world.run_for(Duration::from_secs(2));
        }
        assert_eq!(super::losses::plain(world.ask(told)), Err(ClientError::Damaged));
        // A write that was made again is lost again.
        assert!((0..2).any(|_| world.ask(sync.clone()) == Ok(Reply::Done)));
        world.service.refuses_writes = false;
    }
    world.write(handle, 0, vec![8; 4096]).expect("buffered");
    world.ask(sync).expect("durable");
    assert_eq!(world.service.content(inode), [8; 4096]);
    world.ask(Call::Release { handle }).expect("closed");
    world.ask(Call::Unmount).expect("flushed");
}

/// Others have what it needs, and the service has it ask twice for much of what it wants.
fn story_beside_others(world: &mut World) {
    world.service.aborts = 2;
    story(world);
}

/// Tells a story, and then as often as it has effects, killed after another one of them each time.
fn kill_anywhere(story: fn(&mut World), holds_volume: bool, least: u64) {
    let mut world = survivor(1, holds_volume);
    story(&mut world);
    let effects = world.effects;
    assert!(effects > least, "{effects}");
    for killed_at in 0..effects {
        let mut world = survivor(1, holds_volume);
        world.killed_at = Some(killed_at);
        let told = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| story(&mut world)));
        if let Err(panic) = told {
            eprintln!(
                "killed at {killed_at} of {effects}, volume lease {holds_volume}:\n{}",
                world.trace[world.trace.len().saturating_sub(60)..].join("\n")
            );
            std::panic::resume_unwind(panic);
        }
        assert_eq!(world.lives, 1);
    }
}

#[test]
fn a_client_that_is_killed_after_any_effect_goes_on_as_if_nothing_had_happened() {
    for holds_volume in [true, false] {
        kill_anywhere(story, holds_volume, 80);
        kill_anywhere(zeros, holds_volume, 10);
    }
    kill_anywhere(refused_writes, true, 20);
}

#[test]
fn an_aborted_mutation_is_applied_once_whichever_worker_repeats_it() {
    kill_anywhere(story_beside_others, false, 80);
}

#[test]
fn lost_writes_are_reported_until_they_are_quarantined() {
    let mut world = survivor(1, true);
    world.mount();
    let write = OpenMode { write: true, ..OpenMode::default() };
    let (inode, handle) = make(&mut world, "f", NewNode::File, Some(write));
    world.write(handle.expect("opened"), 3, vec![1; 5000]).expect("buffered");
    let at_hand = world.memory.lost();
    assert_eq!(
        (at_hand.len(), at_hand[0].inode, at_hand[0].size),
        (1, inode, 5003),
        "for a supervisor that gives the mount up"
    );
    let session = world.memory.session();
    assert!(session.is_some());
    world.end_session(EndReason::Fenced);
    world.step(Input::Tick);
    let told = world.notices.last().cloned().expect("told");
    let Notice::SessionOver { lost, lost_bytes: 5000, .. } = &told else { panic!("{told:?}") };
    assert_eq!((lost[0].path.as_deref(), &lost[0].pieces), (Some(&b"f"[..]), &at_hand[0].pieces));
    for _ in 0..2 {
        world.kill();
        world.run_for(Duration::from_millis(1));
        assert_eq!(world.notices.last(), Some(&told));
    }
    world.memory.apply(Change::Forget(Kind::Lost, inode.0));
    world.kill();
    world.run_for(Duration::from_millis(1));
    assert!(matches!(world.notices.last(), Some(Notice::SessionOver { lost_bytes: 0, .. })), "{:?}", world.notices);
    assert_eq!((world.memory.lost().len(), world.memory.session()), (0, session));
}

#[test]
fn a_number_that_is_not_remembered_is_noticed() {
    let bugs = InjectedBugs::of([InjectedBug::SequenceNotJournaled]);
    let noticed = (0..200).any(|killed_at| {
        let mut world = World::with(1, Config { keeps_journal: true, bugs, ..config() }, Service::new());
        world.killed_at = Some(killed_at);
        std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| story(&mut world))).is_err()
    });
    assert!(noticed);
}

/// It may be removed by another host as soon as the leases are given up.
#[test]
fn what_an_earlier_life_had_opened_under_a_lease_is_on_record_before_that_is_given_up() {
    let mut world = survivor(1, false);
    world.service.leases = true;
    world.mount();
    world.run_for(Duration::from_millis(100));
    let (inode, _) = make(&mut world, "f", NewNode::File, None);
    for _ in 0..2 {
        let handle = open(&mut world, inode, OpenMode::default());
        world.ask(Call::Release { handle }).expect("closed");
        world.run_until("nothing is on record", |world| !world.service.inodes[&inode].opener);
    }
    let handle = open(&mut world, inode, OpenMode::default());
    assert!(!world.service.inodes[&inode].opener);
    world.service.recalls.push(ReadRecall { number: 3, what: Recalled::Inode(inode) });
    world.kill();
    world.run_until("a record", |world| world.service.inodes[&inode].opener);
    assert!(world.service.recalled < 3, "given up before");
    world.run_until("the answer", |world| world.service.recalled == 3);
    world.ask(Call::Release { handle }).expect("closed");
    world.run_until("nothing is on record", |world| !world.service.inodes[&inode].opener);
}

/// What takes the place of a file must be there when that one is gone; a new worker does not know the names any more.
#[test]
fn a_rename_over_a_file_waits_for_durable_bytes_under_any_worker() {
    let mut world = survivor(1, true);
    world.mount();
    let write = OpenMode { write: true, ..OpenMode::default() };
    let (old, _) = make(&mut world, "conf", NewNode::File, None);
    let (_, handle) = make(&mut world, "conf.new", NewNode::File, Some(write));
    world.service.refuses_writes = true;
    world.write(handle.expect("opened"), 0, vec![7; 4096]).expect("buffered");
    let renamed = world.start(Call::Rename {
        from_parent: InodeId::ROOT,
        from_name: name("conf.new"),
        to_parent: InodeId::ROOT,
        to_name: name("conf"),
        mode: RenameMode::Replace,
    });
    world.kill();
    assert_eq!(world.wait(renamed), Err(ClientError::Damaged));
    assert_eq!(world.service.entries[&(InodeId::ROOT, name("conf"))].0, old);
}

#[test]
fn who_goes_on_may_be_killed_as_well() {
    for holds_volume in [true, false] {
        let mut world = survivor(1, holds_volume);
        story(&mut world);
        let effects = world.effects;
        for killed_at in (0..effects).step_by(7) {
            for after in (0..24).step_by(5) {
                let mut world = survivor(1, holds_volume);
                world.killed_at = Some(killed_at);
                world.killed_after = Some(after);
                let told = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| story(&mut world)));
                if let Err(panic) = told {
                    eprintln!("killed at {killed_at} of {effects} and {after} later, volume lease {holds_volume}");
                    std::panic::resume_unwind(panic);
                }
            }
        }
    }
}

/// A change that an earlier life had asked for may wait until that one has given up what it kept.
#[test]
fn what_an_earlier_life_kept_under_leases_is_given_up_at_once() {
    let mut world = survivor(1, false);
    world.service.leases = true;
    world.mount();
    world.run_for(Duration::from_millis(100));
    world.service.recalls.push(ReadRecall { number: 3, what: Recalled::Inode(InodeId::ROOT) });
    world.service.change_waits = 3;
    let call = Call::Create {
        parent: InodeId::ROOT,
        name: name("dir"),
        node: NewNode::Directory,
        mode: 0o755,
        umask: 0,
        uid: 0,
        gid: 0,
        exclusive: true,
        open: None,
    };
    let under_way = world.start(call);
    world.kill();
    let begun = world.now;
    assert!(matches!(world.wait(under_way), Ok(Reply::Created { new: true, .. })));
    assert!(world.now.since(begun) < Duration::from_millis(200), "{:?}", world.now.since(begun));
    assert_eq!(world.service.mutations, 1);
}

#[test]
fn writes_that_were_answered_outlive_ten_kills_under_loss() {
    for seed in 0..12 {
        let mut world = survivor(seed, seed % 2 == 0);
        world.mount();
        world.loss = if seed % 4 < 2 { 0 } else { 10 };
        let (inode, handle) = world.create("a");
        let mut prng = Prng::new(seed);
        let mut model = vec![0; 300_000];
        for round in 0..10u8 {
            for _ in 0..20 {
                let start = prng.below(290_000);
                let length = prng.between(1, 10_000);
                world.write(handle, start, vec![round + 1; length as usize]).expect("written");
                model[start as usize..(start + length) as usize].fill(round + 1);
            }
            let start = prng.below(290_000);
            let length = prng.between(1, 10_000);
            let call = write_at(handle, start, vec![round; length as usize]);
            let under_way = world.start(call);
            if prng.chance(1, 2) {
                world.run_for(Duration::from_millis(prng.below(1500)));
            }
            world.kill();
            world.wait(under_way).expect("written");
            model[start as usize..(start + length) as usize].fill(round);
            let size = world.stat(inode).size as usize;
            assert!(world.read(handle, 0, size as u32).expect("read") == model[..size], "seed {seed}, round {round}");
        }
        world.ask(Call::Fsync { inode, handle: None, data_only: false }).expect("durable");
        let stored = world.service.content(inode);
        assert!(stored == model[..stored.len()] && model[stored.len()..].iter().all(|byte| *byte == 0), "seed {seed}");
    }
}

#[test]
fn another_host_is_admitted_only_after_the_next_core_has_flushed() {
    for seed in 0..40 {
        let mut world = survivor(seed, true);
        world.mount();
        let (inode, handle) = world.create("a");
        world.write(handle, 0, vec![7; 100_000]).expect("buffered");
        world.service.events.push((1, Event::RecallVolume));
        world.run_for(Duration::from_micros(seed * 100));
        world.kill();
        for _ in 0..200 {
            if world.service.stopped.is_some() {
                break;
            }
            world.run_for(Duration::from_millis(20));
            world.step(crate::Input::Invalidated { event: 1 });
        }
        assert!(world.service.stopped.is_some(), "seed {seed}: never told");
        assert!(world.service.content(inode) == vec![7; 100_000], "seed {seed}: told too early");
    }
}

fn write_call(handle: HandleId, offset: u64, data: Vec<u8>) -> Call {
    write_at(handle, offset, data)
}

/// Starts a contended write of 300 sevens to a new file, and runs until storage has it.
fn stored_but_unanswered(world: &mut World) -> (InodeId, HandleId, CallId) {
    world.mount();
    let (inode, handle) = world.create("f");
    let call = world.start(write_call(handle, 0, vec![7; 300]));
    world.run_until("storage to have the write", |w| !w.service.chunks.is_empty());
    (inode, handle, call)
}

/// Overwrites one range of a contended write in flight, and punches a hole in another.
fn overwrite_and_punch(world: &mut World, overwritten: Range<usize>, punched: Range<usize>) {
    let (inode, handle, first) = stored_but_unanswered(world);
    let second = world.start(write_call(handle, overwritten.start as u64, vec![8; overwritten.len()]));
    let offset = punched.start as u64;
    let length = punched.len() as u64;
    let punch = world.start(Call::Zero { handle, offset, length, mode: ZeroMode::KeepSize });
    for call in [first, second, punch] {
        world.wait(call).expect("durable");
    }
    let mut expected = vec![7; 300];
    expected[overwritten].fill(8);
    expected[punched].fill(0);
    assert_eq!(world.service.content(inode), expected);
}

#[test]
fn a_hole_in_a_partly_overwritten_write_survives_a_restart() {
    kill_anywhere(|world| overwrite_and_punch(world, 0..100, 150..250), false, 10);
    kill_anywhere(|world| overwrite_and_punch(world, 250..300, 100..200), false, 10);
}

#[test]
fn a_hole_at_the_end_of_a_write_keeps_its_size_after_a_restart() {
    kill_anywhere(|world| overwrite_and_punch(world, 0..100, 200..300), false, 10);
    kill_anywhere(|world| overwrite_and_punch(world, 0..0, 0..300), false, 10);
}

#[test]
fn a_new_worker_does_not_repeat_the_rest_of_a_partly_overwritten_write() {
    let mut world = survivor(1, false);
    let (inode, handle, first) = stored_but_unanswered(&mut world);
    let second = world.start(write_call(handle, 0, vec![8; 100]));
    world.kill();
    // Another host writes over the rest.
    for chunk in world.service.chunks.values_mut() {
        chunk[100..300].fill(9);
    }
    for call in [first, second] {
        world.wait(call).expect("durable");
    }
    assert_eq!(world.service.content(inode), [vec![8; 100], vec![9; 200]].concat());
}

#[test]
fn a_hole_in_a_wholly_overwritten_write_survives_two_restarts() {
    for killed_after in 0..40 {
        let mut world = survivor(1, false);
        let (inode, handle, first) = stored_but_unanswered(&mut world);
        let second = world.start(write_call(handle, 0, vec![8; 300]));
        let punch = world.start(Call::Zero { handle, offset: 100, length: 100, mode: ZeroMode::KeepSize });
        world.killed_after = Some(killed_after);
        world.kill();
        for call in [first, second, punch] {
            world.wait(call).expect("durable");
        }
        let expected = [vec![8; 100], vec![0; 100], vec![8; 100]].concat();
        assert!(world.service.content(inode) == expected, "killed again after {killed_after} effects");
    }
}

/// Starts a contended append that takes two requests. The first is in flight, and the second waits for its turn.
fn half_sent_append() -> (World, InodeId, CallId) {
    let mut service = Service::new();
    service.holds_volume = false;
    let mut world = World::with(1, Config { keeps_journal: true, request_bytes: 4096, ..config() }, service);
    world.mount();
    let (inode, _) = world.create("log");
    let handle = open(&mut world, inode, OpenMode { write: true, append: true, ..OpenMode::default() });
    world.hold_chunks = true;
    let append = world.start(write_call(handle, 0, vec![7; 6000]));
    world.run_until("the first of its two requests", World::are_reads_held);
    (world, inode, append)
}

#[test]
fn no_part_of_an_append_outlives_another_hosts_truncation_during_a_restart() {
    let (mut world, inode, append) = half_sent_append();
    world.kill();
    let row = world.service.inodes.get_mut(&inode).expect("exists");
    row.attributes.generation = row.attributes.generation.next();
    row.bound = 0;
    world.service.index += 1;
    world.release_reads();
    world.wait(append).expect("it came before the truncation");
    assert_eq!(world.service.content(inode).len(), 0);
}

#[test]
fn a_repeated_truncation_replies_with_the_new_size() {
    let story = |world: &mut World| {
        world.mount();
        let (inode, handle) = world.create("f");
        world.write(handle, 0, vec![7; 1000]).expect("written");
        world.ask(Call::Fsync { inode, handle: None, data_only: false }).expect("durable");
        let set = SetAttributes { size: Some(100), ..Default::default() };
        let reply = world.ask(Call::SetAttributes { inode, set });
        assert!(matches!(&reply, Ok(Reply::Attributes(attributes)) if attributes.size == 100), "{reply:?}");
    };
    kill_anywhere(story, true, 10);
    kill_anywhere(story, false, 10);
}

/// An earlier recovery got the answer, raised the group's floor, and was cut short.
#[test]
fn a_replayed_write_below_the_floor_counts_as_stored() {
    let mut world = survivor(1, true);
    world.mount();
    let (inode, handle) = world.create("f");
    world.write(handle, 0, vec![7; 1 << 20]).expect("buffered");
    world.run_until("storage to have the write", |w| !w.service.chunks.is_empty());
    for floor in world.service.floors.values_mut() {
        floor.0 += 1;
    }
    world.kill();
    world.ask(Call::Zero { handle, offset: 100, length: 100, mode: ZeroMode::KeepSize }).expect("punched");
    world.ask(Call::Fsync { inode, handle: None, data_only: false }).expect("durable");
    assert_eq!(world.service.content(inode)[99..201], [vec![7], vec![0; 100], vec![7]].concat());
}

/// A worker of release 0.1.0 sends all changes that it finds at once, and storage skips one that comes out of turn.
#[test]
fn a_write_that_waits_for_its_turn_is_hidden_from_workers_of_the_release() {
    let mut world = half_sent_append().0;
    let changes = |world: &World| world.memory.of(Kind::Change).map(|(key, _)| key.2).collect::<Vec<_>>();
    assert_eq!(changes(&world), [0, 2]);
    // Such a worker has settled the first one, and left the record that it does not know.
    let first = *world.memory.of(Kind::Change).next().expect("just seen").0;
    world.memory.apply(Change::Remove(first));
    world.kill();
    world.release_reads();
    world.run_for(Duration::from_secs(1));
    assert_eq!(changes(&world), [] as [u64; 0]);
}
