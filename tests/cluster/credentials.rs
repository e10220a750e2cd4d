//! Credentials on real processes: every request with every role, a client that reaches for another volume, restricted
//! mounts, and revocation under a writer.

mod caller;
mod mounts;
mod table;

use bytes::Bytes;
use caller::{Caller, first_chunk};
use holdfast_tests::{Cluster, Options, bound, until};
use holdfast_types::{FileName, InodeId, SessionId, ShardId};
use holdfast_wire::admin::{AdminAnswer, AdminRequest};
use holdfast_wire::authority::AuthorityRequest;
use holdfast_wire::chunk::{ChunkAnswer, ChunkOp, Refusal};
use holdfast_wire::codec;
use holdfast_wire::credential::MESSAGE_BYTES_MAX;
use holdfast_wire::kind::Kind;
use holdfast_wire::metadata::{Envelope, MetadataError, Request, Response};
use holdfast_wire::namespace::{Mutation, NewNode, Outcome, Query};
use holdfast_wire::peer::PeerMessage;
use holdfast_wire::volume::VolumeRecord;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;
use strum::VariantNames;

const SECRET: &[u8] = b"the contents of volume b";
const FORBIDDEN: ChunkAnswer = ChunkAnswer::Refused(Refusal::Forbidden);

fn file_name() -> FileName {
    FileName::new(b"file".as_slice()).expect("a name")
}

/// Creates a credential, and returns its directory.
fn issue(cluster: &Cluster, name: &str, words: &str) -> PathBuf {
    let out = cluster.folder().join(format!("credential-{name}"));
    let all = ["credential", "create", name, "--out", out.to_str().expect("UTF-8")].into_iter().chain(words.split(' '));
    cluster.admin(&all.collect::<Vec<_>>()).expect("created");
    out
}

/// Waits for an event with this code and actor whose line has these words.
fn await_event(cluster: &Cluster, code: &str, actor: &str, words: &str) {
    let found = until("the event is recorded", Duration::from_secs(30), || {
        let (events, _) = cluster.admin_json(&["events", "--json"], bound::limit(Duration::from_secs(20)))?;
        let is_it = |event: &serde_json::Value| {
            event["code"] == code && event["actor"] == actor && event.to_string().contains(words)
        };
        anyhow::ensure!(events.as_array().is_some_and(|events| events.iter().any(is_it)), "{events}");
        Ok(())
    });
    found.expect("recorded");
}

fn is_denied<T>(result: &Result<T, MetadataError>) -> bool {
    matches!(result, Err(MetadataError::Denied { reason }) if reason.starts_with("permission denied"))
}

#[test]
fn a_credential_reaches_what_its_role_and_volume_allow_and_nothing_else() {
    let options = Options { metadata: 1, storage: 1, replicas: 1, groups: Some(1), ..Options::default() };
    let cluster = Cluster::start(&options).expect("a healthy cluster");
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime");
    cluster.admin(&["volume", "create", "b"]).expect("created");
    let issued = |name, words| Caller::new(&runtime, &cluster, &issue(&cluster, name, words).join("credential"));
    let built_in = |name| Caller::new(&runtime, &cluster, &cluster.file().with_file_name(name));

    let b = issued("b", "--volume b --access write");
    let (session, record) = b.open("b", false).expect("opened");
    b.in_session(session, 0, Request::Attach { volume: record.clone(), client: Default::default(), read_only: false })
        .expect("attached");
    let (parent, name, node) = (InodeId::ROOT, file_name(), NewNode::File);
    let create =
        Mutation::Create { parent, name, node, mode: 0o600, umask: 0, uid: 0, gid: 0, exclusive: true, open: None };
    let Ok(Response::Outcome(Outcome::Created { attributes, .. })) = b.in_session(session, 1, Request::Mutate(create))
    else {
        panic!("not created")
    };
    let chunk = first_chunk(record.id, attributes.inode);
    let ops = table::to_chunks(chunk, SECRET);
    assert!(matches!(b.chunk(session, chunk, &ops[0], SECRET).0, ChunkAnswer::Done { .. }));

    let roles = [
        ('a', built_in("admin")),
        ('a', issued("second", "--role administrator")),
        ('o', issued("watcher", "--role observer")),
        ('p', issued("controller", "--role provisioner")),
        ('n', issued("node", "--role node --node n")),
        ('m', issued("a", "--volume main --access write")),
        ('c', built_in("client")),
        ('M', built_in("metadata-1")),
        ('S', built_in("storage-1")),
    ];
    reaches_only_its_volume(&roles[5].1, (session, &record), &ops);
    await_event(&cluster, "permission_denied", "a", "was not opened by");
    await_event(&cluster, "permission_denied", "a", "chunk request");
    for (role, caller) in &roles {
        has_only_its_requests(*role, caller, (session, &record));
        for op in &ops {
            assert_eq!(caller.chunk(session, chunk, op, b"other").0, FORBIDDEN, "{role} in another's session: {op:?}");
            if *role != 'M' {
                assert_eq!(
                    caller.chunk(SessionId::SERVICE, chunk, op, b"other").0,
                    FORBIDDEN,
                    "{role} as the service: {op:?}"
                );
            }
        }
    }
    assert_eq!(roles[7].1.chunk(SessionId::SERVICE, chunk, &ops[1], b"").1, SECRET);
    let reader = issued("reader", "--volume b --access read");
    assert!(is_denied(&reader.open("b", false)));
    let (reading, _) = reader.open("b", true).expect("opened");
    for op in &ops {
        let is_forbidden = op.is_change() || matches!(op, ChunkOp::Survey { .. } | ChunkOp::List { .. });
        assert_eq!(reader.chunk(reading, chunk, op, b"other").0 == FORBIDDEN, is_forbidden, "{op:?}");
    }

    let lookup = Request::Query(Query::Lookup { parent, name: file_name() });
    assert_eq!(b.in_session(session, 0, lookup.clone()), Ok(Response::Outcome(Outcome::Entry { attributes })));
    assert_eq!(b.chunk(session, chunk, &ops[1], b"").1, SECRET);

    revoke(&cluster, "second", &roles[1].1);
    revoke(&cluster, "b", &b);
    assert!(b.in_session(session, 0, lookup).is_err_and(|error| error.to_string().contains("was revoked")));
    assert_eq!(b.chunk(session, chunk, &ops[1], b"").0, ChunkAnswer::Refused(Refusal::SessionEnded));
    let long = vec![0u8; MESSAGE_BYTES_MAX as usize];
    let closed = reader.call::<AdminAnswer>(&reader.metadata, Kind::Admin, &Bytes::from(long), Bytes::new());
    assert!(closed.is_err_and(|error| error.is_connection_closed()));
}

