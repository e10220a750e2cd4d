//! One sample of each message about snapshots and clones. Protocol level 2.

use crate::{Fixtures, samples};
use holdfast_types::{MapVersion, SessionId, Timestamp, VolumeId};
use holdfast_wire::chunk::{ChunkAnswer, ChunkOp};
use holdfast_wire::credential::MapAccess;
use holdfast_wire::family::Family;
use holdfast_wire::family::Held;
use holdfast_wire::group::{GroupChange, KeyRange, SharedBlocks};
use holdfast_wire::metadata::{Event, MetadataError, Request, Response};
use holdfast_wire::namespace::{Outcome, Query};
use holdfast_wire::snapshot::{NewSnapshot, Seal, Snapshot, SnapshotRequest};
use holdfast_wire::volume::{Labels, Limits};

pub fn check(fixtures: &mut Fixtures) {
    let (volume, snapshot, nonce, name) = (VolumeId(4), VolumeId(5), 6, || "name".to_owned());
    let labels = || Labels::from([("key".to_owned(), "value".to_owned())]);
    let (limits, open) = (Limits { bytes: Some(7), inodes: Some(8) }, Default::default());
    let new = NewSnapshot { volume, name: name(), labels: labels(), nonce };
    let requests = [
        SnapshotRequest::Create(new.clone()),
        SnapshotRequest::Seal(Seal { new, pause: 9, writers: vec![SessionId(10)] }),
        SnapshotRequest::List { volume: Some("main".into()), name: Some(name()), after: snapshot },
        SnapshotRequest::Delete { snapshot },
        SnapshotRequest::Clone { snapshot, name: name(), limits, open, labels: labels(), nonce },
        SnapshotRequest::Rollback { snapshot, labels_version: 11, nonce },
        SnapshotRequest::Measure { family: volume, age_ms_max: 12 },
    ];
    fixtures.check("snapshot.requests", &requests.map(|request| samples::envelope(Request::Snapshot(request.into()))));
    let taken = Snapshot {
        id: snapshot,
        source: volume,
        volume: "main".into(),
        name: name(),
        family: VolumeId(3),
        created: Timestamp { seconds: 13, nanos: 14 },
        bytes: 15,
        inodes: 16,
        limits,
        open,
        labels: labels(),
    };
    let held = Held::from([(snapshot, 17)]);
    let answers = [
        Ok(Response::Snapshots(vec![taken])),
        Ok(Response::Held(Some(held.clone()))),
        Ok(Response::Outcome(Outcome::Unpaused { map_min: MapVersion(18) })),
        Err(MetadataError::NoSnapshot { name: name() }),
        Err(MetadataError::SnapshotExists { name: name() }),
        Err(MetadataError::SnapshotFailed { reason: name() }),
    ];
    fixtures.check("snapshot.answers", &answers.map(samples::answer));
    fixtures.check("snapshot.events", &[Event::Flush, Event::Pause]);
    fixtures.check("snapshot.queries", &[Query::Flushed { number: 9 }, Query::Paused { number: 9 }]);
    let mut family = Family::of(volume);
    let from = family.seal(volume, snapshot).unwrap();
    family.branch_from(snapshot, VolumeId(19)).unwrap();
    let chunk = KeyRange::volume(volume).first.at(family.layer(volume).unwrap());
    fixtures.check("snapshot.families", &MapAccess { families: vec![family], ..MapAccess::default() });
    let range = KeyRange::versions(chunk);
    fixtures.check("snapshot.chunk-requests", &[ChunkOp::Survey { range }, ChunkOp::Collect { range }]);
    fixtures.check("snapshot.surveyed", &ChunkAnswer::Surveyed { through: chunk, held, has_garbage: true });
    let shared = Some(SharedBlocks { from, blocks: vec![0..1, 2..3], digest: 20 });
    let replace = GroupChange::Replace { chunk, length: 21, shared, runs: Vec::new(), contenders: Vec::new() };
    fixtures.check("snapshot.replace", &replace);
}
