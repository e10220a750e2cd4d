//! Takes what the leader adds to the answer of a leased query.

use super::cache;
use crate::ops::state::context::{Context, FileData};
use crate::ops::state::purpose::Tagged;
use holdfast_types::Instant;
use holdfast_wire::leased_query::{AnsweredAhead, LeasedOutcome};
use holdfast_wire::metadata::{Answer, Request, Response};

/// Returns the answer to the query alone. Any other answer passes unchanged.
pub(in crate::ops) fn unpack(
    cx: &mut Context,
    data: &mut FileData,
    tag: &Tagged,
    sent_at: Instant,
    answer: Answer,
) -> Answer {
    let Answer { term, applied, .. } = answer;
    let Ok(Response::LeasedOutcome(whole)) = answer.result else { return answer };
    let LeasedOutcome { outcome, quiet_since, ahead } = *whole;
    data.files.confirmations.on_quiet(quiet_since, applied);
    for AnsweredAhead { query, outcome, leased } in ahead {
        // The mount would not have sent this query before those operations were committed.
        if query.inode().is_some_and(|inode| cx.log.changes(inode)) {
            continue;
        }
        let part = Answer { term, applied, result: Ok(Response::Outcome(outcome)), leased, delegated: None };
        learn(cx, data, &Request::Query(query), tag, sent_at, part);
    }
    Answer { result: Ok(Response::Outcome(outcome)), ..answer }
}

/// Caches an answer as if its request had been sent together with the tagged one.
fn learn(cx: &mut Context, data: &mut FileData, request: &Request, tag: &Tagged, sent_at: Instant, answer: Answer) {
    let Some(leased) = cache::cacheable(cx, request, tag, sent_at, &answer) else { return };
    let Ok(Response::Outcome(mut outcome)) = answer.result else { return };
    if cx.log.correct(&mut outcome, answer.applied, &mut cx.names) {
        cache::learn(cx, data, request, tag, answer.applied, &Ok(outcome), Some(&leased));
    }
}
