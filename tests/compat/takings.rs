//! The messages with which a mount takes a file, asks for `strict_fence`, and resumes under those rules. Feature level 5.

use crate::{Fixtures, samples};
use holdfast_types::{Generation, InodeId, LogIndex};
use holdfast_wire::extensions::Extensions;
use holdfast_wire::footprint::ResumeRule;
use holdfast_wire::lease::Reservation;
use holdfast_wire::namespace::{LogEnd, Mutation, Outcome, Query};
use holdfast_wire::replay::Regained;

#[test]
fn takings_keep_their_encoding() {
    let mut fixtures = Fixtures::load("0.5.0-takings");
    let inode = InodeId(2);
    fixtures.check("query.take", &Query::Take { inode });
    fixtures.check("query.reread", &Query::Reread { inode });
    let end = Reservation { generation: Generation(3), bound: 5, least: 4 };
    fixtures.check("mutation.reserve-append", &Mutation::ReserveAppend { inode, end });
    fixtures.check("mutation.fence-strictly", &Mutation::FenceStrictly);
    let rule = ResumeRule { is_strict: true, mutated_at: LogIndex(6) };
    fixtures.check("extension.resume-rule", &Extensions::default().with(&rule));
    let regained = Regained { is_batch_applied: true, held_volume: false };
    let ends = vec![LogEnd { attributes: samples::attributes(), is_commit_applied: false }];
    fixtures.check("outcome.regained-recovered", &Outcome::RegainedRecovered(regained, ends, vec![(inode, 7)]));
    fixtures.finish();
}
