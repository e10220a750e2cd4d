//! The names under which the kernel has got each inode, and whether a `rename(2)` in progress may have one as its source.
//!
//! A rename holds its directories' locks from the lookup of its source to its end. So a name is *settled*, and no
//! rename's source, once the mount has held the directory's lock at a time when the kernel could no longer use the name
//! without asking. `fs::races` needs to know that. A name without a timeout serves only the thread that has looked it up.
//!
//! Names are kept as hashes. A collision costs at most one check or one retry.

use super::invalidate::TIMEOUT_MARGIN;
use super::places::Place;
use foldhash::HashMap;
use holdfast_types::InodeId;
use holdfast_wire::namespace::{Attributes, FileKind};
use parking_lot::Mutex;
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

/// The most earlier names kept of one inode.
const EARLIER_MAX: usize = 4;

/// The last lookups of at least so many threads are kept. Far more than run between the two lookups of one rename.
const THREADS_MIN: usize = 16_384;

/// Microseconds since the table was made. Half the size of an `Instant`, and there are two for each inode.
type Time = u64;
const SETTLED: Time = 0;

/// How a reply lets the kernel use a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Usable {
    /// For no rename that another host could overtake.
    Safely,
    /// For the call that has asked, and then for this timeout.
    For(Duration),
    /// The same, on a mount that need not find out soon when the name is settled.
    Unswept(Duration),
}

struct Alias {
    name: u64,
    parent: InodeId,
    told: Time,
    /// The kernel may use it without asking until then.
    until: Time,
    /// A round passes its directory's lock after that.
    is_swept: bool,
    /// Set if the file has other names too.
    link: Option<Box<Place>>,
}

#[derive(Default)]
struct Table {
    newest: HashMap<InodeId, Alias>,
    earlier: HashMap<InodeId, Vec<Alias>>,
    /// The names that the kernel has, valid or not.
    inodes: HashMap<u64, InodeId>,
    /// The first and the last time at which an unsettled name of each directory times out.
    unsettled: HashMap<InodeId, (Time, Time)>,
    /// The swept names that have timed out before this are settled.
    horizon: Time,
    /// The same for all names of some directories.
    horizons: HashMap<InodeId, Time>,
    /// The inodes and names of each thread's last two lookups, in a new and an old generation. A rename's source is one of
    /// them, because the kernel looks its target up at most twice.
    lookups: [HashMap<u32, [(InodeId, u64); 2]>; 2],
    is_settling: bool,
    /// The name that the kernel was last made to drop, with its inode.
    dropped: Option<(u64, InodeId)>,
}

impl Table {
    fn all(&self, inode: InodeId) -> impl Iterator<Item = &Alias> {
        self.newest.get(&inode).into_iter().chain(self.earlier.get(&inode).into_iter().flatten())
    }

    fn all_mut(&mut self, inode: InodeId) -> impl Iterator<Item = &mut Alias> {
        self.newest.get_mut(&inode).into_iter().chain(self.earlier.get_mut(&inode).into_iter().flatten())
    }

    fn put(&mut self, inode: InodeId, mut alias: Alias) {
        if let Some(same) = self.take(inode, alias.name) {
            alias.until = alias.until.max(same.until);
        }
        if alias.is_swept && alias.until != SETTLED {
            let (first, last) = self.unsettled.entry(alias.parent).or_insert((alias.until, alias.until));
            (*first, *last) = (alias.until.min(*first), alias.until.max(*last));
        }
        self.inodes.insert(alias.name, inode);
        if let Some(old) = self.newest.insert(inode, alias) {
            let earlier = self.earlier.entry(inode).or_default();
            earlier.insert(0, old);
            if let Some(oldest) = (earlier.len() > EARLIER_MAX).then(|| earlier.remove(EARLIER_MAX)) {
                self.vacate(inode, oldest.name);
            }
        }
    }

    fn lookups_of(&self, thread: u32) -> Option<[(InodeId, u64); 2]> {
        self.lookups.iter().find_map(|generation| generation.get(&thread)).copied()
    }

