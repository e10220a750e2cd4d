//! The durable record of a server's own progress and its peers'.

use holdfast_types::ServerId;
use holdfast_wire::extensions::Extensions;
use holdfast_wire::history::{Mark, Trust};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The durable history record. A directory without one gets the default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// The trust level with which the next start begins.
    pub trust: Trust,
    /// This server's progress. If a log ends before this mark, it was restored without the rest of the directory.
    pub own: Mark,
    /// The furthest progress that this server has seen of each peer.
    pub peers: BTreeMap<ServerId, Mark>,
    /// [`holdfast_wire::history::EarlierApplied`].
    pub extensions: Extensions,
}
