//! The extensions by which the metadata servers and the storage disks witness each other. Feature level 6.

use crate::Fixtures;
use holdfast_types::{DiskId, Incarnation, LogIndex, ServerId, Term, Timestamp};
use holdfast_wire::evidence::JournalPositions;
use holdfast_wire::extensions::Extensions;
use holdfast_wire::history::{EarlierApplied, TimelinePoint};

#[test]
fn points_and_positions_keep_their_encoding() {
    let mut fixtures = Fixtures::load("0.6.0-timeline");
    let point = TimelinePoint { index: LogIndex(1), term: Term(2), began: Timestamp { seconds: 3, nanos: 4 } };
    let journals = JournalPositions([((DiskId(5), Incarnation(6)), 7)].into());
    fixtures.check("extensions.heartbeat", &Extensions::default().with(&point).with(&journals));
    let earlier = EarlierApplied([(ServerId(8), LogIndex(9))].into());
    fixtures.check("extensions.history", &Extensions::default().with(&earlier));
    fixtures.finish();
}
