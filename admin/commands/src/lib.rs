//! The operations of an administrator, as a client of the cluster, and their reports.
//!
//! Most modules carry out one command of `holdfast admin`. The console, the scheduler and the chart's hooks call the
//! same code, so all of them check and report alike.

pub mod admission;
pub mod authorize;
pub mod backup;
mod browsing;
pub mod ca;
pub mod clock;
pub mod common;
pub mod confirm;
mod copy;
pub mod credential;
pub mod deleted;
pub mod destination;
pub mod disk_key;
pub mod events;
mod held_tables;
pub mod holders;
pub mod holds;
pub mod hosts;
pub mod in_pods;
pub mod last_backup;
pub mod lost;
pub mod metadata;
mod mounted;
mod moves;
pub mod names;
pub mod output;
pub mod own_mount;
mod owners;
mod pools;
pub mod progress;
pub mod quarantine;
mod rates;
mod recover;
pub mod remedies;
pub mod rivals;
pub mod salvage;
pub mod schedule;
pub mod scrub;
pub mod sessions;
pub mod snapshot;
pub mod standby;
pub mod status;
pub mod storage;
mod target_definition;
pub mod targets;
pub mod token;
pub mod upgrade;
pub mod volume;
pub mod volume_backup;
mod zeros;
