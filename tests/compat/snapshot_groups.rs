//! The requests about group snapshots, and the label of their members. Feature level 5.

use crate::Fixtures;
use holdfast_types::{SessionId, VolumeId};
use holdfast_wire::metadata::Request;
use holdfast_wire::snapshot::{NewGroup, Seal, SnapshotRequest};

#[test]
fn snapshot_groups_keep_their_encoding() {
    let mut fixtures = Fixtures::load("0.5.0-snapshot-groups");
    let labels = [("key".into(), "value".into())].into();
    let new = NewGroup { volumes: vec![VolumeId(2), VolumeId(3)], name: "name".into(), labels, nonce: 4 };
    let labelled = new.clone().labelled();
    let seals = labelled.members().map(|new| Seal { new, pause: 5, writers: vec![SessionId(6)] }).collect();
    for (name, request) in [
        ("check", SnapshotRequest::CheckGroup(new.clone())),
        ("create", SnapshotRequest::CreateGroup(new)),
        ("seal", SnapshotRequest::SealGroup(seals)),
    ] {
        fixtures.check(&format!("request.{name}-group"), &Request::Snapshot(Box::new(request)));
    }
    fixtures.finish();
}
