//! The answer to a query under a lease. Feature level 4.

use crate::Fixtures;
use holdfast_types::{InodeId, LogIndex};
use holdfast_wire::lease::Leased;
use holdfast_wire::leased_query::{AnsweredAhead, LeasedOutcome};
use holdfast_wire::metadata::Response;
use holdfast_wire::namespace::{Outcome, Query};

#[test]
fn leased_outcomes_keep_their_encoding() {
    let mut fixtures = Fixtures::load("0.4.0-leased-queries");
    let ahead = AnsweredAhead {
        query: Query::ReadDirectory { inode: InodeId(2), after: 0, limit: 32, plus: false },
        outcome: Outcome::Directory { entries: Vec::new(), end: true, parent: InodeId(1) },
        leased: Some(Leased::default()),
    };
    let whole = LeasedOutcome { outcome: Outcome::Done, quiet_since: LogIndex(3), ahead: vec![ahead] };
    fixtures.check("response.leased-outcome", &Response::LeasedOutcome(Box::new(whole)));
    fixtures.finish();
}
