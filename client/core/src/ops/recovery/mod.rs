//! What follows the death of a worker or the end of a session.
//!
//! | module | job |
//! | --- | --- |
//! | [`recover`] | continues a dead worker's session from its recovery journal |
//! | [`end`] | ends a session |
//! | [`resume`] | continues the mount under a new session |
//! | [`replay`] | commits the ended session's buffered changes under the new one |

pub(crate) mod end;
pub(crate) mod recover;
mod replay;
pub(super) mod resume;
