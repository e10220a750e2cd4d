//! Tells from successive answers about the pool's free space whether it is about to be full.

use holdfast_types::Instant;
use holdfast_wire::namespace::VolumeUsage;
use std::collections::VecDeque;
use std::time::Duration;

/// How long before the pool is full `close` begins to wait: the time to the next answer, that answer's age and a
/// write-back, twice over.
const HORIZON: Duration = Duration::from_secs(12);
/// The free space changes in steps this far apart, so closer answers give no rate.
pub(super) const STEP: Duration = Duration::from_secs(1);
/// How long an answer counts. A writer's pause that is shorter does not end the caution.
const MEMORY: Duration = Duration::from_secs(8);

#[derive(Default)]
pub(super) struct Filling {
    /// The recent answers, at least [`STEP`] apart and oldest first.
    answers: VecDeque<(Instant, VolumeUsage)>,
    /// The end of the caution after a gap in the answers.
    doubted_until: Instant,
}

impl Filling {
    /// Takes an answer. Returns whether the pool is full within [`HORIZON`] at the fastest recent rate.
    pub fn is_fast(&mut self, usage: VolumeUsage, now: Instant) -> bool {
        // After a gap the rate is unknown, so all of the change in the gap counts as if it had taken one step.
        if let Some((_, last)) = self.answers.back().filter(|(at, _)| now.since(*at) > MEMORY) {
            let (before, left) = comparable(last, &usage);
            if is_full_soon(before.abs_diff(left), STEP, left) {
                self.doubted_until = now + STEP;
            }
        }
        self.answers.retain(|(at, _)| now.since(*at) <= MEMORY);
        let is_fast = self.answers.iter().any(|(at, earlier)| {
            let (before, left) = comparable(earlier, &usage);
            is_full_soon(before.saturating_sub(left), now.since(*at).max(STEP), left)
        });
        if self.answers.back().is_none_or(|(at, _)| now.since(*at) >= STEP) {
            self.answers.push_back((now, usage));
        }
        is_fast || now < self.doubted_until
    }
}

/// The pool's space in two answers. A volume's limit can hide it, but the session's share is proportional to it.
fn comparable(earlier: &VolumeUsage, later: &VolumeUsage) -> (u64, u64) {
    match earlier.shows_pool() && later.shows_pool() {
        true => (earlier.bytes_available, later.bytes_available),
        false => (earlier.pool_share, later.pool_share),
    }
}

/// Whether `left` lasts less than [`HORIZON`] if `taken` goes in each `period`.
fn is_full_soon(taken: u64, period: Duration, left: u64) -> bool {
    u128::from(taken) * HORIZON.as_millis() > u128::from(left) * period.as_millis()
}
