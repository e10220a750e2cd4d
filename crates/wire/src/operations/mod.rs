//! What administrators ask and see: status, health, events and upgrades.

pub mod admin;
pub mod encryption;
pub mod events;
pub mod health;
pub mod hosts;
pub mod launch;
pub mod metadata_copy;
pub mod revocations;
pub mod shards;
pub(crate) mod status;
pub mod traffic;
pub mod upgrade;
