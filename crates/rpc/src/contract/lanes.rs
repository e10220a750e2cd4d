//! When a peer opens its connections, and when it closes unused ones.

use super::{ECHO, HOLD, LONG, Way, World, contract, echo, text, until};
use crate::{Peer, PeerOptions, Response, RpcError, ServerOptions};
use bytes::Bytes;
use std::sync::mpsc;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

contract!(
    sequential_calls_share_one_connection,
    a_further_lane_opens_only_when_the_open_ones_are_busy,
    an_unused_connection_closes_despite_heartbeats,
    a_call_after_the_close_reconnects_without_a_pause,
    a_call_in_flight_keeps_its_connection,
    calls_that_race_with_the_close_all_succeed,
);

const UNUSED: Duration = Duration::from_millis(50);

fn three_lanes() -> PeerOptions {
    PeerOptions { lanes: 3, ..PeerOptions::default() }
}

fn closing_after(unused: Duration) -> PeerOptions {
    PeerOptions { close_unused_after: Some(unused), beat: Some(unused), ..three_lanes() }
}

/// How many connections the server has accepted.
fn opened(world: &World) -> usize {
    world.recorder.see(|seen| seen.connected.len())
}

/// How many connections the server has seen end.
fn closed(world: &World) -> usize {
    world.recorder.see(|seen| seen.disconnected)
}

/// Makes a call, and waits until the server holds it.
async fn hold(world: &World, peer: &Peer) -> oneshot::Receiver<Result<Response, RpcError>> {
    let held = || world.recorder.see(|seen| seen.held.len());
    let before = held();
    let (sender, answer) = oneshot::channel();
    peer.call_then(HOLD, Bytes::new(), Bytes::new(), LONG, |result| drop(sender.send(result)));
    until("the call is held", || held() > before).await;
    answer
}

async fn sequential_calls_share_one_connection(way: Way) {
    let world = World::start(way).await;
    let peer = world.peer_with(three_lanes());
    for _ in 0..20 {
        echo(&peer, "one by one").await.expect("answered");
    }
    let (sender, answer) = oneshot::channel();
    let again = peer.clone();
    peer.call_then(ECHO, Bytes::new(), Bytes::new(), LONG, move |_| {
        again.call_then(ECHO, text("from a callback"), Bytes::new(), LONG, |result| drop(sender.send(result)));
    });
    answer.await.expect("completed").expect("answered");
    assert_eq!(opened(&world), 1);
}

async fn a_further_lane_opens_only_when_the_open_ones_are_busy(way: Way) {
    let world = World::start(way).await;
    let peer = world.peer_with(three_lanes());
    peer.call_on(2, ECHO, Bytes::new(), Bytes::new(), LONG).await.expect("answered");
    for expected in [1, 2, 3, 3] {
        hold(&world, &peer).await;
        assert_eq!(opened(&world), expected);
    }
}

async fn an_unused_connection_closes_despite_heartbeats(way: Way) {
    let heartbeat = UNUSED / 10;
    let world = World::start_with(way, ServerOptions { heartbeat, ..ServerOptions::default() }).await;
    let by_default = world.peer();
    echo(&by_default, "stays").await.expect("answered");
    let peer = world.peer_with(PeerOptions { heartbeat, ..closing_after(UNUSED) });
    echo(&peer, "closes").await.expect("answered");
    until("the server sees the close", || closed(&world) > 0).await;
    let open = world.recorder.see(|seen| seen.connected.iter().map(|(_, link)| link.is_open()).collect::<Vec<_>>());
    assert_eq!(open, [true, false]);
    assert_eq!(peer.build(), None, "the server may be upgraded before the next connection");
}

async fn a_call_after_the_close_reconnects_without_a_pause(way: Way) {
    let world = World::start(way).await;
    // A pause would outlast the call's deadline.
    let peer = world.peer_with(PeerOptions { pause_least: 4 * LONG, pause_most: 4 * LONG, ..closing_after(UNUSED) });
    for round in 1..=3 {
        echo(&peer, "again").await.expect("answered");
        until("the server sees the close", || closed(&world) == round).await;
        assert_eq!(opened(&world), round);
    }
}

async fn a_call_in_flight_keeps_its_connection(way: Way) {
    let world = World::start(way).await;
    let peer = world.peer_with(closing_after(UNUSED));
    let answer = hold(&world, &peer).await;
    for round in 1..=2 {
        echo(&peer, "on another lane").await.expect("answered");
        until("the other lane closes", || closed(&world) >= round).await;
    }
    let (_, respond) = world.recorder.see(|seen| seen.held.pop()).expect("held");
    let answered = Instant::now();
    respond.send(text("late"), Bytes::new());
    assert_eq!(answer.await.expect("completed").expect("answered").message, text("late"));
    until("its lane closes too", || closed(&world) == 3).await;
    assert!(answered.elapsed() >= UNUSED, "the time counts from the end of the call");
}

/// Calls repeatedly from this thread, each time just as the connection closes. Returns the number of calls.
fn call_at_each_close(peer: &Peer) -> usize {
    const CALLS: usize = 50;
    let (sender, answers) = mpsc::channel();
    for _ in 0..CALLS {
        let sender = sender.clone();
        peer.call_then(ECHO, Bytes::new(), Bytes::new(), LONG, move |result| drop(sender.send(result)));
        answers.recv().expect("completed").expect("answered");
        let Some(link) = peer.link() else { continue };
        let began = Instant::now();
        while link.is_open() {
            assert!(began.elapsed() < LONG, "the connection does not close");
            std::hint::spin_loop();
        }
    }
    CALLS
}

async fn calls_that_race_with_the_close_all_succeed(way: Way) {
    let world = World::start(way).await;
    let peer = world.peer_with(PeerOptions { lanes: 1, ..closing_after(Duration::from_millis(1)) });
    let mut calls = tokio::task::spawn_blocking(move || call_at_each_close(&peer)).await.expect("all are answered");
    assert!(opened(&world) >= calls, "each call needed a new connection");

    // These calls arrive before, during and after a close.
    let peer = world.peer_with(closing_after(Duration::from_millis(1)));
    let mut tasks = tokio::task::JoinSet::new();
    for task in 0..3 {
        let peer = peer.clone();
        calls += 60;
        tasks.spawn(async move {
            for round in 0..60 {
                echo(&peer, "racing").await.expect("answered");
                tokio::time::sleep(Duration::from_millis((task + round) % 4)).await;
            }
        });
    }
    tasks.join_all().await;
    assert_eq!(world.recorder.see(|seen| seen.requests.len()), calls, "each call arrives once");
}
