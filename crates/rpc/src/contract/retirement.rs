//! A retired authority vouches only for recorded keys, and a peer that has missed its retirement still connects.

use super::{CLUSTER, LONG, Recorder, run, until, who};
use crate::ca::{Authority, Issued, RETIRED_MAX};
use crate::{Identity, Peer, PeerOptions, Role, Server, ServerOptions, Transport, retired};
use bytes::Bytes;
use holdfast_wire::kind::Kind;
use holdfast_wire::retirement::{Retirement, Vouched};
use std::sync::Arc;

/// The successor of an authority. Its retired ones vouch for these certificates.
fn succeed(old: &Authority, recorded: &[&Issued]) -> Authority {
    let next = Authority::create(CLUSTER).expect("made");
    let keys = format!("{}{}", old.key(), next.key());
    let (new, retired) = Authority::succeed(CLUSTER, old.certificate(), next.certificate(), &keys).expect("retired");
    let entry = |issued: &&Issued| (issued.identity().expect("usable").me().into(), issued.key_id().expect("a key"));
    let vouched = Vouched { keys: recorded.iter().map(entry).collect(), ..Vouched::default() };
    let roots = retired::write(new.certificate(), &Retirement { retired, vouched, ..Retirement::default() });
    Authority::open(CLUSTER, roots, &new.key()).expect("opened")
}

async fn listen(transport: Transport, identity: Identity, handler: Arc<Recorder>) -> Server {
    let address = "127.0.0.1:0".parse().expect("an address");
    Server::bind(transport, &address, identity, handler, ServerOptions::default()).await.expect("listening")
}

fn dial(transport: Transport, client: &Issued, server: &Server) -> Peer {
    let address = vec![server.local_address().clone()];
    Peer::new(client.identity().expect("usable"), transport, address, None, PeerOptions::default())
}

async fn answers(peer: &Peer) -> bool {
    peer.call(Kind::Probe as u16, Bytes::new(), Bytes::new(), LONG).await.is_ok()
}

async fn connects(transport: Transport, client: &Issued, server: &Issued) -> bool {
    let server = listen(transport, server.identity().expect("usable"), Arc::default()).await;
    answers(&dial(transport, client, &server)).await
}

#[test]
fn a_retired_key_makes_no_certificate_and_the_recorded_ones_outlast_many_retirements() {
    let first = Authority::create(CLUSTER).expect("made");
    let issue = |by: &Authority, role| by.issue(who(role, 4)).expect("issued");
    let (absent_client, absent_node) = (issue(&first, Role::Client), issue(&first, Role::Storage));
    let recorded = [&absent_client, &absent_node];
    let last = (1..RETIRED_MAX).fold(succeed(&first, &recorded), |old, _| succeed(&old, &recorded));
    let (client, node) = (issue(&last, Role::Client), issue(&last, Role::Storage));
    assert!(retired::is_retired_in(first.certificate(), last.certificate()));
    run(async {
        for transport in [Transport::Quic, Transport::Tls] {
            assert!(connects(transport, &absent_client, &node).await);
            assert!(connects(transport, &client, &absent_node).await);
            assert!(!connects(transport, &issue(&first, Role::Client), &node).await);
            assert!(!connects(transport, &client, &issue(&first, Role::Storage)).await);
        }
    });
}

#[test]
fn a_retirement_closes_only_the_connections_of_unrecorded_keys() {
    let old = Authority::create(CLUSTER).expect("made");
    let [node, recorded, other] =
        [Role::Storage, Role::Client, Role::Client].map(|role| old.issue(who(role, 4)).expect("issued"));
    let new = succeed(&old, &[&node, &recorded]);
    run(async {
        let (identity, handler) = (node.identity().expect("usable"), Arc::<Recorder>::default());
        let server = listen(Transport::Tls, identity.clone(), handler.clone()).await;
        let [kept, closed] = [&recorded, &other].map(|client| dial(Transport::Tls, client, &server));
        assert!(answers(&kept).await && answers(&closed).await);
        identity.replace(&node.certificate, &node.key, new.certificate()).expect("replaced");
        until("a connection closes", || handler.see(|seen| seen.disconnected == 1)).await;
        assert!(answers(&kept).await && !answers(&closed).await);
        assert_eq!(handler.see(|seen| seen.connected.len()), 2);
    });
}
