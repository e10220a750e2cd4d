//! The queue of a disk's writer thread. A sender can queue several jobs before it wakes the thread.
//!
//! A thread that woke for the first change of a message would often sync it alone, and the others would wait for a
//! second sync. Waking it also takes time, in which a primary's members could already have the change.
//!
//! Invariant: a job is in the queue at once, in order. Only the wake-up waits, until the sender's [`Cork`] is flushed.

use holdfast_rpc::{Cork, Flush};
use parking_lot::{Condvar, Mutex};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

/// Jobs for one thread. The cores bound their number.
pub(super) struct Mailbox<Job> {
    jobs: Mutex<VecDeque<Job>>,
    arrived: Condvar,
}

impl<Job: Send + 'static> Mailbox<Job> {
    pub fn new() -> Arc<Self> {
        Arc::new(Self { jobs: Mutex::default(), arrived: Condvar::new() })
    }

    /// Queues a job, and wakes the thread once the frames that the caller has delayed are written.
    pub fn send(self: &Arc<Self>, job: Job) {
        self.jobs.lock().push_back(job);
        Cork::after_frames(Arc::<Self>::downgrade(self));
    }

    /// Takes the next job, if there is one.
    pub fn take(&self) -> Option<Job> {
        self.jobs.lock().pop_front()
    }

    /// Takes the next job, if it passes a test.
    pub fn take_if(&self, is_wanted: impl FnOnce(&Job) -> bool) -> Option<Job> {
        let mut jobs = self.jobs.lock();
        if jobs.front().is_some_and(is_wanted) { jobs.pop_front() } else { None }
    }

    /// Takes the next job, and waits up to `patience` for one.
    pub fn wait(&self, patience: Duration) -> Option<Job> {
        let mut jobs = self.jobs.lock();
        self.arrived.wait_while_for(&mut jobs, |jobs| jobs.is_empty(), patience);
        jobs.pop_front()
    }
}

impl<Job> Flush for Mailbox<Job> {
    fn flush(&self) {
        self.arrived.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_that_are_sent_under_a_cork_wake_the_thread_and_keep_their_order() {
        let mailbox = Mailbox::new();
        let (taken, results) = std::sync::mpsc::channel();
        let theirs = Arc::clone(&mailbox);
        std::thread::spawn(move || while taken.send(theirs.wait(Duration::from_secs(3600))).is_ok() {});
        for round in 0..100 {
            let cork = Cork::insert();
            mailbox.send(2 * round);
            mailbox.send(2 * round + 1);
            drop(cork);
            for expected in [2 * round, 2 * round + 1] {
                assert_eq!(results.recv_timeout(Duration::from_secs(60)), Ok(Some(expected)));
            }
        }
    }
}
