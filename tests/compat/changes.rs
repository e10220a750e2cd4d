//! The messages of the mount option `notify`. Feature levels 5 and 6.

use crate::Fixtures;
use holdfast_types::{FileName, InodeId, LogIndex, Sequence, Term, VolumeId};
use holdfast_wire::changes::{
    Action, Change, Changes, Cursor, FeedId, Interest, Name, Node, Peek, ReportedWrite, Target, WriteReport,
};
use holdfast_wire::metadata::Event;
use holdfast_wire::namespace::{FileKind, Outcome, Query};

#[test]
fn changes_keep_their_encoding() {
    let mut fixtures = Fixtures::load("0.5.0-changes");
    let next = Cursor { feed: FeedId { volume: VolumeId(2), term: Term(3), began: LogIndex(4) }, position: 5 };
    fixtures.check("query.await-changes", &Query::AwaitChanges { after: Some(next) });
    let write = ReportedWrite { inode: InodeId(6), is_close: true, after_operation: 7, before_mutation: Sequence(8) };
    fixtures.check("query.report-writes", &Query::ReportWrites(WriteReport { number: 9, writes: vec![write] }));
    fixtures.check("event.watched", &Event::Watched);
    let node = Node { inode: InodeId(10), kind: FileKind::Symlink };
    let name = |text: &str| Name { parent: InodeId(11), name: FileName::new(text.as_bytes()).expect("a name") };
    let moved = |target| Action::Moved { from: name("a"), to: name("b"), target };
    let actions = [
        Action::Created(name("a")),
        Action::Linked(name("b")),
        Action::Removed { name: name("c"), is_last: true },
        moved(Target::Absent),
        moved(Target::Replaced { node, is_last: true }),
        moved(Target::Exchanged(node)),
        Action::Written,
        Action::Closed,
        Action::Altered,
    ];
    let changes = actions.map(|action| Change { position: 4, node, action, is_own: false }).into();
    fixtures.check(
        "outcome.changes",
        &Outcome::Changes(Changes { next, has_gap: true, changes, closed: vec![(node.inode, None)] }),
    );
    let inode = InodeId(12);
    fixtures.check("query.peek-lookup", &Query::Peek(Peek::Lookup(name("a"))));
    fixtures.check("query.peek-attributes", &Query::Peek(Peek::Attributes(inode)));
    fixtures.check("query.peek-settled", &Query::Peek(Peek::Settled(inode)));
    let entries = Peek::Entries { directory: inode, after: 13, limit: 14, as_of: Some(next) };
    fixtures.check("query.peek-entries", &Query::Peek(entries));
    fixtures.finish();
}

#[test]
fn filters_and_comparisons_keep_their_encoding() {
    let mut fixtures = Fixtures::load("0.6.0-changes");
    let after = Cursor { feed: FeedId { volume: VolumeId(2), term: Term(3), began: LogIndex(4) }, position: 5 };
    let interest = Interest { ranges: vec![(InodeId(6), InodeId(7))] };
    fixtures.check("query.await-changes-of", &Query::AwaitChangesOf { after, interest });
    fixtures.check("query.peek-listing", &Query::Peek(Peek::Listing { directory: InodeId(8), after: 9, limit: 10 }));
    fixtures.check("query.peek-closed", &Query::Peek(Peek::Closed(InodeId(11))));
    fixtures.finish();
}
