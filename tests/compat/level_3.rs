//! One sample of each message that protocol level 3 has added.

use crate::Fixtures;
use holdfast_types::{Generation, InodeId, Timestamp};
use holdfast_wire::level::Level;
use holdfast_wire::metadata::Request;
use holdfast_wire::namespace::{
    MTIME_UNCHANGED, Mutation, NewNode, ONLY_CLEARS_SET_IDS, Outcome, SetAttributes, Staged,
};

#[test]
fn messages_of_level_3_keep_their_encoding() {
    let mut fixtures = Fixtures::load("0.3.0");
    fixtures.check("envelope.raise-level-3", &crate::samples::envelope(Request::RaiseLevel { to: Level::V3 }));
    staging(&mut fixtures);
    let set = SetAttributes { mode: Some(ONLY_CLEARS_SET_IDS | 0o644), ..SetAttributes::default() };
    fixtures.check("set-attributes.relative-mode", &set);
    fixtures.check("mtime-unchanged", &MTIME_UNCHANGED);
    fixtures.finish();
}

fn staging(fixtures: &mut Fixtures) {
    let (inode, generation) = (InodeId(7), Generation(2));
    let content = Staged { generation, size: 3, mtime: Some(Timestamp { seconds: 4, nanos: 5 }) };
    let set = SetAttributes { size: Some(0), ..SetAttributes::default() };
    fixtures.check("mutation.stage", &Mutation::Stage { inodes: vec![inode] });
    fixtures.check("mutation.rewrite", &Mutation::Rewrite { inode, set, content });
    fixtures.check("node.written", &NewNode::Written(content));
    fixtures.check("outcome.staged", &Outcome::Staged { generation });
}
