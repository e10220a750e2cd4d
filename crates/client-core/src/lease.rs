//! The session, and the leases that let the mount act without a message. See [`holdfast_wire::lease`].

mod clock;
mod demand;
mod read;
mod renewal;
mod session;
mod state;
mod table;
mod uses;

pub(crate) use demand::{LeaseDemand, Wait};
pub(crate) use session::{Phase, Session};
pub(crate) use state::{Lease, Released, State, WhenRecalled};
pub(crate) use table::Leases;
#[cfg(test)]
pub(crate) use table::WRITE_LEASES_MAX;
