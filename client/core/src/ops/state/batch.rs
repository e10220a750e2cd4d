//! When the mount sends a batch of asynchronous directory operations, or of size commits.
//!
//! One batch of each kind is in flight at a time. A batch that is not full lingers while nothing waits for it, because
//! a commit costs the servers far more than one more change in it.

use crate::sink::{Sink, Timer};
use holdfast_types::{InodeId, Instant};
use holdfast_wire::namespace::SIZE_COMMITS_MAX;
use std::collections::BTreeSet;
use std::time::Duration;

/// By eye: a few commits long, and short beside the write-back delay.
const LINGER: Duration = Duration::from_millis(10);

/// The time until which the next batch collects changes.
#[derive(Default)]
pub(crate) struct Linger(Option<Instant>);

impl Linger {
    /// Returns whether a batch that could leave now does so. If not, a timer causes another look.
    pub fn ends(&mut self, sink: &mut Sink, is_urgent: bool) -> bool {
        if is_urgent || self.0.is_some_and(|until| until <= sink.now()) {
            self.0 = None;
            return true;
        }
        if self.0.is_none() {
            self.0 = Some(sink.now() + LINGER);
            sink.timer_in(LINGER, Timer::Batch);
        }
        false
    }
}

/// The files whose size commits are due. A commit begins only when its batch leaves, so until then a file may be
/// changed or removed as if none were due.
#[derive(Default)]
pub(crate) struct SizeBatch {
    due: BTreeSet<InodeId>,
    linger: Linger,
    is_in_flight: bool,
}

impl SizeBatch {
    pub fn add(&mut self, inode: InodeId) {
        self.due.insert(inode);
    }

    /// The files of the next batch, if it may leave now.
    pub fn take(&mut self, sink: &mut Sink, is_urgent: bool) -> Vec<InodeId> {
        let is_urgent = is_urgent || self.due.len() >= SIZE_COMMITS_MAX;
        if self.is_in_flight || self.due.is_empty() || !self.linger.ends(sink, is_urgent) {
            return Vec::new();
        }
        std::iter::from_fn(|| self.due.pop_first()).take(SIZE_COMMITS_MAX).collect()
    }

    pub fn set_in_flight(&mut self, is_in_flight: bool) {
        self.is_in_flight = is_in_flight;
    }
}
