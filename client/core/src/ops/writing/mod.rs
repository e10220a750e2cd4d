//! Calls that change a file's data, size or attributes, and the close that follows them.
//!
//! | module | job |
//! | --- | --- |
//! | [`write`](mod@write) | writes, and their flushes to storage |
//! | [`write_backs`] | when the mapped pages of a shared file are flushed |
//! | [`append`] | appends to a contended file |
//! | [`copy`] | `copy_file_range(2)` |
//! | [`zero`] | punches holes and zeroes ranges |
//! | [`blocks`] | counts, frees and preallocates a file's blocks |
//! | [`setattr`] | changes attributes, extended attributes and ACLs |
//! | [`size`] | runs a file's size commits, size reservations, refreshes and queued changes |
//! | [`declare`] | tells the leader which files the mount may overwrite |
//! | [`full_pool`] | keeps the acknowledged bytes that a full pool refuses |
//! | [`given_up`] | stores uncommitted bytes again after the operator has given up data |
//! | [`close`] | `close(2)`, and the end of a file's use |

pub(super) mod append;
pub(super) mod blocks;
pub(super) mod close;
pub(super) mod copy;
pub(super) mod declare;
pub(super) mod full_pool;
pub(super) mod given_up;
pub(super) mod setattr;
pub(super) mod size;
pub(super) mod write;
pub(crate) mod write_backs;
pub(super) mod zero;