/// Revokes a caller's credential. Its connections stay open, and nothing waits between the command and its requests.
fn revoke(cluster: &Cluster, name: &str, caller: &Caller<'_>) {
    cluster.admin(&["credential", "revoke", name]).expect("revoked");
    for server in [&caller.metadata, &caller.storage] {
        let answer =
            caller.call::<AdminAnswer>(server, Kind::Admin, &AdminRequest::Traffic, Bytes::new()).expect("answered").0;
        assert!(
            matches!(&answer, AdminAnswer::Refused(reason) if reason.starts_with("permission denied")),
            "{answer:?}"
        );
    }
}

/// The holder of a credential for the volume `main` tries the volume `b`, which has the session `other`.
fn reaches_only_its_volume(a: &Caller<'_>, (other, record): (SessionId, &VolumeRecord), ops: &[ChunkOp]) {
    assert!(is_denied(&a.open("b", true)));
    assert_eq!(a.open("b", true), a.open("no-such-volume", true));
    let (own, _) = a.open("main", false).expect("opened");
    assert_eq!(a.map().sessions.into_keys().collect::<Vec<_>>(), [own]);
    for (_, request) in table::to_volumes(record) {
        assert!(is_denied(&a.in_session(other, 2, request.clone())), "{request:?}");
        if matches!(request, Request::Attach { .. } | Request::Resume(_) | Request::ResumeV2(..)) {
            assert!(is_denied(&a.in_session(own, 0, request.clone())), "{request:?}");
        }
    }
    for op in ops {
        assert_eq!(a.chunk(own, ops[0].chunk().expect("a chunk"), op, b"other").0, FORBIDDEN, "{op:?}");
    }
    let envelope = Envelope::outside(ShardId::CLUSTER, Request::FenceSession { session: other });
    a.metadata
        .cast(Kind::Peer as u16, codec::encode(&PeerMessage::Forward { id: 1, envelope }), Bytes::new())
        .expect("sent");
}

fn has_only_its_requests(role: char, caller: &Caller<'_>, (session, record): (SessionId, &VolumeRecord)) {
    let mut tried = BTreeSet::new();
    let (cluster, volumes) = (ShardId::CLUSTER, ShardId::VOLUMES);
    for (shard, other, requests) in
        [(cluster, volumes, table::to_cluster(record)), (volumes, cluster, table::to_volumes(record))]
    {
        for (roles, request) in requests {
            tried.insert(<&'static str>::from(&request));
            // A request that is allowed goes to the wrong shard, which the server checks next, so that it has no effect.
            let shard = if roles.contains(role) { other } else { shard };
            match caller.send(&Envelope { session, ..Envelope::outside(shard, request.clone()) }) {
                Err(MetadataError::Invalid { reason }) if roles.contains(role) && reason.contains("does not serve") => {
                }
                Err(MetadataError::Denied { reason }) if !roles.contains(role) && reason.contains("needs the role") => {
                }
                other => panic!("{role}: {request:?}: {other:?}"),
            }
        }
    }
    assert_eq!(tried, Request::VARIANTS.iter().copied().collect(), "every type is in the table");
    let mut tried = BTreeSet::new();
    let names: BTreeSet<_> = table::to_authority().iter().map(|(_, request)| <&'static str>::from(request)).collect();
    assert_eq!(names, AuthorityRequest::VARIANTS.iter().copied().collect(), "every type is in the table");
    let authority =
        table::to_authority().into_iter().map(|(roles, request)| (roles, "-", AdminRequest::Authority(request)));
    for (at_metadata, at_storage, request) in table::to_servers(record).into_iter().chain(authority) {
        tried.insert(<&'static str>::from(&request));
        for (roles, server) in [(at_metadata, &caller.metadata), (at_storage, &caller.storage)] {
            let (answer, _) =
                caller.call::<AdminAnswer>(server, Kind::Admin, &request, Bytes::new()).expect("answered");
            let refusal = if let AdminAnswer::Refused(reason) = &answer { Some(reason) } else { None };
            let is_denied = refusal
                .is_some_and(|reason| reason.starts_with("permission denied") && reason.contains("needs the role"));
            assert!(
                if roles == "-" { refusal.is_some() } else { is_denied != roles.contains(role) },
                "{role}: {request:?}: {answer:?}"
            );
        }
    }
    assert_eq!(tried, AdminRequest::VARIANTS.iter().copied().collect(), "every type is in the table");
    let ops = table::to_chunks(first_chunk(record.id, InodeId::ROOT), b"");
    assert_eq!(
        ops.iter().map(<&'static str>::from).collect::<BTreeSet<_>>(),
        ChunkOp::VARIANTS.iter().copied().collect()
    );
}
