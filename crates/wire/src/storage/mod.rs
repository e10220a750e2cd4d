//! The cluster map, and what storage nodes are asked, tell each other, and report.

pub mod audit;
pub mod chunk;
pub mod copy;
pub mod disk_use;
pub mod envelope;
pub mod evidence;
pub mod fences;
pub mod group;
pub mod inventory;
pub(crate) mod key_range;
pub mod loss;
pub mod map;
pub mod patch;
pub mod quorum;
pub mod service_terms;
pub mod stamp;
