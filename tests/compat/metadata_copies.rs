//! The manifest of a copy of the metadata, and the messages with which a restore reads such a copy. Protocol level 6.

use crate::Fixtures;
use bytes::Bytes;
use holdfast_types::{ClusterId, DiskId, LogIndex, ServerId, ShardId, Term, Timestamp};
use holdfast_wire::admin::{AdminAnswer, AdminRequest};
use holdfast_wire::extensions::Extensions;
use holdfast_wire::history::Watermark;
use holdfast_wire::metadata_copy::{CopyAnswer, CopyRequest, HeldCopies, Manifest, Part};

#[test]
fn copies_of_the_metadata_keep_their_encoding() {
    let mut fixtures = Fixtures::load("0.6.0-metadata-copies");
    let manifest = Manifest {
        cluster: ClusterId(1),
        server: ServerId(2),
        shard: ShardId(3),
        rows_format: 16,
        generation: 4,
        base_bytes: 5,
        log_bytes: 6,
        at: [(LogIndex(7), Term(8)), (LogIndex(9), Term(10))],
        current_at: Timestamp { seconds: 11, nanos: 12 },
        extensions: Extensions::default(),
    };
    fixtures.check("copy.manifest-file", &manifest.seal());
    assert_eq!(Manifest::unseal(&manifest.seal()).as_ref(), Some(&manifest));
    let read = |part| CopyRequest::Read { disk: DiskId(1), shard: ShardId(2), generation: 3, part, offset: 4 };
    let requests = [CopyRequest::List, read(Part::Base), read(Part::Log)];
    fixtures.check("admin.request-metadata-copies", &requests.map(AdminRequest::MetadataCopies));
    let watermark = Watermark([(Term(1), LogIndex(2)), (Term(3), LogIndex(4))]);
    let held = HeldCopies { watermarks: vec![(watermark, manifest.current_at)], copies: vec![(DiskId(1), manifest)] };
    let answers = [CopyAnswer::Held(held), CopyAnswer::Piece(Bytes::from_static(b"rows"))];
    fixtures.check("admin.answer-metadata-copies", &answers.map(AdminAnswer::MetadataCopies));
    fixtures.finish();
}
