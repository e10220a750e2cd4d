//! Beside other sessions: what is kept under shared leases, and when it is not served.

use super::fake::Service;
use super::world::{World, config, name};
use crate::{Call, ClientError, Config, HandleId, Notice, OpenMode, Reply, Seek};
use holdfast_types::InodeId;
use holdfast_types::limits::LEASE_TTL;
use holdfast_wire::lease::{ReadRecall, Recalled};
use holdfast_wire::metadata::Event;
use holdfast_wire::namespace::{NewNode, SetAttributes};
use std::time::Duration;

const ROOT: InodeId = InodeId::ROOT;

/// A session that shares its volume, with a file `a` that it has closed.
fn shared(seed: u64) -> (World, InodeId) {
    shared_with(seed, config())
}

fn shared_with(seed: u64, config: Config) -> (World, InodeId) {
    let mut service = Service::new();
    service.holds_volume = false;
    service.leases = true;
    let mut world = World::with(seed, config, service);
    world.mount();
    // It may keep what a leader says once it has renewed with it.
    world.run_for(Duration::from_millis(100));
    let (inode, handle) = world.create("a");
    world.ask(Call::Release { handle }).expect("closed");
    world.run_for(Duration::from_millis(100));
    (world, inode)
}

fn lookup(text: &str) -> Call {
    Call::Lookup { parent: ROOT, name: name(text) }
}

fn chmod(inode: InodeId, mode: u16) -> Call {
    Call::SetAttributes { inode, set: SetAttributes { mode: Some(mode), ..SetAttributes::default() } }
}

#[test]
fn a_removal_beside_an_open_file_looks_up_only_a_name_that_no_lease_covers() {
    for is_recalled in [false, true] {
        let (mut world, _) = shared(1);
        let (inode, handle) = world.create("b");
        world.write(handle, 0, vec![7]).expect("written");
        if is_recalled {
            let what = Recalled::Entry { directory: ROOT, name: name("b") };
            world.service.recalls.push(ReadRecall { number: 1, what });
            world.run_until("the answer", |world| world.service.recalled == 1);
        }
        let lookups = |world: &World| world.service.queries - world.service.space_queries;
        let before = lookups(&world);
        world.ask(Call::Unlink { parent: ROOT, name: name("b") }).expect("removed");
        assert_eq!(lookups(&world) - before, u64::from(is_recalled));
        assert!(world.service.inodes[&inode].orphan);
        assert_eq!(world.read(handle, 0, 1), Ok(vec![7]));
    }
}

/// Whether a call is answered without a message.
fn is_known(world: &mut World, call: Call) -> bool {
    let before = world.service.queries;
    let id = world.start(call);
    let known = world.completed.contains_key(&id);
    let _ = world.wait(id);
    assert_eq!(known, world.service.queries == before);
    known
}

#[test]
fn names_and_attributes_are_asked_once_until_they_are_called_back() {
    let (mut world, inode) = shared(1);
    let list = || Call::ReadDirectory { inode: ROOT, after: 0, limit: 100, plus: true };
    for (call, first) in
        [(lookup("a"), true), (lookup("b"), false), (Call::GetAttributes { inode: ROOT }, false), (list(), false)]
    {
        assert_eq!(is_known(&mut world, call.clone()), first, "{call:?}");
        assert!(is_known(&mut world, call.clone()), "{call:?}");
    }
    // Another host is about to make `b`: the answer to the recall follows at once, and nothing older is taken up again.
    let what = Recalled::Entry { directory: ROOT, name: name("b") };
    world.service.recalls.push(ReadRecall { number: 5, what });
    let begun = world.now;
    world.run_until("the answer", |world| world.service.recalled == 5);
    assert!(world.now.since(begun) < Duration::from_millis(60), "{:?}", world.now.since(begun));
    world.service.index += 1;
    assert!(is_known(&mut world, lookup("a")), "what does not change stays");
    assert!(!is_known(&mut world, lookup("b")) && !is_known(&mut world, list()));
    world.service.recalls.push(ReadRecall { number: 6, what: Recalled::Inode(inode) });
    world.run_until("the answer", |world| world.service.recalled == 6);
    world.service.index += 1;
    assert!(
        !is_known(&mut world, Call::GetAttributes { inode }) && is_known(&mut world, Call::GetAttributes { inode })
    );
    world.service.recalls.push(ReadRecall { number: 7, what: Recalled::Everything });
    world.run_until("the answer", |world| world.service.recalled == 7);
    world.service.index += 1;
    assert!(!is_known(&mut world, lookup("a")));
}

