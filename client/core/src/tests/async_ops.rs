//! Changes that are answered before the service has made them: at once, in order, and never lost but with the session.

use super::fake::Service;
use super::world::{World, config, name, write_at};
use crate::{Call, Config, HandleId, Notice, OpenMode, Reply};
use holdfast_types::InodeId;
use holdfast_wire::metadata::Event;
use holdfast_wire::namespace::{NamespaceError, NewNode, RenameMode, SetAttributes, SetTime};
use std::time::Duration;

pub(super) const ROOT: InodeId = InodeId::ROOT;
pub(super) const WRITE: OpenMode =
    OpenMode { write: true, append: false, durable: crate::Durability::Buffered, keep_atime: false, may_exist: false };

pub(super) fn early(seed: u64, keeps_journal: bool) -> World {
    early_with(seed, Config { keeps_journal, ..config() })
}

pub(super) fn early_with(seed: u64, config: Config) -> World {
    let mut service = Service::new();
    service.xattrs_unknown = false;
    service.inodes.get_mut(&ROOT).expect("the root").attributes.xattrs = false;
    let mut world = World::with(seed, Config { async_ops_max: 100, ..config }, service);
    world.mount();
    world.ask(Call::ReadDirectory { inode: ROOT, after: 0, limit: 10, plus: true }).expect("known to be empty");
    // The first one is asked for, and numbers with it.
    make(&mut world, "first", NewNode::File, None);
    world.run_for(Duration::from_millis(100));
    world
}

pub(super) fn create(parent: InodeId, text: &str, node: NewNode, open: Option<OpenMode>) -> Call {
    Call::Create { parent, name: name(text), node, mode: 0o755, umask: 0, uid: 0, gid: 0, exclusive: true, open }
}

pub(super) fn made(reply: Result<Reply, crate::ClientError>) -> (InodeId, Option<HandleId>) {
    match reply {
        Ok(Reply::Created { attributes, handle, new: true }) => (attributes.inode, handle),
        other => panic!("{other:?}"),
    }
}

pub(super) fn make(
    world: &mut World,
    text: &str,
    node: NewNode,
    open: Option<OpenMode>,
) -> (InodeId, Option<HandleId>) {
    made(world.ask(create(ROOT, text, node, open)))
}

pub(super) fn rename(from: (InodeId, &str), to: (InodeId, &str)) -> Call {
    let from_name = name(from.1);
    let to_name = name(to.1);
    Call::Rename { from_parent: from.0, from_name, to_parent: to.0, to_name, mode: RenameMode::Replace }
}

fn names(world: &World) -> Vec<(InodeId, String)> {
    let text = |name: &holdfast_types::FileName| String::from_utf8_lossy(name.as_bytes()).into_owned();
    world.service.entries.keys().map(|(parent, name)| (*parent, text(name))).collect()
}

#[test]
fn changes_are_answered_at_once_and_made_in_their_order() {
    let mut world = early(1, false);
    let (directory, _) = made(world.at_once(create(ROOT, "d", NewNode::Directory, None)));
    for file in ["a", "b", "c"] {
        let (inode, handle) = made(world.at_once(create(directory, file, NewNode::File, Some(WRITE))));
        let handle = handle.expect("opened");
        world.at_once(write_at(handle, 0, file)).expect("written");
        let at = holdfast_types::Timestamp { seconds: 5, nanos: 6 };
        let set = SetAttributes { mode: Some(0o600), mtime: Some(SetTime::At(at)), ..SetAttributes::default() };
        world.at_once(Call::Flush { handle }).expect("staged");
        world.at_once(Call::Release { handle }).expect("closed");
        let Ok(Reply::Attributes(shown)) = world.at_once(Call::SetAttributes { inode, set }) else { panic!("set") };
        assert_eq!((shown.mode, shown.mtime, shown.size), (0o600, at, 1));
    }
    world.at_once(rename((directory, "a"), (ROOT, "moved"))).expect("renamed");
    world.at_once(Call::Unlink { parent: directory, name: name("b") }).expect("removed");
    let gone = Call::Lookup { parent: directory, name: name("b") };
    assert_eq!(world.at_once(gone), Err(NamespaceError::NotFound.into()));
    let full = world.ask(Call::RemoveDirectory { parent: ROOT, name: name("d"), found: None });
    assert_eq!(full, Err(NamespaceError::NotEmpty.into()), "that is for the service to say");
    world.ask(rename((directory, "c"), (ROOT, "moved"))).expect("when its bytes are safe");
}

