//! Holds each open of a directory until `flock` on it is safe, as [`holdfast_client::directory_locks`] decides.
//!
//! Invariant: a handle is in the recovery journal before its open is answered. The next worker has the tokens from the
//! client's records, and the stand-ins from their holder.

use super::calls::{Calls, Wait};
use super::common::Common;
use super::remote_renames::RemoteRenames;
use super::retries::is_gone;
use super::view::MountView;
use crate::cache::Cache;
use crate::device::Reply;
use crate::journal::Store;
use crate::pool;
use crate::stand_ins::{Listener, OPEN_FLAG, Order, Setup, StandIns};
use crate::volume::Volume;
use holdfast_client::directory_locks::{self, Action, Actions, Allowed, Event, Open};
use holdfast_client::recovery_journal::{JournalRecords, Key, Kind};
use holdfast_client::{Call, ClientError, Reply as Answered};
use holdfast_types::InodeId;
use holdfast_wire::level::Feature;
use holdfast_wire::lock::{HeldLock, Lock, LockKind};
use holdfast_wire::namespace::NamespaceError;
use parking_lot::{Condvar, Mutex};
use rustix::io::Errno;
use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

/// How long `statfs` waits for idle stand-ins to go. Each takes two messages.
const DROP_WAIT: Duration = Duration::from_millis(200);
const DROP_POLL: Duration = Duration::from_millis(1);
/// How often the opens that wait are checked for a signal.
const SIGNAL_CHECK: Duration = Duration::from_millis(100);
/// The timer's thread ends after this long without work.
const TIMER_IDLE: Duration = Duration::from_secs(1);

/// Answers an open. It is told whether the kernel must not serve the handle from a cached listing.
pub(super) type Admit = Box<dyn FnOnce(Reply, bool) + Send>;

struct WaitingOpen {
    directory: InodeId,
    reply: Reply,
    admit: Admit,
    /// Set once the open has had to wait.
    wait: Option<Wait>,
}

#[derive(Default)]
struct State {
    locks: directory_locks::DirectoryLocks,
    waiting: HashMap<u64, WaitingOpen>,
    /// The orders in flight, each with whether its path is from the cluster.
    orders: HashMap<InodeId, (Order, bool)>,
    /// When the timer's thread wakes next, if it runs.
    timer: Option<Instant>,
}

pub(super) struct DirectoryLocks {
    volume: Arc<dyn Volume>,
    view: Arc<MountView>,
    cache: Arc<Cache>,
    calls: Arc<Calls>,
    remote_renames: Arc<RemoteRenames>,
    stand_ins: OnceLock<Arc<StandIns>>,
    store: OnceLock<Arc<Store>>,
    has_feature: AtomicBool,
    epoch: Instant,
    state: Mutex<State>,
    timer_set: Condvar,
}

fn key(handle: u64) -> Key {
    Key(Key::DIRECTORY_HANDLES.0, Key::DIRECTORY_HANDLES.1, handle)
}

impl DirectoryLocks {
    pub fn new(common: &Common) -> Arc<Self> {
        Arc::new(Self {
            volume: common.volume.clone(),
            view: common.view.clone(),
            cache: common.cache.clone(),
            calls: common.calls.clone(),
            remote_renames: RemoteRenames::new(common),
            stand_ins: OnceLock::new(),
            store: OnceLock::new(),
            has_feature: AtomicBool::new(false),
            epoch: Instant::now(),
            state: Mutex::default(),
            timer_set: Condvar::new(),
        })
    }

    /// Call this once, before serving. Without it, locks stay local.
    pub fn connect(self: &Arc<Self>, setup: Setup) {
        let listener: Weak<Self> = Arc::downgrade(self);
        self.stand_ins.get_or_init(|| StandIns::new(setup, self.view.stand_in_holder(), listener));
    }

    /// Starts recording handles in the recovery journal.
    pub fn remember(&self, store: &Arc<Store>) {
        self.store.get_or_init(|| store.clone());
    }

