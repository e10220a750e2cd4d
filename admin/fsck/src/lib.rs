//! `holdfast admin fsck`: checks a cluster's consistency, as its client. Nothing here changes the cluster.
//!
//! `check` runs the checks and reports their findings. For each group, `chunks` lists the chunks and fetches their
//! inodes, `observation` judges one chunk, and `end_sums` records the files whose last chunk exists.

mod check;
mod chunks;
mod end_sums;
mod observation;

pub use check::{Options, run};
