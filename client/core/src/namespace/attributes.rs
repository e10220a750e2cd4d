//! The cached attributes of one inode, ordered by log index because answers arrive in any order.
//!
//! * A whole value replaces the cached one only if nothing newer is known.
//! * A delta, such as a new entry in a directory, applies only to a whole value that is older.
//! * An asynchronous operation has a *provisional* index above all of the log's until it is committed, so that no
//!   answer of the service overrides it.

use holdfast_types::{LogIndex, Timestamp};
use holdfast_wire::namespace::{AccessTime, Attributes, Staged};

/// The lowest provisional index.
pub(super) const PROVISIONAL: LogIndex = LogIndex(1 << 62);

/// The index of an uncommitted asynchronous operation.
pub(crate) fn provisional(number: u64) -> LogIndex {
    LogIndex(PROVISIONAL.0 + number)
}

/// The index itself, or 0 if it is provisional.
pub(crate) fn committed(at: LogIndex) -> LogIndex {
    if at < PROVISIONAL { at } else { LogIndex(0) }
}

/// The operations up to the provisional index `last` were committed at `at`.
#[derive(Clone, Copy)]
pub(super) struct Commit {
    pub last: LogIndex,
    pub at: LogIndex,
}

impl Commit {
    pub fn apply(self, index: &mut LogIndex) {
        if (PROVISIONAL..=self.last).contains(index) {
            *index = self.at;
        }
    }
}

/// How added or removed entries change their directory.
#[derive(Clone, Copy)]
pub(super) struct ParentChange {
    pub entries: i64,
    pub directories: i64,
    pub stamp: Timestamp,
}

struct Known {
    value: Attributes,
    /// The index of the whole value.
    base: LogIndex,
    /// The index of the newest delta.
    newest: LogIndex,
}

#[derive(Default)]
pub(super) struct CachedAttributes {
    known: Option<Known>,
    /// While nothing is known, values below this index are outdated.
    floor: LogIndex,
}

impl CachedAttributes {
    pub fn get(&self) -> Option<(&Attributes, LogIndex)> {
        self.known.as_ref().map(|known| (&known.value, known.newest))
    }

    pub fn newest(&self) -> LogIndex {
        self.known.as_ref().map_or(self.floor, |known| known.newest.max(self.floor))
    }

    /// Whether the whole value came from the service.
    pub fn has_committed_base(&self) -> bool {
        self.known.as_ref().is_some_and(|known| known.base < PROVISIONAL)
    }

    pub fn put(&mut self, value: &Attributes, at: LogIndex) {
        let newest = self.known.as_ref().map_or(self.floor, |known| known.newest);
        if newest <= at {
            self.known = Some(Known { value: value.clone(), base: at, newest: at });
        } else if (at >= PROVISIONAL || newest < PROVISIONAL) && self.known.take_if(|known| known.base < at).is_some() {
            // It is newer than the whole value and older than a delta, so neither is right.
            self.floor = newest;
        }
    }

    /// Drops the value, and rejects those below `at`.
    pub fn clear(&mut self, at: LogIndex) {
        self.known = None;
        self.floor = self.floor.max(at);
    }

    pub fn change_parent(&mut self, by: ParentChange, at: LogIndex) {
        self.apply(at, |value| {
            value.size = value.size.saturating_add_signed(by.entries);
            value.links = value.links.saturating_add_signed(by.directories as i32);
            // An mtime that was set explicitly is replaced even if it lies in the future.
            let ctime = value.ctime.advanced_to(by.stamp);
            value.mtime = if value.mtime == value.ctime { ctime } else { by.stamp };
            value.ctime = ctime;
            true
        });
    }

    pub fn accessed(&mut self, time: &AccessTime, at: LogIndex) {
        self.apply(at, |value| {
            if value.ctime == time.ctime {
                value.atime = value.atime.max(time.atime);
            }
            value.ctime == time.ctime
        });
    }

    /// `delta` returns whether it applied.
    fn apply(&mut self, at: LogIndex, delta: impl FnOnce(&mut Attributes) -> bool) {
        let Some(known) = &mut self.known else { return self.clear(at) };
        if known.base < at && delta(&mut known.value) {
            known.newest = known.newest.max(at);
        }
    }

    pub fn set_reservation(&mut self, bound: u64) {
        if let Some(known) = &mut self.known {
            known.value.size_bound = bound;
        }
    }

    pub fn adopt_staged(&mut self, content: &Staged) {
        if let Some(known) = &mut self.known {
            content.show(&mut known.value);
        }
    }

    pub fn on_commit(&mut self, commit: Commit) {
        commit.apply(&mut self.floor);
        if let Some(known) = &mut self.known {
            commit.apply(&mut known.base);
            commit.apply(&mut known.newest);
        }
    }
}
