//! The cluster status of protocol level 2.

use crate::admin::ClusterStatus;
use crate::build::Build;
use crate::extensions::Extensions;
use crate::hosts::HostList;
use crate::level::Level;
use crate::pools::Pools;
use holdfast_types::{NodeId, ServerId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The cluster as shard 0's leader sees it, with its level and the builds of its servers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterStatusV2 {
    /// What level 1 reports.
    pub status: ClusterStatus,
    /// The feature level.
    pub level: Level,
    /// The build with which each metadata server last connected to the leader.
    pub metadata_builds: BTreeMap<ServerId, Build>,
    /// The same for storage nodes.
    pub storage_builds: BTreeMap<NodeId, Build>,
    /// Later additions.
    pub extensions: Extensions,
}

impl ClusterStatusV2 {
    /// The hosts of `holdfast host`. There are none below feature level 4.
    pub fn hosts(&self) -> HostList {
        self.extensions.get().ok().flatten().unwrap_or_default()
    }

    pub fn pools(&self) -> Pools {
        self.extensions.get().ok().flatten().unwrap_or_default()
    }
}