    fn take(&mut self, inode: InodeId, name: u64) -> Option<Alias> {
        if self.newest.get(&inode).is_some_and(|newest| newest.name == name) {
            return self.newest.remove(&inode);
        }
        self.earlier.get_mut(&inode)?.extract_if(.., |alias| alias.name == name).next()
    }

    fn vacate(&mut self, inode: InodeId, name: u64) {
        if self.inodes.get(&name) == Some(&inode) {
            self.inodes.remove(&name);
        }
    }
}

/// The names of the inodes that the kernel knows.
pub struct Aliases {
    table: Mutex<Table>,
    hasher: RandomState,
    epoch: Instant,
}

impl Default for Aliases {
    fn default() -> Self {
        Self { table: Mutex::default(), hasher: RandomState::new(), epoch: Instant::now() }
    }
}

/// Another name of an inode that may be the source of a rename.
pub enum Source {
    /// It was the inode's only name.
    Sole,
    /// The inode may still have it.
    Link(Place),
}

impl Aliases {
    fn hash(&self, place: &Place) -> u64 {
        self.hasher.hash_one(place)
    }

    fn time(&self, at: Instant) -> Time {
        at.duration_since(self.epoch).as_micros() as Time + 1
    }

    /// Records that the kernel gets an inode under this name, which it must look up again before any use.
    pub fn put(&self, inode: InodeId, place: &Place) {
        let alias = Alias {
            name: self.hash(place),
            parent: place.parent,
            told: self.time(Instant::now()),
            until: SETTLED,
            is_swept: false,
            link: None,
        };
        self.table.lock().put(inode, alias);
    }

    /// Records a name that is about to be sent.
    pub fn told(&self, attributes: &Attributes, place: &Place, usable: Usable) {
        let (inode, name) = (attributes.inode, self.hash(place));
        let is_directory = attributes.kind == FileKind::Directory;
        let link = (attributes.links > 1 && !is_directory).then(|| Box::new(place.clone()));
        let mut table = self.table.lock();
        let now = Instant::now();
        let until = match usable {
            Usable::Safely => SETTLED,
            // A horizon of the same microsecond may be from before this reply.
            Usable::For(Duration::ZERO) | Usable::Unswept(Duration::ZERO) => self.time(now) + 1,
            Usable::For(valid) | Usable::Unswept(valid) => self.time(now + valid + TIMEOUT_MARGIN),
        };
        let is_swept = matches!(usable, Usable::For(_));
        // The kernel moves the one name that it has for a directory.
        if let Some(old) = table.newest.get(&inode).map(|old| old.name).filter(|_| is_directory) {
            table.vacate(inode, old);
        }
        table.put(inode, Alias { name, parent: place.parent, told: self.time(now), until, is_swept, link });
    }

    /// Records that a visible thread's lookup is about to get an inode under this name.
    pub fn looked_up(&self, inode: InodeId, place: &Place, thread: u32) {
        let found = (inode, self.hash(place));
        let mut table = self.table.lock();
        let previous = table.lookups_of(thread).map_or(found, |[last, _]| last);
        if table.lookups[0].len() >= THREADS_MIN {
            table.lookups[1] = std::mem::take(&mut table.lookups[0]);
        }
        table.lookups[0].insert(thread, [found, previous]);
    }

    /// The newest other name of an inode that may be the source of a thread's rename.
    pub fn other_source(&self, inode: InodeId, place: &Place, thread: u32) -> Option<Source> {
        let name = self.hash(place);
        let table = self.table.lock();
        let may_be_source = |alias: &Alias| {
            let swept = if alias.is_swept { table.horizon } else { SETTLED };
            alias.until > table.horizons.get(&alias.parent).map_or(swept, |horizon| swept.max(*horizon))
                || table.lookups_of(thread).is_some_and(|last| last.contains(&(inode, alias.name)))
        };
        let other = table.all(inode).find(|alias| alias.name != name && may_be_source(alias))?;
        Some(other.link.as_ref().map_or(Source::Sole, |link| Source::Link((**link).clone())))
    }

    /// Records that no rename in progress can have an inode's present names as its source any more.
    pub fn settle(&self, inode: InodeId) {
        self.table.lock().all_mut(inode).for_each(|alias| alias.until = SETTLED);
    }