    /// Restores the previous worker's handles, tokens and stand-ins.
    pub fn take_over(self: &Arc<Self>, memory: &JournalRecords) {
        self.has_feature.store(memory.get(Key::DIRECTORY_LOCKS).is_some(), Ordering::Relaxed);
        let stand_ins = self.stand_ins.get().map(StandIns::take_over).unwrap_or_default();
        let mut directories: BTreeMap<InodeId, Vec<u64>> = stand_ins.keys().map(|inode| (*inode, Vec::new())).collect();
        for (Key(_, _, handle), value) in memory.all_of(Key::DIRECTORY_HANDLES.0, Key::DIRECTORY_HANDLES.1) {
            if let Ok(directory) = value.read() {
                directories.entry(directory).or_default().push(*handle);
            }
        }
        for (Key(_, inode, _), _) in memory.of(Kind::RangeLocks).filter(|(key, _)| key.2 == Lock::TOKEN_OWNER) {
            directories.entry(InodeId(*inode)).or_default();
        }
        self.change(|state, now, actions| {
            for (inode, handles) in directories {
                let held = memory.get(Key(Kind::RangeLocks, inode.0, Lock::TOKEN_OWNER));
                let held: Vec<HeldLock> = held.and_then(|value| value.read().ok()).unwrap_or_default();
                let token = Allowed::by_token(held.first().map(|held| held.kind));
                let stand_in = stand_ins.get(&inode).copied().unwrap_or(Allowed::Exclusive);
                state.locks.restore(now, inode, &handles, token, stand_in);
            }
            state.locks.tick(now, actions);
        });
    }

    // ---- requests ----

    /// Whether this open is for a stand-in.
    pub fn is_own(&self, flags: u32, thread: u32) -> bool {
        flags.cast_signed() & OPEN_FLAG != 0 && self.view.is_stand_in_holder(thread)
    }

    /// Calls `admit` once the program may have the directory open. Its handle is the number of the request.
    pub fn open(self: &Arc<Self>, reply: Reply, directory: InodeId, flags: u32, is_cached: bool, admit: Admit) {
        if self.stand_ins.get().is_none() || self.volume.is_exclusive() || !self.has_feature() {
            return admit(reply, false);
        }
        let is_sole = !self.volume.cache_ttl().is_zero();
        if !is_sole && self.volume.is_over() {
            return reply.error(Errno::IO);
        }
        let handle = reply.unique();
        let is_nonblocking = flags.cast_signed() & libc::O_NONBLOCK != 0;
        let open = Open { handle, thread: reply.pid(), flags, is_nonblocking, is_cached, is_sole };
        self.change(|state, now, actions| {
            state.waiting.insert(handle, WaitingOpen { directory, reply, admit, wait: None });
            state.locks.step(now, directory, Event::Opening(open), actions);
        });
        if let Some(waiting) = self.state.lock().waiting.get_mut(&handle) {
            waiting.wait = Some(self.calls.begin_wait(&waiting.reply));
        }
    }

    /// A new worker learns the feature level only with its first cluster map.
    fn has_feature(&self) -> bool {
        if !self.has_feature.load(Ordering::Relaxed) && self.volume.has_feature(Feature::DirectoryLocks) {
            if let Some(store) = self.store.get() {
                store.put(Key::DIRECTORY_LOCKS, &());
            }
            self.has_feature.store(true, Ordering::Relaxed);
        }
        self.has_feature.load(Ordering::Relaxed)
    }

    pub fn used(self: &Arc<Self>, directory: InodeId, handle: u64) {
        self.step(directory, Event::Used(handle));
    }

    pub fn release(self: &Arc<Self>, directory: InodeId, handle: u64) {
        if let Some(store) = self.store.get() {
            store.remove(key(handle));
        }
        self.step(directory, Event::Closed(handle));
    }

    /// Handles `Notice::TokenWanted`.
    pub fn token_wanted(self: &Arc<Self>, directory: InodeId) {
        self.step(directory, Event::Wanted);
    }

    /// Calls `then` once the stand-ins that no program needs are gone. `umount(8)` calls `statfs` first.
    pub fn after_idle_stand_ins(self: &Arc<Self>, then: impl FnOnce() + Send + 'static) {
        let drop_idle =
            |this: &Arc<Self>| this.change(|state, now, actions| state.locks.drop_idle_stand_ins(now, actions));
        if !drop_idle(self) {
            return then();
        }
        let this = self.clone();
        pool::run(move || {
            let begun = Instant::now();
            while begun.elapsed() < DROP_WAIT && drop_idle(&this) {
                std::thread::sleep(DROP_POLL);
            }
            then();
        });
    }

    // ---- steps ----

    fn now(&self) -> holdfast_types::Instant {
        holdfast_types::Instant::default() + self.epoch.elapsed()
    }

    fn step(self: &Arc<Self>, directory: InodeId, event: Event) {
        self.change(|state, now, actions| state.locks.step(now, directory, event, actions));
    }

