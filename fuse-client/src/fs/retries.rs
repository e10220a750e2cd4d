//! The threads whose system calls the kernel is retrying after `ESTALE`, and the inodes that are pinned for them.
//!
//! Invariant: a pin ends with its [`Lifetime`], so it delays no purge and no open policy for long.

use crate::cache::Cache;
use crate::volume::Volume;
use bytes::Bytes;
use foldhash::{HashMap, HashSet};
use holdfast_client::{Call, ClientError, HandleId, Reply as Answered};
use holdfast_types::InodeId;
use holdfast_wire::namespace::{Attributes, NamespaceError};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// How many sweeps a retry may take, which is 2 s. An estimate that covers a throttled control group.
const RETRY_SWEEPS: u32 = 20;
/// The extra sweeps, a minute, for callers outside the mount's PID namespace. One of them may always be stalled.
const HIDDEN_STALLED_SWEEPS: u32 = 600;
/// The lookups that are pinned after one `ESTALE`: two for each symbolic link of a path, and two for the file.
const PINS_MAX: u32 = 12;
/// The same for all callers outside the mount's PID namespace together, which the mount cannot tell apart.
const HIDDEN_PINS_MAX: u32 = 256;

/// What a call gives if its inode no longer exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum IfGone {
    /// `ENOENT`, as on a local file system.
    NotFound,
    /// `ESTALE`, and the kernel retries.
    Retry,
    /// `ESTALE`, which reaches the program: the call names no path.
    Stale,
}

pub(crate) fn is_gone(error: &ClientError) -> bool {
    matches!(error, ClientError::Stale | ClientError::Namespace(NamespaceError::Stale))
}

/// What keeps an inode usable after another host has removed it.
#[derive(Clone, Debug)]
pub(super) enum Anchor {
    /// A regular file is open.
    Open(HandleId),
    /// The target of a symbolic link is in memory.
    Target(Bytes),
}

/// How long the mount assumes that a thread is still in its system call, whose end the kernel does not report.
///
/// It counts sweeps, so it stands still while the mount is frozen. It also stands still while a request of the thread is
/// stalled, for example by a failover.
struct Lifetime {
    sweeps: u32,
    stalled_sweeps: u32,
}

impl Lifetime {
    fn new(thread: u32) -> Self {
        Self { sweeps: RETRY_SWEEPS, stalled_sweeps: if thread == 0 { HIDDEN_STALLED_SWEEPS } else { u32::MAX } }
    }

    /// Counts a sweep. Returns whether any time is left.
    fn survives_sweep(&mut self, is_stalled: bool) -> bool {
        let left = if is_stalled { &mut self.stalled_sweeps } else { &mut self.sweeps };
        *left = left.saturating_sub(1);
        *left > 0
    }
}

struct Pin {
    thread: u32,
    attributes: Attributes,
    anchor: Anchor,
    lifetime: Lifetime,
}

struct Retry {
    pins_left: u32,
    lifetime: Lifetime,
}

#[derive(Default)]
struct Table {
    retries: HashMap<u32, Retry>,
    pins: Vec<Pin>,
    /// The threads whose call was restarted, because it may be a `rename(2)` (see `races`).
    restarted: HashMap<u32, Lifetime>,
}

impl Table {
    fn is_empty(&self) -> bool {
        self.retries.is_empty() && self.pins.is_empty() && self.restarted.is_empty()
    }

    /// Removes some pins. Returns the handles to release.
    fn unpin(&mut self, is_over: impl FnMut(&mut Pin) -> bool) -> Vec<HandleId> {
        let handle = |pin: Pin| if let Anchor::Open(handle) = pin.anchor { Some(handle) } else { None };
        self.pins.extract_if(.., is_over).filter_map(handle).collect()
    }
}

pub(super) struct Retries {
    volume: Arc<dyn Volume>,
    cache: Arc<Cache>,
    table: Mutex<Table>,
    /// Whether the table has anything. It nearly never has, so lookups and opens skip its lock.
    is_used: AtomicBool,
}

impl Retries {
    pub fn new(volume: &Arc<dyn Volume>, cache: &Arc<Cache>) -> Arc<Self> {
        Arc::new(Self {
            volume: volume.clone(),
            cache: cache.clone(),
            table: Mutex::default(),
            is_used: AtomicBool::new(false),
        })
    }

    /// Whether a retry or a pin waits for [`Self::sweep`].
    pub fn is_used(&self) -> bool {
        self.is_used.load(Ordering::Acquire)
    }

    /// Decides, before a call starts, what it gives if its inode is gone.
    pub fn if_gone(&self, call: &Call, thread: u32) -> IfGone {
        match call {
            Call::Lookup { .. }
            | Call::Create { .. }
            | Call::CreateUnnamed { .. }
            | Call::Unlink { .. }
            | Call::RemoveDirectory { .. }
            | Call::Rename { .. } => IfGone::NotFound,
            // The retry has pinned the file, so it is the directory that is gone.
            Call::Link { .. } if self.is_retrying(thread) => IfGone::NotFound,
            Call::Link { .. }
            | Call::Open { .. }
            | Call::ReadLink { .. }
            | Call::GetAttributes { .. }
            | Call::SetAttributes { .. }
            | Call::GetXattr { .. }
            | Call::ListXattrs { .. }
            | Call::SetXattr { .. }
            | Call::RemoveXattr { .. }
            | Call::SetAcl { .. } => IfGone::Retry,
            _ => IfGone::Stale,
        }
    }

