//! The heartbeat's extension that names a node's misplaced disks.

use crate::Fixtures;
use holdfast_types::DiskId;
use holdfast_wire::health::MisplacedDisks;

#[test]
fn misplaced_disks_keep_their_encoding() {
    let mut fixtures = Fixtures::load("0.5.0-places");
    let disks = MisplacedDisks { on_volumes: vec![(DiskId(2), "main".into())], without_limits: vec![DiskId(3)] };
    fixtures.check("extension.misplaced-disks", &disks);
    fixtures.finish();
}