    /// Changes the state under its lock, and then carries out the actions.
    fn change<T>(self: &Arc<Self>, change: impl FnOnce(&mut State, holdfast_types::Instant, &mut Actions) -> T) -> T {
        let mut actions = Actions::new();
        let mut state = self.state.lock();
        let result = change(&mut state, self.now(), &mut actions);
        // Under the lock, so that a signal cannot end an open that is admitted.
        let take = |(directory, action)| match action {
            Action::Admit { handle, .. } | Action::Refuse(handle) => (directory, action, state.waiting.remove(&handle)),
            _ => (directory, action, None),
        };
        let actions: Vec<_> = actions.into_iter().map(take).collect();
        self.set_timer(&mut state);
        drop(state);
        for (directory, action, waiting) in actions {
            self.carry_out(directory, action, waiting);
        }
        result
    }

    fn carry_out(self: &Arc<Self>, directory: InodeId, action: Action, waiting: Option<WaitingOpen>) {
        let waiting = || waiting.expect("an open waits for its answer");
        match action {
            Action::Admit { handle, is_observed } => {
                if let Some(store) = self.store.get() {
                    store.put(key(handle), &directory);
                }
                let WaitingOpen { reply, admit, .. } = waiting();
                admit(reply, is_observed);
            }
            Action::Refuse(_) => {
                tracing::warn!(
                    %directory,
                    "an open of a directory fails with ENOLCK: another host may have it locked, and the mount cannot \
                     open it to lock it here. Keep the mount point in place, and let the mount's user read the directory"
                );
                waiting().reply.error(Errno::NOLCK);
            }
            Action::Test { is_demanded } => self.test(directory, is_demanded),
            Action::SetToken { to, is_demanded } => self.set_token(directory, to, is_demanded),
            Action::SetStandIn { to, is_patient } => {
                // A lookup of a name that another host has renamed would detach the mounts below it. Without a path, the
                // holder changes a stand-in that it has, or else has the mount search for the true one.
                let has_path = to < Allowed::Exclusive && self.remote_renames.is_pinned_by_leases(directory);
                let path = has_path.then(|| self.recorded_path(directory)).flatten();
                self.order(Order { directory, path, to, is_patient }, false);
            }
        }
    }

    // ---- tokens. A removed directory has none, and no host can open it by its name ----

    fn test(self: &Arc<Self>, inode: InodeId, is_demanded: bool) {
        let this = self.clone();
        let done = move |result| {
            let left = match result {
                Ok(Answered::Conflict(None)) => Allowed::Exclusive,
                Ok(Answered::Conflict(Some(HeldLock { kind: LockKind::Shared, .. }))) => Allowed::Shared,
                Err(error) if is_removed(&error) => Allowed::Exclusive,
                Ok(_) | Err(_) => Allowed::Nothing,
            };
            this.step(inode, Event::Tested(left));
        };
        let lock = Lock::token(Some(LockKind::Exclusive), is_demanded);
        self.volume.call(Call::TestLock { inode, lock }, Box::new(done));
    }

    fn set_token(self: &Arc<Self>, inode: InodeId, to: Allowed, is_demanded: bool) {
        let this = self.clone();
        let done = move |result| {
            let is_granted = match result {
                Ok(Answered::Locked { granted }) => Some(granted),
                Err(error) if is_removed(&error) => Some(true),
                Ok(_) | Err(_) => None,
            };
            this.step(inode, Event::TokenSet(is_granted));
        };
        let lock = Lock::token(to.token(), is_demanded);
        self.volume.call(Call::SetLock { inode, lock, wait: false }, Box::new(done));
    }

    // ---- stand-ins ----

    /// The path by which the kernel has reached a directory.
    fn recorded_path(&self, mut directory: InodeId) -> Option<Vec<Vec<u8>>> {
        let mut path = Vec::new();
        while directory != self.view.get().root {
            let place = self.cache.places().of(directory).filter(|_| path.len() < libc::PATH_MAX as usize)?;
            path.push(place.name.as_bytes().to_vec());
            directory = place.parent;
        }
        path.reverse();
        Some(path)
    }

    fn order(self: &Arc<Self>, order: Order, is_searched: bool) {
        let directory = order.directory;
        let stand_ins = self.stand_ins.get().expect("a directory is known only once there are stand-ins").clone();
        self.state.lock().orders.insert(directory, (order.clone(), is_searched));
        let this = self.clone();
        let is_running = stand_ins.is_running();
        let send = move || {
            if let Err(error) = stand_ins.send(order) {
                tracing::warn!(%directory, %error, "cannot lock a directory in place of other hosts");
                this.finish_order(directory, Allowed::Exclusive);
            }
        };
        if is_running { send() } else { pool::run(send) }
    }

