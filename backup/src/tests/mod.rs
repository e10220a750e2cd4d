//! Whole commands on volumes and stores in memory.

mod damage;
mod format;
mod history;
mod increments;
mod keys;
mod life;
mod memory;
mod mirror;
mod model;
mod mounted;
mod partial;
mod paths;
mod races;
mod room;
mod s3;
mod standby;
mod world;
