//! `holdfast host restore`: brings a cluster back from its data disks, with no quorum and no keys. The metadata comes from
//! the copies on those disks, or from a backup.
//!
//! ```text
//! command ──▶ pending ──every storage node answers──▶ the metadata server's data is written ──▶ it starts
//!               ▲
//!   host join ──┘ gets certificates from the interim registrar, and starts its storage node
//! ```
//! Invariants:
//! * Nothing serves, and no data changes, before every storage node has answered or the operator has left it out. One
//!   disk alone may have outdated views and snapshots, and would replace the newer replicas.
//! * Nothing is written while a former metadata server answers, whichever authority it trusts.
//! * No former server's data is deleted, and no host that has such data takes part before the operator has moved it away.
//! * The staged backup has every file's name, so it is encrypted like a server's directory.

mod begin;
mod copies;
mod finish;
mod interim_registrar;
mod member;
mod pending;

pub use begin::run;
pub use finish::retire_stand_ins;
pub use interim_registrar::serve;
pub use member::{is_awaited, take_back};
pub use pending::{Pending, explain, is_pending, stamp};
