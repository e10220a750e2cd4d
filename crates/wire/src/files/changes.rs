//! The changes of a volume, as the leader tells them to the mounts that have the option `notify`
//! (docs/design/notify.md).
//!
//! ```text
//! writer ──mutations, ReportWrites──▶ the leader's feed ──AwaitChanges──▶ subscriber
//!        ◀──Event::Watched───────────
//! ```

use crate::files::attributes::Attributes;
use crate::files::file_kind::FileKind;
use crate::level::Feature;
use holdfast_types::{FileName, InodeId, LogIndex, Sequence, Term, VolumeId};
use serde::{Deserialize, Serialize};

/// The most changes in one answer, and writes in one report. With the longest names, that is about half a MiB.
pub const CHANGES_MAX: usize = 1024;

/// The most ranges of an [`Interest`]. They take about 4 KiB.
pub const RANGES_MAX: usize = 1024;

/// Tells a feed from all others. A feed is in one leader's memory, so no other leader can continue it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedId {
    /// Its volume, whose id changes with a move.
    pub volume: VolumeId,
    /// The leader's term.
    pub term: Term,
    /// The applied index at which it began.
    pub began: LogIndex,
}

/// A position in a feed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
    pub feed: FeedId,
    /// The number of changes before the position.
    pub position: u64,
}

/// The answer to `Query::AwaitChanges`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changes {
    /// The position behind these changes, for the next request.
    pub next: Cursor,
    /// The leader cannot tell all that has changed since the requested position.
    pub has_gap: bool,
    /// In order. At most [`CHANGES_MAX`].
    pub changes: Vec<Change>,
    /// What [`Peek::Attributes`] would say now of the files that the changes close, or `None` for one that is gone.
    pub closed: Vec<(InodeId, Option<Attributes>)>,
}

/// The inodes whose changes a subscriber needs, and perhaps others. Needs feature level 6.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Interest {
    /// The first and the last number of each range, in order. At most [`RANGES_MAX`].
    pub ranges: Vec<(InodeId, InodeId)>,
}

impl Interest {
    /// Covers these inodes. If they need too many ranges, it also covers the smallest gaps between them.
    pub fn of(mut inodes: Vec<InodeId>) -> Self {
        inodes.sort_unstable();
        let mut steps: Vec<u64> = inodes.windows(2).map(|pair| pair[1].0 - pair[0].0).collect();
        steps.sort_unstable_by(|a, b| b.cmp(a));
        let bridged = steps.get(RANGES_MAX - 1).map_or(1, |step| (*step).max(1));
        let runs = inodes.chunk_by(|a, b| b.0 - a.0 <= bridged);
        Self { ranges: runs.map(|run| (run[0], run[run.len() - 1])).collect() }
    }

    /// Whether it covers an inode.
    pub fn has(&self, inode: InodeId) -> bool {
        let at = self.ranges.partition_point(|(_, last)| *last < inode);
        self.ranges.get(at).is_some_and(|(first, _)| *first <= inode)
    }
}

/// An inode with its type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// Its number.
    pub inode: InodeId,
    /// Its type.
    pub kind: FileKind,
}

/// A name in a directory.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Name {
    /// The directory.
    pub parent: InodeId,
    pub name: FileName,
}

/// One change of one inode.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// The position before it in its feed.
    pub position: u64,
    /// The inode.
    pub node: Node,
    /// What has happened to it.
    pub action: Action,
    /// The subscriber has made the change itself. It hears of those that change names, to keep track of them.
    pub is_own: bool,
}

/// What has happened to an inode.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// It was created under this name.
    Created(Name),
    /// It has gained this name as a hard link.
    Linked(Name),
    /// It has lost a name.
    Removed {
        name: Name,
        /// It has no other.
        is_last: bool,
    },
    /// It was renamed.
    Moved {
        /// The old name.
        from: Name,
        /// The new name.
        to: Name,
        /// The inode that had the new name.
        target: Target,
    },
    /// Its data or size has changed, or only its modification time was set.
    Written,
    /// A descriptor that could write to it was closed.
    Closed,
    /// Its mode, owner, times or extended attributes have changed.
    Altered,
}

/// What a rename has found under the new name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Target {
    /// Nothing.
    Absent,
    /// An inode that has lost the name.
    Replaced {
        /// The inode.
        node: Node,
        /// It has no other name.
        is_last: bool,
    },
    /// An inode that now has the old name.
    Exchanged(Node),
}

