//! The storage node's shell: performs the disk and network I/O that `storage-node/core` asks for.
//!
//! * [`chunk_store`]: one disk's journal, extents and index. It is synchronous, so the simulator runs it unchanged.
//! * `disk`: each disk's writer thread, and its reads on the event loop or on threads.
//! * `owner`: the one place where the cores of the slices are stepped and their effects are started.
//! * `service`, `peers`: traffic with clients and other nodes. `control`, `heartbeat`: the metadata service.

pub mod chunk_store;
pub mod config;
pub mod encryption;
pub mod unused_disk;

mod arrival;
mod audit;
mod blank;
mod clock;
mod closer;
mod control;
mod disk;
mod error;
mod failure;
mod heartbeat;
mod inlet;
mod inspect;
mod kept;
mod launch;
mod medium;
mod metrics;
mod open;
mod owner;
mod paths;
mod peers;
mod reply;
mod requests;
mod run;
mod service;
mod session_links;
mod shell;
mod status;
mod timings;
mod verdict;

pub use blank::CONSENT;
pub use error::Error;
pub use holdfast_journal::volatile::in_memory_warning;
pub use holdfast_storage_core::offers;
pub use kept::map::was_encrypted;
pub use kept::servers::last_known_servers;
pub use run::{Listening, run};
