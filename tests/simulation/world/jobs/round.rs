//! What the jobs of one round and their director know of each other.

use crate::AUDITOR;
use holdfast_types::InodeId;
use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::time::Duration;

/// The stages of a round, in order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    /// The jobs make their files.
    #[default]
    Preparing,
    /// The first programs run.
    Working,
    /// The outage has begun, and the late programs run too.
    Disturbed,
    /// The outage is over, and the programs exit.
    Stopping,
    /// Each host has synced, and the jobs check their files.
    Auditing,
}

/// What has happened to a host in this round.
#[derive(Default)]
pub(crate) struct Host {
    /// Its programs that are between two steps.
    pub(crate) resting: Cell<usize>,
    /// It has come back from the outage.
    pub(crate) has_returned: Cell<bool>,
    /// A session of its mount has been ended.
    pub(crate) was_fenced: Cell<bool>,
    /// The latest session that its mount knows of has been ended.
    pub(crate) is_fenced: Cell<bool>,
    /// The first call that has failed.
    pub(crate) failure: RefCell<Option<String>>,
    /// Another host may have appended to their log while this one had it closed, so that it no longer shares the log.
    pub(crate) has_left_log: Cell<bool>,
    /// The times in which the leader could not hear it. The present one has no end yet.
    silences: RefCell<Vec<Range<Duration>>>,
}

impl Host {
    pub(crate) fn fall_silent(&self, now: Duration) {
        self.silences.borrow_mut().push(now..Duration::MAX);
    }

    pub(crate) fn come_back(&self, now: Duration) {
        self.has_returned.set(true);
        if let Some(silence) = self.silences.borrow_mut().last_mut() {
            silence.end = silence.end.min(now);
        }
    }

    pub(crate) fn silence_at(&self, time: Duration) -> Option<Range<Duration>> {
        self.silences.borrow().iter().find(|silence| silence.contains(&time)).cloned()
    }
}

/// A call that changes a file of a host which was silent when the call began.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Taking {
    pub(crate) inode: InodeId,
    pub(crate) holder: usize,
    pub(crate) taker: usize,
    pub(crate) began: Duration,
}

#[derive(Default)]
pub(crate) struct Round {
    pub(crate) stage: Cell<Stage>,
    /// The simulated time.
    pub(crate) now: Cell<Duration>,
    pub(crate) hosts: [Host; AUDITOR + 1],
    /// The nanoseconds by which new leaders have set the clock for file times back. The servers' clocks differ by much.
    pub(crate) clock_set_back: Cell<i128>,
    /// The hosts that take part. The first always suffers the outage.
    pub(crate) cast: Vec<usize>,
    /// Only the first host has the volume mounted when its programs start.
    pub(crate) starts_alone: bool,
    /// The first host mounts with `strict_fence`.
    pub(crate) is_strict: bool,
    /// A successor has begun a call that may keep the first host out.
    pub(crate) is_contested: Cell<bool>,
    /// The successor's call in flight.
    pub(crate) taking: Cell<Option<Taking>>,
    /// The successors that have replaced a silent host.
    pub(crate) successions: Cell<u64>,
    /// The outage lasts until another host has checked what the first one has left.
    pub(crate) awaits_inspection: Cell<bool>,
    /// The first host may have failed again before it had recovered from a fence or the loss of its worker.
    pub(crate) is_struck_twice: Cell<bool>,
    /// The checked trees that lacked some of the first host's calls.
    pub(crate) trees_behind: Cell<u64>,
    /// The volume is about to reach its size limit.
    pub(crate) is_limited: bool,
    /// The programs run at full speed. They idle through most of an outage, which keeps a seed cheap.
    pub(crate) is_busy: Cell<bool>,
    /// The jobs that have made their files.
    pub(crate) prepared: Cell<usize>,
    /// The early programs that have not yet made their first steps.
    pub(crate) starting: Cell<usize>,
    /// The critical sections whose reads were checked.
    pub(crate) sections: Cell<u64>,
    /// The last number that was given out.
    pub(crate) number: Cell<u64>,
}

impl Round {
    /// A number above all earlier ones, for names, records and the order of events.
    pub(crate) fn next_number(&self) -> u64 {
        self.number.set(self.number.get() + 1);
        self.number.get()
    }

    /// Whether all that a host's calls have acknowledged must be there. Only a fence may drop changes, and a call must
    /// then report it, at the latest the round's final sync.
    pub(crate) fn keeps_changes(&self, host: usize) -> bool {
        !self.hosts[host].was_fenced.get() || self.hosts[host].failure.borrow().is_none()
    }

    pub(crate) fn has_fence(&self) -> bool {
        self.hosts.iter().any(|host| host.was_fenced.get())
    }

    pub(crate) fn has_failure(&self) -> bool {
        self.hosts.iter().any(|host| host.failure.borrow().is_some())
    }
}
