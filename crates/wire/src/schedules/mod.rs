//! What the cluster does on a schedule: snapshots, backups and standbys.

pub(crate) mod cron;
pub mod rival;
pub mod run_error;
pub mod schedule;
pub mod scheduler;
pub mod standby;
