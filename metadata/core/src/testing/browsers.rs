//! Browsers: which snapshots a session may read, and what ends that.

use super::credentials::{issue, mount, mounts, new_volume, open};
use super::rates::{is_told, limit, spend};
use super::snapshots::{admin, ask, clone, finish, new_snapshot, take};
use super::{World, envelope};
use crate::api::Caller;
use holdfast_types::{SessionId, ShardId, VolumeId};
use holdfast_wire::browsing::{self, BROWSERS_MAX, Browse, BrowseRequest};
use holdfast_wire::metadata::{ClientRecord, MetadataError, Request, Response};
use holdfast_wire::snapshot::{CLONE_LABEL, SnapshotRequest, TEMPORARY_LABEL};

const MAIN: VolumeId = VolumeId(1);

/// A mount: its credential and its session.
type Parent = (Caller, SessionId);

fn switch(world: &mut World, volume: &str, is_on: bool) {
    let described = admin(world, Request::DescribeVolume { name: volume.into() });
    let Ok(Response::VolumeFacts(mut one)) = described else { panic!("{described:?}") };
    let mut facts = one.remove(0);
    browsing::set(&mut facts.labels, is_on);
    let request = Request::LabelVolume { volume: facts.record.id, version: facts.labels_version, labels: facts.labels };
    admin(world, request).unwrap();
}

fn request(world: &mut World, from: Caller, request: BrowseRequest) -> Result<Response, MetadataError> {
    world.call_as(from, envelope(ShardId::CLUSTER, SessionId::NONE, Request::Browse(request))).result
}

fn names(world: &mut World, (from, parent): Parent) -> Option<Vec<String>> {
    let Ok(Response::Shown(shown)) = request(world, from, BrowseRequest::List { parent }) else { panic!("refused") };
    shown.map(|all| all.into_iter().map(|snapshot| snapshot.name).collect())
}

fn browse_as(
    world: &mut World,
    (from, parent): Parent,
    snapshot: VolumeId,
    exclusive: bool,
) -> Result<SessionId, MetadataError> {
    let open = BrowseRequest::Open { browse: Browse { parent, snapshot }, nonce: world.requests.into() };
    let Response::SessionOpened { session, volume, .. } = request(world, from, open)? else { panic!("not opened") };
    let client = ClientRecord { instance: browsing::instance(parent), exclusive, ..ClientRecord::default() };
    let attach = Request::Attach { volume, client, read_only: true };
    world.call_as(from, envelope(ShardId::VOLUMES, session, attach)).result.map(|_| session)
}

fn browse(world: &mut World, parent: Parent, snapshot: VolumeId) -> Result<SessionId, MetadataError> {
    browse_as(world, parent, snapshot, false)
}

fn is_live(world: &World, session: SessionId) -> bool {
    world.map().sessions.contains_key(&session)
}

fn tenant(world: &mut World) -> Parent {
    let from = issue(world, "tenant", mounts(MAIN, false, false));
    (from, mount(world, from, "main"))
}

