//! Credentials: what each reaches, and what revocation, expiry and elections do to its sessions.

use super::{World, create, envelope, name, outcome};
use crate::api::{Caller, Input, ticks};
use crate::cluster::events::{EVENTS_MAX, REFUSAL};
use crate::command::VolumesCommand;
use holdfast_types::{InodeId, InstanceGeneration, MapVersion, SessionId, ShardId, Timestamp, VolumeId};
use holdfast_wire::credential::{CredentialId, NewCredential, Publication, SESSIONS_MAX, Scope};
use holdfast_wire::end_reason::EndReason;
use holdfast_wire::map::MapUpdate;
use holdfast_wire::metadata::{ClientRecord, MetadataError, Request, Response};
use holdfast_wire::namespace::{AsyncOp, Mutation, NamespaceError, NewNode, Outcome, Query, SetAttributes};
use holdfast_wire::open::Access;
use holdfast_wire::refusals::{BURST, INTERVAL};
use holdfast_wire::resume::{Claim, Resume};
use holdfast_wire::volume::{Labels, Limits, VolumeRecord};
use std::time::Duration;

const SECOND: u64 = ticks(Duration::from_secs(1));
const CLUSTER: ShardId = ShardId::CLUSTER;
const VOLUMES: ShardId = ShardId::VOLUMES;
const ROOT: InodeId = InodeId::ROOT;
const MAIN: VolumeId = VolumeId(1);

type Answered = Result<Response, MetadataError>;

fn ask(world: &mut World, from: Caller, session: SessionId, request: Request) -> Answered {
    world.call_as(from, envelope(request.route().shard.unwrap_or(ShardId::VOLUMES), session, request)).result
}

fn outside(world: &mut World, from: Caller, request: Request) -> Answered {
    ask(world, from, SessionId::NONE, request)
}

fn creation(name: &str, scope: Scope, lifetime_seconds: Option<u64>) -> Request {
    Request::CreateCredential(NewCredential { name: name.into(), scope, lifetime_seconds, nonce: 0 })
}

fn issued(answer: Answered) -> Caller {
    let Ok(Response::Credentials(created)) = answer else { panic!("not created: {answer:?}") };
    Caller::Issued(created[0].id)
}

pub(super) fn issue(world: &mut World, name: &str, scope: Scope) -> Caller {
    issued(outside(world, Caller::Admin, creation(name, scope, None)))
}

pub(super) fn mounts(volume: VolumeId, read_only: bool, root_squash: bool) -> Scope {
    Scope::Mount { volume, read_only, root_squash }
}

fn revocation(name: &str) -> Request {
    Request::RevokeCredential { name: name.into() }
}

/// The creation of an inline volume of the node `one`.
fn inline_volume(name: &str) -> Request {
    let labels = [(holdfast_wire::deletion::INLINE_LABEL.to_owned(), "one".to_owned())].into();
    Request::CreateVolume { name: name.into(), limits: Limits::default(), open: Default::default(), labels }
}

pub(super) fn new_volume(world: &mut World, from: Caller, name: &str) -> VolumeRecord {
    let Ok(Response::Volume(record)) = outside(world, from, inline_volume(name)) else { panic!("no volume") };
    record
}

fn instance(generation: u64) -> ClientRecord {
    ClientRecord {
        instance: "db".into(),
        instance_generation: InstanceGeneration(generation),
        ..ClientRecord::default()
    }
}

pub(super) fn open(
    world: &mut World,
    from: Caller,
    volume: &str,
    client: &ClientRecord,
    read_only: bool,
) -> Result<(SessionId, VolumeRecord), MetadataError> {
    let request =
        Request::OpenSession { volume: volume.into(), client: client.clone(), read_only, nonce: world.requests.into() };
    let Response::SessionOpened { session, volume, .. } = outside(world, from, request)? else { panic!("not opened") };
    Ok((session, volume))
}

fn mount_as(world: &mut World, from: Caller, volume: &str, client: ClientRecord, read_only: bool) -> SessionId {
    let (session, volume) = open(world, from, volume, &client, read_only).unwrap();
    // The attachment claims write access, whatever the session has.
    ask(world, from, session, Request::Attach { volume, client, read_only: false }).unwrap();
    session
}

pub(super) fn mount(world: &mut World, from: Caller, volume: &str) -> SessionId {
    mount_as(world, from, volume, ClientRecord::default(), false)
}

fn mutate(
    world: &mut World,
    (from, session): (Caller, SessionId),
    mutation: Mutation,
) -> Result<Outcome, MetadataError> {
    let envelope = world.mutation(session, mutation);
    outcome(world.call_as(from, envelope))
}

