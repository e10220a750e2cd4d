//! Whole commands on volumes and stores in memory.

mod damage;
mod format;
mod increments;
mod model;
mod races;
mod world;
