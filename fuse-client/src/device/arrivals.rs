//! Passes appends to the file system in the kernel's order.
//!
//! The kernel sends the pieces of a large asynchronous append at once, and two serving threads may each read one. An
//! append goes to the end of the file whatever its offset, so the second piece must not overtake the first. The kernel
//! numbers requests in the order in which the threads read them (`fuse_get_unique`), so a thread can tell that another
//! has read a request that it has not dispatched yet.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The kernel's request ids rise by this. An odd id is an interrupt.
const STEP: u64 = 2;
/// How many earlier requests an append checks. Several times the limit of background requests.
const WINDOW: u64 = 1024;
/// How long an append waits for an earlier request. One whose caller was killed in the kernel's queue never arrives. An
/// estimate that covers two periods of a throttled control group.
const PATIENCE: Duration = Duration::from_millis(250);
/// The wait only yields the processor at first, because the other thread usually needs microseconds.
const YIELDING: Duration = Duration::from_micros(200);
const POLL: Duration = Duration::from_micros(200);

/// Which of the latest requests the serving threads have passed on.
pub(super) struct Arrivals {
    /// The latest id that was passed on, for each position in the window.
    passed: [AtomicU64; WINDOW as usize],
    /// No append needs to wait for an id below this. 0 before the first request.
    awaited_from: AtomicU64,
}

impl Default for Arrivals {
    fn default() -> Self {
        Self { passed: std::array::from_fn(|_| AtomicU64::new(0)), awaited_from: AtomicU64::new(0) }
    }
}

impl Arrivals {
    /// Runs `dispatch` for a request. If it `is_append`, first waits until all earlier requests have been passed on.
    pub fn in_order(&self, unique: u64, is_append: bool, dispatch: impl FnOnce()) {
        if !unique.is_multiple_of(STEP) {
            return dispatch();
        }
        if self.awaited_from.load(Ordering::Relaxed) == 0 {
            // A previous worker may have served the ids before the first one.
            self.awaited_from.fetch_max(unique, Ordering::Relaxed);
        }
        if is_append {
            self.await_earlier(unique);
            dispatch();
            self.slot(unique).fetch_max(unique, Ordering::Release);
        } else {
            self.slot(unique).fetch_max(unique, Ordering::Release);
            dispatch();
        }
    }

    fn slot(&self, unique: u64) -> &AtomicU64 {
        &self.passed[(unique / STEP % WINDOW) as usize]
    }

    fn await_earlier(&self, unique: u64) {
        let mut earlier = self.awaited_from.load(Ordering::Acquire).max(unique.saturating_sub(WINDOW * STEP));
        let mut waiting_since = None;
        while earlier < unique {
            if self.slot(earlier).load(Ordering::Acquire) >= earlier {
                earlier += STEP;
                continue;
            }
            match waiting_since.get_or_insert_with(Instant::now).elapsed() {
                waited if waited < YIELDING => std::thread::yield_now(),
                waited if waited < PATIENCE => std::thread::sleep(POLL),
                _ => break,
            }
        }
        self.awaited_from.fetch_max(unique, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    #[test]
    fn an_append_waits_for_the_one_that_another_thread_is_dispatching() {
        let (arrivals, (dispatched, order)) = (&Arrivals::default(), mpsc::channel());
        arrivals.in_order(10, false, || {});
        let begun = Instant::now();
        std::thread::scope(|scope| {
            arrivals.in_order(12, true, || {
                let second = dispatched.clone();
                let dispatch = move || second.send((14, begun.elapsed())).expect("the test listens");
                scope.spawn(move || arrivals.in_order(14, true, dispatch));
                std::thread::sleep(PATIENCE / 25);
                dispatched.send((12, begun.elapsed())).expect("the test listens");
            });
        });
        let order: Vec<(u64, Duration)> = order.try_iter().collect();
        assert_eq!(order.len(), 2);
        // A busy machine may hold the first piece up for so long that the second rightly stops waiting.
        let (first, after) = order[0];
        assert!(first == 12 || after >= PATIENCE, "the second piece has overtaken the first");
    }

    #[test]
    fn a_request_that_never_arrives_is_awaited_once() {
        let arrivals = Arrivals::default();
        arrivals.in_order(10, false, || {});
        let begun = Instant::now();
        arrivals.in_order(14, true, || assert!(begun.elapsed() >= PATIENCE));
        assert_eq!(arrivals.awaited_from.load(Ordering::Relaxed), 14);
    }
}
