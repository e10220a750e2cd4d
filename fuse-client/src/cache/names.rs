//! The names, present and absent, that the kernel caches, and the barrier that hides the stale ones.
//!
//! Expiring a name takes its directory's lock, which a local call may hold while it waits for another host. A recall
//! therefore cannot wait for the expiry. It need not: before the kernel uses a name, it checks the permissions of the
//! directory, and those can be invalidated without a lock. The mount holds that request until the stale names are gone.
//!
//! ```text
//! cached ──recalled──▶ stale: requests for the directory's attributes wait ──expired, or timed out──▶ gone
//! ```
//! Invariants:
//! * A name is recorded before it is sent. A name under a directory's lease is also in the recovery journal.
//! * While a directory has stale names, its attributes get timeout 0. A name that a local call is changing counts as stale
//!   until the reply, which updates it.
//! * A held request waits for nothing but this host's kernel, and at most until the names time out. It waits that long
//!   only if its caller holds the directory's lock and the mount cannot see that (`callers`). [`EXPIRY_WAIT`] and
//!   [`CONTENDED`] make that rare.
//! * The table is bounded. When it is full, names get timeout 0 and need no record.

use super::delivery::Delivery;
use super::invalidate::{Name, TIMEOUT_MARGIN};
use super::name_log::{NameLog, Recorded};
use super::places::Place;
use crate::callers::Callers;
use crate::device::KernelCache;
use crate::journal::Store;
use holdfast_types::InodeId;
use holdfast_types::limits::LEASE_TTL;
use parking_lot::{Condvar, Mutex};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Limit on recorded names, at about 150 bytes each. Names expire after 10 s, so reaching it takes 100,000 new names a
/// second.
const NAMES_MAX: usize = 1 << 20;
/// Expired names are swept out when the table has doubled, but not below this size.
const NAMES_SWEPT_MIN: usize = 4096;
/// How long a recall waits for the expiry before it relies on the barrier. Calls that hold the directory's lock get
/// past their permission checks meanwhile. A few times the 4 ms after which the kernel hands a lock to a waiter.
pub const EXPIRY_WAIT: Duration = Duration::from_millis(20);
/// The timeout of names if the mount cannot inspect its callers. It bounds the stall of one that holds the lock.
pub const BLIND_TIMEOUT: Duration = Duration::from_millis(250);
/// For this long after another host changed one of its cached names, the kernel caches no names of a directory. By eye.
const CONTENDED: Duration = Duration::from_secs(5);

/// Continues a held request.
pub type HeldRequest = Box<dyn FnOnce() + Send>;

/// Why the kernel may cache a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Under {
    /// The volume lease.
    Volume,
    /// A lease on its directory.
    Directory,
}

#[derive(Clone, Copy, Debug)]
struct Cached {
    /// The kernel has dropped it by then.
    until: Instant,
    under: Under,
    /// The kernel revalidates a name without the directory's lock, so such a reply could undo an expiry.
    revalidated: Option<Delivery>,
    /// Its latest record in the recovery journal, if this worker has written one.
    recorded: Option<Recorded>,
}

impl Cached {
    fn new(until: Instant, under: Under) -> Self {
        Self { until, under, revalidated: None, recorded: None }
    }
}

struct Barrier {
    /// Stale names that no thread has taken yet.
    stale: Vec<(Box<[u8]>, Cached)>,
    /// A thread is expiring names.
    expiring: bool,
    /// Local calls that are changing a cached name.
    changes: u32,
    /// Requests are held from then on.
    from: Instant,
    /// The last stale name times out then.
    until: Instant,
    /// The held requests, each with its caller.
    held: Vec<(u32, HeldRequest)>,
}

#[derive(Default)]
struct Table {
    cached: HashMap<InodeId, HashMap<Box<[u8]>, Cached>>,
    /// At least the number of names in `cached`.
    count: usize,
    sweep_at: usize,
    barriers: HashMap<InodeId, Barrier>,
    /// Directories whose names are not cached, and until when.
    contended: HashMap<InodeId, Instant>,
    log: NameLog,
}

