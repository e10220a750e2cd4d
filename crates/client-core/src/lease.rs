//! The leases that let this mount change things without a message. See [`holdfast_wire::lease`].

pub(crate) mod compat;
pub(crate) mod demand;
pub(crate) mod table;
