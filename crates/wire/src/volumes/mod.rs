//! Volumes as a whole: their records, limits, snapshots, moves and deletion.

pub mod branches;
pub mod browsing;
pub mod deletion;
pub mod lineage;
pub mod moves;
pub mod places;
pub mod rates;
pub mod snapshot;
pub mod volume;
