use super::*;
use crate::fake::{Cut, FakeCluster};
use crate::spec::VolumeSpec;

async fn world() -> (FakeCluster, Volumes<FakeCluster>) {
    let cluster = FakeCluster::default();
    let volumes = Volumes::new(cluster.clone(), "test");
    for name in ["a", "b"] {
        volumes.create(&VolumeSpec { name: name.into(), ..VolumeSpec::default() }).await.expect("made");
    }
    (cluster, volumes)
}

#[tokio::test]
async fn a_name_that_is_used_again_never_yields_the_earlier_object() {
    let (_, volumes) = world().await;
    let snapshots = Snapshots::of(&volumes);
    let first = snapshots.take("a", "x@/y").await.expect("taken");
    volumes.delete("a", &[]).await.expect("deleted");
    assert_eq!(snapshots.take("a", "x@/y").await.expect("it outlives its volume"), first);
    assert_eq!(snapshots.list(Some("a"), 0, 0).await.expect("listed").0, std::slice::from_ref(&first));

    volumes.create(&VolumeSpec { name: "a".into(), ..VolumeSpec::default() }).await.expect("made anew");
    for volume in ["a", "b", "none"] {
        let refused = snapshots.take(volume, "x@/y").await;
        assert!(matches!(refused, Err(VolumeError::SnapshotExists { .. })), "{volume}: {refused:?}");
    }
    assert!(snapshots.list(Some("a"), 0, 0).await.expect("listed").0.is_empty());

    let old = snapshot_id(&first);
    snapshots.delete(&old).await.expect("deleted");
    let second = snapshots.take("a", "x@/y").await.expect("the name is free");
    snapshots.delete(&old).await.expect("a late duplicate");
    assert_eq!(snapshots.find(&old).await.expect("asked"), None);
    assert_eq!(snapshots.find(&format!("snap-{}-0", second.id.0)).await.expect("asked"), None);
    assert_eq!(snapshots.get(&snapshot_id(&second)).await.expect("it stays"), second);
}

#[tokio::test]
async fn an_administrators_snapshots_are_read_only_and_other_orchestrators_hidden() {
    let (cluster, volumes) = world().await;
    let snapshots = Snapshots::of(&volumes);
    let others = Volumes::new(cluster.clone(), "other");
    let nightly = cluster.snapshot("a", "nightly", Default::default()).await.expect("taken");
    assert_eq!(snapshots.get("a@nightly").await.expect("found by its name"), nightly);
    assert!(matches!(snapshots.delete("a@nightly").await, Err(VolumeError::SnapshotKept { .. })));
    assert!(matches!(snapshots.take("a", "nightly").await, Err(VolumeError::SnapshotExists { .. })));
    let own = snapshots.take("b", "nightly").await.expect("only its own names are unique");
    assert_eq!(snapshots.list(None, 0, 1).await.expect("listed"), (vec![nightly.clone()], true));
    assert_eq!(snapshots.list(None, nightly.id.0, 1).await.expect("listed"), (vec![own], false));

    let others = Snapshots::of(&others);
    assert!(others.list(None, 0, 0).await.expect("listed").0.is_empty());
    for id in ["a@nightly", "b@nightly"] {
        assert!(matches!(others.find(id).await, Err(VolumeError::Foreign { .. })), "{id}");
    }
    assert!(matches!(others.take("a", "theirs").await, Err(VolumeError::Foreign { .. })));
}

#[tokio::test]
async fn an_interrupted_snapshot_is_taken_once() {
    for (after, takes_effect) in (0..6).flat_map(|after| [(after, false), (after, true)]) {
        let (cluster, volumes) = world().await;
        cluster.cut(Some(Cut { after, takes_effect }));
        let first = Snapshots::of(&volumes).take("a", "s").await;
        assert!(matches!(first, Ok(_) | Err(VolumeError::Unavailable { .. })), "{first:?}");
        cluster.cut(None);
        Snapshots::of(&volumes).take("a", "s").await.expect("taken");
        assert_eq!(cluster.snapshot_names(), ["a@s"]);
    }
}

#[tokio::test]
async fn two_processes_give_a_name_to_one_volume() {
    let (cluster, one) = world().await;
    let other = Volumes::new(cluster.clone(), "test");
    let one = Snapshots::of(&one);
    let other = Snapshots::of(&other);
    let (of_a, of_b) = tokio::join!(one.take("a", "s"), other.take("b", "s"));
    assert_ne!(of_a.is_ok(), of_b.is_ok(), "{of_a:?} {of_b:?}");
    let (first, second) = tokio::join!(one.take("a", "t"), other.take("a", "t"));
    assert_eq!(first.expect("taken"), second.expect("the same"));
    assert_eq!(cluster.snapshot_names().len(), 2);
}

