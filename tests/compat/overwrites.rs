//! The messages with which the cluster finds what an ended session has overwritten. Feature level 5.

use crate::Fixtures;
use holdfast_types::{ChunkIndex, Generation, InodeId, Sequence, SessionId, VolumeId};
use holdfast_wire::chunk::{ChunkAnswer, ChunkOp, Tracking};
use holdfast_wire::namespace::Mutation;
use holdfast_wire::overwrites::{Declaration, LastChange};

#[test]
fn tracked_overwrites_keep_their_encoding() {
    let mut fixtures = Fixtures::load("0.5.0-overwrites");
    let (volume, inode, generation, session) = (VolumeId(1), InodeId(2), Generation(3), SessionId(6));
    let declaration = Declaration { added: vec![(inode, Sequence(7))], withdrawn: vec![InodeId(8)] };
    fixtures.check("mutation.declare", &Mutation::Declare(declaration));
    fixtures.check("tracking.overwrite", &Tracking::Overwrite);
    let (from, upto) = (ChunkIndex(4), ChunkIndex(5));
    fixtures.check("chunk-op.last-change", &ChunkOp::LastChange { volume, inode, generation, from, upto, session });
    let last = LastChange { sequence: Sequence(9), may_be_dropped: true };
    fixtures.check("chunk-answer.last-change", &ChunkAnswer::LastChange(last));
    fixtures.finish();
}
