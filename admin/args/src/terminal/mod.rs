//! What commands and services share in dealing with a terminal: errors as one line, commands to paste, and Ctrl-C.

pub mod error;
pub mod shell;
pub mod signals;
