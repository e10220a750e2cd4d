//! Tells from successive answers about the pool's free space whether it is about to be full.

use holdfast_types::Instant;
use holdfast_wire::namespace::VolumeUsage;
use std::collections::VecDeque;
use std::time::Duration;

/// How long before the pool is full `close` begins to wait: the time to the next answer, that answer's age and a
/// write-back, twice over.
const HORIZON: Duration = Duration::from_secs(12);
/// The free space changes in steps this far apart, so closer answers give no rate.
const STEP: Duration = Duration::from_secs(1);
/// How long an answer counts. A writer's pause that is shorter does not end the caution.
const MEMORY: Duration = Duration::from_secs(8);

/// The recent answers, at least [`STEP`] apart and oldest first.
#[derive(Default)]
pub(super) struct Filling(VecDeque<(Instant, VolumeUsage)>);

impl Filling {
    /// Takes an answer. Returns whether the pool is full within [`HORIZON`] at the fastest recent rate.
    pub fn is_fast(&mut self, usage: VolumeUsage, now: Instant) -> bool {
        self.0.retain(|(at, _)| now.since(*at) <= MEMORY);
        let is_fast = self.0.iter().any(|(at, earlier)| {
            // A volume's limit can hide the pool's space. The session's share is proportional to it.
            let (before, left) = match earlier.shows_pool() && usage.shows_pool() {
                true => (earlier.bytes_available, usage.bytes_available),
                false => (earlier.pool_share, usage.pool_share),
            };
            let taken = u128::from(before.saturating_sub(left));
            taken * HORIZON.as_millis() > u128::from(left) * now.since(*at).max(STEP).as_millis()
        });
        if self.0.back().is_none_or(|(at, _)| now.since(*at) >= STEP) {
            self.0.push_back((now, usage));
        }
        is_fast
    }
}
