//! Tells whether other hosts add to the files and directories that this mount adds to.
//!
//! After a fence, that separates a host that was working beside this one from a successor. Only the mount can tell,
//! because a successor may begin before the fence, and a standby may have had the file open all along.
//!
//! Invariant: what the mount does while it is out of touch does not make it the only writer.

use holdfast_types::{InodeId, Instant, LogIndex};
use holdfast_wire::namespace::{Attributes, Mutation, RenameMode};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// A mount that adds for this long without seeing another host do so is alone. A host that is cut off notices sooner.
const WINDOW: Duration = Duration::from_secs(3);
/// A single addition between two of the mount's may be a hand-over and its return.
const SIGHTINGS_MIN: u64 = 2;
/// The most inodes that are followed, as for turns.
const INODES_MAX: usize = 256;

/// When the mount makes a change.
#[derive(Clone, Copy)]
pub(crate) struct Moment {
    pub now: Instant,
    /// Whether the leader has answered lately.
    pub is_in_touch: bool,
}

#[derive(Default)]
struct Followed {
    /// The size that the inode has unless another host changes it.
    expected: Option<u64>,
    /// Other hosts' additions, and the time of the last.
    sightings: u64,
    seen_at: Instant,
    changed_at: Instant,
    /// When the service last gave a directory's size.
    sampled_at: Instant,
    /// The boundaries of the appends from the committed size on. The write buffer bounds their number.
    boundaries: VecDeque<u64>,
}

impl Followed {
    fn sight(&mut self, count: u64, at: Instant) {
        self.sightings = self.sightings.saturating_add(count);
        self.seen_at = at;
    }
}

#[derive(Default)]
pub(crate) struct Company {
    inodes: BTreeMap<InodeId, Followed>,
    /// The index of the mount's newest answered mutation.
    mutated_at: LogIndex,
}

impl Company {
    pub fn is_shared(&self, inode: InodeId) -> bool {
        self.inodes.get(&inode).is_some_and(|followed| followed.sightings >= SIGHTINGS_MIN)
    }

    /// Whether one of the latest appends begins or ends at an offset.
    pub fn is_boundary(&self, inode: InodeId, offset: u64) -> bool {
        self.inodes.get(&inode).is_some_and(|followed| followed.boundaries.binary_search(&offset).is_ok())
    }

    fn on_change(&mut self, inode: InodeId, moment: Moment) -> &mut Followed {
        if self.inodes.len() >= INODES_MAX && !self.inodes.contains_key(&inode) {
            let least = self.inodes.iter().min_by_key(|(_, followed)| (followed.sightings > 0, followed.changed_at));
            let least = *least.expect("the table is full").0;
            self.inodes.remove(&least);
        }
        let followed = self.inodes.entry(inode).or_default();
        followed.changed_at = moment.now;
        if moment.is_in_touch && moment.now.since(followed.seen_at) > WINDOW {
            followed.sightings = 0;
        }
        followed
    }

    // ---- files ----

    /// The mount appends `[start, end)` to a file whose last committed write was `age` ago.
    pub fn on_append(&mut self, file: &Attributes, start: u64, end: u64, age: Duration, moment: Moment) {
        let followed = self.on_change(file.inode, moment);
        let expected = followed.expected.replace(end);
        if expected.is_some_and(|expected| expected < start) && age <= WINDOW {
            followed.sight(1, moment.now);
        }
        if followed.boundaries.back() != Some(&start) || followed.sightings == 0 {
            followed.boundaries.clear();
            followed.boundaries.push_back(start);
        }
        followed.boundaries.push_back(end);
        while followed.boundaries.front().is_some_and(|boundary| *boundary < file.size) {
            followed.boundaries.pop_front();
        }
    }

    /// The mount appends in a turn, which the leader grants only to a request that has met another host's.
    pub fn on_turn(&mut self, inode: InodeId, moment: Moment) {
        self.on_change(inode, moment).sight(SIGHTINGS_MIN, moment.now);
    }

    /// The mount writes to a file at an offset.
    pub fn on_overwrite(&mut self, inode: InodeId) {
        self.inodes.remove(&inode);
    }

    // ---- directories ----

    /// A mutation of the mount's has succeeded, here or at the leader. In doubt it counts as adding an entry.
    pub fn on_mutation(&mut self, mutation: &Mutation, moment: Moment) {
        if let Some((parent, _)) = mutation.added_entry() {
            let followed = self.on_change(parent, moment);
            followed.expected = followed.expected.map(|size| size + 1);
        }
        if let Some((parent, _)) = mutation.removed_entry() {
            let stays =
                matches!(mutation, Mutation::Rename { mode: RenameMode::Exchange | RenameMode::Whiteout { .. }, .. });
            let followed = self.on_change(parent, moment);
            followed.expected = followed.expected.map(|size| size.saturating_sub(u64::from(!stays)));
        }
    }

    /// The leader has answered a mutation at this index.
    pub fn on_committed(&mut self, at: LogIndex) {
        self.mutated_at = self.mutated_at.max(at);
    }

    /// The service has described a directory at `at`, and the mount has no uncommitted change in it.
    pub fn on_directory(&mut self, directory: &Attributes, at: LogIndex, now: Instant) {
        let Some(followed) = self.inodes.get_mut(&directory.inode).filter(|_| at >= self.mutated_at) else { return };
        let expected = followed.expected.replace(directory.size);
        let sampled_at = std::mem::replace(&mut followed.sampled_at, now);
        let added = expected.map_or(0, |expected| directory.size.saturating_sub(expected));
        if added > 0 && now.since(sampled_at.min(followed.changed_at)) <= WINDOW {
            followed.sight(added, sampled_at);
        }
    }
}
