//! Makes a tree of files equal to a backup or to another tree, by changing only what differs.
//!
//! ```text
//! inventory of the tree ──┐
//!                         ├──▶ plan ──▶ apply ──▶ inventory of the changed tree
//! the backup's records ───┘
//! ```
//! An inventory comes from the previous `apply`, or else from reading the whole tree. So no older backup is needed.
//!
//! Invariant: a poor match between the two costs only time. Data is skipped by its hash, its version or its bytes,
//! never by its name or number.

mod apply;
mod inventory;
mod mirror;
mod plan;
mod sparing;

pub use apply::apply;
pub use inventory::{Decoder, Inventory, Rows};
pub use mirror::Mirror;
