//! Tests of the feeds of changes: what a subscriber hears, in which order, and when it is told of a gap.

use super::sessions::{renew, two_sessions};
use super::{World, name};
use crate::api::ticks;
use crate::volumes::feeds::feed::{BACKLOG_MAX, LINGER};
use holdfast_types::{FileName, InodeId, Sequence, SessionId, ShardId};
use holdfast_wire::changes::{Action, Changes, Cursor, Interest, Name, Peek, ReportedWrite, WriteReport};
use holdfast_wire::metadata::{Event, MetadataError};
use holdfast_wire::namespace::{Mutation, NamespaceError, NewNode, Outcome, Query, RenameMode};
use holdfast_wire::open::Access;
use std::collections::BTreeSet;
use std::time::Duration;

const ROOT: InodeId = InodeId::ROOT;

struct Watched {
    world: World,
    writer: SessionId,
    subscriber: SessionId,
    cursor: Option<Cursor>,
}

impl Watched {
    fn new() -> Self {
        let mut world = World::formed(3, 3);
        let (writer, subscriber) = two_sessions(&mut world);
        world.answering.extend([writer, subscriber]);
        let mut watched = Self { world, writer, subscriber, cursor: None };
        assert!(!watched.is_told(), "nothing is reported without a subscriber");
        assert!(!watched.read().has_gap && watched.is_told());
        watched
    }

    fn is_told(&mut self) -> bool {
        renew(&mut self.world, self.writer, u64::MAX).unwrap().0.contains(&(0, Event::Watched))
    }

    fn read(&mut self) -> Changes {
        self.world.run(ticks(LINGER));
        let answer = self.world.query(self.subscriber, Query::AwaitChanges { after: self.cursor });
        let Ok(Outcome::Changes(changes)) = answer else { panic!("{answer:?}") };
        self.cursor = Some(changes.next);
        changes
    }

    fn create(&mut self, text: &str) -> InodeId {
        self.world.create(self.writer, ROOT, text, NewNode::File).inode
    }

    /// Lists a directory two entries at a time, and calls `between` before each request.
    fn list(
        &mut self,
        directory: InodeId,
        as_of: Option<Cursor>,
        mut between: impl FnMut(&mut Self),
    ) -> Result<BTreeSet<(FileName, InodeId)>, MetadataError> {
        let (mut all, mut after) = (BTreeSet::new(), 0);
        loop {
            between(self);
            let answer =
                self.world.query(self.subscriber, Query::Peek(Peek::Entries { directory, after, limit: 2, as_of }))?;
            let Outcome::Directory { entries, end, .. } = answer else { panic!("{answer:?}") };
            all.extend(entries.iter().map(|entry| (entry.name.clone(), entry.inode)));
            if end {
                return Ok(all);
            }
            after = entries.last().expect("a cookie to continue after").cookie;
        }
    }

    /// Tries the change of a name that a random number selects.
    fn change(&mut self, directories: [InodeId; 2], random: u64) {
        let place = |bits: u64| (directories[(bits & 1) as usize], ((bits >> 1) & 7).to_string());
        let ((parent, text), (to_parent, to_text)) = (place(random >> 8), place(random >> 16));
        let (from_name, to_name) = (name(&text), name(&to_text));
        let mutation = match random % 5 {
            0 | 1 => super::create(parent, &text, NewNode::File, false),
            2 => Mutation::Unlink { parent, name: from_name, open: None },
            choice => {
                let mode = if choice == 3 { RenameMode::Replace } else { RenameMode::Exchange };
                Mutation::Rename { from_parent: parent, from_name, to_parent, to_name, mode, open: None }
            }
        };
        drop(self.world.mutate(self.writer, mutation));
    }

    fn report(&mut self, number: u64, writes: Vec<ReportedWrite>) {
        self.world.query(self.writer, Query::ReportWrites(WriteReport { number, writes })).unwrap();
    }
}

fn created(text: &str) -> Action {
    Action::Created(Name { parent: ROOT, name: name(text) })
}

#[test]
fn a_late_report_takes_its_place_once() {
    let mut watched = Watched::new();
    let inode = watched.create("a");
    let before_mutation = Sequence(watched.world.sequence(watched.writer).0);
    watched.create("b");
    let close = ReportedWrite { inode, is_close: true, after_operation: 0, before_mutation };
    watched.report(1, vec![ReportedWrite { is_close: false, ..close }, close]);
    watched.report(1, vec![ReportedWrite { is_close: false, ..close }, close]);
    let read = watched.read();
    assert_eq!(read.closed, [(inode, Some(watched.world.attributes(watched.subscriber, inode)))]);
    let actions: Vec<Action> = read.changes.into_iter().map(|change| change.action).collect();
    assert_eq!(actions, [created("a"), Action::Written, Action::Closed, created("b")]);
}

