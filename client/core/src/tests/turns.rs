//! Turns at the end of a file and in a directory, as the mount sees them.

use super::fake::Service;
use super::world::{World, config, name, write_at};
use crate::{Call, Config, Durability, HandleId, OpenMode, PageLease, Reply, Seek};
use holdfast_types::{InodeId, Sequence};
use holdfast_wire::namespace::{NewNode, SetAttributes};
use holdfast_wire::replay::Regained;
use std::time::Duration;

/// A mount that gets turns, but no other lease that the log records.
fn contended(seed: u64) -> World {
    let mut service = Service::new();
    service.holds_volume = false;
    service.leases = true;
    service.leases_data = false;
    service.turns = Some(Vec::new());
    let config = Config { keeps_journal: true, async_ops_max: 100, request_bytes: 4096, ..config() };
    let mut world = World::with(seed, config, service);
    world.mount();
    world.run_for(Duration::from_millis(100));
    world
}

fn write(handle: HandleId, byte: u8, length: usize) -> Call {
    write_at(handle, 0, vec![byte; length])
}

/// A mount with a turn at a log, which has five records of ten bytes. The last two are buffered.
struct Log {
    world: World,
    inode: InodeId,
    plain: HandleId,
    appends: HandleId,
}

impl Log {
    fn in_turn(seed: u64) -> Self {
        let mut world = contended(seed);
        let (inode, plain) = world.create("log");
        let mode = OpenMode { write: true, append: true, ..OpenMode::default() };
        let Ok(Reply::Opened { handle: appends, .. }) = world.ask(Call::Open { inode, mode }) else { panic!("open") };
        for _ in 0..4 {
            world.ask(write(appends, 1, 10)).expect("appended");
        }
        world.at_once(write(appends, 1, 10)).expect("buffered");
        assert_eq!((world.service.content(inode).len(), world.service.turns.as_deref()), (30, Some(&[inode][..])));
        Self { world, inode, plain, appends }
    }

    /// As [`Self::in_turn`], without the descriptor that could overwrite.
    fn shared(seed: u64) -> Self {
        let mut log = Self::in_turn(seed);
        log.world.at_once(Call::Release { handle: log.plain }).expect("closed");
        log
    }

    /// The mount is fenced, and another host appends seven zeros. Returns the size in between.
    fn fence(&mut self) -> usize {
        self.world.lose_answers();
        self.world.cut = true;
        super::reconnect::end(&mut self.world, Sequence(1));
        let service = &mut self.world.service;
        service.trim_reservations();
        service.turns = Some(Vec::new());
        let size = service.content(self.inode).len();
        service.regained = Some(Regained { is_batch_applied: size > 30, held_volume: false });
        service.inodes.get_mut(&self.inode).expect("the log").attributes.size += 7;
        size
    }

    #[track_caller]
    fn assert_has_each_record_once(&mut self, size_at_fence: usize, when: u64) {
        assert_eq!(self.world.ask(Call::SyncAll), Ok(Reply::Done), "{when}");
        let expected = [vec![1; size_at_fence], vec![0; 7], vec![1; 50 - size_at_fence]].concat();
        assert_eq!(self.world.service.content(self.inode), expected, "{when}");
        assert!(!self.has_turn(), "{when}");
    }

    fn has_turn(&self) -> bool {
        self.world.service.turns.as_ref().is_some_and(|turns| turns.contains(&self.inode))
    }
}

#[test]
fn a_turn_buffers_appends_caches_nothing_and_ends_when_it_is_idle() {
    let mut log = Log::in_turn(1);
    assert_eq!(log.world.core.buffered_length(log.inode), None, "the kernel's size may be wrong");
    assert_ne!(log.world.core.page_lease(log.world.now, log.inode), PageLease::Exclusive);
    assert_eq!(log.world.stat(log.inode).size, 50);
    log.world.run_for(Duration::from_millis(30));
    assert!(!log.has_turn());
    assert_eq!(log.world.service.content(log.inode), [1; 50]);
    assert_eq!(log.world.service.inodes[&log.inode].bound, 0);
}

#[test]
fn appends_land_once_at_the_new_end_whenever_their_turn_is_fenced() {
    let mut sizes = std::collections::BTreeSet::new();
    for moment in 0..80 {
        let mut log = Log::shared(1);
        log.world.run_for(Duration::from_micros(9_000 + 200 * moment));
        let size = log.fence();
        log.world.run_for(Duration::from_secs(5));
        log.assert_has_each_record_once(size, moment);
        sizes.insert(size);
    }
    assert_eq!(sizes, [30, 50].into());
}

