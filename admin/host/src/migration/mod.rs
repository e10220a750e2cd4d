//! Brings the directory of a host that an earlier release has set up into today's form.
//!
//! | module | job |
//! | --- | --- |
//! | `shared_credential` | a host's mounts change from `client-1` to its own credential |
//! | `old_drop_ins` | the systemd drop-ins that name disks |

pub mod old_drop_ins;
pub mod shared_credential;
