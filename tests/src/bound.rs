//! Upper bounds on real time, which hold only on an idle machine.
//!
//! `--long` runs one test at a time, and enforces them. Other runs allow ten times as much, so a bound cannot show that
//! a call did not wait for some timeout. Check that by an event or a count, or in simulated time
//! (`tests/simulation/world/run/bounds.rs`).

use std::time::Duration;

use crate::report::{long, note};

/// The factor by which a run that shares the machine may miss a bound.
const SLACK: u32 = 10;

/// How long this run waits for something that takes at most `bound` on an idle machine.
pub fn limit(bound: Duration) -> Duration {
    if long() { bound } else { bound * SLACK }
}

/// Notes how long `what` took, beside its bound.
///
/// # Panics
/// When it took longer than the [`limit`] of that bound.
#[track_caller]
pub fn check(what: &str, took: Duration, bound: Duration) {
    let figure = format!("{what} took {took:.1?} (bound: {bound:.1?})");
    note(&figure);
    assert!(took <= limit(bound), "{figure}, and this run allows {:.1?}", limit(bound));
}
