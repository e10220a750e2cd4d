//! The answer to a *leased query*: one whose envelope names the term of a lease that was valid when the query began.
//!
//! No released mount names a term in a query, so none gets this answer.

use crate::lease::Leased;
use crate::namespace::{Outcome, Query};
use holdfast_types::LogIndex;
use serde::{Deserialize, Serialize};

/// The most entries of a directory that is listed for a single lookup. By eye: such a listing adds little to the cost
/// of a request.
pub const SMALL_DIRECTORY_ENTRIES: u64 = 32;

/// An outcome, and what saves the mount its next round trips. All of it holds at the answer's index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeasedOutcome {
    /// The query's own outcome.
    pub outcome: Outcome,
    /// After this index, no trim and no other session's right to write has ended in the volume.
    pub quiet_since: LogIndex,
    /// Answers to the queries that are likely to follow.
    pub ahead: Vec<AnsweredAhead>,
}

/// A query that the mount has not sent, with its answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AnsweredAhead {
    pub query: Query,
    pub outcome: Outcome,
    /// The read leases that come with it.
    pub leased: Option<Leased>,
}
