//! Access times that the service does not have yet. They follow `relatime` in mount(8).
//!
//! Local callers see a new time at once. The mount sends the times later in batches, and before it releases the volume
//! lease or unmounts. An unsent time is lost with the session.
//!
//! The service accepts a time only with the file's current `ctime`, so the mount follows that until it has sent the
//! time. An access time that is set explicitly after the read wins.

use crate::sink::{Sink, Timer};
use holdfast_types::{InodeId, Timestamp};
use holdfast_wire::namespace::{ACCESS_TIMES_MAX, AccessTime, Attributes};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A read updates an access time of this age even if the file is unchanged.
const STALE: Duration = Duration::from_secs(24 * 3600);
/// How long a time waits for its batch. By eye: a scan of many files fills several batches in less.
const DELAY: Duration = Duration::from_secs(5);
/// With this many unconfirmed times, reads set no more. By eye: a few batches.
const PENDING_MAX: usize = 16 * ACCESS_TIMES_MAX;

#[derive(Clone, Copy)]
struct Read {
    atime: Timestamp,
    /// The service's access time before it.
    before: Timestamp,
    /// The service's newest known `ctime`.
    ctime: Timestamp,
}

impl Read {
    /// False if the access time was set to something else since.
    fn applies_to(&self, attributes: &Attributes) -> bool {
        (self.before..=self.atime).contains(&attributes.atime)
    }
}

#[derive(Default)]
pub(crate) struct AccessTimes {
    reads: BTreeMap<InodeId, Read>,
    /// The other reads are in flight.
    unsent: BTreeSet<InodeId>,
    is_timer_set: bool,
}

impl AccessTimes {
    /// Whether a read at `now` updates the access time.
    pub fn is_due(attributes: &Attributes, now: Timestamp) -> bool {
        let Attributes { atime, mtime, ctime, .. } = attributes;
        atime <= mtime || atime <= ctime || now.as_nanos() - atime.as_nanos() >= STALE.as_nanos() as i128
    }

    pub fn is_empty(&self) -> bool {
        self.reads.is_empty()
    }

    pub fn is_full(&self) -> bool {
        self.reads.len() >= PENDING_MAX
    }

    pub fn has_full_batch(&self) -> bool {
        self.unsent.len() >= ACCESS_TIMES_MAX
    }

    /// Adds the local access time to the service's attributes.
    pub fn show(&self, attributes: &mut Attributes) {
        if let Some(read) = self.reads.get(&attributes.inode).filter(|read| read.applies_to(attributes)) {
            attributes.atime = read.atime;
        }
    }

    pub fn follow(&mut self, attributes: &Attributes) {
        if let Some(read) = self.reads.get_mut(&attributes.inode).filter(|read| read.applies_to(attributes)) {
            read.ctime = read.ctime.max(attributes.ctime);
        }
    }

    pub fn forget(&mut self, inode: InodeId) {
        self.reads.remove(&inode);
        self.unsent.remove(&inode);
    }

    pub fn add(&mut self, sink: &mut Sink, base: &Attributes, atime: Timestamp) {
        self.reads.insert(base.inode, Read { atime, before: base.atime, ctime: base.ctime });
        self.enqueue(sink, base.inode);
    }

    fn enqueue(&mut self, sink: &mut Sink, inode: InodeId) {
        self.unsent.insert(inode);
        if !self.has_full_batch() && !std::mem::replace(&mut self.is_timer_set, true) {
            sink.timer_in(DELAY, Timer::AccessTimes);
        }
    }

    pub fn on_timer(&mut self) {
        self.is_timer_set = false;
    }

    pub fn take_unsent(&mut self) -> Vec<AccessTime> {
        let time = |inode| AccessTime { inode, atime: self.reads[&inode].atime, ctime: self.reads[&inode].ctime };
        std::mem::take(&mut self.unsent).into_iter().map(time).collect()
    }

    pub fn on_answer(&mut self, sink: &mut Sink, time: &AccessTime, is_ok: bool) {
        match self.reads.get(&time.inode) {
            // The file was read again, or a change overtook the request and the service ignored the time.
            Some(read) if is_ok && (read.atime, read.ctime) != (time.atime, time.ctime) => {
                self.enqueue(sink, time.inode)
            }
            _ => self.forget(time.inode),
        }
    }
}
