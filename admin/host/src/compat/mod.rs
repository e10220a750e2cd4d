//! What is needed only because of hosts that an earlier release has set up, or a cluster below feature level 4.
//!
//! | module | job |
//! | --- | --- |
//! | `roster_file` | the roster in the first host's directory |
//! | `handover` | the file's content goes to the metadata service |
//! | `shared_credential` | a host's mounts change from `client-1` to its own credential |
//! | `old_drop_ins` | the systemd drop-ins that name disks |
//!
//! A new or a restored cluster also begins with the file, and hands it over as soon as its metadata server runs.

pub mod handover;
pub mod old_drop_ins;
pub mod roster_file;
pub mod shared_credential;
