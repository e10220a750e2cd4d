//! The session, and the leases that let the mount act without a message. See [`holdfast_wire::lease`].

mod clock;
pub(crate) mod compat;
mod demand;
mod holder;
mod read;
mod session;
mod table;
mod uses;

pub(crate) use demand::Wait;
pub(crate) use holder::{Cover, Leases, WRITE_LEASES_MAX};
pub(crate) use session::{Phase, Session};
pub(crate) use table::{Scope, State};
