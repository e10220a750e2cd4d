//! The clock that times leases and deadlines.

#[cfg(feature = "faults")]
pub(crate) use holdfast_faults::clock::now;

/// Time since boot, suspended time included.
#[cfg(not(feature = "faults"))]
pub(crate) fn now() -> holdfast_types::Instant {
    let t = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    holdfast_types::Instant(t.tv_sec as u64 * 1_000_000_000 + t.tv_nsec as u64)
}

/// The host's wall clock at the time 0 of [`now`]. `None` if it shows a time before 1970.
pub(crate) fn host_epoch() -> Option<holdfast_types::Timestamp> {
    // The thread may be preempted between the two clocks, which only makes a sample too early.
    let sample = || {
        let wall = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).ok()?;
        Some(i128::try_from(wall.as_nanos()).ok()? - i128::from(now().0))
    };
    (0..3).filter_map(|_| sample()).max().map(holdfast_types::Timestamp::from_nanos)
}
