//! The recent changes of one volume, in the order in which programs made them.
//!
//! ```text
//! mutations, reports ──▶ lingering ──LINGER──▶ published ──confirmed by all, or BACKLOG_MAX──▶ dropped
//! ```
//! A mount reports its writes and closes apart from its mutations, so a report may arrive after the rename that followed
//! it. It takes its place among the changes that still linger.
//!
//! Invariants:
//! * Published changes keep their positions.
//! * A reader gets every change after its position that may concern it, or is told of a gap.

use crate::api::ticks;
use crate::txn::{Observed, Source};
use holdfast_types::{FileName, InodeId, Sequence, SessionId};
use holdfast_wire::changes::{
    Action, CHANGES_MAX, Change, Changes, Cursor, FeedId, Interest, Node, ReportedWrite, Target, WriteReport,
};
use holdfast_wire::namespace::FileKind;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// How long a change waits for earlier writes to be reported. That takes a round trip, and 20 ms for a write without a
/// close. The first of its two ticks may come at once.
pub(crate) const LINGER: Duration = Duration::from_millis(100);
/// The most published changes. They take about 5 MiB, and are those of 20,000 small files.
pub(crate) const BACKLOG_MAX: usize = if cfg!(test) { 1 << 8 } else { 1 << 16 };

/// The place of a change among those of its session.
#[derive(Clone, Copy, Debug)]
enum Order {
    Operation(u64),
    Mutation(Sequence),
    Reported,
}

impl Order {
    fn follows(self, write: &ReportedWrite) -> bool {
        match self {
            Self::Operation(number) => number > write.after_operation,
            Self::Mutation(sequence) => sequence >= write.before_mutation,
            Self::Reported => false,
        }
    }
}

#[derive(Debug, PartialEq)]
enum Entry {
    Change {
        by: SessionId,
        node: Node,
        action: Action,
    },
    /// A mount may have written without a report.
    Gap,
}

#[derive(Debug)]
struct Lingering {
    entry: Entry,
    order: Order,
    /// The tick at which it is published.
    due: u64,
}

#[derive(Debug)]
struct Published {
    entry: Entry,
    /// The directory of the changed inode's only name, if that is known.
    home: Option<InodeId>,
}

/// A session that uses the volume.
#[derive(Debug, Default)]
struct Writer {
    /// The number of its last report. Without one, its writes and closes are inferred from its mutations.
    reported: Option<u64>,
    /// The files that it has written to since their last inferred close.
    unclosed: BTreeSet<InodeId>,
    has_changed: bool,
}

#[derive(Debug)]
pub(super) struct Feed {
    id: FeedId,
    /// The position of the first published change.
    first: u64,
    published: VecDeque<Published>,
    /// The directory of each recent inode that was never linked. A write does not name its file's directory.
    homes: BTreeMap<InodeId, InodeId>,
    lingering: VecDeque<Lingering>,
    writers: BTreeMap<SessionId, Writer>,
}

impl Feed {
    pub(super) fn new(id: FeedId) -> Self {
        Self {
            id,
            first: 0,
            published: VecDeque::new(),
            homes: BTreeMap::new(),
            lingering: VecDeque::new(),
            writers: BTreeMap::new(),
        }
    }

    /// The position behind the published changes.
    pub(super) fn end(&self) -> Cursor {
        Cursor { feed: self.id, position: self.first + self.published.len() as u64 }
    }

    /// Adds a change of the mutation `sequence`.
    pub(super) fn add(&mut self, by: SessionId, sequence: Sequence, observed: Observed, tick: u64) {
        let Observed { node, action, source } = observed;
        let writer = self.writers.entry(by).or_default();
        // The mount may die before it has reported this write.
        writer.has_changed |= action == Action::Written;
        let is_wanted = match (source, &action) {
            (Source::Inference, _) if writer.reported.is_some() => false,
            (Source::Inference, Action::Closed) => writer.unclosed.remove(&node.inode),
            (Source::Inference, _) => {
                if writer.unclosed.len() < BACKLOG_MAX {
                    writer.unclosed.insert(node.inode);
                }
                true
            }
            (Source::Mutation | Source::Operation(_), _) => true,
        };
        if is_wanted {
            writer.has_changed = true;
            let order = if let Source::Operation(number) = source {
                Order::Operation(number)
            } else {
                Order::Mutation(sequence)
            };
            self.lingering.push_back(Lingering { entry: Entry::Change { by, node, action }, order, due: due(tick) });
        }
    }