#[test]
fn what_is_there_in_the_end_is_what_was_answered() {
    let mut world = early(2, false);
    let (directory, _) = made(world.at_once(create(ROOT, "d", NewNode::Directory, None)));
    let (file, handle) = made(world.at_once(create(directory, "a", NewNode::File, Some(WRITE))));
    let handle = handle.expect("opened");
    world.write(handle, 0, vec![7; 10_000]).expect("written");
    world.at_once(Call::Flush { handle }).expect("staged");
    world.at_once(rename((directory, "a"), (ROOT, "b"))).expect("renamed");
    world.at_once(Call::RemoveDirectory { parent: ROOT, name: name("d"), found: None }).expect("empty again");
    made(world.at_once(create(ROOT, "d", NewNode::File, None)));
    world.at_once(Call::Release { handle }).expect("closed");
    world.ask(Call::Unmount).expect("all is made");
    assert_eq!(names(&world), [(ROOT, "b".into()), (ROOT, "d".into()), (ROOT, "first".into())]);
    assert_eq!(world.service.content(file), [7; 10_000]);
    assert!(world.service.early.is_sorted_by(|a, b| a < b), "{:?}", world.service.early);
    let lost = |notice: &Notice| matches!(notice, Notice::ChangeLost { .. } | Notice::WriteLost { .. });
    assert!(!world.notices.iter().any(lost), "{:?}", world.notices);
    assert!(world.service.inodes.values().all(|row| row.bound == 0), "room is given back");
}

#[test]
fn an_empty_file_costs_one_change() {
    let mut world = early(3, false);
    let before = world.service.mutations;
    for n in 0..20 {
        let (_, handle) = made(world.at_once(create(ROOT, &format!("f{n}"), NewNode::File, Some(WRITE))));
        world.at_once(Call::Release { handle: handle.expect("opened") }).expect("closed");
    }
    world.run_for(Duration::from_secs(5));
    assert_eq!(names(&world).len(), 21);
    // The first leaves while it is open for writing, and gives its room back; the others follow together.
    assert!(world.service.mutations - before <= 4, "{} messages", world.service.mutations - before);
}

#[test]
fn fsync_of_a_file_or_a_directory_waits_for_all_changes_before() {
    for inode in [ROOT, InodeId(2)] {
        let mut world = early(4, false);
        world.cut = true;
        made(world.at_once(create(ROOT, "a", NewNode::File, None)));
        let synced = world.start(Call::Fsync { inode, handle: None, data_only: false });
        let all = world.start(Call::SyncAll);
        world.run_for(Duration::from_secs(2));
        assert!(!world.completed.contains_key(&synced) && !world.completed.contains_key(&all));
        made(world.at_once(create(ROOT, "b", NewNode::File, None)));
        world.cut = false;
        world.wait(synced).expect("durable");
        assert!(names(&world).contains(&(ROOT, "a".into())));
        world.wait(all).expect("durable");
    }
}

#[test]
fn a_request_about_something_that_changes_waits_and_others_do_not() {
    let mut world = early(5, false);
    let (directory, _) = make(&mut world, "d", NewNode::Directory, None);
    world.run_for(Duration::from_millis(100));
    world.service.stall_early = true;
    made(world.at_once(create(directory, "a", NewNode::File, None)));
    let list = |inode| Call::ReadDirectory { inode, after: 0, limit: 10, plus: true };
    let waits = world.start(list(directory));
    assert!(matches!(world.ask(list(ROOT)), Ok(Reply::Directory { entries, .. }) if entries.len() == 2));
    world.run_for(Duration::from_secs(1));
    assert!(!world.completed.contains_key(&waits));
    world.service.stall_early = false;
    assert!(matches!(world.wait(waits), Ok(Reply::Directory { entries, .. }) if entries.len() == 1));
}

