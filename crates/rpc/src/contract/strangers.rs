//! Peers that must be refused: other clusters, authorities and protocols, and false identities.

use super::{CLUSTER, LONG, Way, World, client_identity, contract, echo, identity, text, who};
use crate::ca::Authority;
use crate::dial;
use crate::lane::Names;
use crate::{Address, ConnectError, Expect, Identity, Peer, PeerOptions, Role, RpcError, ServerOptions, Transport};
use bytes::Bytes;
use holdfast_types::ClusterId;
use holdfast_types::prng::Prng;
use holdfast_wire::build::Build;
use holdfast_wire::frame::{FrameKind, Header};
use std::net::SocketAddr;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

contract!(
    another_cluster_is_refused,
    another_authority_is_refused_with_a_clear_error,
    another_server_than_expected_is_refused,
    name_with_several_addresses_reaches_the_expected_server,
    an_expired_certificate_is_refused_and_named,
    garbage_does_not_affect_other_connections,
);

async fn refusal(peer: &Peer) -> std::sync::Arc<ConnectError> {
    match echo(peer, "let me in").await.expect_err("refused") {
        RpcError::Unreachable { source, .. } => source,
        other => panic!("{other}"),
    }
}

fn stranger(world: &World, identity: Identity, expected: Expect) -> Peer {
    Peer::new(identity, world.way.transport(), vec![world.address()], expected, PeerOptions::default())
}

async fn another_cluster_is_refused(way: Way) {
    let world = World::start(way).await;
    let neighbour = world.peer();
    echo(&neighbour, "hello").await.expect("answered");
    // Use the same authority key, so that only the cluster id differs.
    let other = super::AUTHORITY.misused_for(ClusterId(78));
    let lost = other.issue(who(Role::Client, 9)).expect("issued").identity().expect("usable");
    let error = refusal(&stranger(&world, lost, Expect::Anyone)).await;
    assert!(matches!(&*error, ConnectError::Tls { .. }), "{error}");
    assert_eq!(world.recorder.see(|seen| seen.requests.len()), 1, "only the neighbour was served");
}

async fn another_authority_is_refused_with_a_clear_error(way: Way) {
    let world = World::start(way).await;
    let forger = Authority::create(CLUSTER).expect("keys");
    let forged = forger.issue(who(Role::Client, 9)).expect("issued");
    // This client trusts only its own authority, so it refuses the server.
    let error = refusal(&stranger(&world, forged.identity().expect("usable"), Expect::Anyone)).await;
    assert!(matches!(&*error, ConnectError::Tls { .. }), "{error}");
    // This client trusts our authority, but its certificate is forged, so the server refuses it.
    let mixed = Identity::from_pem(&forged.certificate, &forged.key, super::AUTHORITY.certificate()).expect("usable");
    let error = refusal(&stranger(&world, mixed, Expect::Anyone)).await;
    assert!(matches!(&*error, ConnectError::Tls { .. }), "{error}");
    assert!(world.recorder.see(|seen| seen.connected.is_empty()));
}

async fn another_server_than_expected_is_refused(way: Way) {
    let world = World::start(way).await;
    for wrong in [Expect::Exactly(who(Role::Storage, 5)), Expect::Role(Role::Metadata)] {
        let error = refusal(&stranger(&world, client_identity(), wrong)).await;
        let clear = matches!(&*error, ConnectError::Tls { .. } | ConnectError::Stranger { .. });
        assert!(clear, "{error}");
    }
    for right in [Expect::Exactly(who(Role::Storage, 4)), Expect::Role(Role::Storage), Expect::Anyone] {
        echo(&stranger(&world, client_identity(), right), "hello").await.expect("answered");
    }
}

/// Covers one DNS name that resolves to all servers.
async fn name_with_several_addresses_reaches_the_expected_server(way: Way) {
    let world = World::start(way).await;
    let mut other = World::start(way).await;
    other.stop().await;
    let address = super::any_address();
    other.serve(&address, identity(Role::Storage, 5), ServerOptions::default()).await;
    let places = [&other, &world].map(|world| world.address().to_string().parse::<SocketAddr>().expect("numbers"));
    let names = Names::Known(places.into());
    let name = "servers.invalid:4100".parse().expect("an address");
    let expected = Expect::Exactly(who(Role::Storage, 4));
    let options = PeerOptions::default();
    let peer = Peer::found_by(names, client_identity(), way.transport(), vec![name], expected, options);
    echo(&peer, "hello").await.expect("answered");
    assert!(other.recorder.see(|seen| seen.requests.is_empty()), "another one was asked");
}

async fn an_expired_certificate_is_refused_and_named(way: Way) {
    let world = World::start(way).await;
    let expired = super::AUTHORITY.issue_expired(who(Role::Client, 9)).expect("issued");
    let error = refusal(&stranger(&world, expired.identity().expect("usable"), Expect::Anyone)).await;
    let text = error.to_string().to_lowercase();
    assert!(matches!(&*error, ConnectError::Tls { .. }) && text.contains("expired"), "{error}");
    assert!(world.recorder.see(|seen| seen.connected.is_empty()), "it was served");
}

