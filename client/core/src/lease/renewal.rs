//! Holds a renewal back. It acknowledges the recalls of read leases, so the service must first know of the files that
//! were opened under them.

use crate::sink::{Sink, Timer};
use holdfast_types::InodeId;
use std::collections::BTreeSet;
use std::time::Duration;

/// The interval between polls for recalls of write leases while a renewal is held back.
const POLL_PAUSE: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct NextRenewal {
    /// Open files that must be recorded before it.
    unrecorded: BTreeSet<InodeId>,
    is_held: bool,
    is_polling: bool,
}

impl NextRenewal {
    pub fn await_record(&mut self, inode: InodeId) {
        self.unrecorded.insert(inode);
    }

    pub fn awaits_record(&self, inode: InodeId) -> bool {
        self.unrecorded.contains(&inode)
    }

    pub fn awaits_records(&self) -> bool {
        !self.unrecorded.is_empty()
    }

    /// Returns whether a renewal was held back and may go now.
    pub fn on_recorded(&mut self, inode: InodeId) -> bool {
        self.unrecorded.remove(&inode);
        !self.awaits_records() && std::mem::take(&mut self.is_held)
    }

    /// Returns whether a renewal must wait. The mount then polls for recalls of its write leases: the open that it
    /// waits for may wait for another host, which waits for one of those.
    pub fn hold(&mut self, sink: &mut Sink) -> bool {
        if self.awaits_records() {
            self.is_held = true;
            if !self.is_polling {
                self.schedule_poll(sink);
            }
        }
        self.awaits_records()
    }

    pub fn schedule_poll(&mut self, sink: &mut Sink) {
        self.is_polling = true;
        sink.timer_in(POLL_PAUSE, Timer::PollRecalls);
    }

    /// Returns whether to poll.
    pub fn on_poll_timer(&mut self) -> bool {
        self.is_polling = self.is_held;
        self.is_polling
    }
}
