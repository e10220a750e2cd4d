//! Detects a walk of the tree, such as `find` or `git status`, and decides which directories to list ahead of it.
//!
//! A program *visits* a directory by listing it, or by a few lookups in a row. Each visit of a walk pays for a few
//! listings, so prefetching stops soon after the walk does. All limits were chosen by eye.
//!
//! A walk *only lists* until a program looks up anything but a directory. `find` never does, and needs only names.

use super::directory::Subdirectory;
use super::recent::Recent;
use super::series::Series;
use super::stats::Stats;
use holdfast_types::{InodeId, Instant};
use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

/// A walk is this many visits to different directories, none later than `GAP` after the last.
const VISITS_MIN: usize = 3;
const GAP: Duration = Duration::from_secs(1);
/// This many lookups are a visit, if the lookups between them were in fewer than `RUNS_MAX` directories.
const LOOKUPS_MIN: u32 = 3;
const RUNS_MAX: usize = 8;
/// The listings that one visit pays for, and the most that are saved up.
const CREDIT_PER_VISIT: usize = 4;
const CREDIT_MAX: usize = 64;
const IN_FLIGHT_MAX: usize = 16;
/// The most directories that wait to be listed ahead.
const AHEAD_MAX: usize = 256;

#[derive(Default)]
pub(crate) struct Walk {
    pub stats: Stats,
    pub series: Series,
    visited: Recent,
    visited_at: Instant,
    /// The directories that the program has listed, or that were listed ahead of it.
    listed: Recent,
    /// The directories of the last lookups, each with their number.
    runs: VecDeque<(InodeId, u32)>,
    /// Subdirectories that the walk may reach, the likeliest first.
    ahead: VecDeque<Subdirectory>,
    /// Those that were last listed ahead without attributes, the newest first.
    named: VecDeque<Subdirectory>,
    uses_files: bool,
    descends: bool,
    credit: usize,
    in_flight: BTreeSet<InodeId>,
}

impl Walk {
    pub fn is_active(&self, now: Instant) -> bool {
        self.visited.len() >= VISITS_MIN && now.since(self.visited_at) <= GAP
    }

    pub fn only_lists(&self, now: Instant) -> bool {
        self.is_active(now) && !self.uses_files && !self.stats.are_expected(now)
    }

    /// A program looks up what is not known to be a directory. The listings ahead of it then need attributes after all.
    pub fn on_file_lookup(&mut self) {
        self.uses_files = true;
        for directory in self.named.drain(..).filter(|directory| !self.visited.contains(directory.inode)) {
            self.ahead.push_front(directory);
            self.credit = CREDIT_MAX.min(self.credit + 1);
        }
        self.ahead.truncate(AHEAD_MAX);
    }

    /// Whether the walk has looked a subdirectory up itself. A few listings side by side, as for a shell's `*/*`, do not.
    pub fn descends(&self) -> bool {
        self.descends
    }

    /// A program looks a subdirectory up. Returns whether that is the walk's first.
    pub fn on_descent(&mut self) -> bool {
        !std::mem::replace(&mut self.descends, true)
    }

    /// A program begins to list a directory. Returns whether that is a new visit.
    pub fn on_listing(&mut self, directory: InodeId, now: Instant) -> bool {
        let is_new = self.visit(directory, now);
        self.listed.add(directory);
        if is_new {
            self.stats.on_new_listing(now);
        }
        is_new
    }

    /// A program looks a name up. Returns whether that is a new visit.
    pub fn on_lookup(&mut self, directory: InodeId, now: Instant) -> bool {
        let place = self.runs.iter().position(|(of, _)| *of == directory);
        let count = place.and_then(|place| self.runs.remove(place)).map_or(0, |(_, count)| count) + 1;
        self.runs.push_front((directory, count.min(LOOKUPS_MIN)));
        self.runs.truncate(RUNS_MAX);
        count == LOOKUPS_MIN && self.visit(directory, now)
    }

    fn visit(&mut self, directory: InodeId, now: Instant) -> bool {
        if now.since(self.visited_at) > GAP {
            let runs = std::mem::take(&mut self.runs);
            let in_flight = std::mem::take(&mut self.in_flight);
            let stats = std::mem::take(&mut self.stats);
            let series = std::mem::take(&mut self.series);
            *self = Self { stats, series, runs, in_flight, ..Self::default() };
        }
        if !self.visited.add(directory) {
            return false;
        }
        self.visited_at = now;
        if self.is_active(now) {
            self.credit = CREDIT_MAX.min(self.credit + CREDIT_PER_VISIT);
        }
        true
    }

    /// Adds a directory's subdirectories. A walk goes depth first, so those of the last visit come first.
    pub fn add_ahead(&mut self, directory: InodeId, mut subdirectories: Vec<Subdirectory>) {
        // Listings are in the order of creation, as inode numbers mostly are.
        subdirectories.sort_unstable_by_key(|directory| directory.inode);
        subdirectories.truncate(AHEAD_MAX);
        if self.visited.iter().next() == Some(directory) {
            for subdirectory in subdirectories.into_iter().rev() {
                self.ahead.push_front(subdirectory);
            }
        } else {
            self.ahead.extend(subdirectories);
        }
        self.ahead.truncate(AHEAD_MAX);
    }

    /// The next directory to list ahead, of those that are `is_wanted`.
    pub fn next_ahead(&mut self, now: Instant, is_wanted: impl Fn(&Subdirectory) -> bool) -> Option<Subdirectory> {
        if self.credit == 0 || self.in_flight.len() >= IN_FLIGHT_MAX || !self.is_active(now) {
            return None;
        }
        let mut ahead = std::iter::from_fn(|| self.ahead.pop_front());
        let is_new = |inode| !self.in_flight.contains(&inode) && !self.visited.contains(inode);
        let next = ahead.find(|directory| is_new(directory.inode) && is_wanted(directory))?;
        self.credit -= 1;
        self.listed.add(next.inode);
        Some(next)
    }

    /// The mount fetches only the names of a directory ahead.
    pub fn on_named(&mut self, directory: Subdirectory) {
        self.named.push_front(directory);
        self.named.truncate(CREDIT_MAX);
    }

    /// Whether a walk is under way, and has listed this directory.
    pub fn has_listed(&self, directory: InodeId, now: Instant) -> bool {
        self.is_active(now) && self.listed.contains(directory)
    }

    // ---- listings that only fill the cache ----

    pub fn is_in_flight(&self, directory: InodeId) -> bool {
        self.in_flight.contains(&directory)
    }

    pub fn on_sent(&mut self, directory: InodeId) {
        self.in_flight.insert(directory);
    }

    pub fn on_answer(&mut self, directory: InodeId) {
        self.in_flight.remove(&directory);
    }
}
