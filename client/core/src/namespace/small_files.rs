//! Detects a program that reads small files one after another, such as `grep -r` or `tar`, and chooses the files to
//! fetch ahead of it: the rest of its directory, and then those of the listed directories that follow.
//!
//! * Only a read starts fetches, so they stop when the program does.
//! * Each read pays for a few files, and for more the longer the program has been reading.
//! * The files that were fetched and not read take about a quarter of the read cache at most. One that the program has
//!   passed over keeps its share for many reads, so a program that skips most files causes few fetches.
//!
//! All limits were chosen by eye.

use super::cache::NameCache;
use super::recent::Recent;
use holdfast_types::{InodeId, Instant};
use holdfast_wire::blocks::whole_blocks;
use holdfast_wire::namespace::FileKind;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// Reads that are further apart than this are not one after another.
const GAP: Duration = Duration::from_secs(1);
/// The rest of a directory is fetched from this read in it on.
const READS_MIN: u64 = 3;
/// The following directories are fetched after this many reads, in this many directories.
const WALK_READS_MIN: u64 = 16;
const WALK_DIRECTORIES_MIN: usize = 3;
/// The most files that one read pays for, and the most that are saved up.
const CREDIT_PER_READ_MAX: u64 = 32;
const CREDIT_MAX: u64 = 512;
/// Unless a read has missed, fetches wait for this much credit, so that many share a call.
const BATCH_CREDIT: u64 = 128;
/// The most directories that are read in turn, and the most files that are queued of each.
const RUNS_MAX: usize = 8;
const QUEUED_MAX: usize = 16_384;
/// The most reads between two looks at a directory whose queue is empty.
const REFILL_READS_MAX: u64 = 256;
/// The most entries that a search of the following directories looks at, and the fewest reads between two searches.
const SEARCHED_MAX: usize = 2048;
const SEARCH_READS_MIN: u64 = 16;
/// The bounds of the reads after which a fetched file counts as passed over.
const PATIENCE_READS_MIN: u64 = 256;
const PATIENCE_READS_MAX: u64 = 8192;

/// The first read of a small file.
#[derive(Clone, Copy)]
pub(crate) struct FirstRead {
    pub inode: InodeId,
    /// Its bytes were not in memory.
    pub has_waited: bool,
    pub at: Instant,
}

/// The reads in one directory.
#[derive(Default)]
struct Run {
    directory: InodeId,
    reads: u64,
    last: InodeId,
    /// The reads were not in the order of the inode numbers, which is mostly that of a listing.
    is_out_of_order: bool,
    queue: VecDeque<InodeId>,
    /// The number of reads from which an empty queue is filled again. More entries may be cached by then.
    refill_at: u64,
}

impl Run {
    /// Queues the cached files, starting after the last one read and wrapping around.
    fn refill(&mut self, names: &NameCache) {
        let entries = names.children(self.directory, None);
        let mut files: Vec<InodeId> = entries.filter(|(_, kind)| *kind == FileKind::File).map(|(of, _)| of).collect();
        if !self.is_out_of_order {
            files.sort_unstable();
        }
        let next = files.iter().position(|inode| *inode == self.last).map_or(0, |place| place + 1);
        files.rotate_left(next);
        self.queue = files.into_iter().take(QUEUED_MAX).collect();
        self.refill_at = self.reads + self.reads.min(REFILL_READS_MAX);
    }
}

/// The files that were fetched ahead, and neither read nor passed over.
#[derive(Default)]
struct Unread {
    /// Each with its weight in bytes, and the number of the read by which it is passed over.
    files: BTreeMap<InodeId, (u64, u64)>,
    by_deadline: BTreeSet<(u64, InodeId)>,
    bytes: u64,
}

impl Unread {
    fn add(&mut self, inode: InodeId, bytes: u64, deadline: u64) {
        self.files.insert(inode, (bytes, deadline));
        self.by_deadline.insert((deadline, inode));
        self.bytes += bytes;
    }

