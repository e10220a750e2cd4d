//! The running session, and the calls that it holds back or answers for a predecessor.
//!
//! | module | job |
//! | --- | --- |
//! | [`session`] | opens, renews and leaves the session |
//! | [`pause`] | flushes and pauses for a snapshot |
//! | [`throttle`] | holds calls back under the volume's rate limits |
//! | [`feed`] | asks for the volume's changes, and reports writes and closes to their feed |
//! | [`repeat`] | answers calls from what a previous worker or session has left |
//! | [`overwrites`] | keeps a repeated call from overwriting another host's later change |

pub(super) mod feed;
pub(super) mod overwrites;
pub(crate) mod pause;
pub(super) mod repeat;
pub(crate) mod session;
pub(crate) mod throttle;
