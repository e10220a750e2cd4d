use super::*;
use crate::Placement;
use crate::attachment::Access;
use crate::fake::{Cut, FakeCluster};
use crate::snapshots::snapshot_id;
use crate::spec::Capacity;

fn spec(name: &str, required: u64, limit: u64) -> VolumeSpec {
    VolumeSpec { name: name.into(), capacity: Capacity { required, limit }, ..VolumeSpec::default() }
}

async fn world() -> (FakeCluster, Volumes<FakeCluster>, Source) {
    let cluster = FakeCluster::default();
    let volumes = Volumes::new(cluster.clone(), "test");
    volumes.create(&spec("source", 100, 0)).await.expect("made");
    (cluster, volumes, Source::Volume("source".into()))
}

#[tokio::test]
async fn a_repeated_request_needs_the_same_source_but_not_its_existence() {
    let (_, volumes, of_volume) = world().await;
    volumes.register_node("a").await.expect("written down");
    volumes.attach("source", "a", Access::SingleNodeWriter, false).await.expect("attached");
    let id = snapshot_id(&Snapshots::of(&volumes).take("source", "s").await.expect("taken"));
    let clones = Clones::of(&volumes);
    let wanted = spec("clone", 100, 0);
    let source = Source::Snapshot(id.clone());
    let made = clones.create(&wanted, &source).await.expect("made");
    assert!(volumes.attachments(&made).expect("read").is_empty());
    assert_eq!(volumes.managed(&made).expect("read").source.as_ref(), Some(&source));
    Snapshots::of(&volumes).delete(&id).await.expect("deleted");
    assert_eq!(clones.create(&wanted, &source).await.expect("the same").record, made.record);
    for refused in [
        clones.create(&wanted, &of_volume).await,
        volumes.create(&wanted).await,
        clones.create(&spec("source", 100, 0), &of_volume).await,
    ] {
        assert!(matches!(refused, Err(VolumeError::Different { .. })), "{refused:?}");
    }
    assert!(matches!(clones.create(&spec("late", 100, 0), &source).await, Err(VolumeError::NoSnapshot { .. })));
}

#[tokio::test]
async fn a_clone_is_as_large_as_its_source_and_a_refusal_leaves_nothing() {
    let (cluster, volumes, source) = world().await;
    let table = [(0, 0, Some(100)), (200, 0, Some(200)), (1, 150, Some(100)), (99, 0, None), (1, 99, None)];
    for (required, limit, bytes) in table {
        match Clones::of(&volumes).create(&spec(&format!("{required}-{limit}"), required, limit), &source).await {
            Ok(made) => assert_eq!(made.record.bytes_max, bytes),
            Err(error) => assert!(bytes.is_none() && matches!(error, VolumeError::OutOfRange { .. }), "{error}"),
        }
    }
    let shrunk = Clones::of(&volumes).shrinking().create(&spec("small", 50, 50), &source).await.expect("it fits");
    assert_eq!(shrunk.record.bytes_max, Some(50));
    let refused = Clones::of(&volumes).shrinking().create(&spec("tiny", 1, 1), &source).await;
    assert!(matches!(refused, Err(VolumeError::OutOfRange { .. })), "{refused:?}");
    assert_eq!(cluster.snapshot_names(), [""; 0]);
}

#[tokio::test]
async fn a_retry_or_the_sweep_deletes_the_temporary_snapshot_of_an_interrupted_clone() {
    let mut leftovers = 0;
    for (after, takes_effect) in (0..9).flat_map(|after| [(after, false), (after, true)]) {
        for is_retried in [true, false] {
            let (cluster, volumes, source) = world().await;
            let clones = Clones::of(&volumes);
            let wanted = spec("clone", 100, 0);
            cluster.cut(Some(Cut { after, takes_effect }));
            let first = clones.create(&wanted, &source).await;
            assert!(matches!(first, Ok(_) | Err(VolumeError::Unavailable { .. })), "{first:?}");
            cluster.cut(None);
            leftovers += cluster.snapshot_names().len();
            assert!(Snapshots::of(&volumes).list(None, 0, 0).await.expect("listed").0.is_empty());
            Snapshots::of(&volumes).take("source", "kept").await.expect("taken");
            if is_retried {
                clones.create(&wanted, &source).await.expect("made");
            } else {
                let seen = clones.sweep(&BTreeSet::new()).await.expect("swept");
                assert_eq!(seen.len() + 1, cluster.snapshot_names().len(), "a clone may still need it");
                clones.sweep(&seen).await.expect("swept");
            }
            assert_eq!(cluster.snapshot_names(), ["source@kept"], "cut after {after}");
        }
    }
    assert!(leftovers > 0);
}