#[test]
fn a_lost_report_a_flood_and_a_new_leader_are_gaps() {
    let mut watched = Watched::new();
    watched.create("a");
    watched.report(1, Vec::new());
    assert!(!watched.read().has_gap);
    watched.report(3, Vec::new());
    assert!(watched.read().has_gap);

    for number in 0..=BACKLOG_MAX {
        watched.create(&number.to_string());
    }
    assert!(watched.read().has_gap);
    watched.create("b");
    let after = watched.read();
    assert!(!after.has_gap && after.changes[0].action == created("b"));

    let leader = watched.world.leader(ShardId::VOLUMES).unwrap();
    watched.world.crash(leader, 1);
    watched.world.until("a new leader", |world| world.leader(ShardId::VOLUMES).is_some());
    assert!(watched.read().has_gap);
}

#[test]
fn a_listing_shows_its_position_whatever_changes_before_and_during_it() {
    let mut watched = Watched::new();
    let directories = ["d", "e"].map(|text| watched.world.create(watched.writer, ROOT, text, NewNode::Directory).inode);
    let mut random = 1_u64;
    let mut change = |watched: &mut Watched| {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        watched.change(directories, random >> 32);
    };
    for round in 0..24 {
        watched.create(&round.to_string());
        watched.read();
        let then = watched.list(directories[0], None, |_| ());
        (0..round).for_each(|_| change(&mut watched));
        // Some changes are published, and others linger.
        watched.world.run(round % 2 * ticks(LINGER));
        assert_eq!(watched.list(directories[0], watched.cursor, &mut change), then, "round {round}");
    }
}

#[test]
fn a_removed_directory_is_listed_as_it_was_while_the_feed_can_tell() {
    let mut watched = Watched::new();
    let directory = watched.world.create(watched.writer, ROOT, "d", NewNode::Directory).inode;
    let file = watched.world.create(watched.writer, directory, "f", NewNode::File).inode;
    let at = Some(watched.read().next);
    watched.world.mutate(watched.writer, Mutation::Unlink { parent: directory, name: name("f"), open: None }).unwrap();
    watched.world.mutate(watched.writer, Mutation::RemoveDirectory { parent: ROOT, name: name("d") }).unwrap();
    assert_eq!(watched.list(directory, at, |_| ()), Ok([(name("f"), file)].into()));
    watched.read();
    watched.create("a");
    watched.read();
    watched.world.run(1);
    assert_eq!(watched.list(directory, at, |_| ()), Err(NamespaceError::Busy.into()));
}

#[test]
fn a_subscriber_hears_only_of_its_inodes_and_can_ask_again_for_all() {
    let mut watched = Watched::new();
    let old = watched.create("old");
    let directories = ["d", "e"].map(|text| watched.world.create(watched.writer, ROOT, text, NewNode::Directory).inode);
    let after = watched.read().next;
    let [near, far] = directories.map(|parent| watched.world.create(watched.writer, parent, "f", NewNode::File).inode);
    let before_mutation = watched.world.sequence(watched.writer);
    let close = |inode| ReportedWrite { inode, is_close: true, after_operation: 0, before_mutation };
    watched.report(1, [near, far, old, InodeId(999)].map(close).into());
    watched.world.run(ticks(LINGER));
    let mut heard = |inodes: &[InodeId]| {
        let query = Query::AwaitChangesOf { after, interest: Interest::of(inodes.into()) };
        let Ok(Outcome::Changes(read)) = watched.world.query(watched.subscriber, query) else { panic!("refused") };
        assert_eq!((read.next.position, read.has_gap), (after.position + 6, false));
        read.changes.iter().map(|change| change.node.inode).collect::<Vec<_>>()
    };
    // The feed does not know the directory of a file that is older than it.
    assert_eq!(heard(&directories[..1]), [near, near, InodeId(999)]);
    assert_eq!(heard(&[far]), [far, far, InodeId(999)]);
    assert_eq!(heard(&[]), []);
    assert_eq!(watched.read().changes.len(), 6);
}

#[test]
fn a_paused_subscriber_keeps_its_position() {
    let mut watched = Watched::new();
    watched.create("a");
    watched.world.run(ticks(Duration::from_secs(35)));
    let read = watched.read();
    assert!(!read.has_gap && read.changes[0].action == created("a"));
}

#[test]
fn a_file_counts_as_closed_only_without_a_writer() {
    let mut watched = Watched::new();
    let inode = watched.create("a");
    let Watched { world, writer, subscriber, .. } = &mut watched;
    world.mutate(*writer, Mutation::Open { inode, access: Access::Write }).unwrap();
    world.return_all();
    assert_eq!(world.query(*subscriber, Query::Peek(Peek::Closed(inode))), Err(NamespaceError::Busy.into()));
    world.mutate(*writer, Mutation::Close { inode, keep_reading: false }).unwrap();
    world.return_all();
    assert!(world.query(*subscriber, Query::Peek(Peek::Closed(inode))).is_ok());
}
