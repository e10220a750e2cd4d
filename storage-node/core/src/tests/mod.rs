//! Tests the replication rules of docs/design.md in a small simulated cluster.

mod alone;
mod authority;
mod checks;
mod client;
mod discard;
mod member;
mod pace;
mod primary;
mod random;
mod repairs;
mod rig;
mod scenarios;
mod store;
mod world;