#[tokio::test]
async fn a_snapshot_keeps_its_id_when_its_volume_moves() {
    let (cluster, volumes) = world().await;
    let snapshots = Snapshots::of(&volumes);
    let before = snapshots.take("a", "nightly").await.expect("taken");
    let id = snapshot_id(&before);
    // Its number lies between the old number and the new one.
    snapshots.take("b", "later").await.expect("taken");
    cluster.move_after(0, "a");
    let after = snapshots.get(&id).await.expect("found");
    assert!(after.id != before.id && snapshot_id(&after) == id, "{after:?}");
    snapshots.delete(&id).await.expect("deleted");
    assert_eq!(cluster.snapshot_names(), ["b@later"]);
}

#[tokio::test]
async fn deletions_take_effect_whenever_the_volume_moves() {
    for requests in 0..6 {
        let (cluster, volumes) = world().await;
        let snapshots = Snapshots::of(&volumes);
        let id = snapshot_id(&snapshots.take("a", "nightly").await.expect("taken"));
        cluster.move_after(requests, "a");
        snapshots.delete(&id).await.expect("deleted");
        cluster.move_after(requests, "b");
        volumes.delete("b", &[]).await.expect("deleted");
        assert_eq!((cluster.snapshot_names(), cluster.names()), (vec![], vec!["a".into()]), "after {requests}");
    }
}

#[tokio::test]
async fn a_snapshot_is_taken_once_and_listed_whenever_the_volume_moves() {
    for requests in 0..8 {
        let (cluster, volumes) = world().await;
        let snapshots = Snapshots::of(&volumes);
        cluster.move_after(requests, "a");
        let taken = snapshots.take("a", "nightly").await.expect("taken");
        let (listed, _) = snapshots.list(Some("a"), 0, 0).await.expect("listed");
        assert_eq!(listed.iter().map(snapshot_id).collect::<Vec<_>>(), [snapshot_id(&taken)], "after {requests}");
    }
}

#[tokio::test]
async fn the_copy_and_the_snapshots_of_a_mover_are_not_listed() {
    let (cluster, volumes) = world().await;
    let label = |name: &str| Labels::from([(name.into(), "1".into())]);
    cluster.create("a.moving-1", Default::default(), Default::default(), label(moves::COPY_LABEL)).await.expect("made");
    cluster.snapshot("a", "move-1-1", label(moves::ATTEMPT_LABEL)).await.expect("taken");
    assert_eq!(volumes.list("", 0).await.expect("listed").0.len(), 2);
    assert_eq!(Snapshots::of(&volumes).list(None, 0, 0).await.expect("listed").0, []);
}

#[tokio::test]
async fn a_group_shares_its_name_with_no_other_request_and_takes_no_foreign_volume() {
    let (cluster, volumes) = world().await;
    let (snapshots, groups) = (Snapshots::of(&volumes), crate::SnapshotGroups::of(&volumes));
    let of = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
    let others = Volumes::new(cluster.clone(), "other");
    others.create(&VolumeSpec { name: "theirs".into(), ..VolumeSpec::default() }).await.expect("made");
    assert!(matches!(groups.take(&of(&["a", "theirs"]), "g").await, Err(VolumeError::Foreign { .. })));
    assert!(snapshots.all(None, None).await.expect("listed").is_empty());

    let group = groups.take(&of(&["a", "b"]), "g").await.expect("taken");
    snapshots.take("a", "single").await.expect("taken");
    cluster.snapshot("b", "nightly", Default::default()).await.expect("taken");
    for (members, name) in [(&["a"][..], "g"), (&["a"], "single"), (&["a", "b"], "nightly")] {
        let refused = groups.take(&of(members), name).await;
        assert!(matches!(refused, Err(VolumeError::SnapshotExists { .. })), "{name}: {refused:?}");
    }
    assert!(matches!(snapshots.take("a", "g").await, Err(VolumeError::SnapshotExists { .. })));
    let theirs = crate::SnapshotGroups::of(&others).delete(&group.id, &[]).await;
    assert!(matches!(theirs, Err(VolumeError::Foreign { .. })));

    volumes.delete("a", &[]).await.expect("deleted");
    assert_eq!(groups.take(&of(&["b", "a"]), "g").await.expect("it outlives its volumes"), group);
    volumes.create(&VolumeSpec { name: "a".into(), ..VolumeSpec::default() }).await.expect("made anew");
    assert!(matches!(groups.take(&of(&["a", "b"]), "g").await, Err(VolumeError::SnapshotExists { .. })));
}
