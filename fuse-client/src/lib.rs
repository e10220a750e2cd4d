//! The FUSE adapter, which mounts a volume as a file system.
//!
//! There are three layers: `device` speaks the kernel protocol, `fs` implements the operations and can be tested
//! without FUSE, and `holdfast_client` talks to the cluster. A handler replies from memory or starts a call; it never
//! blocks.
//!
//! * Life cycle: `run`, `config`, `options` (the text after `-o`), `mount`, `mounted`, `subdir`, `protection`,
//!   `health`, `error`, `session_record`.
//! * Kernel caches: `cache` tracks and invalidates them, `syncfs` flushes them.
//! * Open files and directories: `handles`, `listings`.
//! * The snapshots in `.snapshots`: `browse`.
//! * Durability: `memfd` is the write buffer's memory, and `barrier` makes syncs and unmounts wait.
//! * Worker restarts: `supervisor`, `survival`, `journal`, `companion`.
//! * The locks that keep programs from locking a directory which another host may have locked: `stand_ins`,
//!   `stand_in_holder`.
//! * Writes that can no longer be sent: `aftermath`, `lost`.
//! * Traces and `holdfast top`: `activity`.
//! * inotify events for other hosts' changes: `echo`.
//! * What FUSE does not say about a calling process: `callers`.
//! * Utilities: `attrs`, `blocking`, `errno`, `pool`.

pub mod activity;
mod aftermath;
pub mod attrs;
mod barrier;
mod blocking;
mod browse;
mod cache;
mod callers;
mod companion;
mod config;
pub mod device;
mod disk_cache;
mod echo;
mod errand;
pub mod errno;
mod error;
pub mod fs;
mod gate;
mod generations;
mod handles;
mod health;
mod journal;
mod listings;
mod lost;
mod memfd;
pub mod mount;
mod mounted;
pub mod options;
mod pool;
pub mod protection;
mod refusals;
mod run;
mod session_record;
mod snapshot;
mod stand_in_holder;
mod stand_ins;
mod subdir;
mod supervisor;
mod survival;
mod syncfs;
mod upkeep;
mod volume;
mod watchdog;

pub use aftermath::give_up;
pub use cache::Invalidator;
pub use config::Config;
pub use disk_cache::prepare_disk_cache;
pub use error::{Error, FLUSH_DEADLINE};
pub use lost::OnLost;
pub use mount::{MountError, TRIPWIRE_SUBCOMMAND, repair, tripwire};
pub use mounted::Mounted;
pub use options::{OptionError, Options, Quarantine};
pub use run::{Ready, Running, run, run_supervised};
pub use stand_in_holder::hold_stand_ins;
pub use stand_ins::STAND_INS_SUBCOMMAND;
pub use supervisor::{Keeper, supervise};
pub use syncfs::{SYNCFS_SUBCOMMAND, sync_mount, syncfs};
pub use watchdog::{WATCHDOG_SUBCOMMAND, watchdog};
