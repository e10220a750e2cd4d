//! The core against a small service of its own: what callers were promised, under loss, delay and reordering.

mod access;
mod batches;
mod block_map;
mod caching;
mod delegations;
mod early;
mod fake;
mod fallocate;
mod files;
mod herd;
mod holes;
mod lease_memory;
mod leases;
mod locks;
mod losses;
mod opens;
mod pause;
mod prefetch;
mod races;
mod reconnect;
mod retries;
mod room;
mod seek;
mod sharing;
mod survival;
mod world;