    /// Adds the writes and closes of a report, each before the session's changes that followed it.
    pub(super) fn report(&mut self, by: SessionId, report: &WriteReport, tick: u64) {
        let writer = self.writers.entry(by).or_default();
        let has_gap = match writer.reported.replace(report.number) {
            // A retry. The first report of a worker is empty.
            Some(last) if last == report.number && last > 0 => return,
            Some(last) => writer.has_changed && last.checked_add(1) != Some(report.number),
            None => false,
        };
        writer.has_changed |= !report.writes.is_empty();
        if has_gap {
            self.add_gap(tick);
        }
        // The kernel releases a file some time after its `close`, so a close may be queued behind later writes.
        let mut writes: Vec<&ReportedWrite> = report.writes.iter().collect();
        writes.sort_by_key(|write| (write.before_mutation, write.after_operation));
        let mut at = 0;
        for write in writes {
            let is_later = |other: &Lingering| {
                matches!(other.entry, Entry::Change { by: author, .. } if author == by) && other.order.follows(write)
            };
            at += self.lingering.range(at..).take_while(|other| !is_later(other)).count();
            let node = Node { inode: write.inode, kind: FileKind::File };
            let action = if write.is_close { Action::Closed } else { Action::Written };
            let due = self.lingering.get(at).map_or(due(tick), |next| next.due);
            let entry = Entry::Change { by, node, action };
            // A truncation and the write after it, or the closes of a descriptor's two handles.
            if at == 0 || self.lingering[at - 1].entry != entry {
                self.lingering.insert(at, Lingering { entry, order: Order::Reported, due });
                at += 1;
            }
        }
    }

    /// Forgets a session. Unless it has unmounted, its last writes may be unreported.
    pub(super) fn remove_writer(&mut self, session: SessionId, has_unmounted: bool, tick: u64) {
        if self.writers.remove(&session).is_some_and(|writer| writer.has_changed) && !has_unmounted {
            self.add_gap(tick);
        }
    }

    fn add_gap(&mut self, tick: u64) {
        self.lingering.push_back(Lingering { entry: Entry::Gap, order: Order::Reported, due: due(tick) });
    }

    /// Publishes the changes that are due, and drops those before `confirmed` or beyond the limit.
    pub(super) fn publish(&mut self, tick: u64, confirmed: u64) {
        let due = self.lingering.iter().take_while(|change| change.due <= tick).count();
        for Lingering { entry, .. } in self.lingering.drain(..due) {
            let home = follow_home(&mut self.homes, &entry);
            self.published.push_back(Published { entry, home });
        }
        let confirmed = (confirmed.saturating_sub(self.first) as usize).min(self.published.len());
        let dropped = confirmed.max(self.published.len().saturating_sub(BACKLOG_MAX));
        self.published.drain(..dropped);
        self.first += dropped as u64;
    }

    /// Whether the feed has all changes after a position.
    pub(super) fn continues(&self, after: Cursor) -> bool {
        after.feed == self.id && (self.first..=self.end().position).contains(&after.position)
    }

    /// The next changes for a subscriber.
    pub(super) fn read(&self, reader: SessionId, after: Option<Cursor>, interest: Option<&Interest>) -> Changes {
        let Some(after) = after.filter(|after| self.continues(*after)) else {
            return Changes { next: self.end(), has_gap: after.is_some(), changes: Vec::new(), closed: Vec::new() };
        };
        let mut read = Changes { next: after, has_gap: false, changes: Vec::new(), closed: Vec::new() };
        for Published { entry, home } in self.published.range((after.position - self.first) as usize..) {
            if read.changes.len() == CHANGES_MAX {
                break;
            }
            let position = read.next.position;
            read.next.position += 1;
            match entry {
                Entry::Gap => read.has_gap = true,
                Entry::Change { by, action, .. } if *by == reader && !action.changes_names() => {}
                Entry::Change { node, action, .. }
                    if interest.is_some_and(|interest| !concerns(interest, *node, action, *home)) => {}
                Entry::Change { by, node, action } => {
                    read.changes.push(Change { position, node: *node, action: action.clone(), is_own: *by == reader });
                }
            }
        }
        read
    }

