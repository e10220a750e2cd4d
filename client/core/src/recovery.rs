//! State that the mount takes over from a previous worker, or from a session that has ended.

mod attempt;
mod footprint;
mod lock_names;
mod previous;
mod replay;

pub(crate) use attempt::{Attempt, Finished, HELD, Holdings, KeptFile, Regrant};
pub(crate) use footprint::{Notes, STATEMENT, Statement, Tail};
pub(crate) use lock_names::LockNames;
pub(crate) use previous::{ChunkChange, Recovery, Stage, Unanswered};
pub(crate) use replay::{PlacedAppend, REPLAY, Replay, SentBatch};
