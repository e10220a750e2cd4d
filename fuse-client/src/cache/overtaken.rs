//! Finds the replies with attributes that a local change may overtake.
//!
//! After `mkdir`, `setxattr` and similar calls, the kernel only marks its attributes as invalid
//! (`fuse_invalidate_attr_mask`). A reply from before the change that another thread applies afterwards makes them valid
//! again, with the old values. So such a reply gets no timeout. If it has one already, the mount sends an invalidation,
//! which makes the kernel ignore the replies to all earlier requests (`attr_version`).

use std::time::Instant;

/// The request that a reply answers.
#[derive(Clone, Copy, Debug)]
pub struct Recipient {
    /// The caller, or 0 if it is not visible in our PID namespace.
    pub thread: u32,
    /// When the request arrived. The reply's attributes are no older.
    pub asked: Instant,
}

/// The threads that were sent attributes with a timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SentTo {
    NoThread,
    Thread(u32),
    /// Several threads, or a hidden one.
    AnyThread,
}

/// The last local change of one inode, and the replies since.
#[derive(Clone, Copy, Debug)]
pub(super) struct LastChange {
    at: Option<Instant>,
    sent_to: SentTo,
}

impl LastChange {
    pub const NONE: Self = Self { at: None, sent_to: SentTo::NoThread };

    /// Whether a reply may have a timeout. If so, records it.
    pub fn admit(&mut self, to: Recipient) -> bool {
        if self.at.is_some_and(|changed| to.asked <= changed) {
            return false;
        }
        let is_only = to.thread != 0 && self.has_only_sent_to(to.thread);
        self.sent_to = if is_only { SentTo::Thread(to.thread) } else { SentTo::AnyThread };
        true
    }

    /// Records a change that is about to be answered. Returns whether the caller must invalidate the attributes.
    pub fn record(&mut self, thread: u32, now: Instant) -> bool {
        // The thread that makes the change has applied its own replies.
        let may_overtake = !self.has_only_sent_to(thread);
        *self = Self { at: Some(now), sent_to: SentTo::NoThread };
        may_overtake
    }

    fn has_only_sent_to(&self, thread: u32) -> bool {
        self.sent_to == SentTo::NoThread || self.sent_to == SentTo::Thread(thread)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn only_a_reply_to_another_thread_costs_an_invalidation() {
        let cases: [(&[u32], u32, bool); 6] = [
            (&[], 0, false),
            (&[7, 7], 7, false),
            (&[8], 7, true),
            (&[8, 7], 7, true),
            (&[0], 0, true),
            (&[7], 0, true),
        ];
        for (readers, changer, expected) in cases {
            let (mut last, asked) = (LastChange::NONE, Instant::now());
            assert!(readers.iter().all(|thread| last.admit(Recipient { thread: *thread, asked })));
            assert_eq!(last.record(changer, asked), expected, "{readers:?} and then {changer}");
            assert!(!last.record(changer, asked), "once is enough");
        }
    }

    #[test]
    fn a_request_from_before_the_change_gets_no_timeout() {
        let (mut last, now) = (LastChange::NONE, Instant::now());
        last.record(7, now);
        assert!(!last.admit(Recipient { thread: 8, asked: now }));
        assert!(last.admit(Recipient { thread: 8, asked: now + Duration::from_nanos(1) }));
    }
}
