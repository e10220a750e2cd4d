//! What commands and services share in dealing with a terminal: errors as one line, and Ctrl-C.

pub mod error;
pub mod signals;
