//! The session, and the leases that let the mount act without a message. See [`holdfast_wire::lease`].

mod clock;
mod demand;
mod past_names;
mod read;
mod renewal;
mod session;
mod state;
mod suspended;
mod table;
mod turns;
mod uses;

pub(crate) use demand::{LeaseDemand, Wait};
pub(crate) use past_names::ENTRIES_MAX as TURN_ENTRIES_MAX;
pub(crate) use session::{Phase, Session};
pub(crate) use state::{Cover, Lease, Released, State, WhenRecalled};
pub(crate) use suspended::SuspendedPages;
pub(crate) use table::Leases;
#[cfg(test)]
pub(crate) use table::WRITE_LEASES_MAX;
pub(crate) use turns::{IDLE as TURN_IDLE, Stage as TurnStage, Turns};