    /// Records that a thread's call fails while it holds a directory's lock. That settles the names there that have timed out.
    pub fn restarts(&self, directory: InodeId, thread: u32) {
        let mut table = self.table.lock();
        table.horizons.insert(directory, self.time(Instant::now()));
        for generation in &mut table.lookups {
            generation.remove(&thread);
        }
    }

    /// Whether the kernel has a name, so that its next lookup only revalidates it.
    pub fn has(&self, place: &Place) -> bool {
        self.table.lock().inodes.contains_key(&self.hash(place))
    }

    /// Records that a lookup fails, so that the kernel drops the name. Returns whether it had it.
    ///
    /// Otherwise that lookup holds the directory's lock, which settles the name of the inode that was there. An exchange
    /// moves two inodes, and would else cost a call a second retry, which the kernel does not make.
    pub fn vacate(&self, place: &Place) -> bool {
        let name = self.hash(place);
        let mut table = self.table.lock();
        if let Some(inode) = table.inodes.remove(&name) {
            table.dropped = Some((name, inode));
            return true;
        }
        if let Some((_, inode)) = table.dropped.take_if(|(dropped, _)| *dropped == name) {
            table.all_mut(inode).filter(|alias| alias.name == name).for_each(|alias| alias.until = SETTLED);
        }
        false
    }

    /// Records a removal on this host.
    pub fn removed(&self, place: &Place) {
        let name = self.hash(place);
        let mut table = self.table.lock();
        if let Some(inode) = table.inodes.remove(&name) {
            table.take(inode, name);
        }
    }

    /// The inode that the kernel got under this name, unless it has got it under another since.
    pub fn inode_at(&self, place: &Place) -> Option<InodeId> {
        let name = self.hash(place);
        let table = self.table.lock();
        let is_newest = |inode: &InodeId| table.newest.get(inode).is_some_and(|newest| newest.name == name);
        table.inodes.get(&name).copied().filter(is_newest)
    }

    /// Records a rename on this host. The kernel moves a name together with its timeout.
    pub fn renamed(&self, from: &Place, to: &Place, is_exchange: bool) {
        let mut table = self.table.lock();
        let mut take = |place: &Place| {
            let name = self.hash(place);
            let inode = table.inodes.remove(&name)?;
            Some((inode, table.take(inode, name)?))
        };
        let source = take(from);
        let target = take(to).filter(|_| is_exchange);
        for ((inode, alias), place) in [source.zip(Some(to)), target.zip(Some(from))].into_iter().flatten() {
            let link = alias.link.as_ref().map(|_| Box::new(place.clone()));
            table.put(inode, Alias { name: self.hash(place), parent: place.parent, link, ..alias });
        }
    }

    /// Removes an inode that the kernel has forgotten.
    pub fn remove(&self, inode: InodeId) {
        let mut table = self.table.lock();
        table.horizons.remove(&inode);
        let earlier = table.earlier.remove(&inode).unwrap_or_default();
        for alias in table.newest.remove(&inode).into_iter().chain(earlier) {
            table.vacate(inode, alias.name);
        }
    }

    // ---- settling ----

    /// Records that an expiry of a name, which began at this time, has passed the directory's lock.
    pub(super) fn expired(&self, place: &Place, began: Instant) {
        let (name, began) = (self.hash(place), self.time(began));
        let mut table = self.table.lock();
        let Some(inode) = table.inodes.get(&name).copied() else { return };
        for alias in table.all_mut(inode).filter(|alias| alias.name == name && alias.told < began) {
            alias.until = SETTLED;
        }
    }

    pub(super) fn has_unsettled(&self) -> bool {
        !self.table.lock().unsettled.is_empty()
    }

    /// The directories with names that have timed out by now, unless there are none or a round is in progress. The
    /// caller must pass their locks, and then call [`Self::end_round`] with the same time.
    pub(super) fn begin_round(&self, now: Instant) -> Option<Vec<InodeId>> {
        let now = self.time(now);
        let mut table = self.table.lock();
        if table.is_settling {
            return None;
        }
        let mut due = Vec::new();
        table.unsettled.retain(|directory, (first, last)| {
            if *first <= now {
                due.push(*directory);
            }
            *last > now
        });
        table.is_settling = !due.is_empty();
        table.is_settling.then_some(due)
    }