fn renewal() -> Request {
    Request::Renew { seen: 0, wait: false, recalled: 0, unused: Vec::new() }
}

#[track_caller]
fn assert_denied<T: std::fmt::Debug>(result: Result<T, MetadataError>, words: &str) {
    let text = result.expect_err("it is refused").to_string();
    assert!(text.contains("permission denied") && text.contains(words), "{text}");
}

#[test]
fn a_session_attaches_only_as_it_was_opened() {
    let mut world = World::formed(1, 3);
    let other = new_volume(&mut world, Caller::Admin, "other");
    let limits = Limits { bytes: None, inodes: Some(1) };
    outside(&mut world, Caller::Admin, Request::LimitVolume { name: "main".into(), limits }).unwrap();
    let (app, client) = (issue(&mut world, "app", mounts(MAIN, false, false)), ClientRecord::default());
    let (session, record) = open(&mut world, app, "main", &client, false).unwrap();
    let attach = |volume| Request::Attach { volume, client: client.clone(), read_only: false };
    assert_denied(ask(&mut world, app, session, attach(other)), "another volume");
    assert_denied(ask(&mut world, Caller::Admin, session, attach(record.clone())), "not opened by");
    let future = world.ask_as(1, app, envelope(VOLUMES, session.next(), attach(record.clone())));
    assert!(matches!(world.take(future).unwrap().result, Err(MetadataError::Unavailable { .. })));
    ask(&mut world, app, session, attach(VolumeRecord { inodes_max: None, limits_version: 99, ..record })).unwrap();
    assert_eq!(
        mutate(&mut world, (app, session), create(ROOT, "f", NewNode::File, false)),
        Err(NamespaceError::Quota.into())
    );
    world.check();
}

#[test]
fn a_reader_neither_writes_nor_displaces_a_writer() {
    let mut world = World::formed(1, 3);
    let reader = issue(&mut world, "reader", mounts(MAIN, true, false));
    let exclusive = ClientRecord { exclusive: true, ..ClientRecord::default() };
    for (client, read_only) in [(ClientRecord::default(), false), (instance(1000), true), (exclusive, true)] {
        assert_denied(open(&mut world, reader, "main", &client, read_only), "write access");
    }
    let (session, volume) = open(&mut world, reader, "main", &instance(0), true).unwrap();
    assert_denied(
        ask(&mut world, reader, session, Request::Attach { volume, client: instance(9), read_only: true }),
        "write",
    );
    let session = mount_as(&mut world, reader, "main", ClientRecord::default(), true);
    let change =
        AsyncOp { stamp: Timestamp::default(), inode: InodeId(2), mutation: create(ROOT, "f", NewNode::File, false) };
    for mutation in [
        change.mutation.clone(),
        Mutation::AsyncOps { first: 1, changes: vec![change] },
        Mutation::Acquire { inodes: vec![ROOT] },
        Mutation::Open { inode: ROOT, access: Access::Write },
    ] {
        assert_eq!(mutate(&mut world, (reader, session), mutation), Err(NamespaceError::ReadOnly.into()));
    }
    world.run(2 * ticks(INTERVAL));
    assert!(world.recorded(REFUSAL).iter().any(|event| format!("{event:?}").contains("a change needs the role")));
}

#[test]
fn a_lease_does_not_get_a_squashed_mount_around_the_service() {
    let mut world = World::formed(1, 3);
    let (first, _) = world.attach();
    let shared = world.create(first, ROOT, "shared", NewNode::Directory).inode;
    let roots = world.create(first, shared, "roots", NewNode::File).inode;
    let set = |inode, uid, mode| Mutation::SetAttributes {
        inode,
        set: SetAttributes { uid, mode, ..SetAttributes::default() },
    };
    world.mutate(first, set(shared, Some(0), Some(0o1777))).unwrap();
    world.mutate(first, set(roots, Some(0), None)).unwrap();
    world.call(VOLUMES, first, Request::Detach).unwrap();
    let squashed = issue(&mut world, "squashed", mounts(MAIN, false, true));
    let own = (squashed, mount(&mut world, squashed, "main"));
    let Ok(Outcome::Numbers { first, .. }) = mutate(&mut world, own, Mutation::TakeNumbers { count: 9 }) else {
        panic!()
    };
    let mut as_root = create(shared, "f", NewNode::File, false);
    if let Mutation::Create { uid, .. } = &mut as_root {
        *uid = 0;
    }
    for mutation in [
        as_root,
        create(ROOT, "f", NewNode::File, false),
        create(shared, "disk", NewNode::BlockDevice(1), false),
        Mutation::Unlink { parent: shared, name: name("roots"), open: None },
        set(roots, Some(7), None),
        set(ROOT, None, Some(0o777)),
    ] {
        let changes = vec![AsyncOp { stamp: Timestamp::default(), inode: first, mutation: mutation.clone() }];
        let refused = vec![(0, NamespaceError::NotPermitted)];
        assert_eq!(
            mutate(&mut world, own, Mutation::AsyncOps { first: 1, changes }),
            Ok(Outcome::AsyncOps { refused, limited: false })
        );
        assert_eq!(mutate(&mut world, own, mutation), Err(NamespaceError::NotPermitted.into()));
    }
    mutate(&mut world, own, create(shared, "f", NewNode::File, false)).unwrap();
    world.check();
}

