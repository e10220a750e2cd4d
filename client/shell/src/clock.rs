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
    let mut is_valid = true;
    let epoch = holdfast_types::time::wall_epoch(|| {
        let wall = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
        is_valid &= wall.is_ok();
        (holdfast_types::Timestamp::from_nanos(wall.unwrap_or_default().as_nanos().cast_signed()), now())
    });
    is_valid.then_some(epoch)
}
