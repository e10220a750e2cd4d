//! The volume's snapshots as a tree of directories: what a mount shows in `.snapshots`.
//!
//! Each snapshot is read by a *browser*, an ordinary read-only client (see [`holdfast_wire::browsing`]).
//!
//! | module | job |
//! | --- | --- |
//! | `volume` | starts and cancels the calls of `fs::snapshots` |
//! | `tree` | answers a call from the catalog, or passes it to a browser |
//! | `browsers` | opens a browser when it is needed, and closes it when it is not |
//! | `catalog` | the listing, and the slot of each snapshot |
//! | `nodes` | the node ids that the kernel sees |
//! | `numbers` | the inode numbers that programs see |
//!
//! Invariant: nothing that the kernel holds names a browser. So open files and working directories outlive a browser,
//! a session and a worker, and fail with `ESTALE` only once their snapshot is no longer shown.

mod browsers;
mod catalog;
pub(crate) mod nodes;
pub(crate) mod numbers;
mod tree;
mod volume;

pub(crate) use catalog::LISTING_AGE_MAX;
pub(crate) use volume::{Settings, SnapshotVolume};
