//! The messages with which a storage node validates a disk cache. Feature level 5.

use crate::Fixtures;
use holdfast_types::{ChunkIndex, ChunkKey, Epoch, Generation, InodeId, OpCount, OpNumber, SnapshotNumber, VolumeId};
use holdfast_wire::chunk::{ChunkAnswer, ChunkOp};
use holdfast_wire::stamp::Stamp;

#[test]
fn stamped_reads_keep_their_encoding() {
    let mut fixtures = Fixtures::load("0.5.0-disk-cache");
    let (volume, inode, generation, index) = (VolumeId(1), InodeId(2), Generation(3), ChunkIndex(4));
    let chunk = ChunkKey { volume, inode, generation, index, born: SnapshotNumber(0) };
    let stamp = Stamp { layer: SnapshotNumber(5), number: OpNumber { epoch: Epoch(6), count: OpCount(7) }, length: 8 };
    fixtures.check("chunk-op.read-unless", &ChunkOp::ReadUnless { chunk, offset: 9, length: 10, stamp: Some(stamp) });
    fixtures.check("chunk-answer.stamped", &ChunkAnswer::Stamped { sums: vec![11], stamp });
    fixtures.check("chunk-answer.unchanged", &ChunkAnswer::Unchanged { sums: vec![12] });
    fixtures.finish();
}
