//! How processes find a server whose name does not resolve, and what they report about their paths to storage nodes.

use crate::extensions::{Extension, tag};
use holdfast_types::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// Asks a server where it last saw another server. Answer: [`Located`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Locate {
    /// The wanted server's role, numbered as in a hello.
    pub role: u16,
    pub id: u64,
}

/// Where a server was last seen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Located {
    /// Its addresses, if any are known. A loopback address stands for the host of the server that answers.
    pub addresses: Vec<IpAddr>,
}

/// The outcome of one round of probes, each of which sends full-size packets to a storage node and back.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathReport {
    /// The nodes that answered in time.
    pub reached: Vec<NodeId>,
    /// The nodes that did not.
    pub failed: Vec<NodeId>,
}

/// The microseconds that the fastest of a storage node's recent probes took, for each peer that answered them all: an
/// extension of its heartbeat. Feature level 3.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathTimes(pub BTreeMap<NodeId, u32>);

impl Extension for PathTimes {
    const TAG: u16 = tag::PATH_TIMES;
}
