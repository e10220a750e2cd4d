//! The messages about given-up data and abandoned shards. Storage nodes also store the map.

use crate::{Fixtures, samples};
use holdfast_types::{
    DiskId, Epoch, GroupId, Incarnation, LogIndex, MemberId, NodeId, ServerId, SetId, ShardId, Term, Timestamp,
    VolumeId,
};
use holdfast_wire::admin::{AdminAnswer, AdminRequest};
use holdfast_wire::branches::Breaks;
use holdfast_wire::chunk::ChunkOp;
use holdfast_wire::group::{GroupChange, KeyRange};
use holdfast_wire::loss::{IntactVersion, KeptReplicas, LossRequest, Marks};
use holdfast_wire::map::ClusterMap;
use holdfast_wire::metadata::Request;

fn unmarked_map() -> ClusterMap {
    ClusterMap { unmarked: [(ShardId(2), GroupId(5))].into(), ..ClusterMap::default() }
}

fn map_with_breaks() -> ClusterMap {
    let breaks = Breaks {
        given_up: [(SetId::DEFAULT, LogIndex(6))].into(),
        replaced: [(VolumeId(4), LogIndex(7))].into(),
        restored: Some(Timestamp { seconds: 8, nanos: 9 }),
    };
    ClusterMap { breaks, ..ClusterMap::default() }
}

#[test]
fn messages_about_losses_keep_their_encoding() {
    let mut fixtures = Fixtures::load("0.4.0-losses");
    let volume = VolumeId(1);
    let KeyRange { first: chunk, last } = KeyRange::volume(volume);
    let marks = Marks { used: vec![0..2, 4..5], clears_others: true, end: 20_000, is_dense: false };
    fixtures.check("chunk-request", &ChunkOp::MarkLost { chunk, marks: marks.clone() });
    fixtures.check("group-change", &GroupChange::MarkLost { chunk, marks });
    let requests = [
        Request::Loss(Box::new(LossRequest::Marked { term: Term(3), groups: vec![(GroupId(5), Epoch(6))] })),
        Request::Loss(Box::new(LossRequest::AcceptZeros { volume, cleared: vec![chunk], forked: vec![last] })),
        Request::AbandonShard { server: ServerId(4) },
    ];
    fixtures.check("requests", &requests.map(samples::envelope));
    fixtures.check("admin", &AdminRequest::ListGivenUp { after: Some((DiskId(2), GroupId(5), chunk)) });
    fixtures.check("map", &unmarked_map());
    fixtures.check("map-breaks", &map_with_breaks());
    fixtures.finish();
}

#[test]
fn messages_about_salvage_keep_their_encoding() {
    let mut fixtures = Fixtures::load("0.5.0-salvage");
    let (group, chunk) = (GroupId(5), KeyRange::volume(VolumeId(1)).last);
    let member = MemberId { node: NodeId(2), disk: DiskId(3), incarnation: Incarnation(4) };
    fixtures.check("chunk-op.take-back", &ChunkOp::TakeBack { chunk, offset: 4096, sums: vec![6, 7] });
    fixtures.check("group-change.cut", &GroupChange::MarkLost { chunk, marks: Marks::cut(10) });
    let requests = [
        AdminRequest::ListKept,
        AdminRequest::DropKept,
        AdminRequest::ListIntact { member, group, chunk },
        AdminRequest::ReadBlocks { member, group, chunk, blocks: 8..9 },
    ];
    fixtures.check("admin.requests", &requests);
    let intact = IntactVersion { layer: chunk.born, number: Default::default(), blocks: vec![0..2, 4..5] };
    let answers = [
        AdminAnswer::Kept(KeptReplicas(vec![(group, member)])),
        AdminAnswer::Intact(vec![intact]),
        AdminAnswer::Blocks(vec![(8, "bytes".into())]),
    ];
    fixtures.check("admin.answers", &answers);
    fixtures.finish();
}