/// What a change does to one name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryChange<'a> {
    /// The name.
    pub name: &'a Name,
    /// The inode that loses it.
    pub before: Option<Node>,
    /// The inode that gets it.
    pub after: Option<Node>,
}

impl Action {
    /// The names that change if this happens to `node`.
    pub fn entries(&self, node: Node) -> impl Iterator<Item = EntryChange<'_>> {
        let entry = |name, before, after| Some(EntryChange { name, before, after });
        let entries = match self {
            Self::Created(name) | Self::Linked(name) => [entry(name, None, Some(node)), None],
            Self::Removed { name, .. } => [entry(name, Some(node), None), None],
            Self::Moved { from, to, target } => {
                let (replaced, exchanged) = match *target {
                    Target::Absent => (None, None),
                    Target::Replaced { node, .. } => (Some(node), None),
                    Target::Exchanged(node) => (Some(node), Some(node)),
                };
                [entry(from, Some(node), exchanged), entry(to, replaced, Some(node))]
            }
            Self::Written | Self::Closed | Self::Altered => [None, None],
        };
        entries.into_iter().flatten()
    }

    /// Whether it changes a directory's entries.
    pub fn changes_names(&self) -> bool {
        !matches!(self, Self::Written | Self::Closed | Self::Altered)
    }
}

/// The writes and closes of a mount. Under a lease the leader would learn of them late, or never.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteReport {
    /// Counts from 0 in each worker. A mount that had to drop writes skips a number.
    pub number: u64,
    /// In order. At most [`CHANGES_MAX`].
    pub writes: Vec<ReportedWrite>,
}

/// A write or a close that has returned, with its place among the session's other changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportedWrite {
    /// The file.
    pub inode: InodeId,
    pub is_close: bool,
    /// The number of the last asynchronous operation before it, which is committed.
    pub after_operation: u64,
    /// The sequence of the first mutation after it.
    pub before_mutation: Sequence,
}

/// A read of the committed state that neither grants nor recalls a lease, so that no writer ever waits for it. The
/// answer lacks what other sessions still buffer, and must not be cached.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Peek {
    /// Like `Query::Lookup`.
    Lookup(Name),
    /// Like `Query::GetAttributes`.
    Attributes(InodeId),
    /// The same, but refused with `Busy` if another session may buffer changes of the inode.
    Settled(InodeId),
    /// Like `Query::ReadDirectory`, without attributes.
    Entries {
        directory: InodeId,
        /// 0 to start, or the `cookie` of the entry to continue after.
        after: u64,
        /// The most entries.
        limit: u32,
        /// Lists the directory as it was at this position, also if it is gone. The last answer then adds the names that
        /// have changed since, without cookies, and may repeat some. Refused with `Busy` if the feed cannot tell.
        as_of: Option<Cursor>,
    },
    // ---- feature level 6 ----
    /// Like `Query::ReadDirectory`, with attributes.
    Listing {
        directory: InodeId,
        /// 0 to start, or the `cookie` of the entry to continue after.
        after: u64,
        /// The most entries.
        limit: u32,
    },
    /// Like [`Self::Settled`], and also refused with `Busy` if another session has the file open for writing.
    Closed(InodeId),
}

impl Peek {
    /// The feature that the cluster must have to answer it.
    pub fn feature(&self) -> Option<Feature> {
        match self {
            Self::Lookup(_) | Self::Attributes(_) | Self::Settled(_) | Self::Entries { .. } => None,
            Self::Listing { .. } | Self::Closed(_) => Some(Feature::DefaultNotify),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interest_covers_its_inodes_and_only_the_smallest_gaps() {
        let few = Interest::of([9, 1, 3, 4, 4].map(InodeId).into());
        assert_eq!((0..12).filter(|number| few.has(InodeId(*number))).collect::<Vec<_>>(), [1, 3, 4, 9]);
        let inodes: Vec<InodeId> = (0..3 * RANGES_MAX as u64).map(|number| InodeId(number * number)).collect();
        let many = Interest::of(inodes.clone());
        assert_eq!(many.ranges.len(), RANGES_MAX);
        assert!(inodes.iter().all(|inode| many.has(*inode)) && !many.has(InodeId(inodes[inodes.len() - 1].0 - 1)));
        assert!(!Interest::of(Vec::new()).has(InodeId::ROOT));
    }
}