    pub(super) fn end_round(&self, began: Instant) {
        let mut table = self.table.lock();
        (table.horizon, table.is_settling) = (self.time(began), false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::attrs::deleted_file;
    use holdfast_types::{FileName, Timestamp};

    const A: InodeId = InodeId(7);
    const B: InodeId = InodeId(8);
    const LEASED: Usable = Usable::Unswept(Duration::from_secs(4));

    fn places() -> [Place; 3] {
        ["x", "y", "z"]
            .map(|text| Place { parent: InodeId::ROOT, name: FileName::new(text.as_bytes()).expect("a name") })
    }

    fn file(inode: InodeId) -> Attributes {
        Attributes { links: 1, ..deleted_file(inode, Timestamp::default()) }
    }

    #[test]
    fn only_a_name_that_no_local_rename_explains_is_another() {
        let (aliases, [x, y, z]) = (Aliases::default(), places());
        let has_other = |inode, place| aliases.other_source(inode, place, 0).is_some();
        aliases.told(&file(A), &x, LEASED);
        aliases.told(&file(B), &y, LEASED);
        aliases.renamed(&x, &y, true);
        aliases.renamed(&x, &z, false);
        assert!(!has_other(A, &y) && !has_other(B, &z) && !aliases.has(&x));
        assert!(has_other(A, &x) && has_other(B, &y));
        aliases.remove(A);
        assert!(!has_other(A, &x) && !aliases.has(&y));
    }

    #[test]
    fn a_restart_settles_the_names_of_its_directory_that_have_timed_out() {
        let (aliases, [x, y, z]) = (Aliases::default(), places());
        aliases.told(&file(A), &x, Usable::Unswept(Duration::ZERO));
        aliases.told(&file(B), &y, LEASED);
        std::thread::sleep(Duration::from_millis(1));
        aliases.restarts(InodeId::ROOT, 0);
        assert_eq!([A, B].map(|inode| aliases.other_source(inode, &z, 0).is_some()), [false, true]);
        aliases.told(&file(A), &x, Usable::For(Duration::ZERO));
        assert!(aliases.other_source(A, &z, 0).is_some(), "the repeated call has got it");
    }

    #[test]
    fn a_name_without_a_timeout_is_a_source_only_for_its_threads_next_two_lookups() {
        let (aliases, [x, y, z]) = (Aliases::default(), places());
        let is_source = |thread| aliases.other_source(A, &z, thread).is_some();
        aliases.told(&file(A), &x, Usable::Safely);
        aliases.looked_up(A, &x, 1);
        aliases.looked_up(B, &y, 1);
        assert!(is_source(1) && !is_source(2));
        aliases.looked_up(B, &y, 1);
        assert!(!is_source(1));
    }

    #[test]
    fn the_kernel_keeps_a_files_earlier_name() {
        let (aliases, [x, y, _]) = (Aliases::default(), places());
        aliases.told(&file(A), &x, LEASED);
        aliases.told(&file(A), &y, LEASED);
        assert!(aliases.has(&x) && aliases.other_source(A, &y, 0).is_some());
        assert_eq!([aliases.inode_at(&x), aliases.inode_at(&y)], [None, Some(A)]);
    }

    #[test]
    fn a_name_is_settled_once_the_lock_is_passed_after_its_timeout_or_its_expiry() {
        let (aliases, [x, y, z]) = (Aliases::default(), places());
        let is_source = |inode| aliases.other_source(inode, &z, 0).is_some();
        let before = Instant::now();
        aliases.told(&file(A), &x, Usable::For(Duration::ZERO));
        aliases.told(&file(B), &y, Usable::For(Duration::from_secs(60)));
        let later = Instant::now() + Duration::from_secs(1);
        assert_eq!(aliases.begin_round(later), Some(vec![InodeId::ROOT]));
        assert!(is_source(A), "a rename holds the lock");
        aliases.end_round(later);
        aliases.expired(&y, before);
        assert!(!is_source(A) && is_source(B), "the name was sent again during its expiry");
        aliases.expired(&y, later);
        assert!(!is_source(B));
    }
}
