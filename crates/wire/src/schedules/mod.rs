//! What the cluster does on a schedule: snapshots, backups and standbys.

pub(crate) mod cron;
pub mod repositories;
pub mod rival;
pub mod rules_change;
pub mod run_error;
pub mod schedule;
pub mod scheduler;
pub mod standby;