    /// The names of a directory that have changed since a position, each with the inode that it had there.
    pub(super) fn former_names(&self, directory: InodeId, at: Cursor) -> Option<BTreeMap<&FileName, Option<Node>>> {
        if !self.continues(at) {
            return None;
        }
        let published = self.published.range((at.position - self.first) as usize..).map(|change| &change.entry);
        let mut former = BTreeMap::new();
        for entry in published.chain(self.lingering.iter().map(|change| &change.entry)) {
            let Entry::Change { node, action, .. } = entry else { continue };
            for changed in action.entries(*node).filter(|changed| changed.name.parent == directory) {
                former.entry(&changed.name.name).or_insert(changed.before);
            }
        }
        Some(former)
    }
}

/// Follows a change in `homes`, and returns the home of its inode.
fn follow_home(homes: &mut BTreeMap<InodeId, InodeId>, entry: &Entry) -> Option<InodeId> {
    let Entry::Change { node, action, .. } = entry else { return None };
    match action {
        Action::Created(name) => {
            if homes.len() == BACKLOG_MAX {
                homes.pop_first();
            }
            homes.insert(node.inode, name.parent);
        }
        Action::Linked(_) | Action::Removed { .. } => _ = homes.remove(&node.inode),
        Action::Moved { from, to, target } => {
            homes.entry(node.inode).and_modify(|home| *home = to.parent);
            match target {
                Target::Absent => {}
                Target::Replaced { node, .. } => _ = homes.remove(&node.inode),
                Target::Exchanged(other) => _ = homes.entry(other.inode).and_modify(|home| *home = from.parent),
            }
        }
        Action::Written | Action::Closed | Action::Altered => {}
    }
    homes.get(&node.inode).copied()
}

/// Whether a watch on one of these inodes may hear of a change.
fn concerns(interest: &Interest, node: Node, action: &Action, home: Option<InodeId>) -> bool {
    if interest.ranges.is_empty() {
        return false;
    }
    interest.has(node.inode)
        || match action {
            // The subscriber must learn that the inode has names which it does not know.
            Action::Linked(_) => true,
            Action::Written | Action::Closed | Action::Altered => home.is_none_or(|home| interest.has(home)),
            Action::Created(_) | Action::Removed { .. } | Action::Moved { .. } => action.entries(node).any(|entry| {
                interest.has(entry.name.parent) || entry.before.is_some_and(|before| interest.has(before.inode))
            }),
        }
}

fn due(tick: u64) -> u64 {
    tick + ticks(LINGER)
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::{LogIndex, Term, VolumeId};

    #[test]
    fn a_writer_that_dies_before_its_first_write_is_reported_leaves_a_gap() {
        let (writer, reader) = (SessionId(1), SessionId(2));
        let mut feed = Feed::new(FeedId { volume: VolumeId(1), term: Term(1), began: LogIndex(1) });
        let start = feed.end();
        feed.report(writer, &WriteReport { number: 0, writes: Vec::new() }, 0);
        let node = Node { inode: InodeId(7), kind: FileKind::File };
        feed.add(writer, Sequence(1), Observed { node, action: Action::Written, source: Source::Inference }, 0);
        feed.remove_writer(writer, false, 0);
        feed.publish(due(0), 0);
        assert!(feed.read(reader, Some(start), None).has_gap);
    }

    #[test]
    fn a_close_that_is_reported_behind_a_later_write_keeps_its_place() {
        let (writer, reader) = (SessionId(1), SessionId(2));
        let mut feed = Feed::new(FeedId { volume: VolumeId(1), term: Term(1), began: LogIndex(1) });
        let start = feed.end();
        let node = Node { inode: InodeId(7), kind: FileKind::File };
        feed.add(writer, Sequence(1), Observed { node, action: Action::Altered, source: Source::Operation(5) }, 0);
        let close =
            ReportedWrite { inode: node.inode, is_close: true, after_operation: 4, before_mutation: Sequence(1) };
        let later = ReportedWrite { inode: InodeId(8), is_close: false, after_operation: 5, ..close };
        feed.report(writer, &WriteReport { number: 1, writes: vec![later, close] }, 0);
        feed.publish(due(0), 0);
        let actions: Vec<Action> =
            feed.read(reader, Some(start), None).changes.into_iter().map(|it| it.action).collect();
        assert_eq!(actions, [Action::Closed, Action::Altered, Action::Written]);
    }
}
