//! The create that holds no name, and the end of a session whose name was replaced. Feature level 6.

use crate::Fixtures;
use holdfast_wire::end_reason::{EndReason, Wanted};
use holdfast_wire::namespace::NewNode;

#[test]
fn held_names_keep_their_encoding() {
    let mut fixtures = Fixtures::load("0.6.0-held-names");
    fixtures.check("node.plain-file", &NewNode::PlainFile);
    fixtures.check("end-reason.name", &EndReason::Displaced(Wanted::Name));
    fixtures.finish();
}
