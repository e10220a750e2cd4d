//! The identity of a mount.

use holdfast_types::InstanceGeneration;
use serde::{Deserialize, Serialize};

/// A client's identity, as administrators see it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientRecord {
    /// Its host's name.
    pub host: String,
    /// Process id of the mount.
    pub pid: u32,
    pub mount_point: String,
    /// The orchestrator's name for the mount's user, such as a container. Empty if there is none.
    pub instance: String,
    pub instance_generation: InstanceGeneration,
    /// The session keeps the volume lease until it ends. It never shares the volume with another session.
    pub exclusive: bool,
}