    fn remove(&mut self, inode: InodeId) -> bool {
        let Some((bytes, deadline)) = self.files.remove(&inode) else { return false };
        self.by_deadline.remove(&(deadline, inode));
        self.bytes -= bytes;
        true
    }

    fn expire(&mut self, reads: u64) {
        while let Some((_, inode)) = self.by_deadline.first().copied().filter(|(deadline, _)| *deadline <= reads) {
            self.remove(inode);
        }
    }
}

/// The files that one read starts to fetch.
struct Batch<F> {
    files: Vec<InodeId>,
    /// What may still be added to the bytes in flight.
    room_bytes: u64,
    /// The size of a file, if it can be fetched and is not cached.
    size_of: F,
}

#[derive(Default)]
pub(crate) struct SmallFiles {
    unread_bytes_max: u64,
    /// The reads since the last gap, apart from those of files that were cached anyway.
    reads: u64,
    read_at: Instant,
    credit: u64,
    /// The newest is first.
    runs: VecDeque<Run>,
    entered: Recent,
    /// The number of reads from which the following directories may be searched again.
    search_at: u64,
    unread: Unread,
}

impl SmallFiles {
    pub fn new(cache_bytes: u64) -> Self {
        Self { unread_bytes_max: cache_bytes / 4, ..Self::default() }
    }

    /// Follows a read, and returns the files to fetch now. `size_of` gives the size of a file that can be fetched.
    pub fn on_read(
        &mut self,
        names: &NameCache,
        read: FirstRead,
        in_flight_bytes: u64,
        size_of: impl Fn(InodeId) -> Option<u64>,
    ) -> Vec<InodeId> {
        if read.at.since(self.read_at) > GAP {
            *self = Self { unread_bytes_max: self.unread_bytes_max, ..Self::default() };
        }
        let was_fetched = self.unread.remove(read.inode);
        let is_miss = read.has_waited && !was_fetched;
        let directory = names.found_in(read.inode).filter(|_| was_fetched || is_miss);
        let Some(mut run) = directory.and_then(|directory| self.count(directory, read)) else { return Vec::new() };
        let is_run = run.reads >= READS_MIN;
        let is_walk = self.reads >= WALK_READS_MIN && self.entered.len() >= WALK_DIRECTORIES_MIN;
        if is_run || is_walk {
            self.credit = CREDIT_MAX.min(self.credit + self.reads.min(CREDIT_PER_READ_MAX));
        }
        if is_run && is_miss && run.queue.is_empty() && run.reads >= run.refill_at {
            run.refill(names);
        }
        let room_bytes = (self.unread_bytes_max / 8).saturating_sub(in_flight_bytes);
        let mut batch = Batch { files: Vec::new(), room_bytes, size_of };
        if is_miss || self.credit >= BATCH_CREDIT {
            self.take_from_directory(names, &mut run, &mut batch);
            if is_walk && run.queue.is_empty() {
                self.take_from_tree(names, &run, &mut batch);
            }
        }
        self.runs.push_front(run);
        self.runs.truncate(RUNS_MAX);
        batch.files
    }

    /// Counts a read, and takes its run out of the list. Returns `None` if it repeats the run's last.
    fn count(&mut self, directory: InodeId, read: FirstRead) -> Option<Run> {
        let mut run = match self.runs.iter().position(|run| run.directory == directory) {
            Some(place) if self.runs[place].last == read.inode => return None,
            Some(place) => self.runs.remove(place)?,
            None => Run { directory, ..Run::default() },
        };
        if run.reads == 0 {
            self.entered.add(directory);
        }
        run.reads += 1;
        run.is_out_of_order |= read.inode < run.last;
        run.last = read.inode;
        self.reads += 1;
        self.read_at = read.at;
        self.unread.expire(self.reads);
        Some(run)
    }

