//! The files and directories of a volume, and the operations on them.

pub mod acl;
pub mod allocation;
pub mod async_ops;
mod attributes;
pub mod blocks;
pub mod changes;
mod file_kind;
pub mod leased_query;
pub mod lost_tail;
pub mod namespace;
pub mod rate_cap;
pub mod resume;
pub mod squash;
pub mod touches;
