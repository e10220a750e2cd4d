//! Shard 0's events, and the findings that have started but not ended. Feature level 2.

use super::{Key, Row};
use holdfast_wire::events::ClusterEvent;
use serde::{Deserialize, Serialize};

/// Events by position.
pub(crate) const EVENT: u8 = 0x27;
/// The event that started each open finding. It outlives the entry in the bounded list.
pub(crate) const FINDING: u8 = 0x28;

/// An event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EventRow(pub(crate) ClusterEvent);

impl Row for EventRow {}

/// Key of an event.
pub(crate) fn key(position: u64) -> Vec<u8> {
    Key::of(EVENT).number(position).done()
}

/// Key of an open finding.
pub(crate) fn finding(code: &str, subject: &str) -> Vec<u8> {
    Key::of(FINDING).name(code.as_bytes()).name(&[0]).name(subject.as_bytes()).done()
}