/// Reads a file, and says how many messages to storage nodes that took.
fn read(world: &mut World, handle: HandleId) -> (Vec<u8>, u64) {
    let before = world.sent_chunks;
    let content = world.read(handle, 0, 1 << 20).expect("read");
    (content, world.sent_chunks - before)
}

#[test]
fn a_file_is_read_once_until_another_host_writes_to_it() {
    let (mut world, inode) = shared(7);
    let write = OpenMode { write: true, ..OpenMode::default() };
    let open = |world: &mut World, mode| match world.ask(Call::Open { inode, mode }) {
        Ok(Reply::Opened { handle, .. }) => handle,
        other => panic!("{other:?}"),
    };
    let writer = open(&mut world, write);
    world.write(writer, 0, vec![1; 50_000]).expect("written");
    let handle = open(&mut world, OpenMode::default());
    assert!(read(&mut world, handle).1 > 0 && read(&mut world, handle).1 > 0, "this session may write to it");
    world.ask(Call::Release { handle: writer }).expect("closed");
    world.run_for(Duration::from_secs(2));
    let mut content = vec![1; 50_000];
    assert_eq!(read(&mut world, handle), (content.clone(), 1));
    assert_eq!(read(&mut world, handle), (content.clone(), 0));
    // Another host is about to write, and does; what it has written is there at once, and every time.
    world.service.leases_data = false;
    world.service.recalls.push(ReadRecall { number: 5, what: Recalled::Inode(inode) });
    world.run_until("the answer", |world| world.service.recalled == 5);
    for round in 2..5 {
        world.service.index += 1;
        world.service.append(inode, &[round; 10]);
        content.extend([round; 10]);
        world.service.recalls.push(ReadRecall { number: u64::from(round) + 10, what: Recalled::Inode(inode) });
        world.run_until("the answer", |world| world.service.recalled == u64::from(round) + 10);
        world.service.index += 1;
        let (found, messages) = read(&mut world, handle);
        assert!(found == content && messages > 0, "round {round}: {messages} messages");
    }
    world.service.leases_data = true;
    world.run_for(Duration::from_secs(2));
    assert_eq!(read(&mut world, handle), (content.clone(), 1));
    assert_eq!(read(&mut world, handle), (content, 0), "no host writes to it any more");
}

#[test]
fn a_read_that_has_met_another_hosts_write_begins_anew() {
    let (mut world, inode) = shared(8);
    let write = OpenMode { write: true, ..OpenMode::default() };
    let Ok(Reply::Opened { handle, .. }) = world.ask(Call::Open { inode, mode: write }) else { panic!() };
    world.write(handle, 0, vec![1; 2_000_000]).expect("written");
    world.ask(Call::Release { handle }).expect("closed");
    world.run_for(Duration::from_secs(2));
    let Ok(Reply::Opened { handle, .. }) = world.ask(Call::Open { inode, mode: OpenMode::default() }) else { panic!() };
    // Its beginning is kept; the rest is on its way when another host writes over all of it.
    assert_eq!(world.read(handle, 0, 4096).expect("read"), [1; 4096]);
    world.hold_reads = true;
    let under_way = world.start(Call::read(handle, 0, 2_000_000));
    world.run_for(Duration::from_millis(10));
    world.service.leases_data = false;
    world.service.recalls.push(ReadRecall { number: 5, what: Recalled::Inode(inode) });
    world.run_until("the answer", |world| world.service.recalled == 5);
    world.service.index += 1;
    for chunk in world.service.chunks.values_mut() {
        chunk.fill(2);
    }
    world.hold_reads = false;
    world.release_reads();
    let Ok(Reply::Data(data)) = world.wait(under_way) else { panic!() };
    let bytes = data.into_bytes();
    assert!(bytes.len() == 2_000_000 && bytes.iter().all(|byte| *byte == bytes[0]), "half of it was never its content");
}

