//! Detects a series of changes to many inodes, such as `rm -r` or `chown -R`, and bounds the leases to ask for ahead.
//!
//! A lease that the program never uses makes another host wait for a recall. So each inode that it changes pays for a
//! few, and a batch stays in one directory unless the program moves through a tree. All limits were chosen by eye.

use super::cache::NameCache;
use super::recent::Recent;
use holdfast_types::{InodeId, Instant};
use holdfast_wire::lease::BATCH_MAX;
use std::collections::BTreeSet;
use std::time::Duration;

/// A series ends when no change follows for this long.
const GAP: Duration = Duration::from_secs(1);
/// It begins once so many removals, or the changes of so many inodes, have lacked a lease. A lease costs a release too,
/// so it does not pay for fewer.
const REMOVALS_MIN: usize = 3;
const INODES_MIN: usize = 5;
/// The leases that one changed inode pays for.
const CREDIT_PER_INODE: usize = 16;
/// The most that are saved up: one request, which also has the call's own four.
const CREDIT_MAX: usize = BATCH_MAX - 4;
/// The most unused leases that are remembered.
const AHEAD_MAX: usize = 16 * BATCH_MAX;
/// How often calls may wait for listings before one request. Each wait finds one more level of the tree.
const LISTING_WAITS_MAX: usize = 8;
/// The most directories above a change that are considered.
const DEPTH_MAX: usize = 32;

#[derive(Default)]
pub(crate) struct Series {
    changed_at: Instant,
    /// The inodes whose changes have lacked a lease, and how many removals have.
    missed: Recent,
    removals: usize,
    /// The directories in which calls have asked for a batch.
    directories: Recent,
    /// The inodes that were asked for ahead, and that no call has changed yet.
    ahead: BTreeSet<InodeId>,
    credit: usize,
    listing_waits: usize,
}

impl Series {
    pub fn is_active(&self, now: Instant) -> bool {
        (self.removals >= REMOVALS_MIN || self.missed.len() >= INODES_MIN) && now.since(self.changed_at) <= GAP
    }

    /// How many leases the next request may ask for ahead.
    pub fn credit(&self) -> usize {
        self.credit
    }

    /// A change lacks the lease of an inode.
    pub fn on_miss(&mut self, inode: InodeId, is_removal: bool, now: Instant) {
        if now.since(self.changed_at) > GAP {
            *self = Self::default();
        }
        self.removals += usize::from(is_removal);
        if self.missed.add(inode) {
            self.on_progress(now);
        }
    }

    /// A change has the lease of an inode.
    pub fn on_use(&mut self, inode: InodeId, now: Instant) {
        if self.ahead.remove(&inode) {
            self.on_progress(now);
        }
    }

    fn on_progress(&mut self, now: Instant) {
        self.changed_at = now;
        self.credit = CREDIT_MAX.min(self.credit + CREDIT_PER_INODE);
    }

    /// Returns whether a call may wait for listings before it asks.
    pub fn begin_listing(&mut self) -> bool {
        self.listing_waits += 1;
        self.listing_waits <= LISTING_WAITS_MAX
    }

    /// A call in a directory asks for these leases beside its own.
    pub fn on_request(&mut self, directory: InodeId, ahead: &BTreeSet<InodeId>) {
        if self.ahead.len() + ahead.len() > AHEAD_MAX {
            self.ahead.clear();
        }
        self.ahead.extend(ahead);
        self.credit -= ahead.len();
        self.directories.add(directory);
        self.listing_waits = 0;
    }

    /// The directories from this one up to the top of the tree through which the program moves, or none. That tree is
    /// the one that it lists, or the smallest that also has the two directories before this one.
    pub fn tree_around(
        &self,
        names: &NameCache,
        directory: InodeId,
        is_listed: impl Fn(InodeId) -> bool,
    ) -> Vec<InodeId> {
        let mut path = path_to_root(names, directory);
        let mut levels = path.iter().take_while(|above| is_listed(**above)).count();
        // A program that returns to its directories, as to those of a queue, does not move through a tree.
        if self.directories.len() >= 2 && !self.directories.contains(directory) {
            for earlier in self.directories.iter().take(2) {
                let other = path_to_root(names, earlier);
                // Unrelated programs have the root in common too.
                let common = path.iter().position(|above| *above != InodeId::ROOT && other.contains(above));
                levels = levels.max(common.map_or(0, |common| common + 1));
            }
        }
        path.truncate(levels);
        path
    }
}

/// A directory and those above it, as far as they are cached.
fn path_to_root(names: &NameCache, directory: InodeId) -> Vec<InodeId> {
    let parent_of = |inode: &InodeId| Some(names.peek(*inode)?.parent).filter(|parent| parent != inode);
    std::iter::successors(Some(directory), parent_of).take(DEPTH_MAX).collect()
}