#[test]
fn revocation_waits_for_storage_nodes_and_survives_the_leader() {
    let mut world = World::formed(3, 3);
    let app = issue(&mut world, "app", mounts(MAIN, false, false));
    let session = mount(&mut world, app, "main");
    world.storage.get_mut(&2).unwrap().deaf = true;
    let leader = world.leader(CLUSTER).unwrap();
    let asked = world.ask_as(leader, Caller::Admin, envelope(CLUSTER, SessionId::NONE, revocation("app")));
    world.run(2 * SECOND);
    assert!(world.answer(asked).is_none() && world.map().session(session).is_none(), "one node has not acknowledged");
    world.crash(leader, 1);
    world.storage.get_mut(&2).unwrap().deaf = false;
    assert!(matches!(outside(&mut world, Caller::Admin, revocation("app")), Ok(Response::Fenced { .. })));
    outside(&mut world, Caller::Admin, Request::AwaitRevocation { name: "app".into() }).unwrap();
    assert!(world.core(world.leader(VOLUMES).unwrap()).volumes.machine.sessions().keys().next().is_none());
    world.start(leader);
    world.run(2 * SECOND);
    for server in 1..=3 {
        let asked = world.ask_as(server, app, envelope(VOLUMES, session, renewal()));
        assert_denied(world.take(asked).unwrap().result, "was revoked");
    }
    // The name is free, and the old certificate does not come back with it.
    let again = issue(&mut world, "app", mounts(MAIN, false, false));
    assert_denied(open(&mut world, app, "main", &ClientRecord::default(), false), "was revoked");
    mount(&mut world, again, "main");
    assert_eq!(
        world.recorded("credential_revoked").iter().map(|event| event.actor.to_string()).collect::<Vec<_>>(),
        ["admin-1"]
    );
    world.check();
}

#[test]
fn a_late_duplicate_of_its_creation_does_not_revive_a_revoked_credential() {
    let mut world = World::formed(3, 3);
    let creation = |nonce| {
        let (name, scope) = ("watcher".into(), Scope::Observer);
        Request::CreateCredential(NewCredential { name, scope, lifetime_seconds: None, nonce })
    };
    issued(outside(&mut world, Caller::Admin, creation(7)));
    outside(&mut world, Caller::Admin, revocation("watcher")).unwrap();
    assert!(matches!(outside(&mut world, Caller::Admin, creation(7)), Err(MetadataError::Invalid { .. })));
    issued(outside(&mut world, Caller::Admin, creation(8)));
}

#[test]
fn a_session_that_opens_behind_a_revocation_is_refused() {
    let mut world = World::formed(3, 3);
    let app = issue(&mut world, "app", mounts(MAIN, false, false));
    let leader = world.leader(CLUSTER).unwrap();
    world.ask_as(leader, Caller::Admin, envelope(CLUSTER, SessionId::NONE, revocation("app")));
    let request =
        Request::OpenSession { volume: "main".into(), client: ClientRecord::default(), read_only: false, nonce: 1 };
    let opened = world.ask_as(leader, app, envelope(CLUSTER, SessionId::NONE, request));
    world.run(SECOND);
    assert_denied(world.take(opened).unwrap().result, "was revoked");
    assert!(world.map().sessions.is_empty());
}

#[test]
fn only_its_own_valid_credential_resumes_a_mount() {
    let mut world = World::formed(1, 3);
    let [own, other] = ["own", "other"].map(|name| issue(&mut world, name, mounts(MAIN, false, false)));
    let (previous, client) = (mount(&mut world, own, "main"), ClientRecord::default());
    world.command(1, VolumesCommand::End { sessions: vec![(previous, EndReason::Expired)] });
    world.until("it is released", |world| world.core(1).volumes.machine.sessions().keys().next().is_none());
    let [(own_session, volume), (other_session, _)] =
        [own, other].map(|from| open(&mut world, from, "main", &client, false).unwrap());
    let resume = Request::Resume(Box::new(Resume {
        volume,
        client,
        read_only: false,
        claim: Claim { previous, ..Claim::default() },
    }));
    assert_denied(ask(&mut world, other, other_session, resume.clone()), "not opened by");
    outside(&mut world, Caller::Admin, revocation("own")).unwrap();
    assert_denied(ask(&mut world, own, own_session, resume), "was revoked");
}