#[test]
fn an_open_for_reading_is_recorded_only_on_a_recall_or_if_it_lasts() {
    let (mut world, inode) = shared(9);
    let open = |world: &mut World| match world.ask(Call::Open { inode, mode: OpenMode::default() }) {
        Ok(Reply::Opened { handle, .. }) => handle,
        other => panic!("{other:?}"),
    };
    let close = |world: &mut World, handle| {
        world.ask(Call::Release { handle }).expect("closed");
        world.run_until("nothing is on record", |world| !world.service.inodes[&inode].opener);
        world.run_for(Duration::from_millis(100));
    };
    let handle = open(&mut world);
    close(&mut world, handle);
    for _ in 0..3 {
        let before = world.service.mutations;
        let handle = open(&mut world);
        world.read(handle, 0, 100).expect("read");
        close(&mut world, handle);
        assert_eq!(world.service.mutations, before);
    }
    // Another host is about to remove it: first of all it is on record that it is open here.
    let handle = open(&mut world);
    world.service.recalls.push(ReadRecall { number: 5, what: Recalled::Inode(inode) });
    world.run_until("a record", |world| world.service.inodes[&inode].opener);
    assert!(world.service.recalled < 5, "given up before");
    world.run_until("the answer", |world| world.service.recalled == 5);
    world.service.index += 1;
    close(&mut world, handle);
    let handle = open(&mut world);
    close(&mut world, handle);
    // The same where another leader may let others do so, and where it stays open.
    for reason in ["another leader", "a while"] {
        let handle = open(&mut world);
        assert!(!world.service.inodes[&inode].opener, "{reason}");
        if reason == "a while" {
            world.run_for(Duration::from_secs(1));
        } else {
            world.service.term += 1;
        }
        world.run_until(reason, |world| world.service.inodes[&inode].opener);
        world.run_for(Duration::from_millis(200));
        close(&mut world, handle);
        let handle = open(&mut world);
        close(&mut world, handle);
    }
}

#[test]
fn an_answer_from_before_a_recall_is_not_kept() {
    let (mut world, inode) = shared(2);
    world.hold_reads = true;
    let early = world.start(lookup("z"));
    world.run_for(Duration::from_millis(10));
    let what = Recalled::Entry { directory: ROOT, name: name("z") };
    world.service.recalls.push(ReadRecall { number: 1, what });
    world.run_until("the answer", |world| world.service.recalled == 1);
    world.release_reads();
    assert!(world.wait(early).is_err(), "there was none when it was asked for");
    world.service.index += 1;
    assert!(!is_known(&mut world, lookup("z")));
    assert!(is_known(&mut world, Call::GetAttributes { inode }));
}

#[test]
fn attributes_from_before_the_recall_of_their_inode_are_not_kept() {
    let (mut world, _) = shared(2);
    let stat = || Call::GetAttributes { inode: ROOT };
    world.hold_reads = true;
    let early = world.start(stat());
    world.run_until("it is granted", World::are_reads_held);
    world.service.recalls.push(ReadRecall { number: 1, what: Recalled::Inode(ROOT) });
    world.run_until("the answer", |world| world.service.recalled == 1);
    world.release_reads();
    world.wait(early).expect("answered");
    world.service.index += 1;
    assert!(!is_known(&mut world, stat()));
}

#[test]
fn without_renewals_nothing_is_served_when_the_lease_is_over() {
    let (mut world, inode) = shared(3);
    assert!(is_known(&mut world, Call::GetAttributes { inode }));
    world.cut = true;
    world.run_for(LEASE_TTL - Duration::from_secs(2));
    assert!(is_known(&mut world, Call::GetAttributes { inode }), "it holds for a while");
    world.run_for(Duration::from_secs(2));
    let waits = world.start(Call::GetAttributes { inode });
    world.run_for(Duration::from_secs(1));
    assert!(!world.completed.contains_key(&waits), "another host may have changed it");
    // What was kept then is forgotten: the service owed no recall to a session whose time had run out.
    world.service.inodes.get_mut(&inode).expect("there").attributes.mode = 0o400;
    world.service.index += 1;
    world.cut = false;
    let Ok(Reply::Attributes(attributes)) = world.wait(waits) else { panic!() };
    assert_eq!(attributes.mode, 0o400);
    world.run_for(Duration::from_secs(5));
    assert!(!is_known(&mut world, lookup("a")));
}

#[test]
fn the_leader_does_not_hold_the_retry_of_a_renewal() {
    let (mut world, inode) = shared(3);
    world.cut = true;
    world.run_for(LEASE_TTL);
    world.cut = false;
    let sent = world.sent_renewals;
    while world.sent_renewals == sent {
        world.run_for(Duration::from_millis(10));
    }
    world.run_for(Duration::from_millis(200));
    assert!(!is_known(&mut world, Call::GetAttributes { inode }), "the lapse has emptied the cache");
    assert!(is_known(&mut world, Call::GetAttributes { inode }), "the mount has leases again");
}

#[test]
fn what_another_leader_granted_is_void() {
    let (mut world, inode) = shared(4);
    assert!(is_known(&mut world, Call::GetAttributes { inode }));
    world.service.term = 2;
    // Until it has renewed with the new leader it keeps nothing of what that one says.
    assert!(!is_known(&mut world, lookup("b")) && !is_known(&mut world, lookup("b")));
    world.run_for(Duration::from_secs(2));
    // It is kept although nothing has changed since.
    assert!(
        !is_known(&mut world, Call::GetAttributes { inode }) && is_known(&mut world, Call::GetAttributes { inode })
    );
}