impl Table {
    fn has_room(&mut self, now: Instant) -> bool {
        if self.count >= self.sweep_at {
            self.cached.retain(|_, names| {
                names.retain(|_, name| name.until > now);
                !names.is_empty()
            });
            self.count = self.cached.values().map(HashMap::len).sum();
            self.sweep_at = (self.count * 2).clamp(NAMES_SWEPT_MIN, NAMES_MAX + NAMES_SWEPT_MIN);
        }
        self.count += 1;
        self.count <= NAMES_MAX
    }

    fn barrier(&mut self, directory: InodeId, from: Instant, until: Instant) -> &mut Barrier {
        let new = Barrier { stale: Vec::new(), expiring: false, changes: 0, from, until, held: Vec::new() };
        let barrier = self.barriers.entry(directory).or_insert(new);
        barrier.from = barrier.from.min(from);
        barrier.until = barrier.until.max(until);
        barrier
    }

    /// Removes a barrier that hides nothing. Returns its requests.
    fn lift(&mut self, directory: InodeId) -> Vec<HeldRequest> {
        let is_idle = |barrier: &Barrier| barrier.stale.is_empty() && !barrier.expiring && barrier.changes == 0;
        let lifted = self.barriers.get(&directory).is_some_and(is_idle).then(|| self.barriers.remove(&directory));
        lifted.flatten().into_iter().flat_map(|barrier| barrier.held).map(|(_, request)| request).collect()
    }

    fn get(&self, parent: InodeId, name: &[u8]) -> Option<Cached> {
        self.cached.get(&parent)?.get(name).copied()
    }

    fn insert(&mut self, parent: InodeId, name: &[u8], cached: Cached) {
        let entry = self.cached.entry(parent).or_default().entry(name.into()).or_insert(cached);
        *entry = Cached {
            until: entry.until.max(cached.until),
            revalidated: cached.revalidated.or(entry.revalidated),
            ..cached
        };
    }

    /// Moves one or all cached names of a directory behind its barrier. Returns whether there were any.
    fn make_stale(&mut self, directory: InodeId, name: Option<&[u8]>, from: Instant) -> bool {
        let mut stale: Vec<_> = match name {
            Some(name) => {
                self.cached.get_mut(&directory).and_then(|names| names.remove_entry(name)).into_iter().collect()
            }
            None => self.cached.remove(&directory).into_iter().flatten().collect(),
        };
        let now = Instant::now();
        stale.retain(|(_, name)| name.until > now);
        let Some(until) = stale.iter().map(|(_, name)| name.until).max() else { return false };
        self.barrier(directory, from, until).stale.append(&mut stale);
        true
    }
}

/// The names that the kernel may cache.
#[derive(Default)]
pub struct Names {
    table: Mutex<Table>,
    /// An expiry has ended.
    expired: Condvar,
}

impl Names {
    /// Records names in the recovery journal from now on. Returns the directories in which the previous worker left
    /// cached names. Those names are stale.
    pub fn remember(&self, store: Arc<Store>) -> Vec<InodeId> {
        let mut table = self.table.lock();
        let now = Instant::now();
        let cached = Cached::new(now + LEASE_TTL + TIMEOUT_MARGIN, Under::Directory);
        for (parent, name) in table.log.open(store, now) {
            table.insert(parent, &name, cached);
        }
        drop(table);
        self.recall_all()
    }

    /// Records a name that is about to be sent with the timeout `valid`. Returns false if the reply must use timeout 0.
    pub fn told(&self, parent: InodeId, name: &[u8], valid: Duration, under: Under, to: Option<Delivery>) -> bool {
        let mut table = self.table.lock();
        let now = Instant::now();
        if !table.has_room(now) {
            return false;
        }
        let mut cached = Cached { revalidated: to, ..Cached::new(now + valid + TIMEOUT_MARGIN, under) };
        if under == Under::Directory {
            if table.contended.contains_key(&parent) {
                return false;
            }
            // A create follows the lookup that has found its name absent.
            let earlier = table.get(parent, name).and_then(|earlier| earlier.recorded);
            cached.recorded = table.log.add(parent, name, earlier, now);
            if cached.recorded.is_none() {
                return false;
            }
        }
        table.insert(parent, name, cached);
        true
    }

