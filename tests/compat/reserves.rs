//! The message with which a full member offers its reserve. Feature level 6.

use crate::Fixtures;
use holdfast_wire::group::GroupBody;

#[test]
fn a_report_of_a_reserve_keeps_its_encoding() {
    let mut fixtures = Fixtures::load("0.6.0-reserves");
    let body = GroupBody::PersistedLow { stream: 1, durable: 2, received: 3, gap: true, stuck: false };
    fixtures.check("group.persisted-low", &body);
    fixtures.finish();
}
