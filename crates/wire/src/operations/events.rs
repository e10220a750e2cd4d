//! The cluster's list of events: failures, recoveries, takeovers and administrative changes. Protocol level 2.

use crate::extensions::Extensions;
use crate::health::Severity;
use holdfast_types::Timestamp;
use serde::{Deserialize, Serialize};
use std::fmt;

/// Something that has happened in the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterEvent {
    /// Unique. A retry repeats it, so that the event is recorded once.
    pub id: u64,
    /// When it happened, by the clock of the server that saw it.
    pub at: Timestamp,
    /// The code of a finding, or the kind of a single event, such as `volume_created`.
    pub code: String,
    /// As in a finding.
    pub subject: String,
    /// Whether a finding started or ended.
    pub phase: Phase,
    /// How much it matters.
    pub severity: Severity,
    /// What happened.
    pub message: String,
    /// Why it happened.
    pub cause: String,
    /// Who caused it or, for a failure, who detected it.
    pub actor: Actor,
    /// None so far.
    pub extensions: Extensions,
}

/// How an event relates to a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum Phase {
    /// The event stands alone.
    Once,
    /// The finding with this code and subject has started.
    Started,
    /// That finding has ended.
    Ended,
}

/// The originator of an event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Actor {
    /// The name of a [`crate::credential::Role`], `session`, or `unknown` for a certificate without a credential.
    pub role: String,
    /// The id of a server or session, or the name of a credential.
    pub name: Option<String>,
}

impl fmt::Display for Actor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.name {
            Some(id) if matches!(&*self.role, "metadata" | "storage" | "session") => write!(f, "{}-{id}", self.role),
            Some(name) => f.write_str(name),
            None => f.write_str(&self.role),
        }
    }
}

/// The events that one metadata server knows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventPage {
    /// Replicated events with their positions in the list, ascending. Positions start at 1, and dropped refusals leave gaps.
    pub recorded: Vec<(u64, ClusterEvent)>,
    /// Events that only this server holds, because it has no quorum or the upgrade is not finalized.
    pub pending: Vec<ClusterEvent>,
    /// This server leads, and records the events of all servers, so no other needs to be asked.
    pub complete: bool,
}
