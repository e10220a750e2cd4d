//! What audits have found about a volume with a size limit. Feature level 3.

use super::{Key, Row};
use holdfast_types::VolumeId;
use serde::{Deserialize, Serialize};

pub(crate) const CEILING: u8 = 0x5a;

/// What must stay the same for a volume's baseline to hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Basis {
    pub(crate) limits_version: u64,
    /// The branch that it writes to. A rollback begins another.
    pub(crate) branch: u64,
}

/// A row whose basis is not the volume's present one means nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CeilingRow {
    pub(crate) basis: Basis,
    /// What the first complete audit on that basis has counted.
    pub(crate) baseline_bytes: u64,
    pub(crate) is_overfull: bool,
}

impl Row for CeilingRow {}

/// Key of a volume's row.
pub(crate) fn key(volume: VolumeId) -> Vec<u8> {
    Key::of(CEILING).number(volume.0).done()
}
