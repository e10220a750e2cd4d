//! The files and directories of a volume, and the operations on them.

pub mod acl;
pub mod allocation;
pub mod async_ops;
pub mod blocks;
pub mod leased_query;
pub mod lost_tail;
pub mod namespace;
pub mod rate_cap;
pub mod resume;
pub mod squash;
