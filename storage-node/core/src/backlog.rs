//! What waits for one of this node's disks while small writes are frequent there. All slices count together.
//!
//! Small changes all enter the disk's next batch, so their queue is long if it would lengthen that batch. Large ones wait
//! for [quanta](crate::write_queue), so theirs is long only if it holds more than keeps the disk busy.

use crate::write_queue::{FIRST_QUANTUM_BYTES, Priority};
use holdfast_wire::disk_use::Tenant;
use std::collections::BTreeMap;

/// A write below this many units is small. The unit is [`crate::Limits::piece_bytes`].
pub(crate) const SMALL_UNITS: usize = 4;
/// The queue of small changes is long above this many units. By default that is 224 KiB, which most disks write twice in
/// the time of one sync. A tenant's large changes are prompt up to the same size, as a database's larger commits are.
const PROMPT_UNITS: usize = 14;
/// The queue of large changes is long above this many quanta: one that is being written, the next, and one more because
/// the windows swing.
const CROWDED_QUANTA: usize = 3;

/// How a change has entered a disk's queue.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Entered {
    pub(crate) priority: Priority,
    /// The queue is long.
    pub(crate) is_crowded: bool,
}

/// The weights of the changes that a disk was given and has not finished.
#[derive(Debug)]
pub(crate) struct Backlog {
    small: usize,
    large: BTreeMap<Tenant, usize>,
    quantum_bytes: usize,
}

impl Default for Backlog {
    fn default() -> Self {
        Self { small: 0, large: BTreeMap::new(), quantum_bytes: FIRST_QUANTUM_BYTES }
    }
}

impl Backlog {
    pub(crate) fn set_quantum(&mut self, bytes: usize) {
        self.quantum_bytes = bytes;
    }

    pub(crate) fn enter(&mut self, tenant: Tenant, weight: usize, unit: usize) -> Entered {
        if weight < SMALL_UNITS * unit {
            self.small += weight;
            return Entered { priority: Priority::Prompt, is_crowded: self.small > PROMPT_UNITS * unit };
        }
        let own = self.large.entry(tenant).or_default();
        *own += weight;
        let priority = if *own > PROMPT_UNITS * unit { Priority::Bulk } else { Priority::Prompt };
        Entered { priority, is_crowded: self.large.values().sum::<usize>() > CROWDED_QUANTA * self.quantum_bytes }
    }

    pub(crate) fn leave(&mut self, tenant: Tenant, weight: usize, unit: usize) {
        if weight < SMALL_UNITS * unit {
            self.small -= weight;
        } else {
            let left = self.large.remove(&tenant).unwrap_or(0) - weight;
            self.large.extend((left > 0).then_some((tenant, left)));
        }
    }
}
