//! The registrar: the part of a voter's agent that answers the hosts, and changes the roster and the cluster's servers.
//!
//! | module | job |
//! | --- | --- |
//! | `server` | listens, and adds and removes servers as [`crate::rules`] decides |
//! | `handler` | checks who sends a request, and answers it |
//! | `admission` | answers the hosts that join, return or enrol |
//! | `registry` | reads and stores the roster, and has certificates signed |

mod admission;
mod handler;
mod handover;
mod registry;
mod server;

pub use server::run;
