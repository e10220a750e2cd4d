//! What the jobs of one round and their director know of each other.

use crate::AUDITOR;
use std::cell::{Cell, RefCell};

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
    /// The first call that has failed.
    pub(crate) failure: RefCell<Option<String>>,
}

#[derive(Default)]
pub(crate) struct Round {
    pub(crate) stage: Cell<Stage>,
    pub(crate) hosts: [Host; AUDITOR + 1],
    /// The hosts that take part. The first always suffers the outage.
    pub(crate) cast: Vec<usize>,
    /// Only the first host has the volume mounted before the outage.
    pub(crate) starts_alone: bool,
    /// The volume is about to reach its size limit.
    pub(crate) is_limited: bool,
    /// The programs run at full speed. They idle through most of an outage, which keeps a seed cheap.
    pub(crate) is_busy: Cell<bool>,
    /// Several hosts add to one file or directory.
    pub(crate) has_company: Cell<bool>,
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