    /// Records that a rename is about to move a cached name, with its timeout, to a name that has a lease or not.
    /// Returns whether the new name is stale. The caller then invalidates the attributes of its directory.
    pub fn moved(&self, from: &Place, to: &Place, leased: bool) -> bool {
        let mut table = self.table.lock();
        let now = Instant::now();
        let source = table.get(from.parent, from.name.as_bytes());
        let stale = table.barriers.get(&from.parent).filter(|barrier| barrier.expiring || !barrier.stale.is_empty());
        let stale = stale.map(|barrier| Cached::new(barrier.until, Under::Directory));
        let source = source.into_iter().chain(stale).filter(|source| source.until > now);
        let Some(source) = source.max_by_key(|source| source.until) else { return false };
        table.count += 1;
        let name = to.name.as_bytes();
        let recorded = table.log.add(to.parent, name, None, now);
        table.insert(to.parent, name, Cached { recorded, ..source });
        if recorded.is_some() && leased {
            return false;
        }
        // Each further rename between the two would raise a barrier while the next one waits for the lock.
        table.contended.insert(from.parent, now + CONTENDED);
        table.make_stale(to.parent, Some(name), now)
    }

    /// Records a name that the kernel may cache under the volume lease, whether or not the table is full.
    pub fn moved_under_volume_lease(&self, parent: InodeId, name: &[u8], valid: Duration) {
        let mut table = self.table.lock();
        let now = Instant::now();
        table.has_room(now);
        table.insert(parent, name, Cached::new(now + valid + TIMEOUT_MARGIN, Under::Volume));
    }

    /// Makes one or all names of a directory stale, and holds requests from `from` on. Returns whether the kernel may
    /// have cached any. The caller then invalidates the directory's attributes.
    pub fn recall(&self, directory: InodeId, name: Option<&[u8]>, from: Instant) -> bool {
        let mut table = self.table.lock();
        let any = table.make_stale(directory, name, from);
        if any && name.is_some() {
            table.contended.insert(directory, from + CONTENDED);
        }
        any
    }

    /// Ends the grace of a directory's barrier.
    pub fn hold_from_now(&self, directory: InodeId) {
        self.table.lock().barriers.entry(directory).and_modify(|barrier| barrier.from = Instant::now());
    }

    /// Raises the barrier if a local call is about to change a name that is cached under a directory's lease. If it
    /// returns true, the caller must [`Self::end_change`] after the reply.
    pub fn begin_change(&self, directory: InodeId, name: &[u8]) -> bool {
        let mut table = self.table.lock();
        let now = Instant::now();
        let cached = table.get(directory, name);
        let Some(cached) = cached.filter(|cached| cached.under == Under::Directory && cached.until > now) else {
            return false;
        };
        table.barrier(directory, now, cached.until).changes += 1;
        true
    }

    /// Returns the requests that waited only for that change.
    pub fn end_change(&self, directory: InodeId) -> Vec<HeldRequest> {
        let mut table = self.table.lock();
        table.barriers.entry(directory).and_modify(|barrier| barrier.changes -= 1);
        table.lift(directory)
    }

    /// Makes all names stale. Returns their directories.
    pub fn recall_all(&self) -> Vec<InodeId> {
        let mut table = self.table.lock();
        let now = Instant::now();
        let mut directories: Vec<InodeId> = table.cached.keys().copied().collect();
        directories.retain(|directory| table.make_stale(*directory, None, now));
        directories
    }

    /// Whether a directory has stale names.
    pub fn has_stale(&self, directory: InodeId) -> bool {
        self.table.lock().barriers.contains_key(&directory)
    }

