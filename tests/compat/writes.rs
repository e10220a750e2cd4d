//! Patches, and closes with a size commit. The recovery journal stores both, and the Raft log the latter.

use crate::Fixtures;
use holdfast_types::{Generation, InodeId, Timestamp, VolumeId};
use holdfast_wire::chunk::ChunkOp;
use holdfast_wire::group::{CopyRun, GroupChange, KeyRange};
use holdfast_wire::namespace::{Mutation, SizeCommit};

#[test]
fn patches_and_sized_closes_keep_their_encoding() {
    let mut fixtures = Fixtures::load("0.4.0-writes");
    let chunk = KeyRange::volume(VolumeId(1)).first;
    let runs = vec![CopyRun { offset: 2, length: 3, sums: vec![4] }];
    fixtures.check("chunk-request", &ChunkOp::Patch { chunk, runs: runs.clone() });
    fixtures.check("group-change", &GroupChange::Patch { chunk, runs });
    let size = SizeCommit {
        inode: InodeId(2),
        generation: Generation(3),
        size: 4,
        mtime: Timestamp { seconds: 5, nanos: 6 },
        release: true,
        clear_set_ids: false,
        sparse: false,
    };
    fixtures.check("mutation", &Mutation::CommitAndClose(size));
    fixtures.finish();
}
