//! One sample of each message that protocol level 3 has added.

use crate::Fixtures;
use holdfast_wire::level::Level;
use holdfast_wire::metadata::Request;

#[test]
fn messages_of_level_3_keep_their_encoding() {
    let mut fixtures = Fixtures::load("0.3.0");
    fixtures.check("envelope.raise-level-3", &crate::samples::envelope(Request::RaiseLevel { to: Level::V3 }));
    fixtures.finish();
}
