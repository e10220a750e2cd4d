//! More connection attempts than a server can take at once.

use super::{LONG, Way, World, any_address, client_identity, contract, echo, identity, run, server_identity, until};
use crate::admission::Origin;
use crate::listen::{Accepted, Listeners};
use crate::{Peer, PeerOptions, Role, ServerOptions, Transport};
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpStream, UdpSocket};

contract!(each_handshake_makes_room_for_the_next);

fn patient() -> PeerOptions {
    PeerOptions { connect_timeout: LONG, ..PeerOptions::default() }
}

async fn next(listeners: &Listeners) -> Accepted {
    listeners.accept().await.expect("accepted").expect("open")
}

/// Puts off a new caller until it has repeated its attempt.
async fn next_confirmed(listeners: &Listeners) -> Accepted {
    let mut accepted = next(listeners).await;
    assert!(accepted.is_unconfirmed());
    while accepted.is_unconfirmed() {
        accepted.put_off();
        accepted = next(listeners).await;
    }
    accepted
}

async fn each_handshake_makes_room_for_the_next(way: Way) {
    let world = World::start_with(way, ServerOptions { strangers_max: 2, ..ServerOptions::default() }).await;
    let peers: Vec<_> = (0..20).map(|_| world.peer_with(PeerOptions { keep_connected: true, ..patient() })).collect();
    until("all are connected", || peers.iter().all(|peer| peer.link().is_some())).await;
    for peer in &peers {
        echo(peer, "x").await.expect("answered");
    }
}

#[test]
fn a_closed_socket_is_noticed_behind_its_unread_bytes() {
    run(async {
        let (listeners, at) = Listeners::bind(&server_identity(), Transport::Tls, &any_address()).await.expect("bound");
        let mut caller = TcpStream::connect(at.as_str()).await.expect("connected");
        caller.write_all(b"a first flight").await.expect("sent");
        let accepted = next(&listeners).await;
        assert!(!accepted.is_abandoned());
        drop(caller);
        until("the close is noticed", || accepted.is_abandoned()).await;
    });
}

#[test]
fn a_caller_that_is_put_off_confirms_its_attempt() {
    run(async {
        let server = server_identity();
        let (listeners, at) = Listeners::bind(&server, Transport::Quic, &any_address()).await.expect("bound");
        let options = PeerOptions { keep_connected: true, ..patient() };
        let _peer = Peer::new(client_identity(), Transport::Quic, vec![at], Some(server.me()), options);
        let accepted = next_confirmed(&listeners).await;
        assert_eq!(accepted.admit(&server).await.expect("admitted").proven.peer, client_identity().me());
    });
}

#[test]
fn a_server_that_has_answered_gets_longer_than_the_connect_timeout() {
    run(async {
        let server = server_identity();
        let (listeners, at) = Listeners::bind(&server, Transport::Quic, &any_address()).await.expect("bound");
        let connect_timeout = Duration::from_secs(1);
        let options = PeerOptions { keep_connected: true, connect_timeout, ..PeerOptions::default() };
        let _peer = Peer::new(client_identity(), Transport::Quic, vec![at], Some(server.me()), options);
        let accepted = next_confirmed(&listeners).await;
        tokio::time::sleep(connect_timeout * 3 / 2).await;
        assert_eq!(accepted.admit(&server).await.expect("admitted").proven.peer, client_identity().me());
    });
}

#[test]
fn after_a_timeout_an_attempt_sends_few_datagrams() {
    run(async {
        let silent = UdpSocket::bind("127.0.0.1:0").await.expect("bound");
        let at = vec![silent.local_addr().expect("known").into()];
        let options = PeerOptions { connect_timeout: Duration::from_millis(500), ..PeerOptions::default() };
        let peer = Peer::new(client_identity(), Transport::Quic, at, Some(server_identity().me()), options);
        let received = || std::iter::from_fn(|| silent.try_recv(&mut [0; 1]).ok()).count();
        echo(&peer, "first").await.expect_err("unanswered");
        received();
        echo(&peer, "second").await.expect_err("unanswered");
        // A first flight, a probe of the port, and the closes of both attempts.
        let datagrams = received();
        assert!((1..=8).contains(&datagrams), "{datagrams} datagrams");
    });
}

#[test]
fn only_a_servers_address_gets_the_servers_queue() {
    run(async {
        let server = identity(Role::Metadata, 1);
        let (listeners, at) = Listeners::bind(&server, Transport::Tls, &any_address()).await.expect("bound");
        let _caller = TcpStream::connect(at.as_str()).await.expect("connected");
        let accepted = next(&listeners).await;
        for (seen, origin) in [(client_identity(), Origin::Other), (server_identity(), Origin::Server)] {
            server.directory().accepted(Some(seen.me()), accepted.source());
            assert_eq!(accepted.origin(&server), origin);
        }
    });
}
