//! The online certificate authority: a metadata server signs certificates, shares the signing keys with the other
//! metadata servers, and renews its own certificate. `metadata/core/src/authority` makes the decisions.
//!
//! * The keys go only to current members, and only from a server that has a leader and so knows the members.
//! * The server acts for others only while it is *current*: it leads shard 0 or has just heard from the leader.
//!   Otherwise its age could be far behind, and what it signs would be expired already.
//! * A certificate leaves the server only after shard 0 has recorded its key, so no retirement can lock its holder out.
//! * It does nothing behind a closed gate, where a return to the earlier release is possible.

mod keeper;
mod records;
mod retirement;
mod sightings;
mod store;

pub(crate) use keeper::Keeper;
pub(crate) use store::RENEWED;
pub use store::{SEED, signing_keys};
