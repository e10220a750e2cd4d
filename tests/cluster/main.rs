//! Failure tests on clusters of real processes with real mounts.
//!
//! Run them with `cargo xtask test --only cluster`, as root, because power cuts need loop devices.

mod backup;
mod bad_input;
mod chaos;
mod coherence;
mod core_panic;
mod durable_sync;
mod exclusive;
mod fsck;
mod full_disk;
mod large_directory;
mod leases;
mod limits;
mod locks;
mod many_sessions;
mod membership;
mod memory;
mod metadata_directories;
mod mount_ends;
mod network_loss;
mod no_space;
mod opens;
mod page_cache;
mod partitions;
mod power_loss;
mod process_loss;
mod rebuild;
mod released_data;
mod rolling_upgrade;
mod scrub;
mod self_healing;
mod shared_tree;
mod slow;
mod start_order;
mod storage_disks;
mod survival;
mod telemetry;
mod top;
mod traces;
mod two_hosts;
mod two_mounts;
mod up;
mod upgrade;
mod write_back;
mod zombies;
