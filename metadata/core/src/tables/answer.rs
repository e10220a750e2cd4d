//! The reply cache: each mutation's first reply, kept until the session acknowledges it.

use super::{Key, Row};
use holdfast_types::{LogIndex, Sequence, SessionId};
use holdfast_wire::namespace::{NamespaceError, Outcome};
use serde::{Deserialize, Serialize};

/// Cached replies.
pub(crate) const ANSWER: u8 = 0x0e;
/// Per-session summaries of the reply cache.
pub(crate) const ANSWERS: u8 = 0x0f;

/// A cached reply.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AnswerRow {
    /// The index at which the mutation was applied.
    pub(crate) applied: LogIndex,
    pub(crate) result: Result<Outcome, NamespaceError>,
}

impl Row for AnswerRow {}

/// The summary of a session's cached replies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AnswersRow {
    /// Requests below this sequence are stale.
    pub(crate) floor: Sequence,
    /// The number of cached replies.
    pub(crate) count: u32,
}

impl Default for AnswersRow {
    fn default() -> Self {
        Self { floor: Sequence(1), count: 0 }
    }
}

impl Row for AnswersRow {}

/// Key of a cached reply.
pub(crate) fn key(session: SessionId, sequence: Sequence) -> Vec<u8> {
    Key::of(ANSWER).number(session.0).number(sequence.0).done()
}

/// Key prefix of a session's cached replies.
pub(crate) fn of(session: SessionId) -> Vec<u8> {
    Key::of(ANSWER).number(session.0).done()
}

/// Key of a session's summary.
pub(crate) fn answers(session: SessionId) -> Vec<u8> {
    Key::of(ANSWERS).number(session.0).done()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip() {
        super::super::assert_round_trip(AnswerRow { applied: LogIndex(3), result: Err(NamespaceError::Exists) });
        super::super::assert_round_trip(AnswerRow { applied: LogIndex(3), result: Ok(Outcome::Done) });
        super::super::assert_round_trip(AnswersRow { floor: Sequence(9), count: 2 });
    }
}