    /// Applies `if_gone` to the result of a call.
    pub fn unless_gone(
        &self,
        if_gone: IfGone,
        thread: u32,
        result: Result<Answered, ClientError>,
    ) -> Result<Answered, ClientError> {
        match (&result, if_gone) {
            (Err(error), IfGone::NotFound) if is_gone(error) => return Err(NamespaceError::NotFound.into()),
            (Err(ClientError::Namespace(NamespaceError::Moved)), _) => self.begin(thread),
            (Err(error), IfGone::Retry) if is_gone(error) => self.begin(thread),
            _ => {}
        }
        result
    }

    /// Records that a thread is about to get `ESTALE`.
    pub fn begin(&self, thread: u32) {
        let pins_left = if thread == 0 { HIDDEN_PINS_MAX } else { PINS_MAX };
        self.add(|table| _ = table.retries.insert(thread, Retry { pins_left, lifetime: Lifetime::new(thread) }));
    }

    /// Adds to the table, and asks for sweeps.
    fn add(&self, add: impl FnOnce(&mut Table)) {
        let mut table = self.table.lock();
        add(&mut table);
        self.is_used.store(true, Ordering::Release);
        drop(table);
        self.cache.gone_stale.notify_one();
    }

    /// Whether a thread's request may belong to a retry, which must not fail in the same way.
    pub fn is_retrying(&self, thread: u32) -> bool {
        self.is_used() && self.table.lock().retries.get(&thread).is_some_and(|retry| retry.pins_left > 0)
    }

    /// Whether the kernel would still repeat a thread's call after `ESTALE`.
    pub fn may_retry(&self, thread: u32) -> bool {
        !self.is_retrying(thread) && !self.is_restarted(thread)
    }

    pub fn pin(&self, thread: u32, attributes: Attributes, anchor: Anchor) {
        self.add(|table| {
            if let Some(retry) = table.retries.get_mut(&thread) {
                *retry = Retry { pins_left: retry.pins_left.saturating_sub(1), lifetime: Lifetime::new(thread) };
            }
            table.pins.push(Pin { thread, attributes, anchor, lifetime: Lifetime::new(thread) });
        });
    }

    /// The attributes and the target of a pinned symbolic link.
    pub fn link(&self, inode: InodeId) -> Option<(Attributes, Bytes)> {
        self.table.lock().pins.iter().find_map(|pin| match &pin.anchor {
            Anchor::Target(target) if pin.attributes.inode == inode => Some((pin.attributes.clone(), target.clone())),
            Anchor::Target(_) | Anchor::Open(_) => None,
        })
    }

    /// Ends the retry of a thread whose call has succeeded, and releases what was pinned for it.
    pub fn end(&self, thread: u32) {
        self.release(self.end_without_release(thread));
    }

    /// Like [`Self::end`], but returns the pinned handles. The caller must [release](Self::release) them.
    pub fn end_without_release(&self, thread: u32) -> Vec<HandleId> {
        if !self.is_used() || thread == 0 {
            return Vec::new();
        }
        let mut table = self.table.lock();
        table.retries.remove(&thread);
        table.unpin(|pin| pin.thread == thread)
    }

    pub fn release(&self, pinned: Vec<HandleId>) {
        for handle in pinned {
            self.volume.release_handle(handle);
        }
    }

    /// Removes the retries and releases the pins that have timed out. The `stalled` threads wait for the cluster.
    pub fn sweep(&self, stalled: &HashSet<u32>) {
        let mut table = self.table.lock();
        table.retries.retain(|thread, retry| retry.lifetime.survives_sweep(stalled.contains(thread)));
        table.restarted.retain(|thread, lifetime| lifetime.survives_sweep(stalled.contains(thread)));
        let pinned = table.unpin(|pin| !pin.lifetime.survives_sweep(stalled.contains(&pin.thread)));
        self.is_used.store(!table.is_empty(), Ordering::Release);
        drop(table);
        self.release(pinned);
    }

    /// Records that a thread's lookup is about to get `ESTALE`.
    pub fn restart(&self, thread: u32) {
        self.add(|table| _ = table.restarted.insert(thread, Lifetime::new(thread)));
    }

    /// Whether a thread may be repeating its rename, which the kernel does only once.
    fn is_restarted(&self, thread: u32) -> bool {
        self.is_used() && self.table.lock().restarted.contains_key(&thread)
    }

    /// Records that a thread's rename has ended.
    pub fn end_restart(&self, thread: u32) {
        if self.is_used() {
            self.table.lock().restarted.remove(&thread);
        }
    }
}