async fn garbage_does_not_affect_other_connections(way: Way) {
    let world = World::start(way).await;
    let peer = world.peer();
    echo(&peer, "before").await.expect("answered");
    let link = peer.link().expect("connected").id();
    let mut prng = Prng::new(5);
    for round in 0..20 {
        let mut bytes = vec![0; prng.between(1, 3000) as usize];
        prng.fill(&mut bytes);
        if round % 3 == 0 {
            bytes[..1].copy_from_slice(&[0x16]);
        }
        knock(&world.address(), way, &bytes).await;
    }
    echo(&peer, "after").await.expect("answered");
    assert_eq!(peer.link().expect("connected").id(), link, "over the same connection");
    assert_eq!(world.recorder.see(|seen| seen.connected.len()), 1);
}

/// Sends raw bytes to the test server. On a stream, waits until the server closes it.
async fn knock(address: &Address, way: Way, bytes: &[u8]) {
    if way == Way::Quic {
        let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.expect("a socket");
        socket.send_to(&bytes[..bytes.len().min(1400)], address.as_str()).await.expect("sent");
    } else {
        throw(tokio::net::TcpStream::connect(address.as_str()).await.expect("connected"), bytes).await;
    }
}

/// Sends raw bytes after a successful TLS handshake, and waits until the server closes the connection.
async fn send_authenticated(address: &Address, bytes: &[u8]) {
    let stream = dial::tls(&client_identity(), address.as_str(), Expect::Anyone).await.expect("connected");
    throw(tokio::io::join(stream.read, stream.write), bytes).await;
}

async fn throw(mut stream: impl AsyncRead + AsyncWrite + Unpin, bytes: &[u8]) {
    // The server may close before it has read all.
    let _ = stream.write_all(bytes).await;
    let _ = stream.shutdown().await;
    let mut rest = Vec::new();
    let _ = stream.read_to_end(&mut rest).await;
}

/// The peer damages its frames before TLS protects them.
#[tokio::test]
async fn a_broken_frame_costs_its_connection_alone() {
    let world = World::start(Way::Tls).await;
    let peer = world.peer();
    echo(&peer, "before").await.expect("answered");
    let mut hello = Header::new(FrameKind::Hello, CLUSTER, 9);
    hello.method = Role::Client as u16;
    Build::THIS.announce(&mut hello);
    let mut request = Header::new(FrameKind::Request, CLUSTER, 9);
    request.method = 1;
    request.request = 1;
    request.describe(b"message", b"payload".len()).expect("short");
    let whole = [&hello.encode()[..], &request.encode(), b"message", b"payload"].concat();
    let mut prng = Prng::new(6);
    for round in 0..60 {
        let mut bytes = whole.clone();
        match round % 3 {
            0 => bytes.truncate(prng.below(whole.len() as u64) as usize),
            1 => {
                // The payload has no checksum.
                let at = prng.below((whole.len() - b"payload".len()) as u64) as usize;
                bytes[at] ^= 1 << prng.below(8);
            }
            _ => {
                let from = prng.below(200) as usize;
                let to = prng.below(200) as usize;
                bytes.copy_within(from.min(to)..from.max(to), 0);
            }
        }
        if bytes != whole {
            send_authenticated(&world.address(), &bytes).await;
        }
    }
    echo(&peer, "after").await.expect("answered");
    let served = world.recorder.see(|seen| seen.requests.iter().map(|(_, m)| m.clone()).collect::<Vec<_>>());
    assert_eq!(served, [text("before"), text("after")], "no damaged request was served");
    // Control: the undamaged bytes are served, so the server does not simply refuse everything.
    send_authenticated(&world.address(), &whole).await;
    super::until("it is served", || world.recorder.see(|seen| seen.requests.len()) == 3).await;
    // Valid frames whose sender or cluster differs from the hello's.
    let mut other = request;
    other.sender = 10;
    let mut elsewhere = request;
    elsewhere.cluster = ClusterId(5);
    for lie in [other, elsewhere] {
        let lying = [&hello.encode()[..], &lie.encode(), b"message", b"payload"].concat();
        send_authenticated(&world.address(), &lying).await;
    }
    peer.call(1, text("end"), Bytes::new(), LONG).await.expect("answered");
    let served = world.recorder.see(|seen| seen.requests.len());
    assert_eq!(served, 4, "nothing was served in another's name");
}

#[test]
fn a_certificate_cannot_claim_another_id_in_its_hello() {
    super::run(async {
        let world = World::start(Way::Tls).await;
        let liar = identity(Role::Client, 9).claiming(who(Role::Admin, 1));
        let error = refusal(&stranger(&world, liar, Expect::Anyone)).await;
        assert!(matches!(&*error, ConnectError::Io { .. }), "{error}");
        assert!(world.recorder.see(|seen| seen.connected.is_empty()));
    });
}