#[test]
fn appends_land_once_whenever_the_worker_is_killed_during_their_replay() {
    for moment in 0.. {
        let mut log = Log::shared(2);
        let size = log.fence();
        log.world.killed_at = Some(log.world.effects + moment);
        log.world.run_for(Duration::from_secs(5));
        if log.world.lives == 0 {
            return assert!(moment > 20, "a replay has more than {moment} effects");
        }
        log.world.run_for(Duration::from_secs(1));
        log.assert_has_each_record_once(size, moment);
    }
}

#[test]
fn an_unanswered_append_to_a_shared_log_starts_again_after_a_fence() {
    let mut log = Log::shared(3);
    log.world.run_for(Duration::from_millis(100));
    let id = log.world.start(write(log.appends, 2, 10));
    log.world.run_until("it is stored", |world| world.service.chunks.values().any(|chunk| chunk.len() == 60));
    assert_eq!(log.fence(), 50);
    assert_eq!(log.world.wait(id), Ok(Reply::Written { offset: 57, length: 10 }));
    assert_eq!(log.world.service.content(log.inode), [&[1; 50][..], &[0; 7], &[2; 10]].concat());
}

#[test]
fn a_synchronous_append_succeeds_if_a_fence_took_only_the_answer_to_its_commit() {
    let Log { mut world, inode, plain, appends } = Log::shared(4);
    let mode = OpenMode { write: true, append: true, durable: Durability::Full, ..OpenMode::default() };
    let Ok(Reply::Opened { handle, .. }) = world.ask(Call::Open { inode, mode }) else { panic!("open") };
    let id = world.start(write(handle, 2, 10));
    world.run_until("it is committed", |world| world.service.content(inode).len() == 60);
    let mut log = Log { world, inode, plain, appends };
    log.fence();
    log.world.service.resumes = Some(Sequence(u64::MAX));
    assert!(!log.world.completed.contains_key(&id));
    assert_eq!(log.world.wait(id), Ok(Reply::Written { offset: 50, length: 10 }));
    assert_eq!(log.world.ask(Call::SyncAll), Ok(Reply::Done));
    assert_eq!(log.world.service.content(inode), [&[1; 50][..], &[2; 10], &[0; 7]].concat());
}

/// Another host may overwrite or read the same bytes without a recall.
#[test]
fn any_other_call_on_the_data_waits_for_the_end_of_the_turn() {
    let truncation = SetAttributes { size: Some(5), ..SetAttributes::default() };
    for (seed, call) in [(0, "overwrite"), (1, "read"), (2, "seek"), (3, "truncate")] {
        let mut log = Log::in_turn(seed);
        let id = log.world.start(match call {
            "overwrite" => write(log.plain, 2, 5),
            "read" => Call::read(log.plain, 0, 5),
            "seek" => Call::Seek { handle: log.plain, offset: 0, seek: Seek::Hole },
            "truncate" => Call::SetAttributes { inode: log.inode, set: truncation.clone() },
            _ => unreachable!("{call}"),
        });
        while log.has_turn() {
            assert!(!log.world.completed.contains_key(&id), "{call}");
            log.world.happen();
        }
        assert_eq!(log.world.service.content(log.inode), [1; 50], "{call}");
        log.world.wait(id).expect("it goes on");
    }
}

#[test]
fn a_turn_that_arrives_beside_a_read_is_returned_unused() {
    let mut log = Log::in_turn(1);
    log.world.run_until("the turn ends", |world| world.service.turns.as_ref().is_some_and(Vec::is_empty));
    log.world.run_for(Duration::from_millis(1));
    log.world.hold_reads = true;
    let read = log.world.start(Call::read(log.plain, 0, 5));
    let append = log.world.start(write(log.appends, 3, 10));
    log.world.run_until("it is granted", |world| world.service.turns.as_ref().is_some_and(|turns| !turns.is_empty()));
    log.world.wait(append).expect("appended");
    assert_eq!(log.world.service.content(log.inode).len(), 60, "the append was written through");
    log.world.release_reads();
    log.world.wait(read).expect("read");
    log.world.run_for(Duration::from_millis(5));
    assert!(!log.has_turn());
}

#[test]
fn a_new_worker_commits_the_appends_of_a_turn_and_buffers_nothing_else() {
    for effects in 0..40 {
        let mut log = Log::in_turn(effects);
        log.world.killed_after = Some(effects);
        log.world.kill();
        log.world.ask(write(log.plain, 2, 5)).expect("written");
        let expected = [&[2; 5][..], &[1; 45]].concat();
        assert_eq!(log.world.service.content(log.inode), expected, "killed again after {effects} effects");
    }
}

