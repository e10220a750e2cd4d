//! The FUSE adapter: a volume of the cluster as a mounted file system.
//!
//! Layers, each knowing only the one below: `device` the kernel protocol, no decisions → `fs` operations in plain Rust, testable
//! without FUSE → `holdfast_client` the cluster as one object. A callback answers from memory on the spot or enqueues; it never
//! blocks.
//!
//! `run` a mount from beginning to end · `config` · `options` the text after `-o` · `mount`, `mounted` · `device/` · `fs/` · `inodes`, `pages` what the
//! kernel knows · `handles` open files · `listings` open directories · `credentials` of callers ·
//! `attrs` · `invalidate` making the kernel forget · `syncfs` making it write · `memfd` the
//! write buffer's memory · `errno` the one table · `sync` locks · `barrier` syncs and unmounts that wait ·
//! `supervisor`, `survival/` what outlives this process · `aftermath`, `lost` what becomes of bytes that cannot be sent any more.

mod aftermath;
pub mod attrs;
mod barrier;
mod config;
mod credentials;
pub mod device;
pub mod errno;
pub mod fs;
mod gate;
mod handles;
mod inodes;
mod invalidate;
mod listings;
mod lost;
mod memfd;
pub mod mount;
mod mounted;
pub mod options;
mod pages;
mod run;
mod supervisor;
mod survival;
mod sync;
mod syncfs;

pub use aftermath::give_up;
pub use config::Config;
pub use invalidate::Invalidator;
pub use lost::OnLost;
pub use mount::{MountError, repair};
pub use mounted::Mounted;
pub use options::{OptionError, Options, Quarantine};
pub use run::{Error, FLUSH_DEADLINE, Ready, Running, run, run_supervised};
pub use supervisor::{Keeper, supervise};
pub use syncfs::{SYNCFS_SUBCOMMAND, sync_mount, syncfs};
