//! Decides whether reads wait for the cache's disk at all.
//!
//! No read does while a lookup is overdue, so a hung disk costs one deadline. A disk that is late again and again is left
//! alone for longer each time, or reads would spend most of their time on deadlines.

use std::time::{Duration, Instant};

/// How long a read waits for its lookup. A rotating disk reads a window of read-ahead in half of this.
pub(crate) const DEADLINE: Duration = Duration::from_millis(250);
/// The pause after the second delay in a row. It doubles with each further one.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(32);
/// Delays are in a row unless the disk is in time for this long between them.
const FORGIVEN_AFTER: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(crate) struct Patience {
    overdue: usize,
    pause: Duration,
    /// When the last pause ends.
    resumes: Option<Instant>,
}

impl Patience {
    pub fn may_wait(&self, now: Instant) -> bool {
        self.overdue == 0 && self.resumes.is_none_or(|at| at <= now)
    }

    /// A lookup has missed its deadline.
    pub fn on_overdue(&mut self, now: Instant) {
        if self.may_wait(now) {
            let is_relapse = self.resumes.is_some_and(|at| now < at + FORGIVEN_AFTER);
            self.pause = if is_relapse { (self.pause * 2).clamp(PAUSE_MIN, PAUSE_MAX) } else { Duration::ZERO };
        }
        self.overdue += 1;
    }

    /// An overdue lookup has ended.
    pub fn on_ended(&mut self, now: Instant) {
        self.overdue -= 1;
        self.resumes = Some(now + self.pause);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_left_alone_while_it_hangs_and_for_longer_after_each_relapse() {
        let begun = Instant::now();
        let at = |seconds| begun + Duration::from_secs(seconds);
        let mut patience = Patience::default();
        for (late, ended, back) in [(0, 50, 50), (51, 52, 53), (53, 54, 56), (56, 57, 61), (90, 91, 91)] {
            patience.on_overdue(at(late));
            patience.on_overdue(at(late));
            patience.on_ended(at(late));
            assert!(!patience.may_wait(at(ended)), "{late}");
            patience.on_ended(at(ended));
            assert_eq!([back - 1, back].map(|now| patience.may_wait(at(now))), [false, true], "{late}");
        }
    }
}
