//! The rows by which shard 0 notices that the metadata servers or the storage disks were rolled back. Feature level 6.

use super::{Key, Row};
use holdfast_types::{DiskId, Incarnation, LogIndex, NodeId, Term, Timestamp};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The state of the timeline as a whole.
pub(crate) const TIMELINE: u8 = 0x88;
/// The terms of shard 0.
pub(crate) const TERM: u8 = 0x89;
/// The journal positions of disks.
pub(crate) const JOURNAL: u8 = 0x8a;

/// The state of the timeline as a whole.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TimelineRow {
    /// A point up to this index proves nothing. Its term is forgotten, or a metadata restore has replaced its history.
    pub(crate) floor: LogIndex,
    pub(crate) rollback: Option<Rollback>,
}

impl Row for TimelineRow {}

/// The record that the metadata servers run from older copies of their directories.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Rollback {
    /// The storage nodes that have seen what the copies lack. Never empty.
    pub(crate) witnesses: BTreeSet<NodeId>,
    /// The witnesses' history has this log up to here.
    pub(crate) shared: LogIndex,
    /// When the servers began to go on from the copies.
    pub(crate) forked: Timestamp,
}

/// Key of the timeline's state.
pub(crate) fn key() -> Vec<u8> {
    vec![TIMELINE]
}

/// The points of one term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TermRow {
    /// The time of the first.
    pub(crate) began: Timestamp,
    pub(crate) last: LogIndex,
}

impl Row for TermRow {}

/// Key of a term.
pub(crate) fn term(term: Term) -> Vec<u8> {
    Key::of(TERM).number(term.0).done()
}

/// How far a disk's journal was durable in its newest incarnation, and in those that a view still names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct JournalRow(pub(crate) BTreeMap<Incarnation, u64>);

impl Row for JournalRow {}

/// Key of a disk.
pub(crate) fn journal((node, disk): (NodeId, DiskId)) -> Vec<u8> {
    Key::of(JOURNAL).number(node.0).number(disk.0.into()).done()
}
