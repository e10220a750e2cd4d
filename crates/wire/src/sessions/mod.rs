//! What a mount's session holds: leases, locks, opens and guards.

pub(crate) mod client;
pub mod end_reason;
pub mod footprint;
pub mod growth;
pub mod guard;
pub mod lease;
pub mod lock;
pub mod open;
pub mod overwrites;
pub mod predecessor;
pub mod replay;
