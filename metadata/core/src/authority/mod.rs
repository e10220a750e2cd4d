//! The decisions of the cluster's certificate authority: its keys and age, join tokens, when a rotation may go on,
//! and when a key is retired.
//!
//! No private key is in the Raft log, because Raft needs working certificates, a backup must not hold a signing key, and
//! a restore must not bring a retired authority back. Instead the metadata servers exchange what they hold, and each
//! keeps the newest authorities and the highest age.

mod custodian;
mod invitations;
mod retirement;
mod rotation;

pub use custodian::Custodian;
pub use invitations::Invitations;
pub use retirement::{KeyFacts, Recording, RetirementStep};
pub use rotation::{Obstacle, obstacles};
