//! Places groups on disks and plans the moves between them. Uses no clock, log or socket.
//!
//! * A group's members are always on different nodes, and on different hosts, racks and zones if there are enough.
//! * Every disk has a *share* of all homes, proportional to its capacity as far as failure domains allow ([`shares`]).
//! * A move is proposed only to replace a lost or draining disk, to spread a group over more failure domains, or to
//!   bring a disk closer to its share. A new or returning disk therefore causes no more moves than necessary.
//! * Placement is deterministic.

mod disk;
pub(crate) mod first;
pub(crate) mod moves;
pub(crate) mod shares;
#[cfg(test)]
mod tests;
mod topology;

pub(crate) use disk::{Disk, LEVELS, Place, PlacementState, counts, named_domain, noise};
pub(crate) use topology::Topology;