#[test]
fn a_grant_that_arrives_after_an_election_is_void() {
    for election in [false, true] {
        let (mut world, _) = shared(4);
        world.hold_reads = true;
        let delayed = world.start(lookup("z"));
        world.run_until("it is granted", World::are_reads_held);
        world.service.term += u64::from(election);
        // It renews meanwhile.
        world.run_for(Duration::from_secs(2));
        world.release_reads();
        assert!(world.wait(delayed).is_err(), "there was none when it was asked for");
        assert_eq!(is_known(&mut world, lookup("z")), !election, "a new leader would not call it back");
    }
}

#[test]
fn what_is_being_changed_here_is_asked_for() {
    let (mut world, inode) = shared(5);
    assert!(is_known(&mut world, Call::GetAttributes { inode }) && is_known(&mut world, lookup("a")));
    let change = world.start(chmod(inode, 0o711));
    // Another host may have seen the new mode and told a process here.
    assert!(!is_known(&mut world, lookup("a")));
    world.wait(change).expect("changed");
    let Ok(Reply::Attributes(attributes)) = world.at_once(Call::GetAttributes { inode }) else { panic!() };
    assert_eq!(attributes.mode, 0o711, "the answer is kept");
    // Without a lease the answer of one's own change ends what was kept.
    world.service.leases = false;
    world.ask(chmod(inode, 0o722)).expect("changed");
    assert!(!is_known(&mut world, Call::GetAttributes { inode }));
}

#[test]
fn a_read_asks_storage_alone_while_the_file_is_unchanged() {
    let (mut world, inode) = shared(5);
    world.service.append(inode, b"one");
    world.ask(Call::GetAttributes { inode }).expect("there");
    let Ok(Reply::Opened { handle, .. }) = world.ask(Call::Open { inode, mode: OpenMode::default() }) else { panic!() };
    assert!(is_known(&mut world, Call::GetAttributes { inode }), "opening changes nothing of it");
    // Once the open is recorded, a recall causes no request whose answer would bring a new lease.
    world.run_for(Duration::from_secs(2));
    let before = world.service.queries;
    for _ in 0..3 {
        // Also beyond the end, where the size alone decides.
        assert_eq!(world.read(handle, 0, 100).expect("read"), b"one");
        assert_eq!(world.read(handle, 3, 100).expect("read"), b"");
    }
    assert_eq!(world.service.queries, before);
    world.service.recalls.push(ReadRecall { number: 1, what: Recalled::Inode(inode) });
    world.run_until("the answer", |world| world.service.recalled == 1);
    world.service.append(inode, b"two");
    world.service.index += 1;
    assert_eq!(world.read(handle, 0, 100).expect("read"), b"onetwo");
    assert!(world.service.queries > before);
    // While the end of a file is being removed, no recall says when that is done: it is asked about each time.
    world.service.recalls.push(ReadRecall { number: 2, what: Recalled::Inode(inode) });
    world.run_until("the answer", |world| world.service.recalled == 2);
    let attributes = &mut world.service.inodes.get_mut(&inode).expect("there").attributes;
    attributes.trim_from = Some(3);
    attributes.cuts += 1;
    world.service.index += 1;
    assert_eq!(world.read(handle, 0, 100).expect("read"), b"one\0\0\0");
    world.service.inodes.get_mut(&inode).expect("there").attributes.trim_from = None;
    assert_eq!(world.read(handle, 0, 100).expect("read"), b"onetwo");
}

#[test]
fn views_are_confirmed_anew_with_each_data_lease() {
    let (mut world, inode) = shared(9);
    world.service.append(inode, &vec![1; 4 << 20]);
    world.service.recalls.push(ReadRecall { number: 5, what: Recalled::Inode(inode) });
    world.run_until("the answer", |world| world.service.recalled == 5);
    world.service.index += 1;
    let Ok(Reply::Opened { handle, .. }) = world.ask(Call::Open { inode, mode: OpenMode::default() }) else { panic!() };
    assert_eq!(world.unconfirmed_reads(handle, &[900, 500]), [false, true]);
    world.service.recalls.push(ReadRecall { number: 6, what: Recalled::Inode(inode) });
    world.run_until("the answer", |world| world.service.recalled == 6);
    world.service.index += 1;
    // It is not asked all the time whether the writers have closed a file.
    world.run_for(Duration::from_secs(2));
    assert_eq!(world.unconfirmed_reads(handle, &[800, 400]), [false, true], "another host may have written meanwhile");
}

