//! The request with which a mount ends its predecessor's session. Feature level 5.

use crate::Fixtures;
use holdfast_types::SessionId;
use holdfast_wire::end_reason::{EndReason, Wanted};
use holdfast_wire::metadata::Request;
use holdfast_wire::predecessor::{Evidence, Predecessor};

#[test]
fn predecessors_keep_their_encoding() {
    let mut fixtures = Fixtures::load("0.5.0-predecessors");
    for (name, evidence) in [("exited", Evidence::Exited), ("inherited", Evidence::Inherited)] {
        let request = Request::EndPredecessor(Predecessor { session: SessionId(2), pid: 3, evidence });
        fixtures.check(&format!("request.end-predecessor-{name}"), &request);
    }
    fixtures.check("reason.place", &EndReason::Displaced(Wanted::Place));
    fixtures.finish();
}
