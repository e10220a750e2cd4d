//! The session, and the leases that let the mount act without a message. See [`holdfast_wire::lease`].

mod clock;
mod demand;
mod holder;
mod read;
mod session;
mod table;
mod uses;

pub(crate) use demand::Wait;
pub(crate) use holder::Leases;
#[cfg(test)]
pub(crate) use holder::WRITE_LEASES_MAX;
pub(crate) use session::{Phase, Session};
pub(crate) use table::{Lease, State, WhenRecalled};
