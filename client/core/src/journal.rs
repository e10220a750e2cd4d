//! The recovery journal: what a new worker needs to continue this one's session. See [`crate::recovery_journal`].
//!
//! * A sequence number is journaled before it is sent, and until its answer is processed.
//! * The reply to a call is journaled until its kernel request is answered, because a new worker repeats the call.
//! * Written bytes are journaled from their acknowledgement or first send until they are durable and committed.

mod lost;
mod records;
mod writer;

pub use lost::LostFile;
pub(crate) use records::{CachedReply, FileRecord, FileState, Loss, Origin, OverRecord, SessionRecord, final_result};
pub(crate) use records::{LEAVING, NUMBERS, OVER, SESSION, StoredWrite, WAITING};
pub(crate) use writer::{Counter, Journal};
