//! Tests of the requests that make up a job.

use super::*;
use std::collections::BTreeSet;

#[test]
fn trim_cuts_the_boundary_chunk_deletes_the_rest_and_fences() {
    let row = TrimRow { generation: Generation(3), from: CHUNK_BYTES + 10, to: 3 * CHUNK_BYTES };
    let job = trim_job(VolumeId(1), InodeId(9), row, 64);
    let group = |index| GroupId::of(VolumeId(1), InodeId(9), ChunkIndex(index), 64);
    assert_eq!(job.left.keys().copied().collect::<BTreeSet<_>>(), BTreeSet::from([group(1), group(2)]));
    assert!(matches!(job.left[&group(1)][0], ChunkOp::Cut { length: 10, .. }));
    assert!(matches!(job.left[&group(2)][0], ChunkOp::Delete { generation: Generation(3), from: ChunkIndex(2), .. }));
    for ops in job.left.values() {
        assert!(matches!(ops.back(), Some(ChunkOp::Delete { generation: NO_GENERATION, .. })));
    }
    let whole = purge_job(
        Content { family: VolumeId(1), inode: InodeId(9), generation: Generation(3) },
        PurgeRow { end: u64::MAX >> 1 },
        64,
    );
    assert_eq!(whole.left.len(), 64, "a sparse giant touches every group once");
}