#[test]
fn what_was_used_least_recently_is_given_back() {
    let (mut world, hot) = shared_with(1, Config { metadata_cache_entries: 32, ..config() });
    let mut cold = Vec::new();
    for n in 0..100 {
        let (inode, handle) = world.create(&format!("f{n}"));
        world.ask(Call::Release { handle }).expect("closed");
        world.run_for(Duration::from_millis(300));
        world.ask(Call::GetAttributes { inode }).expect("there");
        assert!(is_known(&mut world, Call::GetAttributes { inode: hot }) || n == 0);
        cold.push(inode);
    }
    world.run_for(LEASE_TTL);
    let given_back = |inode: &InodeId| world.service.unused.contains(inode);
    assert!(cold[..50].iter().all(given_back) && !given_back(&hot) && !given_back(&cold[99]));
    // Nothing changes any more, so the log stands still: what was given back can be kept again all the same.
    for inode in cold.iter().chain(&cold).copied() {
        world.run_for(Duration::from_millis(300));
        world.ask(Call::GetAttributes { inode }).expect("there");
        assert!(is_known(&mut world, Call::GetAttributes { inode }), "{inode}");
    }
}

/// The leader has dropped its record of the lease, and would not recall it.
#[test]
fn a_grant_that_arrives_after_its_inode_was_given_back_is_void() {
    let (mut world, inode) = shared_with(1, Config { metadata_cache_entries: 32, ..config() });
    for n in 0..40 {
        let create = Call::Create {
            parent: ROOT,
            name: name(&format!("f{n}")),
            node: NewNode::File,
            mode: 0o644,
            umask: 0,
            uid: 0,
            gid: 0,
            exclusive: true,
            open: None,
        };
        world.ask(create).expect("created");
    }
    let stat = || Call::GetAttributes { inode };
    world.hold_reads = true;
    let delayed = world.start(stat());
    world.run_until("it is granted", World::are_reads_held);
    assert!(world.service.unused.is_empty(), "the next renewal offers the evicted inodes");
    world.run_until("the return", |world| world.service.unused.contains(&inode) && world.service.recalls.is_empty());
    world.release_reads();
    world.wait(delayed).expect("answered");
    assert!(!is_known(&mut world, stat()));
    assert!(is_known(&mut world, stat()), "a later grant holds");
}

#[test]
fn a_file_that_was_removed_before_its_open_was_recorded_is_stale_and_not_zeros() {
    let (mut world, _) = shared(1);
    let (inode, writer) = world.create("b");
    world.write(writer, 0, vec![1; 5000]).expect("written");
    world.ask(Call::Release { handle: writer }).expect("closed");
    world.run_for(Duration::from_secs(2));
    let Ok(Reply::Opened { handle, .. }) = world.ask(Call::Open { inode, mode: OpenMode::default() }) else {
        panic!("not opened")
    };
    assert!(!world.service.is_opener(inode));
    // Another host removes the file and leaves.
    world.service.inodes.remove(&inode);
    world.service.chunks.clear();
    world.run_for(Duration::from_secs(2));
    world.service.holds_volume = true;
    world.service.events.push((1, Event::GrantVolume));
    world.run_until("the volume lease", |world| world.notices.contains(&Notice::VolumeGranted));
    assert_eq!(world.read(handle, 0, 4), Err(ClientError::Stale));
    assert_eq!(world.ask(Call::Seek { handle, offset: 0, seek: Seek::Data }), Err(ClientError::Stale));
}

#[test]
fn a_read_that_waits_for_a_refused_write_shows_the_stored_bytes_and_takes_no_error() {
    let mut world = World::new(7);
    world.mount();
    let (inode, handle) = world.create("a");
    let fsync = Call::Fsync { inode, handle: Some(handle), data_only: false };
    world.write(handle, 0, vec![1; 100]).expect("written");
    world.ask(fsync.clone()).expect("stored");
    // While the lease drains, writes go through and reads wait for them.
    world.service.events.push((1, Event::RecallVolume));
    world.run_until("news", |w| w.notices.contains(&Notice::VolumeRecalled { event: 1 }));
    world.service.full = true;
    let write = world.start(super::world::write_at(handle, 0, vec![2; 100]));
    assert_eq!(world.read(handle, 0, 100), Ok(vec![1; 100]));
    let told = world.wait(write).and_then(|_| world.ask(fsync));
    assert_eq!(told, Err(ClientError::NoSpace));
}