#[test]
fn a_lifetime_counts_elapsed_time_across_elections_and_ignores_the_wall_clock() {
    let mut world = World::formed(3, 3);
    let app = issued(outside(&mut world, Caller::Admin, creation("app", mounts(MAIN, false, false), Some(40))));
    let (session, leader) = (mount(&mut world, app, "main"), world.leader(CLUSTER).unwrap());
    for _ in 0..SECOND {
        world.step(leader, Input::Tick { wall: Timestamp { seconds: 4_000_000_000, nanos: 0 } });
        world.deliver();
    }
    world.run(32 * SECOND);
    world.crash(world.leader(CLUSTER).unwrap(), 1);
    world.run(5 * SECOND);
    ask(&mut world, app, session, renewal()).unwrap();
    world.run(10 * SECOND);
    assert_denied(ask(&mut world, app, session, renewal()), "has expired");
    assert_eq!((world.map().session(session), world.recorded("credential_expired").len()), (None, 1));
}

#[test]
fn sessions_from_before_the_upgrade_go_to_the_credential_that_renews_them() {
    let mut world = World::formed(1, 3);
    new_volume(&mut world, Caller::Client, "other");
    let [clients, admins] = ["main", "other"].map(|volume| super::levels::unowned_session(&mut world, volume));
    world.run(SECOND);
    let app = issue(&mut world, "app", mounts(MAIN, false, false));
    assert_denied(ask(&mut world, app, clients, renewal()), "not opened by");
    ask(&mut world, Caller::Admin, admins, renewal()).unwrap();
    world.run(SECOND);
    outside(&mut world, Caller::Admin, revocation("client-1")).unwrap();
    assert_eq!(world.map().sessions.into_keys().collect::<Vec<_>>(), [admins]);
    assert_denied(outside(&mut world, Caller::Client, Request::Status), "was revoked");
    world.check();
}

#[test]
fn an_administrator_always_remains() {
    let mut world = World::formed(1, 3);
    let brief = issued(outside(&mut world, Caller::Admin, creation("brief", Scope::Administrator, Some(1000))));
    assert!(outside(&mut world, brief, revocation("admin-1")).unwrap_err().to_string().contains("last administrator"));
    let second = issue(&mut world, "second", Scope::Administrator);
    assert!(
        outside(&mut world, second, revocation("second")).unwrap_err().to_string().contains("cannot revoke itself")
    );
    outside(&mut world, second, revocation("admin-1")).unwrap();
    world.crash(1, 1);
    world.start(1);
    world.run(3 * SECOND);
    assert_denied(outside(&mut world, Caller::Admin, Request::Status), "was revoked");
}

