//! Shard 1's copy of the feature level. `apply` may not read another shard, so this shard's log raises the level too.
//!
//! The row is absent at level 1.

use super::Row;
use crate::error::{Applied, ensure};
use holdfast_wire::build::Build;
use holdfast_wire::level::Level;
use serde::{Deserialize, Serialize};

/// The table, of one row.
pub(crate) const LEVEL: u8 = 0x16;

/// The level at which the commands after it are applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LevelRow(pub(crate) Level);

impl Row for LevelRow {}

/// Key of the row.
pub(crate) fn key() -> Vec<u8> {
    vec![LEVEL]
}

/// Halts a shard that meets a level above this build's.
pub(crate) fn ensure_known(level: Level) -> Applied<()> {
    ensure!(
        Build::THIS.speaks(level),
        "the cluster is at feature level {level}, and holdfast {} knows levels up to {}: run the newer release",
        Build::THIS,
        Level::NEWEST
    );
    Ok(())
}
