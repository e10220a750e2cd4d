//! Encrypts what a host keeps outside of the servers' data directories. Neither kind of file needs a disk key.
//!
//! | module | holds | who can read it |
//! | --- | --- | --- |
//! | [`archive`] | a mount's quarantine | an administrator, with the cluster's help |
//! | `pages` | a temporary file | the process that has written it |

pub mod archive;
mod cipher;
mod pages;

pub use pages::Pages;
