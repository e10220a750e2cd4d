//! The part of `holdfast admin fsck` that visits every chunk. The command line, which is built without optimization,
//! runs it for each group and reports what it finds.
//!
//! `chunks` lists a group's chunks and fetches their inodes, `observation` judges one chunk, and `end_sums` records the
//! files whose last chunk exists. Nothing here changes the cluster.

mod chunks;
mod end_sums;
mod observation;
mod retry;

pub use chunks::{Chunks, Scan, Suspect};
pub use end_sums::EndSums;
pub use retry::retry;
