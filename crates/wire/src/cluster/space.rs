//! The space of a pool.

use serde::{Deserialize, Serialize};

/// A pool's space in bytes of file data: its disks' bytes divided by the number of replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolSpace {
    /// The capacity of all disks.
    pub total: u64,
    /// The free space on the disks in service.
    pub free: u64,
    /// What can be written before the first disk is full. Less than `free` if the disks are filled unevenly.
    pub available: u64,
}
