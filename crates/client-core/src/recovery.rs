//! State that the mount takes over from a previous worker, or from a session that has ended.

mod attempt;
mod previous;

pub(crate) use attempt::{Attempt, HELD, Held, KeptFile};
pub(crate) use previous::{Recovery, Stage};
