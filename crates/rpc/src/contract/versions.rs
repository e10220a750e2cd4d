//! The version handshake: each end learns the other's build, and builds without a common level do not connect.

use super::{Way, World, client_identity, contract, echo, server_identity};
use crate::{Peer, PeerOptions, ServerOptions};
use holdfast_wire::build::{Build, Commit, Incompatible};
use holdfast_wire::level::Level;
use std::time::Duration;

contract!(each_end_learns_the_other_build, builds_without_a_common_level_are_named_and_not_dialled_again);

async fn each_end_learns_the_other_build(way: Way) {
    let world = World::start(way).await;
    let newer = Build { commit: Commit::new("abc1234"), highest: Level(9), ..Build::THIS };
    let identity = client_identity().running(newer);
    let expected = Some(server_identity().me());
    let options = PeerOptions { local: way == Way::Local, ..PeerOptions::default() };
    let peer = Peer::new(identity, way.transport(), vec![world.address()], expected, options);
    assert_eq!(peer.build(), None);
    echo(&peer, "hello").await.expect("answered");
    assert_eq!(peer.build(), Some(Build::THIS));
    assert_eq!(world.recorder.see(|seen| seen.connected[0].1.build()), newer);
}

async fn builds_without_a_common_level_are_named_and_not_dialled_again(way: Way) {
    let mut world = World::start(way).await;
    let theirs = Build { lowest: Level(8), highest: Level(9), ..Build::THIS };
    world.serve(&super::any_address(), server_identity().running(theirs), ServerOptions::default()).await;
    let peer = world.peer_with(PeerOptions { connect_timeout: Duration::from_secs(30), ..PeerOptions::default() });
    let builds = Some(Incompatible { ours: Build::THIS, theirs });
    let error = echo(&peer, "hello").await.expect_err("refused");
    assert_eq!(error.incompatible(), builds, "{error}");
    assert!(!error.may_have_executed() && world.recorder.see(|seen| seen.connected.is_empty()));
    // Another attempt would find that the server is gone.
    world.server = None;
    assert_eq!(echo(&peer, "again").await.expect_err("refused").incompatible(), builds);
}
