//! Lets a fence complete although another volume's is stuck on the same storage node. Feature level 3.

use crate::extensions::{Extension, tag};
use holdfast_types::{MapVersion, VolumeId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// What keeps a node from acknowledging its map: an extension of its heartbeat. For every other volume, it counts as
/// an acknowledgement of that map.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenFences {
    /// The node's map.
    pub map: MapVersion,
    /// The volumes of the ended sessions that still have unsettled operations.
    pub volumes: BTreeSet<VolumeId>,
}

impl Extension for OpenFences {
    const TAG: u16 = tag::OPEN_FENCES;
}