#[test]
fn a_node_plugin_reaches_what_is_published_to_it_and_what_it_created() {
    let mut world = World::formed(1, 3);
    let controller = issue(&mut world, "controller", Scope::Provisioner);
    assert_denied(
        outside(&mut world, controller, creation("up", Scope::Administrator, None)),
        "needs the role administrator",
    );
    assert_denied(outside(&mut world, controller, revocation("client-1")), "needs the role administrator");
    let [one, two] = ["one", "two"]
        .map(|node| issued(outside(&mut world, controller, creation(node, Scope::Node { node: node.into() }, None))));
    let inline = new_volume(&mut world, one, "inline");
    mount(&mut world, one, "inline");
    let generation = InstanceGeneration(2);
    for request in
        [inline_volume(".nodes-1"), Request::LabelVolume { volume: inline.id, version: 0, labels: Labels::new() }]
    {
        assert_denied(outside(&mut world, one, request), "administrator or provisioner");
    }
    for request in [
        inline_volume("of-one"),
        Request::DescribeVolume { name: "inline".into() },
        Request::DeleteVolume { name: "inline".into(), seen: None },
        Request::LabelVolume { volume: inline.id, version: 0, labels: Labels::new() },
        Request::RaiseGeneration { volume: inline.id, instance: "db".into(), generation },
    ] {
        assert_denied(outside(&mut world, two, request), "administrator or provisioner");
    }
    assert_denied(open(&mut world, two, "main", &instance(2), false), "published to its node");
    let publish =
        |publication| Request::PublishVolume { volume: MAIN, node: "two".into(), publication, if_label: None };
    outside(&mut world, controller, publish(Some(Publication { read_only: false, instance: "db".into(), generation })))
        .unwrap();
    assert_denied(open(&mut world, two, "main", &instance(3), false), "generation 2");
    let session = mount_as(&mut world, two, "main", instance(2), false);
    assert_denied(
        outside(&mut world, two, Request::DeleteVolume { name: "main".into(), seen: None }),
        "its node created",
    );

    let Ok(Response::VolumeFacts(page)) =
        outside(&mut world, two, Request::DescribeVolumes { after: String::new(), limit: 1 })
    else {
        panic!()
    };
    let Ok(Response::Volumes(listed)) = outside(&mut world, two, Request::ListVolumes) else { panic!() };
    assert_eq!((page[0].record.id, listed.len()), (MAIN, 1));
    let Ok(Response::Status(status)) = outside(&mut world, two, Request::Status) else { panic!() };
    let Ok(Response::Map(MapUpdate::Full(map))) =
        outside(&mut world, two, Request::GetMap { have: MapVersion(0), wait: false })
    else {
        panic!()
    };
    assert_eq!((status.sessions.len(), map.sessions.keys().copied().collect()), (1, vec![session]));

    let if_label = Some(("attachment".to_owned(), "earlier".to_owned()));
    outside(
        &mut world,
        controller,
        Request::PublishVolume { volume: MAIN, node: "two".into(), publication: None, if_label },
    )
    .unwrap();
    assert!(world.map().session(session).is_some(), "a delayed request fences nothing");
    assert!(matches!(outside(&mut world, controller, publish(None)), Ok(Response::Fenced { .. })));
    assert_eq!((world.map().session(session), world.map().sessions.len()), (None, 1));
    world.check();
}

#[test]
fn a_credential_has_a_bounded_number_of_sessions() {
    let mut world = World::formed(1, 3);
    let (app, client) = (issue(&mut world, "app", mounts(MAIN, false, false)), ClientRecord::default());
    for _ in 0..SESSIONS_MAX {
        open(&mut world, app, "main", &client, false).unwrap();
    }
    assert!(open(&mut world, app, "main", &client, false).unwrap_err().to_string().contains("at most 1024 sessions"));
    open(&mut world, Caller::Client, "main", &client, false).unwrap();
}

#[test]
fn refusals_neither_flood_the_log_nor_flush_the_events() {
    let mut world = World::formed(1, 3);
    let app = issue(&mut world, "app", mounts(MAIN, false, false));
    let (victim, _) = world.attach();
    let before = world.core(1).shards().map(|shard| shard.last.0);
    for number in 0..1000 {
        let request = if number % 2 == 0 { Request::Status } else { Request::Query(Query::StatVolume) };
        assert_denied(ask(&mut world, app, victim, request), "app");
    }
    let after = world.core(1).shards().map(|shard| shard.last.0);
    assert!(after[0] <= before[0] + u64::from(BURST) + 1 && after[1] == before[1], "{before:?} {after:?}");
    world.run(11 * SECOND);
    let events = world.recorded(REFUSAL);
    assert!(events.iter().all(|event| event.actor.to_string() == "app"), "{events:?}");
    assert!(events.last().unwrap().message.starts_with("968 more requests were refused"), "{events:?}");
    let stranger = Caller::Issued(CredentialId(1 << 32));
    assert_denied(outside(&mut world, stranger, Request::Status), "no credential");
    for number in 0..EVENTS_MAX {
        world.now = world.now + INTERVAL;
        assert_denied(
            outside(&mut world, app, if number % 2 == 0 { Request::Status } else { Request::ListVolumes }),
            "app",
        );
    }
    assert_eq!((world.core(1).events(0).recorded.len(), world.recorded("credential_created").len()), (EVENTS_MAX, 1));
}

#[test]
fn a_follower_that_is_cut_off_sends_a_new_credential_on() {
    let mut world = World::formed(3, 3);
    let leads = [CLUSTER, VOLUMES].map(|shard| world.leader(shard).unwrap());
    let follower = (1..=3).find(|id| !leads.contains(id)).unwrap();
    world.isolated.insert(follower);
    let app = issue(&mut world, "app", mounts(MAIN, false, false));
    let request = Request::OpenSession { volume: "main".into(), client: instance(0), read_only: false, nonce: 1 };
    let asked = world.ask_as(follower, app, envelope(CLUSTER, SessionId::NONE, request));
    assert!(matches!(world.take(asked).unwrap().result, Err(MetadataError::NotLeader { .. })));
}
