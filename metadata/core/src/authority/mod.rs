//! The decisions of the cluster's certificate authority: its keys and age, join tokens, and when a rotation may go on.
//!
//! None of this is in the Raft log, because Raft needs working certificates, a backup must not hold a signing key, and
//! a restore must not bring a retired authority back. Instead the metadata servers exchange what they hold, and each
//! keeps the newest authorities and the highest age.

mod custodian;
mod invitations;
mod rotation;

pub use custodian::Custodian;
pub use invitations::Invitations;
pub use rotation::{Obstacle, obstacles};