    fn take_from_directory(
        &mut self,
        names: &NameCache,
        run: &mut Run,
        batch: &mut Batch<impl Fn(InodeId) -> Option<u64>>,
    ) {
        if self.has_room(batch.room_bytes, self.unread_bytes_max) {
            // In random order, a file's turn may come after all others.
            let entries = names.peek(run.directory).map_or(0, |known| known.size);
            self.take(std::iter::from_fn(|| run.queue.pop_front()), batch, self.unread_bytes_max, entries);
        }
    }

    /// The program's way through the tree is less certain, so those files get a smaller share.
    fn take_from_tree(&mut self, names: &NameCache, run: &Run, batch: &mut Batch<impl Fn(InodeId) -> Option<u64>>) {
        let bytes_max = self.unread_bytes_max / 4;
        if self.reads >= self.search_at && self.has_room(batch.room_bytes, bytes_max) {
            self.search_at = self.reads + SEARCH_READS_MIN;
            self.take(self.files_from(names, run.directory).into_iter(), batch, bytes_max, 0);
        }
    }

    /// Whether a batch of a useful size fits.
    fn has_room(&self, in_flight_room_bytes: u64, unread_bytes_max: u64) -> bool {
        let room_bytes = in_flight_room_bytes.min(unread_bytes_max.saturating_sub(self.unread.bytes));
        self.credit > 0 && room_bytes > self.unread_bytes_max / 32
    }

    /// Adds files to a batch while the limits allow. The program may read `others` more files before each.
    fn take(
        &mut self,
        mut files: impl Iterator<Item = InodeId>,
        batch: &mut Batch<impl Fn(InodeId) -> Option<u64>>,
        unread_bytes_max: u64,
        others: u64,
    ) {
        while self.credit > 0 && batch.room_bytes > 0 && self.unread.bytes < unread_bytes_max {
            let Some(inode) = files.find(|inode| !self.unread.files.contains_key(inode)) else { return };
            let Some(size) = (batch.size_of)(inode) else { continue };
            let bytes = whole_blocks(size);
            let patience = PATIENCE_READS_MAX.min(PATIENCE_READS_MIN + self.unread.files.len() as u64 + others);
            self.unread.add(inode, bytes, self.reads + patience);
            self.credit -= 1;
            batch.room_bytes = batch.room_bytes.saturating_sub(bytes);
            batch.files.push(inode);
        }
    }

    /// The files that a walk reads from `start` on, depth first, as far as their directories are listed.
    fn files_from(&self, names: &NameCache, start: InodeId) -> Vec<InodeId> {
        let mut files = Vec::new();
        let mut left = SEARCHED_MAX;
        // The directory whose tree is being searched, and its child whose tree was searched before.
        let mut top = start;
        let mut below = None;
        while left > 0 && names.is_complete(top) {
            let mut stack = vec![top];
            while let Some(directory) = stack.pop().filter(|_| left > 0) {
                let mut entries: Vec<_> = names.children(directory, None).take(left).collect();
                left -= entries.len();
                entries.sort_unstable_by_key(|(inode, _)| *inode);
                let of_kind = |wanted| entries.iter().filter(move |(_, kind)| *kind == wanted).map(|(of, _)| *of);
                if directory == start || !self.entered.contains(directory) {
                    files.extend(of_kind(FileKind::File));
                }
                let is_ahead = |child: &InodeId| {
                    (directory != top || Some(*child) > below)
                        && names.is_complete(*child)
                        && !self.entered.contains(*child)
                };
                stack.extend(of_kind(FileKind::Directory).rev().filter(is_ahead));
            }
            let Some(parent) = names.peek(top).map(|known| known.parent).filter(|_| top != InodeId::ROOT) else {
                break;
            };
            below = Some(top);
            top = parent;
            // Parents that were cached at different times may form a cycle.
            left = left.saturating_sub(1);
        }
        files
    }
}
