//! Reports on builds and levels for administrators. All of these belong to protocol level 2.

use crate::build::Build;
use crate::extensions::{Extension, Extensions, tag};
use crate::level::Level;
pub use crate::operations::status::ClusterStatusV2;
use holdfast_types::SessionId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// What one metadata server knows about an upgrade.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerUpgrade {
    /// The feature level that it has applied.
    pub level: Level,
    /// Sessions that have recently renewed at this server.
    pub mounts: BTreeMap<SessionId, MountBuild>,
    /// Later additions.
    pub extensions: Extensions,
}

/// The build that serves a session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountBuild {
    /// From the hello of the connection that carried its last renewal.
    pub build: Build,
    /// Milliseconds since that renewal.
    pub age_ms: u64,
    /// What the mount has reported with [`crate::admin::AdminRequest::ReportMount`].
    pub report: Extensions,
}

/// A new worker could not take over a mount, so the old one still serves it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakeoverFailure {
    /// Why, for the administrator.
    pub reason: String,
}

impl Extension for TakeoverFailure {
    const TAG: u16 = tag::TAKEOVER_FAILURE;
}
