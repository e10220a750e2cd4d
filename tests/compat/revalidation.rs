//! The query with which a mount keeps its cached pages. Feature level 4.

use crate::Fixtures;
use holdfast_types::{InodeId, LogIndex};
use holdfast_wire::namespace::Query;

#[test]
fn a_revalidation_keeps_its_encoding() {
    let mut fixtures = Fixtures::load("0.4.0-revalidation");
    fixtures.check("query.revalidate", &Query::Revalidate { files: vec![(InodeId(5), LogIndex(6))] });
    fixtures.finish();
}
