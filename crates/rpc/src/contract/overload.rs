//! More connection attempts than a server can take at once.

use super::{LONG, Way, World, any_address, client_identity, contract, echo, identity, run, server_identity, until};
use crate::admission::Origin;
use crate::listen::{Accepted, Listeners};
use crate::{Peer, PeerOptions, Role, ServerOptions, Transport};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

contract!(each_handshake_makes_room_for_the_next);

fn patient() -> PeerOptions {
    PeerOptions { connect_timeout: LONG, ..PeerOptions::default() }
}

async fn next(listeners: &Listeners) -> Accepted {
    listeners.accept().await.expect("accepted").expect("open")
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
        let mut accepted = next(&listeners).await;
        assert!(accepted.is_unconfirmed());
        while accepted.is_unconfirmed() {
            accepted.put_off();
            accepted = next(&listeners).await;
        }
        assert_eq!(accepted.admit(&server).await.expect("admitted").proven.peer, client_identity().me());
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
