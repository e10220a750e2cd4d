//! Fails a request that the servers' builds cannot serve, so that its caller does not wait for ever.
//!
//! A mutation is never given up, because an earlier attempt may have been applied. An open session whose servers have
//! become incompatible waits as in any outage, and continues when they are rolled back.

use crate::effect::Failure;
use holdfast_types::{LogIndex, Term};
use holdfast_wire::metadata::{Answer, MetadataError, Request};

/// Attempts for each server before a request fails. A follower of another build must not fail what the leader can
/// serve.
const ROUNDS: usize = 3;

/// Turns a failure into a refusal if `attempts` at `servers` have shown that retrying is of no use.
pub(super) fn settle(
    result: Result<Answer, Failure>,
    request: &Request,
    attempts: u32,
    servers: usize,
) -> Result<Answer, Failure> {
    let Err(failure) = result else { return result };
    let is_final = match failure {
        Failure::Unreachable | Failure::TimedOut => false,
        Failure::Incompatible(_) => matches!(request, Request::OpenSession { .. }),
        Failure::Unsupported | Failure::Malformed => {
            matches!(
                request,
                Request::OpenSession { .. }
                    | Request::Browse(_)
                    | Request::Attach { .. }
                    | Request::Resume(_)
                    | Request::ResumeV2(..)
                    | Request::ReportUses(_)
                    | Request::Query(_)
            )
        }
    };
    if !is_final || (attempts as usize) < ROUNDS * servers {
        return Err(failure);
    }
    let result = Err(MetadataError::Invalid { reason: format!("metadata server: {failure}") });
    Ok(Answer { term: Term(0), applied: LogIndex(0), result, leased: None, delegated: None })
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::InodeId;
    use holdfast_wire::namespace::{Mutation, Query};
    use holdfast_wire::open::Access;

    #[test]
    fn a_query_whose_answers_cannot_be_decoded_fails_and_a_mutation_waits() {
        let query = Request::Query(Query::AwaitTrim { inode: InodeId(1) });
        let mutation = Request::Mutate(Mutation::Open { inode: InodeId(1), access: Access::Write });
        let fails = |failure, request, attempts| settle(Err(failure), request, attempts, 3).is_ok();
        assert!(fails(Failure::Malformed, &query, 9) && fails(Failure::Unsupported, &query, 9));
        assert!(!fails(Failure::Malformed, &query, 8), "other servers are tried first");
        assert!(!fails(Failure::Unreachable, &query, 1000));
        assert!(!fails(Failure::Malformed, &mutation, 1000));
    }
}
