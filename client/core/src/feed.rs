//! The mount's two parts in its volume's feed of changes (docs/design/notify.md): it may subscribe, and it reports its
//! own writes and closes while any mount does.
//!
//! Invariants:
//! * A write is reported only after it has returned, and after the asynchronous operations before it are committed.
//! * One report is in flight at a time, so the leader gets them in order.
//! * If writes are dropped, the next report skips a number.

use crate::call::CallId;
use holdfast_types::InodeId;
use holdfast_wire::changes::{CHANGES_MAX, Cursor, ReportedWrite, WriteReport};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The most unreported writes and closes: four for each asynchronous operation that they can wait for.
const QUEUE_MAX: usize = 4 * holdfast_wire::async_ops::ASYNC_OPS_MAX;

/// The shell's wish for the next changes.
#[derive(Default)]
pub(crate) struct Subscription {
    /// The position that the shell has asked for, until it has an answer.
    wanted: Option<Option<Cursor>>,
    /// A request is in flight, or waits to be repeated.
    is_asking: bool,
    has_refused: bool,
}

impl Subscription {
    pub fn want(&mut self, after: Option<Cursor>) {
        self.wanted = Some(after);
    }

    pub fn is_wanted(&self) -> bool {
        self.wanted.is_some()
    }

    /// Returns the position to ask for, if a request is due.
    pub fn begin_request(&mut self) -> Option<Option<Cursor>> {
        self.wanted.filter(|_| !std::mem::replace(&mut self.is_asking, true))
    }

    pub fn on_answered(&mut self) {
        self.wanted = None;
        self.is_asking = false;
    }

    /// The request has failed, or has ended with its session.
    pub fn ask_again(&mut self) {
        self.is_asking = false;
    }

    /// Returns true the first time.
    pub fn refuse(&mut self) -> bool {
        !std::mem::replace(&mut self.has_refused, true)
    }
}

/// The writes and closes that the leader has not heard of. It exists while the volume has a subscriber.
#[derive(Default)]
pub(crate) struct WriteReports {
    /// The calls that write, until they have returned.
    writing: Vec<(CallId, InodeId)>,
    /// The last `close` of each file since its last write. The release after it may be overtaken by the program's next call.
    closes: BTreeMap<InodeId, ReportedWrite>,
    queue: VecDeque<ReportedWrite>,
    /// The files whose last entry in the queue is a write. Further writes merge with it.
    written: BTreeSet<InodeId>,
    /// The number of the next report. The first is empty, and tells the leader that this mount reports.
    number: u64,
    has_dropped: bool,
    /// The queue holds a close, or a write that has waited long enough.
    is_due: bool,
}

impl WriteReports {
    pub fn begin_write(&mut self, id: CallId, inode: InodeId) {
        self.writing.push((id, inode));
        self.closes.remove(&inode);
    }

    /// Notes the place of a `close`, which may be a descriptor's last.
    pub fn on_close(&mut self, close: ReportedWrite) {
        self.closes.insert(close.inode, close);
    }

    pub fn take_close(&mut self, inode: InodeId) -> Option<ReportedWrite> {
        self.closes.remove(&inode)
    }

    /// Takes the files of the writes that have returned.
    pub fn take_returned(&mut self, is_pending: impl Fn(CallId) -> bool) -> Vec<InodeId> {
        self.writing.extract_if(.., |(id, _)| !is_pending(*id)).map(|(_, inode)| inode).collect()
    }

    /// Queues a write or a close. Returns whether the caller must start the timer for [`Self::on_timer`].
    pub fn push(&mut self, write: ReportedWrite) -> bool {
        if self.queue.len() >= QUEUE_MAX {
            self.has_dropped = true;
            return false;
        }
        if write.is_close {
            self.written.remove(&write.inode);
            self.is_due = true;
        } else if !self.written.insert(write.inode) {
            return false;
        }
        self.queue.push_back(write);
        !self.is_due && self.queue.len() == 1
    }

    pub fn on_timer(&mut self) {
        self.is_due = !self.queue.is_empty();
    }

    /// The next report, if one is due. `uncommitted` is the number of the oldest uncommitted asynchronous operation.
    pub fn next_report(&mut self, uncommitted: u64) -> Option<WriteReport> {
        let mut writes = Vec::new();
        if self.number > 0 {
            let ready = self.queue.iter().take(CHANGES_MAX).take_while(|write| write.after_operation < uncommitted);
            let count = ready.count();
            if count == 0 || !self.is_due {
                return None;
            }
            writes.extend(self.queue.drain(..count));
            for write in &writes {
                self.written.remove(&write.inode);
            }
            self.is_due = !self.queue.is_empty();
            self.number += u64::from(std::mem::take(&mut self.has_dropped));
        }
        self.number += 1;
        Some(WriteReport { number: self.number - 1, writes })
    }
}

/// Both parts.
#[derive(Default)]
pub(crate) struct Feed {
    pub subscription: Subscription,
    pub reports: Option<WriteReports>,
    pub is_reporting: bool,
}

impl Feed {
    /// Whether the leader has heard of all writes and closes that it wants.
    pub fn is_reported(&self) -> bool {
        !self.is_reporting && self.reports.as_ref().is_none_or(|reports| reports.queue.is_empty())
    }

    /// What a new session keeps: the shell still waits for its answer.
    pub fn after_session(&mut self) -> Self {
        self.subscription.ask_again();
        Self { subscription: std::mem::take(&mut self.subscription), ..Self::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::Sequence;

    fn write(inode: u64, is_close: bool, after_operation: u64) -> ReportedWrite {
        ReportedWrite { inode: InodeId(inode), is_close, after_operation, before_mutation: Sequence(1) }
    }

    fn greeted() -> WriteReports {
        let mut reports = WriteReports::default();
        assert_eq!(reports.next_report(0), Some(WriteReport { number: 0, writes: Vec::new() }));
        reports
    }

    #[test]
    fn writes_merge_until_a_close_and_wait_for_earlier_operations() {
        let mut reports = greeted();
        assert!(reports.push(write(7, false, 3)) && !reports.push(write(7, false, 3)));
        assert_eq!(reports.next_report(u64::MAX), None, "a write waits for its timer");
        reports.push(write(7, true, 3));
        reports.push(write(7, false, 4));
        assert_eq!(reports.next_report(3), None);
        assert_eq!(reports.next_report(4).unwrap().writes, [write(7, false, 3), write(7, true, 3)]);
        assert_eq!(reports.next_report(5), Some(WriteReport { number: 2, writes: vec![write(7, false, 4)] }));
    }

    #[test]
    fn a_full_queue_skips_a_number() {
        let mut reports = greeted();
        for inode in 0..=QUEUE_MAX as u64 {
            reports.push(write(inode, true, 0));
        }
        assert_eq!(reports.next_report(1).unwrap().number, 2);
    }
}