/// Returns a peer whose network address has no listener, so it can reach the server only through the local socket.
fn elsewhere(world: &World, local: bool) -> Peer {
    let port = world.server.as_ref().expect("serving").local_address().port();
    let address = format!("127.0.0.2:{port}").parse().expect("an address");
    let options = PeerOptions { local, ..PeerOptions::default() };
    let expected = Expect::Exactly(super::server_identity().me());
    Peer::new(client_identity(), world.way.transport(), vec![address], expected, options)
}

#[test]
fn local_server_is_reached_without_the_network() {
    super::run(async {
        let mut world = World::start(Way::Local).await;
        refusal(&elsewhere(&world, false)).await;
        let peer = elsewhere(&world, true);
        echo(&peer, "hello").await.expect("answered");
        assert_eq!(peer.link().expect("connected").peer(), super::server_identity().me());
        let from = world.recorder.see(|seen| seen.requests[0].0);
        assert_eq!(from, client_identity().me(), "proved as over the network");
        world.stop().await;
        refusal(&peer).await;
    });
}

#[test]
fn local_socket_requires_a_cluster_certificate() {
    super::run(async {
        let world = World::start(Way::Local).await;
        let forger = Authority::create(CLUSTER).expect("keys");
        let forged = forger.issue(who(Role::Client, 9)).expect("issued");
        let mixed = Identity::from_pem(&forged.certificate, &forged.key, super::AUTHORITY.certificate());
        let options = PeerOptions { local: true, ..PeerOptions::default() };
        let expected = Expect::Exactly(super::server_identity().me());
        let transport = world.way.transport();
        let stranger = Peer::new(mixed.expect("usable"), transport, vec![world.address()], expected, options);
        refusal(&stranger).await;
        let liar = identity(Role::Client, 9).claiming(who(Role::Admin, 1));
        let options = PeerOptions { local: true, ..PeerOptions::default() };
        refusal(&Peer::new(liar, transport, vec![world.address()], expected, options)).await;
        assert!(world.recorder.see(|seen| seen.connected.is_empty()));
    });
}

#[test]
fn squatted_local_socket_falls_back_to_the_network() {
    super::run(async {
        // This server does not listen on its local socket, so the test can take the name.
        let world = World::start(Way::Tls).await;
        let port = world.server.as_ref().expect("serving").local_address().port();
        let name = format!("\0holdfast-{CLUSTER}-{}-{port}", super::server_identity().me());
        let squatter = tokio::net::UnixListener::bind(name).expect("the name is free");
        for answer in [&b""[..], b"HTTP/1.1 200 OK\r\n\r\n"] {
            let options = PeerOptions { local: true, ..PeerOptions::default() };
            let expected = Expect::Exactly(super::server_identity().me());
            let peer = Peer::new(client_identity(), world.way.transport(), vec![world.address()], expected, options);
            let call = tokio::spawn(async move { echo(&peer, "hello").await });
            let (mut stream, _) = squatter.accept().await.expect("the peer dials");
            stream.write_all(answer).await.expect("sent");
            call.await.expect("no panic").expect("answered, over the network");
        }
        assert_eq!(world.recorder.see(|seen| seen.requests.len()), 2);
    });
}

async fn server_with(options: ServerOptions) -> crate::Server {
    let address = "127.0.0.1:0".parse().expect("an address");
    let handler = std::sync::Arc::new(super::Recorder::default());
    crate::Server::bind(Transport::Tls, &address, super::server_identity(), handler, options).await.expect("bound")
}

fn peer_of(server: &crate::Server, identity: crate::Identity) -> Peer {
    let address = vec![server.local_address().clone()];
    Peer::new(identity, Transport::Tls, address, Expect::Anyone, PeerOptions::default())
}

#[test]
fn a_credential_at_its_connection_limit_keeps_no_other_out() {
    super::run(async {
        let options = ServerOptions { credential_connections_max: 1, ..ServerOptions::default() };
        let server = server_with(options).await;
        let peer = |id| peer_of(&server, identity(Role::Client, id));
        let first = peer(1 << 32);
        let second = peer(1 << 32);
        echo(&first, "in").await.expect("admitted");
        assert!(echo(&second, "out").await.expect_err("over the limit").is_connection_closed());
        echo(&peer(1 << 33), "in").await.expect("another credential");
        first.close().await;
        while echo(&second, "in").await.is_err() {
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
    });
}

#[test]
fn clients_leave_connections_for_servers() {
    super::run(async {
        let options = ServerOptions { connections_max: 8, ..ServerOptions::default() };
        let server = server_with(options).await;
        let peer = |role| peer_of(&server, identity(role, 1));
        let clients: Vec<Peer> = (0..7).map(|_| peer(Role::Client)).collect();
        for client in &clients {
            echo(client, "in").await.expect("admitted");
        }
        let late = peer(Role::Client);
        assert!(echo(&late, "out").await.expect_err("over the limit").is_connection_closed());
        late.close().await;
        let storage = peer(Role::Storage);
        while echo(&storage, "in").await.is_err() {
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
    });
}
