//! Creates and updates a cluster's directory: configuration, certificates and Kubernetes Secrets.

pub mod directories;
pub mod encryption;
pub mod init;
pub mod join;
pub mod layout;
pub mod pods;
mod ports;
pub mod random;
pub mod restore;
pub mod secrets;
pub mod signing;
