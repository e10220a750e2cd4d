//! The clock that times leases and deadlines.

#[cfg(feature = "faults")]
pub(crate) use holdfast_faults::clock::now;

/// Time since boot, suspended time included.
#[cfg(not(feature = "faults"))]
pub(crate) fn now() -> holdfast_types::Instant {
    let t = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    holdfast_types::Instant(t.tv_sec as u64 * 1_000_000_000 + t.tv_nsec as u64)
}
