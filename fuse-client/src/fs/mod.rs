//! The file system's operations: translates each request into calls to the volume.
//!
//! It can be tested without FUSE: requests and replies are values (`device`), and [`Volume`] is a trait.
//!
//! [`FileSystem`] builds the parts and routes the events of the whole mount, and [`Server`] routes the requests. Each
//! part is a type with private fields. A step that may wait takes the next step as a closure.
//!
//! | parts | job |
//! | --- | --- |
//! | `names`, `directories`, `getattr`, `setattr`, `xattrs` | requests on names and attributes |
//! | `exports` | the lookups that resolve file handles |
//! | `snapshots` | the requests on `.snapshots` and all that is in it |
//! | `opens`, `writes`, `allocations`, `copies`, `files` | requests on open files |
//! | `locks`, `directory_locks`, `appends`, `write_back` | lock owners, `flock` on directories, where a write goes, the kernel's dirty pages |
//! | `replaced`, `races`, `remote_renames`, `owners`, `mappings`, `former_ends`, `short_reads` | what another host can change during a call |
//! | `hand_overs`, `pending_writes` | taking a file from the kernel before its lease ends, and the reads of a page that was dropped during a write |
//! | `compat` | what takes the place of turns below feature level 6 |
//! | `kernel_view` | what the echoes of the option `notify` may read |
//! | `replies`, `access_time`, `privileges` | steps that many requests share |
//! | `calls`, `waiting`, `squash`, `retries` | calls to the volume, their cancellation, and `ESTALE` |
//!
//! Invariants:
//! * No operation blocks. It is answered from memory before `serve` returns, or when a call completes.
//! * A reply with a cache timeout is built and sent under a pass of `cache`, which chooses the timeout.
//! * In a healthy cluster, a signal cancels a call only if it kills the caller, or if the call waits for another
//!   program. Programs do not expect `EINTR` from a file.

mod access_time;
mod allocations;
mod append_queue;
mod appends;
mod calls;
mod common;
mod compat;
mod copies;
mod directories;
mod directory_locks;
mod dispatch;
mod exports;
mod file_system;
mod files;
mod former_ends;
mod getattr;
mod guarded_reads;
mod hand_overs;
mod invalidator;
mod kernel_view;
mod lockers;
mod locks;
mod mappings;
mod names;
mod open_flags;
mod opens;
mod owners;
mod pending_writes;
mod privileges;
mod races;
mod remote_renames;
mod replaced;
mod replies;
mod retries;
mod setattr;
mod short_reads;
mod snapshots;
mod squash;
mod view;
mod waiting;
mod write_back;
mod write_request;
mod writes;
mod xattrs;

pub use crate::cache::TIMEOUT_MAX;
pub use crate::volume::{Done, Volume};
pub use dispatch::Server;
pub use file_system::{FileSystem, Shared};
pub use invalidator::KernelInvalidator;
pub(crate) use kernel_view::KernelView;
pub(crate) use opens::FMODE_EXEC;
pub(crate) use retries::is_gone;
pub use view::View;
