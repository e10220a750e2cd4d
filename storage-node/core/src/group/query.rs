//! A new primary's question to its members: which keys may differ.

use crate::local::KeyRange;
use holdfast_types::{Instant, MemberId, OpNumber};
use std::collections::BTreeMap;

/// The query for changed keys, and the reports received so far.
#[derive(Debug)]
pub(crate) struct Query {
    /// The new stream id, which the reports carry. It ends all older streams.
    pub(crate) stream: u64,
    pub(crate) reports: BTreeMap<MemberId, Report>,
    /// The keys that the local disk changed.
    pub(crate) own: Option<Vec<KeyRange>>,
    pub(crate) asked_at: Instant,
    /// When it was first asked.
    pub(crate) since: Instant,
}

impl Query {
    pub(crate) fn new(stream: u64, now: Instant) -> Self {
        Self { stream, reports: BTreeMap::new(), own: None, asked_at: now, since: now }
    }

    /// Whether a member has not reported yet.
    pub(crate) fn awaits(&self, member: MemberId) -> bool {
        !self.reports.contains_key(&member)
    }
}

/// A member's answer.
#[derive(Debug)]
pub(crate) struct Report {
    pub(crate) last: OpNumber,
    pub(crate) settled: OpNumber,
    pub(crate) changed: Vec<KeyRange>,
}