#[tokio::test]
async fn two_processes_make_one_clone() {
    let (cluster, one, source) = world().await;
    let other = Volumes::new(cluster.clone(), "test");
    let wanted = spec("clone", 100, 0);
    let one = Clones::of(&one);
    let other = Clones::of(&other);
    let (first, second) = tokio::join!(one.create(&wanted, &source), other.create(&wanted, &source));
    assert_eq!(first.expect("made").record, second.expect("the same").record);
    assert_eq!(cluster.snapshot_names(), [""; 0]);
}

#[tokio::test]
async fn a_volume_gets_its_replicas_and_a_clone_cannot_change_them() {
    let volumes = Volumes::new(FakeCluster::default(), "csi");
    let with = |name, replicas| VolumeSpec { placement: Placement::of_replicas(Some(replicas)), ..spec(name, 0, 0) };
    assert_eq!(volumes.create(&with("usual", 3)).await.expect("made").record.replicas(), None);
    assert_eq!(volumes.create(&with("scratch", 1)).await.expect("made").record.replicas(), Some(1));
    let clones = Clones::of(&volumes);
    let source = Source::Volume("usual".into());
    let error = clones.create(&with("clone", 1), &source).await.expect_err("refused").to_string();
    assert!(error.contains("its source's number of replicas"), "{error}");
    clones.create(&with("clone", 3), &source).await.expect("made");
}

#[tokio::test]
async fn a_volume_gets_its_pool_and_a_clone_cannot_leave_it() {
    let volumes = Volumes::new(FakeCluster::default(), "csi");
    let within = |name, pool: &str| {
        let placement = Placement { pool: Some(pool.into()), replicas: Some(3) };
        VolumeSpec { placement, ..spec(name, 0, 0) }
    };
    assert_eq!(volumes.create(&within("usual", "default")).await.expect("made").record.pool().0, 0);
    assert_eq!(volumes.create(&within("cold", "hdd")).await.expect("made").record.pool().0, 1);
    let clones = Clones::of(&volumes);
    let source = Source::Volume("cold".into());
    let error = clones.create(&within("clone", "default"), &source).await.expect_err("refused").to_string();
    assert!(error.contains("its source's pool (hdd)"), "{error}");
    clones.create(&within("clone", "hdd"), &source).await.expect("made");
}

#[tokio::test]
async fn the_class_of_a_moved_volume_still_restores_and_clones_it_and_its_clones() {
    let cluster = FakeCluster::default();
    let volumes = Volumes::new(cluster.clone(), "csi");
    let class = |name, replicas| VolumeSpec {
        placement: Placement { pool: Some("hdd".into()), replicas: Some(replicas) },
        ..spec(name, 0, 0)
    };
    volumes.create(&class("cold", 1)).await.expect("made");
    let id = snapshot_id(&Snapshots::of(&volumes).take("cold", "s").await.expect("taken"));
    cluster.move_after(0, "cold");
    let clones = Clones::of(&volumes);
    clones.create(&class("clone", 1), &Source::Volume("cold".into())).await.expect("made");
    clones.create(&class("second", 1), &Source::Volume("clone".into())).await.expect("made");
    volumes.delete("cold", &[]).await.expect("deleted");
    clones.create(&class("other", 2), &Source::Snapshot(id.clone())).await.expect_err("it never had two replicas");
    clones.create(&class("restored", 1), &Source::Snapshot(id)).await.expect("made");
}
