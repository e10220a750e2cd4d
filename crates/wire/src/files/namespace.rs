//! The wire types for files and directories: attributes, and the operations on a volume's namespace.
//!
//! Every mutation is applied exactly once per `(session, sequence)`. Every answer carries the index at which it holds.

mod arguments;
mod error;
mod mutation;
mod outcome;
mod query;

pub use crate::files::attributes::Attributes;
pub use crate::files::file_kind::FileKind;
pub use arguments::{
    MTIME_UNCHANGED, NewNode, ONLY_CLEARS_SET_IDS, RenameMode, SetAttributes, SetTime, Staged, XattrMode,
    without_set_ids,
};
pub use error::NamespaceError;
pub use mutation::{ACCESS_TIMES_MAX, AccessTime, AsyncOp, Mutation, SIZE_COMMITS_MAX, SizeCommit};
pub use outcome::{DirectoryEntry, LogEnd, Outcome, VolumeUsage};
pub use query::Query;