    fn finish_order(self: &Arc<Self>, directory: InodeId, allowed: Allowed) {
        self.change(|state, now, actions| {
            // The loss of the holder may have ended it.
            if state.orders.remove(&directory).is_some() {
                state.locks.step(now, directory, Event::StandInSet(allowed), actions);
            }
        });
    }

    // ---- the timer ----

    fn due(&self, state: &State) -> Option<Instant> {
        let tick = state.locks.next_tick().map(|at| self.epoch + at.since(holdfast_types::Instant::default()));
        tick.into_iter().chain((!state.waiting.is_empty()).then(|| Instant::now() + SIGNAL_CHECK)).min()
    }

    fn set_timer(self: &Arc<Self>, state: &mut State) {
        let Some(due) = self.due(state) else { return };
        match state.timer {
            Some(wakes) if wakes <= due => {}
            Some(_) => {
                state.timer = Some(due);
                self.timer_set.notify_one();
            }
            None => {
                let this = self.clone();
                let started =
                    std::thread::Builder::new().name("directory-locks".into()).spawn(move || this.run_timer());
                // The next step tries again.
                state.timer = started.ok().map(|_| due);
            }
        }
    }

    fn run_timer(self: &Arc<Self>) {
        loop {
            let mut state = self.state.lock();
            let wakes = self.due(&state).unwrap_or_else(|| Instant::now() + TIMER_IDLE);
            state.timer = Some(wakes);
            while let Some(wakes) = state.timer.filter(|wakes| Instant::now() < *wakes) {
                self.timer_set.wait_until(&mut state, wakes);
            }
            if self.due(&state).is_none() {
                state.timer = None;
                return;
            }
            drop(state);
            for WaitingOpen { reply, .. } in self.change(tick) {
                reply.error(Errno::INTR);
            }
        }
    }
}

/// Returns the opens that a signal has ended.
fn tick(state: &mut State, now: holdfast_types::Instant, actions: &mut Actions) -> Vec<WaitingOpen> {
    let is_over = |_: &u64, waiting: &mut WaitingOpen| waiting.wait.as_ref().is_some_and(Wait::is_over);
    let interrupted: Vec<(u64, WaitingOpen)> = state.waiting.extract_if(is_over).collect();
    let mut later = Actions::new();
    for (handle, waiting) in &interrupted {
        state.locks.step(now, waiting.directory, Event::Closed(*handle), &mut later);
    }
    // The step for one of them may have admitted another.
    let is_ended = |action: &Action| matches!(action, Action::Admit { handle, .. } | Action::Refuse(handle) if !state.waiting.contains_key(handle));
    actions.extend(later.into_iter().filter(|(_, action)| !is_ended(action)));
    state.locks.tick(now, actions);
    interrupted.into_iter().map(|(_, waiting)| waiting).collect()
}

fn is_removed(error: &ClientError) -> bool {
    is_gone(error) || matches!(error, ClientError::Namespace(NamespaceError::NotFound))
}

impl Listener for DirectoryLocks {
    fn on_set(self: Arc<Self>, directory: InodeId, allowed: Option<Allowed>) {
        if let Some(allowed) = allowed {
            return self.finish_order(directory, allowed);
        }
        let Some((order, is_searched)) = self.state.lock().orders.get(&directory).cloned() else { return };
        pool::run(move || {
            // Another host may have moved it, or the kernel has it from the previous worker.
            match (!is_searched).then(|| self.remote_renames.path_of(directory)).flatten() {
                Some(path) => self.order(Order { path: Some(path), ..order }, true),
                None if self.remote_renames.is_removed(directory) => self.finish_order(directory, order.to),
                None => self.finish_order(directory, Allowed::Exclusive),
            }
        });
    }

    fn on_lost(self: Arc<Self>) {
        if self.volume.is_over() {
            return;
        }
        tracing::error!(
            "the process `holdfast stand-ins` of this mount was killed; a program that was waiting for `flock` on a \
             directory may now have that lock together with another host"
        );
        self.change(|state, now, actions| {
            state.orders.clear();
            for directory in state.locks.directories() {
                state.locks.step(now, directory, Event::StandInLost, actions);
            }
        });
    }
}
