//! Backups of volumes, in an S3 bucket or a directory. [`Repository`] is the entry point.
//!
//! | layer | modules |
//! | --- | --- |
//! | commands | `create`, `restore`, `verify`, `prune`, `copy`, `standby`, `follow`, `descent` |
//! | volumes | `volume` (its traits), `cluster` and `local` (their implementations), `walk`, `inode`, `changes`, `builder` |
//! | blobs | `reader`, `writer`, `cursor`, `select` |
//! | objects | `bucket`, `markers`, `presence`, `store`, `location`, `http`, `retry`, `failure` |
//! | temporary files | `scratch`, and in them `catalog`, `index`, `outline`, `previous` |
//! | no I/O | `choose`, `course`, `format`, `history`, `keep`, `kinship` |
//!
//! Invariants:
//! * A backup is listed only once all its blobs are durable in packs that no prune may delete (see `prune`).
//! * The loss of an object is never taken for a decision to delete another (see `markers`).
//! * There are no locks. Any process may be killed or paused at any point, and clocks affect only efficiency.
//! * The bucket's contents are untrusted: everything is bounded before it is decoded, and checked against its hash.

mod bucket;
mod builder;
mod catalog;
mod changes;
mod choose;
mod cluster;
mod control;
mod copy;
mod course;
mod create;
mod cursor;
mod descent;
mod error;
mod failure;
mod follow;
mod format;
mod history;
mod http;
mod index;
mod inode;
mod keep;
mod kinship;
mod local;
mod location;
mod markers;
mod outline;
mod owner;
mod place;
mod presence;
mod previous;
mod prune;
mod reader;
mod repository;
mod restore;
mod retry;
mod scratch;
mod select;
mod standby;
mod store;
mod verify;
mod volume;
mod walk;
mod writer;

pub use bucket::{Listing, Traffic};
pub use choose::Live;
pub use cluster::{MoveStep, course_of, finish_move, keep_contents, remove_abandoned_snapshots, staged_as};
pub use control::{Control, Phase, Progress};
pub use copy::{Copied, Extract, extract, import};
pub use course::{Course, Obstacle};
pub use create::Created;
pub use descent::branch_labels;
pub use error::{Error, FileError, Result};
pub use follow::Followed;
pub use format::{Backup, BackupId, Origin, VolumeKey};
pub use history::{HeldBackup, Side};
pub use keep::{Keep, unkept};
pub use kinship::{Newer, Relation};
pub use location::{ENDPOINT_VARIABLES, Options, directory_of};
pub use place::{holds_repository, place_as_written, place_names};
pub use prune::{ABANDON_AFTER, Prune, Pruned};
pub use repository::{NewBackup, Repository, Restore};
pub use restore::Restored;
pub use scratch::{Spool, temporary_directory};
pub use verify::{Affected, UNREAD_CAUSE, Verified};

#[cfg(test)]
mod tests;
