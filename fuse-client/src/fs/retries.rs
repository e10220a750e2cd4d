//! The threads whose system calls the kernel is retrying after `ESTALE`, and the inodes that are pinned for them.
//!
//! Invariant: a pin ends within [`RETRY_LASTS`] and one sweep, so it delays no purge and no open policy for long.

use bytes::Bytes;
use holdfast_client::HandleId;
use holdfast_types::InodeId;
use holdfast_wire::namespace::Attributes;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// How long a retry may take from one request to the next. An estimate that covers a throttled control group.
const RETRY_LASTS: Duration = Duration::from_secs(2);
/// The lookups that are pinned after one `ESTALE`: two for each symbolic link of a path, and two for the file.
const PINS_MAX: u32 = 12;
/// The same for all callers outside the mount's PID namespace together, which the mount cannot tell apart.
const HIDDEN_PINS_MAX: u32 = 256;

/// What keeps an inode usable after another host has removed it.
#[derive(Clone, Debug)]
pub(super) enum Hold {
    /// A regular file is open.
    Open(HandleId),
    /// The target of a symbolic link is in memory.
    Target(Bytes),
}

struct Pin {
    thread: u32,
    attributes: Attributes,
    hold: Hold,
    until: Instant,
}

struct Retry {
    pins_left: u32,
    until: Instant,
}

#[derive(Default)]
struct Table {
    retries: HashMap<u32, Retry>,
    pins: Vec<Pin>,
}

impl Table {
    /// Removes some pins. Returns the handles to release.
    fn unpin(&mut self, is_over: impl Fn(&Pin) -> bool) -> Vec<HandleId> {
        let handle = |pin: Pin| if let Hold::Open(handle) = pin.hold { Some(handle) } else { None };
        self.pins.extract_if(.., |pin| is_over(pin)).filter_map(handle).collect()
    }
}

#[derive(Default)]
pub(super) struct Retries {
    table: Mutex<Table>,
    /// Whether the table has anything. It nearly never has, so lookups and opens skip its lock.
    is_used: AtomicBool,
}

impl Retries {
    pub fn is_used(&self) -> bool {
        self.is_used.load(Ordering::Acquire)
    }

    /// Records that a thread is about to get `ESTALE`.
    pub fn begin(&self, thread: u32) {
        let pins_left = if thread == 0 { HIDDEN_PINS_MAX } else { PINS_MAX };
        let mut table = self.table.lock();
        table.retries.insert(thread, Retry { pins_left, until: Instant::now() + RETRY_LASTS });
        self.is_used.store(true, Ordering::Release);
    }

    /// Whether a thread's request may belong to a retry, which must not fail in the same way.
    pub fn is_retrying(&self, thread: u32) -> bool {
        self.is_used() && self.table.lock().retries.get(&thread).is_some_and(|retry| retry.pins_left > 0)
    }

    pub fn pin(&self, thread: u32, attributes: Attributes, hold: Hold) {
        let (mut table, until) = (self.table.lock(), Instant::now() + RETRY_LASTS);
        if let Some(retry) = table.retries.get_mut(&thread) {
            *retry = Retry { pins_left: retry.pins_left.saturating_sub(1), until };
        }
        table.pins.push(Pin { thread, attributes, hold, until });
        self.is_used.store(true, Ordering::Release);
    }

    /// The attributes and the target of a pinned symbolic link.
    pub fn link(&self, inode: InodeId) -> Option<(Attributes, Bytes)> {
        self.table.lock().pins.iter().find_map(|pin| match &pin.hold {
            Hold::Target(target) if pin.attributes.inode == inode => Some((pin.attributes.clone(), target.clone())),
            Hold::Target(_) | Hold::Open(_) => None,
        })
    }

    /// Ends the retry of a thread whose call has succeeded. Returns the handles to release.
    pub fn end(&self, thread: u32) -> Vec<HandleId> {
        if !self.is_used() || thread == 0 {
            return Vec::new();
        }
        let mut table = self.table.lock();
        table.retries.remove(&thread);
        table.unpin(|pin| pin.thread == thread)
    }

    /// Removes what has timed out. Returns the handles to release.
    pub fn sweep(&self, now: Instant) -> Vec<HandleId> {
        let mut table = self.table.lock();
        table.retries.retain(|_, retry| retry.until > now);
        let handles = table.unpin(|pin| pin.until <= now);
        self.is_used.store(!table.retries.is_empty() || !table.pins.is_empty(), Ordering::Release);
        handles
    }
}