#[test]
fn the_volume_is_given_up_when_all_is_made() {
    let mut world = early(6, false);
    world.service.stall_early = true;
    for n in 0..5 {
        made(world.at_once(create(ROOT, &format!("f{n}"), NewNode::File, None)));
    }
    world.service.events.push((1, Event::RecallVolume));
    world.run_until("the recall arrives", |w| w.notices.iter().any(|n| matches!(n, Notice::VolumeRecalled { .. })));
    world.step(crate::Input::Invalidated { event: 1 });
    world.run_for(Duration::from_secs(3));
    assert!(world.service.holds_volume, "told before all was made");
    world.service.stall_early = false;
    world.run_until("told", |w| !w.service.holds_volume);
    assert_eq!(names(&world).len(), 6);
    assert!(
        matches!(world.ask(create(ROOT, "f0", NewNode::File, None)), Err(error) if error == NamespaceError::Exists.into())
    );
}

#[test]
fn beyond_the_limit_callers_wait_for_the_service() {
    let mut world = early(7, false);
    world.cut = true;
    let calls: Vec<_> = (0..150).map(|n| world.start(create(ROOT, &format!("f{n}"), NewNode::File, None))).collect();
    let answered = calls.iter().filter(|id| world.completed.contains_key(id)).count();
    assert_eq!(answered, 100);
    world.cut = false;
    for id in calls {
        made(world.wait(id));
    }
    assert_eq!(names(&world).len(), 151);
}

/// Changes of which each depends on those before it.
fn story(world: &mut World) {
    let (directory, _) = make(world, "d", NewNode::Directory, None);
    let (file, handle) = made(world.ask(create(directory, "a", NewNode::File, Some(WRITE))));
    let handle = handle.expect("opened");
    world.write(handle, 0, &b"kept"[..]).expect("written");
    for n in 0..4 {
        made(world.ask(create(directory, &format!("t{n}"), NewNode::File, None)));
    }
    for n in 0..3 {
        world.ask(Call::Unlink { parent: directory, name: name(&format!("t{n}")) }).expect("removed once");
    }
    world.ask(rename((directory, "t3"), (directory, "t0"))).expect("renamed once");
    world.ask(rename((directory, "a"), (ROOT, "a"))).expect("renamed once");
    world.ask(Call::Unlink { parent: directory, name: name("t0") }).expect("removed once");
    world.ask(Call::RemoveDirectory { parent: ROOT, name: name("d"), found: None }).expect("empty");
    world.ask(Call::Release { handle }).expect("closed");
    world.ask(Call::Unmount).expect("flushed");
    assert_eq!(names(world), [(ROOT, "a".into()), (ROOT, "first".into())]);
    assert_eq!(world.service.content(file), b"kept");
    let lost = |notice: &Notice| matches!(notice, Notice::ChangeLost { .. } | Notice::WriteLost { .. });
    assert!(!world.notices.iter().any(lost), "{:?}", world.notices);
}

#[test]
fn a_core_killed_at_any_moment_loses_no_change_and_makes_none_twice() {
    let mut whole = early(8, true);
    let begun = whole.effects;
    story(&mut whole);
    let count = whole.effects - begun;
    assert!(count > 30, "only {count} moments");
    for moment in 0..count {
        for after in [None, Some(moment % 7)] {
            let mut world = early(8, true);
            world.killed_at = Some(begun + moment);
            world.killed_after = after;
            story(&mut world);
            assert!(world.lives > 0, "killed at {moment}");
        }
    }
}

/// The client knows the leader's clock from an answer that took its time.
#[test]
fn an_early_change_is_later_than_what_the_leader_has_stamped_before_it() {
    let mut world = early(1, false);
    let (inode, _) = make(&mut world, "f", NewNode::File, None);
    world.run_for(Duration::from_millis(100));
    world.service.now =
        holdfast_types::Timestamp::from_nanos(world.core.mount().cx.requester().stamp().as_nanos() + 300_000_000);
    let set = |set| Call::SetAttributes { inode, set };
    world.ask(set(SetAttributes { size: Some(5), ..SetAttributes::default() })).expect("asked for");
    let before = world.stat(inode).ctime;
    world.run_for(Duration::from_millis(10));
    world.at_once(set(SetAttributes { mode: Some(0o600), ..SetAttributes::default() })).expect("early");
    assert!(world.stat(inode).ctime > before);
}