    /// Holds a request for a directory's attributes until its stale names are gone, or else returns it. After holding
    /// one, the caller must [`Self::begin_expiry`].
    pub fn hold<F: FnOnce() + Send + 'static>(&self, directory: InodeId, thread: u32, request: F) -> Option<F> {
        let mut table = self.table.lock();
        // A caller that is past its path walk began before the barrier, and may hold the lock that the expiry needs.
        let holds = |barrier: &&mut Barrier| {
            Instant::now() >= barrier.from && Callers::host().is_past_path_walk(thread) != Ok(true)
        };
        let Some(barrier) = table.barriers.get_mut(&directory).filter(holds) else {
            return Some(request);
        };
        barrier.held.push((thread, Box::new(request)));
        None
    }

    /// Whether the caller must start a thread for [`Self::expire`].
    pub fn begin_expiry(&self, directory: InodeId) -> bool {
        let mut table = self.table.lock();
        let barrier = table.barriers.get_mut(&directory).filter(|barrier| !barrier.stale.is_empty());
        barrier.is_some_and(|barrier| !std::mem::replace(&mut barrier.expiring, true))
    }

    /// Records that no thread could be started.
    pub fn abandon_expiry(&self, directory: InodeId) {
        self.table.lock().barriers.entry(directory).and_modify(|barrier| barrier.expiring = false);
    }

    /// Expires a directory's stale names, then continues the held requests. Blocks on the directory's lock.
    /// `expired` gets each name afterwards, with the time at which its expiry began.
    pub fn expire(&self, directory: InodeId, kernel: &dyn KernelCache, expired: impl Fn(&[u8], Instant)) {
        let held = loop {
            let mut table = self.table.lock();
            let Some(barrier) = table.barriers.get_mut(&directory) else { return };
            let stale = std::mem::take(&mut barrier.stale);
            if stale.is_empty() {
                barrier.expiring = false;
                break table.lift(directory);
            }
            drop(table);
            for (name, cached) in stale.into_iter().filter(|(_, cached)| cached.until > Instant::now()) {
                if let Some(reply) = cached.revalidated {
                    reply.wait();
                }
                let began = Instant::now();
                kernel.forget_name(directory, &name);
                expired(&name, began);
            }
        };
        self.expired.notify_all();
        for request in held {
            request();
        }
    }

    /// Blocks until no thread is expiring names of these directories, or until the deadline.
    pub fn wait(&self, directories: &[InodeId], deadline: Instant) {
        let stale = |table: &mut Table| {
            directories.iter().filter_map(|directory| table.barriers.get(directory)).any(|barrier| barrier.expiring)
        };
        self.expired.wait_while_until(&mut self.table.lock(), stale, deadline);
    }

    /// Removes what has timed out. Returns the requests that no longer need to wait.
    pub fn sweep(&self, now: Instant) -> Vec<HeldRequest> {
        let mut table = self.table.lock();
        let mut held = Vec::new();
        table.contended.retain(|_, until| *until > now);
        table.log.sweep(now);
        table.barriers.retain(|_, barrier| {
            // A caller's stack shows only once it sleeps, which may be after its request was held.
            let is_over = barrier.until <= now;
            let free = barrier
                .held
                .extract_if(.., |(thread, _)| is_over || Callers::host().is_past_path_walk(*thread) == Ok(true));
            held.extend(free.map(|(_, request)| request));
            !is_over || barrier.expiring || barrier.changes > 0
        });
        held
    }

    /// Whether a barrier or a contended directory waits for [`Self::sweep`] to end it.
    pub fn needs_sweep(&self) -> bool {
        let table = self.table.lock();
        !table.barriers.is_empty() || !table.contended.is_empty()
    }

    /// Takes the names that the kernel may have cached. The caller must expire them.
    pub fn take_cached(&self) -> Vec<Name> {
        let cached = std::mem::take(&mut self.table.lock().cached);
        let now = Instant::now();
        let all = cached.into_iter().flat_map(|(parent, names)| names.into_iter().map(move |name| (parent, name)));
        all.filter(|(_, (_, cached))| cached.until > now).map(|(parent, (name, _))| (parent, name)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    const TTL: Duration = Duration::from_secs(1000);
    const A: InodeId = InodeId(7);
    const B: InodeId = InodeId(8);

    struct Kernel(mpsc::Sender<String>);

    impl KernelCache for Kernel {
        fn forget_inode(&self, _: InodeId) {}
        fn forget_attributes(&self, _: InodeId) -> bool {
            true
        }
        fn forget_name(&self, parent: InodeId, name: &[u8]) {
            self.0.send(format!("{parent}/{}", name.escape_ascii())).expect("the test listens");
        }
    }

    fn place(parent: InodeId, name: &[u8]) -> Place {
        Place { parent, name: holdfast_types::FileName::new(name).expect("a name") }
    }

    fn tell(names: &Names, parent: InodeId, name: &[u8]) -> bool {
        names.told(parent, name, TTL, Under::Directory, None)
    }

    #[test]
    fn a_request_waits_until_the_recalled_name_is_expired() {
        let (names, (events, seen)) = (Names::default(), mpsc::channel());
        assert!(tell(&names, A, b"x") && tell(&names, A, b"y"));
        assert!(!names.recall(A, Some(b"other"), Instant::now()) && tell(&names, A, b"z"), "it was not cached");
        assert!(names.recall(A, Some(b"x"), Instant::now()));
        let kernel = Kernel(events.clone());
        assert!(names.hold(A, 0, move || events.send("request".into()).expect("the test listens")).is_none());
        assert!(names.hold(B, 0, || ()).is_some());
        assert!(names.begin_expiry(A) && !names.begin_expiry(A));
        names.expire(A, &kernel, |_, _| {});
        assert_eq!(seen.try_iter().collect::<Vec<_>>(), ["ino7/x", "request"]);
        assert!(!names.has_stale(A) && !tell(&names, A, b"x"), "the directory is contended");
    }

    #[test]
    fn a_request_that_blocks_the_expiry_continues_when_the_name_times_out() {
        let (names, now) = (Names::default(), Instant::now());
        assert!(tell(&names, A, b"x") && names.recall(A, None, now) && names.hold(A, 0, || ()).is_none());
        assert!(names.begin_expiry(A) && names.sweep(now + TTL).is_empty(), "the kernel starts the timeout late");
        assert_eq!(names.sweep(now + TTL * 2).len(), 1);
    }

    #[test]
    fn a_local_change_of_a_cached_name_holds_requests_until_its_reply() {
        let names = Names::default();
        assert!(tell(&names, A, b"x") && !names.begin_change(A, b"y") && names.begin_change(A, b"x"));
        assert!(names.hold(A, 0, || ()).is_none() && !names.begin_expiry(A));
        assert!(names.end_change(A).len() == 1 && !names.has_stale(A));
    }

    #[test]
    fn a_rename_carries_a_cached_name_into_another_directory() {
        let names = Names::default();
        assert!(!names.moved(&place(A, b"x"), &place(B, b"x"), false), "it was not cached");
        assert!(tell(&names, A, b"x") && !names.moved(&place(A, b"x"), &place(B, b"y"), true));
        assert!(names.moved(&place(B, b"y"), &place(A, b"z"), false) && names.has_stale(A));
    }

    #[test]
    fn a_name_gets_one_record_in_each_group() {
        let (store, mut log, now) = (Store::new(1 << 20).expect("memory"), NameLog::default(), Instant::now());
        log.open(store.clone(), now);
        let first = log.add(A, b"x", None, now);
        assert_eq!(log.add(A, b"x", first, now), first);
        assert_eq!(store.memory().iter().count(), 1);
        assert_ne!(log.add(A, b"x", first, now + Duration::from_secs(1)), first);
        assert_eq!(store.memory().iter().count(), 2);
        log.sweep(now + TTL);
        log.add(A, b"x", first, now + TTL);
        assert_eq!(store.memory().iter().count(), 1, "its first record is gone");
    }

    #[test]
    fn the_next_worker_finds_the_names_until_they_have_timed_out() {
        let (store, names) = (Store::new(1 << 20).expect("memory"), Names::default());
        assert!(names.remember(store.clone()).is_empty());
        assert!(tell(&names, A, b"x") && names.told(B, b"x", TTL, Under::Volume, None));
        let next = Names::default();
        assert_eq!(next.remember(store.clone()), [A]);
        next.sweep(Instant::now() + TTL);
        assert!(store.memory().is_empty());
    }
}
