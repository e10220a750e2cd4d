//! State that the mount takes over from a previous worker, or from a session that has ended.

mod attempt;
mod previous;
mod replay;

pub(crate) use attempt::{Attempt, Finished, HELD, Held, KeptFile};
pub(crate) use previous::{Recovery, Stage};
pub(crate) use replay::{REPLAY, Replay};