/// If the host died then, other hosts would append after a part of a record.
#[test]
fn a_size_is_never_committed_within_an_append() {
    let mut log = Log::in_turn(1);
    let sync = log.world.start(Call::Fsync { inode: log.inode, handle: None, data_only: true });
    // It fills the first request, which leaves at once, and ends within the second.
    log.world.at_once(write(log.appends, 2, 6000)).expect("buffered");
    while log.has_turn() {
        log.world.happen();
        let size = log.world.service.inodes[&log.inode].attributes.size;
        assert!([30, 50, 6050].contains(&size), "{size} bytes are committed");
    }
    log.world.wait(sync).expect("synced");
    assert_eq!(log.world.service.content(log.inode).len(), 6050);
}

#[test]
fn a_turn_at_a_file_ends_although_nobody_recalls_it() {
    let mut log = Log::in_turn(1);
    let begun = log.world.now;
    while log.world.service.content(log.inode).len() == 30 {
        log.world.ask(write(log.appends, 2, 10)).expect("appended");
        log.world.run_for(Duration::from_millis(2));
    }
    assert_eq!(log.world.now.since(begun).as_millis() / 20, 5);
}

/// Another host may still have it open for writing.
#[test]
fn a_closed_file_is_not_cached_after_its_turn() {
    let mut log = Log::in_turn(1);
    log.world.service.write_leases = Some([log.inode].into());
    for handle in [log.plain, log.appends] {
        log.world.ask(Call::Release { handle }).expect("closed");
    }
    log.world.run_for(Duration::from_millis(100));
    assert!(!log.has_turn());
    let opened = log.world.ask(Call::Open { inode: log.inode, mode: OpenMode::default() });
    assert!(matches!(opened, Ok(Reply::Opened { keep_cache: false, .. })), "{opened:?}");
}

/// A create without `O_EXCL`. No turn serves one with that flag.
fn create(text: &str) -> Call {
    let (parent, name, node) = (InodeId::ROOT, name(text), NewNode::File);
    let open = Some(OpenMode { may_exist: true, ..OpenMode::default() });
    Call::Create { parent, name, node, mode: 0o644, umask: 0, uid: 0, gid: 0, exclusive: true, open }
}

#[test]
fn a_turn_in_a_directory_answers_creates_and_sees_the_names_of_other_hosts() {
    let mut world = contended(1);
    let mut names = (0..).map(|number| format!("own-{number}"));
    for round in 0..3 {
        let other = format!("other-{round}");
        world.service.index += 1;
        world.service.entries.insert((InodeId::ROOT, name(&other)), (InodeId::ROOT, world.service.index));
        for text in names.by_ref().take(8) {
            world.ask(create(&text)).expect("created");
        }
        assert_eq!(world.service.turns.as_deref(), Some(&[InodeId::ROOT][..]), "round {round}");
        world.at_once(create(&format!("local-{round}"))).expect("answered under the turn");
        assert!(world.ask(create(&other)).is_err() && world.ask(create("other-0")).is_err(), "round {round}");
        world.run_until("it is idle", |world| world.service.turns.as_ref().is_some_and(Vec::is_empty));
        world.run_for(Duration::from_millis(1));
    }
}

#[test]
fn a_turn_in_a_directory_lasts_until_its_creates_are_committed() {
    let mut world = contended(1);
    for number in 0..8 {
        world.ask(create(&number.to_string())).expect("created");
    }
    world.service.stall_early = true;
    world.at_once(create("last")).expect("answered under the turn");
    world.run_for(Duration::from_secs(3));
    assert_eq!(world.service.turns.as_deref(), Some(&[InodeId::ROOT][..]));
    world.service.stall_early = false;
    world.run_until("the release", |world| world.service.turns.as_ref().is_some_and(Vec::is_empty));
    assert!(world.service.entries.contains_key(&(InodeId::ROOT, name("last"))));
}

#[test]
fn a_turn_in_a_directory_that_has_ended_before_its_grant_arrives_caches_nothing() {
    let root = InodeId::ROOT;
    let mut world = contended(1);
    world.service.leases = false;
    let asking = (0..8).find_map(|number| {
        let id = world.start(create(&number.to_string()));
        let asks = world.core.state().cx.turns.stage(root) == crate::lease::TurnStage::Asked;
        (asks || world.wait(id).is_err()).then_some(id)
    });
    world.delay = Duration::from_millis(400);
    world.run_until("the grant", |world| world.service.turns.as_deref() == Some(&[root]));
    world.delay = Duration::ZERO;
    world.service.delegated.insert(root, holdfast_types::LogIndex(world.service.index));
    world.service.wants_back = true;
    world.run_until("the release", |world| world.service.delegated.is_empty());
    world.service.turns = None;
    world.service.index += 1;
    world.service.inodes.get_mut(&root).expect("the root").attributes.mode = 0o700;
    assert_eq!(world.stat(root).mode, 0o700);
    world.wait(asking.expect("a create asks for a turn")).expect("created");
}
