//! What the cluster's feature level allows a storage node to send and store. No other module of the core names a level.

use holdfast_wire::level::Level;

/// The features that every server of the cluster understands. Computed once for each map.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Capabilities {
    /// Chunks may have reserved blocks.
    pub reservations: bool,
    /// Members answer each other's confirmation rounds, so any of them can serve a read.
    pub member_reads: bool,
    /// A chunk may be copied, adopted or cut although some of its blocks are lost.
    pub lost_blocks: bool,
    /// A former member offers its blocks to the primary before it discards them.
    pub salvage: bool,
    /// The metadata leader takes reports of members that answer no probe.
    pub unresponsive_reports: bool,
    /// Heartbeats name the volumes whose fences are open.
    pub open_fences: bool,
    /// Heartbeats carry the round-trip times to other nodes.
    pub path_times: bool,
}

impl Capabilities {
    pub(crate) fn of(level: Level) -> Self {
        Self {
            reservations: level >= Level::V2,
            member_reads: level >= Level::V2,
            lost_blocks: level >= Level::V3,
            salvage: level >= Level::V3,
            unresponsive_reports: level >= Level::V3,
            open_fences: level >= Level::V3,
            path_times: level >= Level::V3,
        }
    }
}