#[test]
fn a_credential_browses_only_its_own_volumes_snapshots_and_only_while_that_is_on() {
    let mut world = World::formed(1, 1);
    let other = new_volume(&mut world, Caller::Admin, "other").id;
    let [own, foreign] = [MAIN, other].map(|volume| take(&mut world, volume, "monday", None).id);
    let mut hidden = vec![foreign, MAIN, other, take(&mut world, MAIN, "..", None).id];
    for label in [TEMPORARY_LABEL, CLONE_LABEL] {
        let mut new = new_snapshot(&mut world, MAIN, &label.replace('/', "-"));
        new.labels.insert(label.into(), "x".into());
        hidden.push(finish(&mut world, &new, None).unwrap().id);
    }
    clone(&mut world, own, "clone");
    let parent = tenant(&mut world);
    assert_eq!(names(&mut world, parent), None);
    assert!(matches!(browse(&mut world, parent, own), Err(MetadataError::NoSnapshot { .. })));

    ["main", "other", "clone"].into_iter().for_each(|volume| switch(&mut world, volume, true));
    assert_eq!(names(&mut world, parent), Some(vec!["monday".into()]));
    for snapshot in hidden {
        assert!(matches!(browse(&mut world, parent, snapshot), Err(MetadataError::NoSnapshot { .. })), "{snapshot}");
    }
    let of_clone = (Caller::Client, mount(&mut world, Caller::Client, "clone"));
    assert_eq!(names(&mut world, of_clone), Some(Vec::new()));
    assert!(matches!(browse(&mut world, of_clone, own), Err(MetadataError::NoSnapshot { .. })));

    let neighbour = mount(&mut world, Caller::Client, "other");
    let is_denied = |error| matches!(error, Some(MetadataError::Denied { .. }));
    assert!(is_denied(browse(&mut world, (parent.0, neighbour), foreign).err()));
    assert!(is_denied(request(&mut world, parent.0, BrowseRequest::List { parent: neighbour }).err()));
    assert!(is_denied(open(&mut world, parent.0, "main@monday", &ClientRecord::default(), true).err()));
    assert!(is_denied(browse_as(&mut world, parent, own, true).err()), "a browser keeps nobody out");
    let posing = ClientRecord { instance: browsing::instance(parent.1), ..ClientRecord::default() };
    assert!(matches!(open(&mut world, parent.0, "main", &posing, true), Err(MetadataError::Invalid { .. })));

    let browser = browse(&mut world, parent, own).unwrap();
    assert!(world.map().sessions[&browser].read_only);
    switch(&mut world, "main", false);
    assert!(!is_live(&world, browser) && is_live(&world, parent.1));
    world.check();
}

#[test]
fn a_browser_ends_with_its_snapshot_its_successor_or_its_parent() {
    let mut world = World::formed(1, 1);
    let all: Vec<VolumeId> =
        (0..2 * BROWSERS_MAX + 1).map(|n| take(&mut world, MAIN, &n.to_string(), None).id).collect();
    switch(&mut world, "main", true);
    let parent = tenant(&mut world);
    let browsers: Vec<SessionId> = all.iter().map(|id| browse(&mut world, parent, *id).unwrap()).collect();
    assert!(!is_live(&world, browsers[0]) && is_live(&world, browsers[1]), "their number is bounded");

    ask(&mut world, SnapshotRequest::Delete { snapshot: all[1] }).unwrap();
    assert!(!is_live(&world, browsers[1]));
    let successor = browse(&mut world, parent, all[2]).unwrap();
    assert!(!is_live(&world, browsers[2]) && is_live(&world, successor));

    open(&mut world, Caller::Client, "main@3", &ClientRecord::default(), true).unwrap();
    let refused = ask(&mut world, SnapshotRequest::Delete { snapshot: all[3] });
    assert!(matches!(refused, Err(MetadataError::Busy { sessions: 1, .. })) && is_live(&world, browsers[3]));

    request(&mut world, parent.0, BrowseRequest::CloseAll { parent: parent.1 }).unwrap();
    assert_eq!(world.map().sessions.len(), 2);
    let last = browse(&mut world, parent, all[4]).unwrap();
    admin(&mut world, Request::FenceSession { session: parent.1 }).unwrap();
    assert!(!is_live(&world, last));
    assert!(matches!(browse(&mut world, parent, all[4]), Err(MetadataError::SessionEnded { .. })));
    world.check();
}

#[test]
fn a_browser_spends_from_the_rate_limits_of_its_mounts_volume() {
    let mut world = World::formed(1, 1);
    let snapshot = take(&mut world, MAIN, "monday", None).id;
    limit(&mut world, Some(10));
    switch(&mut world, "main", true);
    let parent = mount(&mut world, Caller::Client, "main");
    let browser = browse(&mut world, (Caller::Client, parent), snapshot).unwrap();
    assert!(is_told(&mut world, browser));
    assert!((19..=20).contains(&spend(&mut world, browser, 1, 30)));
    assert!((28..=30).contains(&spend(&mut world, parent, 1, 10)), "they share one bucket");
}
