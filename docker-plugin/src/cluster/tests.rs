//! Tests against an in-memory cluster that can fail at any request. A session that the test opens stands for a mount.

use super::*;
use crate::existing::as_wanted;
use crate::host::node_id;
use crate::requests::Requests;
use crate::volumes::Cause;
use holdfast_volume::fake::{Cut, FakeCluster};
use holdfast_wire::open::OpenRule;

fn host(cluster: &FakeCluster, node: &str) -> ClusterVolumes<FakeCluster> {
    let nowhere = || PathBuf::from("/nonexistent");
    ClusterVolumes::new(cluster.clone(), Launcher::new(nowhere()), nowhere(), node.into(), nowhere())
}

async fn made(host: &ClusterVolumes<FakeCluster>, access: Access) -> Volume {
    let wanted = Wanted { access: Some(access), ..Wanted::default() };
    assert_eq!(host.create("db", &wanted).await.expect("answered"), Created::New);
    host.find("db").await.expect("answered").expect("there")
}

#[tokio::test]
async fn create_keeps_its_options_and_rejects_a_conflicting_volume() {
    let cluster = FakeCluster::default();
    let host = host(&cluster, "a");
    let wanted = Wanted {
        size_bytes: Some(1 << 30),
        replicas: Some(1),
        pool: Some("hdd".into()),
        access: Some(Access::SingleWriter),
        read_only: Some(true),
        notify: Some(true),
        open: Some(OpenRule::Exclusive),
        from: None,
        schedule: Schedule::parse(Some("daily=7"), None, None).ok(),
        rates: holdfast_volume::RateChange { limits: [Some(Some(1 << 20)), None, None, None], burst: None },
        browse_snapshots: Some(true),
    };
    assert_eq!(host.create("db", &wanted).await.expect("answered"), Created::New);
    // An identical request also succeeds: it may be a retry after a lost answer, or a race with another host.
    assert_eq!(host.create("db", &wanted).await.expect("answered"), Created::New);
    assert_eq!(host.create("db", &Wanted::default()).await.expect("answered"), Created::Exists);
    let volume = Volume {
        name: "db".into(),
        size_bytes: Some(1 << 30),
        replicas: Some(1),
        pool: holdfast_volume::PoolId(1),
        former: Default::default(),
        access: Access::SingleWriter,
        read_only: true,
        notify: Some(true),
        open: OpenRule::Exclusive,
        from: None,
        schedule: wanted.schedule.clone().expect("read"),
        rates: Rates::default().with(holdfast_volume::Resource::WriteBytes, Some(1 << 20)),
        browse_snapshots: true,
    };
    assert_eq!(host.find("db").await.expect("answered"), Some(volume.clone()));
    assert_eq!(host.list().await.expect("answered"), [volume]);
    host.delete("db").await.expect("deleted");
    host.delete("db").await.expect("as it should be");
    assert_eq!(host.find("db").await.expect("answered"), None);
}

#[tokio::test]
async fn admin_volumes_are_shared_and_other_orchestrators_volumes_are_foreign() {
    let cluster = FakeCluster::default();
    let host = host(&cluster, "a");
    cluster.create("made", Default::default(), Default::default(), Default::default()).await.expect("created");
    let others = VolumeSpec { name: "pvc".into(), ..VolumeSpec::default() };
    holdfast_volume::Volumes::new(cluster.clone(), "csi").create(&others).await.expect("created");
    let made = Volume {
        name: "made".into(),
        size_bytes: None,
        replicas: None,
        pool: Default::default(),
        former: Default::default(),
        access: Access::Shared,
        read_only: false,
        notify: None,
        open: OpenRule::Shared,
        from: None,
        schedule: Schedule::default(),
        rates: Rates::default(),
        browse_snapshots: false,
    };
    assert_eq!(host.list().await.expect("answered"), [made]);
    let error = host.find("pvc").await.expect_err("not ours").to_string();
    assert!(error.contains("managed by csi"), "{error}");
}

#[tokio::test]
async fn a_clone_has_its_snapshots_limits_and_its_own_options() {
    let cluster = FakeCluster::default();
    let host = host(&cluster, "a");
    let access = Some(Access::SingleWriter);
    let open = Some(OpenRule::Exclusive);
    let schedule = Schedule::parse(Some("daily=7"), None, None).ok();
    let source = Wanted { size_bytes: Some(1 << 30), access, open, schedule, ..Wanted::default() };
    host.create("my db", &source).await.expect("created");
    cluster.snapshot("my%20db", "s", Default::default()).await.expect("taken");
    let from = |from: &str| Wanted { from: Some(from.into()), ..Wanted::default() };
    for (name, source) in [("one", "my db@s"), ("two", "my%20db@s")] {
        assert_eq!(host.create(name, &from(source)).await.expect("answered"), Created::New);
        let clone = host.find(name).await.expect("answered").expect("there");
        assert_eq!((clone.size_bytes, clone.open, clone.access), (Some(1 << 30), OpenRule::Exclusive, Access::Shared));
        assert!(clone.schedule.is_empty() && as_wanted(&clone, &from(source), &Pools::default()).is_ok(), "{clone:?}");
        assert!(as_wanted(&clone, &from("my db@other"), &Pools::default()).is_err());
    }
    let small = Wanted { size_bytes: Some(4096), ..from("my db@s") };
    host.create("small", &small).await.expect("the files fit");
    let error = host.create("three", &from("my db@none")).await.expect_err("refused").to_string();
    assert!(error.contains("no snapshot \"my db@none\""), "{error}");
}

#[tokio::test]
async fn each_takeover_fences_the_previous_host() {
    let cluster = FakeCluster::default();
    let a = host(&cluster, "a");
    let b = host(&cluster, "b");
    let volume = made(&a, Access::SingleWriter).await;
    let mut former = None;
    for (round, host) in [&a, &b, &a].into_iter().enumerate() {
        let attachment = host.attach(&volume).await.expect("attached");
        assert!(former.is_none_or(|session| !cluster.is_open(session)), "round {round}: the former host still writes");
        let again = host.attach(&volume).await.expect("attached");
        assert_eq!(again, attachment, "containers on one host share it");
        former = Some(cluster.open("db", &attachment.instance, attachment.generation).expect("let in"));
    }
}

#[tokio::test]
async fn an_upgraded_plugin_keeps_its_predecessors_host_identity() {
    let cluster = FakeCluster::default();
    let state = tempfile::tempdir().expect("a folder");
    // The state of an older release, which used the bare host name as its node id.
    let before = host(&cluster, &holdfast_mounts::host_name());
    let volume = made(&before, Access::SingleWriter).await;
    let attachment = before.attach(&volume).await.expect("attached");
    let session = cluster.open("db", &attachment.instance, attachment.generation).expect("let in");
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").expect("read");
    let open = format!(r#"{{"version": 1, "boot": "{}", "volumes": {{"db": {{"one": null}}}}}}"#, boot.trim());
    std::fs::write(state.path().join("requests.json"), open).expect("written");

    let requests = Requests::open(state.path()).expect("understood");
    let node = node_id(None, state.path(), &state.path().join("mounts"), &requests).expect("named");
    let again = host(&cluster, &node).attach(&volume).await.expect("for the next container");
    assert_eq!(again, attachment);
    assert!(cluster.is_open(session), "it fenced its own host's containers");
}

#[tokio::test]
async fn a_shared_volume_serves_many_hosts_at_once() {
    let cluster = FakeCluster::default();
    let a = host(&cluster, "a");
    let b = host(&cluster, "b");
    let volume = made(&a, Access::Shared).await;
    let mut sessions = Vec::new();
    for host in [&a, &b] {
        let attachment = host.attach(&volume).await.expect("attached");
        sessions.push(cluster.open("db", &attachment.instance, attachment.generation).expect("let in"));
    }
    assert!(sessions.iter().all(|session| cluster.is_open(*session)));
}

#[tokio::test]
async fn an_interrupted_takeover_is_finished_by_the_next() {
    for takes_effect in [false, true] {
        for after in 0.. {
            let cluster = FakeCluster::default();
            let a = host(&cluster, "a");
            let b = host(&cluster, "b");
            let volume = made(&a, Access::SingleWriter).await;
            let first = a.attach(&volume).await.expect("attached");
            let former = cluster.open("db", &first.instance, first.generation).expect("let in");
            cluster.cut(Some(Cut { after, takes_effect }));
            let cut_off = b.attach(&volume).await;
            cluster.cut(None);
            let whole = cut_off.is_ok();
            let attachment = b.attach(&volume).await.expect("attached");
            assert!(attachment.generation > first.generation && !cluster.is_open(former), "cut after {after}");
            cluster.open("db", &attachment.instance, attachment.generation).expect("let in");
            assert!(cluster.open("db", &first.instance, first.generation).is_err(), "cut after {after}");
            if whole {
                assert!(after > 5, "a takeover has several steps, this one {after}");
                break;
            }
        }
    }
}

#[tokio::test]
async fn a_guest_fences_the_holder_only_on_takeover() {
    let cluster = FakeCluster::default();
    let a = host(&cluster, "a");
    let b = host(&cluster, "b");
    let c = host(&cluster, "c");
    let volume = made(&a, Access::SingleWriter).await;
    let mut admitted = Vec::new();
    for host in [&a, &b, &c] {
        let attachment = host.admit(&volume).await.expect("attached");
        assert_eq!(host.admit(&volume).await.expect("attached"), attachment);
        let session = cluster.open("db", &attachment.instance, attachment.generation).expect("let in");
        admitted.push((attachment.generation, session));
    }
    let open = || admitted.iter().map(|(_, session)| cluster.is_open(*session)).collect::<Vec<_>>();
    assert_eq!(open(), [true, true, true]);
    b.take_over("db", admitted[1].0).await.expect("taken over");
    b.take_over("db", admitted[1].0).await.expect("the same again");
    assert_eq!(open(), [false, true, true]);
    c.take_over("db", admitted[2].0).await.expect("taken over");
    assert_eq!(open(), [false, false, true]);
    // Host b attaches again as a guest. A request from its old, fenced mount must not take the volume over.
    b.admit(&volume).await.expect("attached");
    let refused = b.take_over("db", admitted[1].0).await.expect_err("its attachment is over");
    assert_eq!((Cause::of(&refused), open()), (Cause::Refused, vec![false, false, true]));
}

#[tokio::test]
async fn a_holder_counts_only_with_a_responsive_session() {
    let cluster = FakeCluster::default();
    let a = host(&cluster, "a");
    let b = host(&cluster, "b");
    let attachment = a.attach(&made(&a, Access::SingleWriter).await).await.expect("attached");
    let session = cluster.open("db", &attachment.instance, attachment.generation).expect("let in");
    assert!(b.is_held_elsewhere("db").await.expect("answered") && !a.is_held_elsewhere("db").await.expect("answered"));
    cluster.silence(session);
    assert!(!b.is_held_elsewhere("db").await.expect("answered"));
    cluster.close(session);
    assert!(!b.is_held_elsewhere("db").await.expect("answered"));
}

#[tokio::test]
async fn the_holder_detaches_only_silent_guests() {
    for access in [Access::SingleWriter, Access::Shared] {
        let cluster = FakeCluster::default();
        let hosts = ["holder", "live", "lost"].map(|node| host(&cluster, node));
        let volume = made(&hosts[0], access).await;
        let mut sessions = Vec::new();
        for host in &hosts {
            let attachment = host.admit(&volume).await.expect("attached");
            sessions.push(cluster.open("db", &attachment.instance, attachment.generation).expect("let in"));
        }
        cluster.silence(sessions[2]);
        hosts[0].detach_silent_guests("db").await.expect("answered");
        let open: Vec<bool> = sessions.iter().map(|session| cluster.is_open(*session)).collect();
        assert_eq!(open, [true, true, access == Access::Shared]);
    }
}

#[tokio::test]
async fn a_guest_that_became_the_holder_is_not_detached() {
    let cluster = FakeCluster::default();
    let a = host(&cluster, "a");
    let b = host(&cluster, "b");
    let volume = made(&a, Access::SingleWriter).await;
    a.admit(&volume).await.expect("attached");
    let guest = b.admit(&volume).await.expect("attached");
    let session = cluster.open("db", &guest.instance, guest.generation).expect("let in");
    b.take_over("db", guest.generation).await.expect("taken over");
    a.volumes.detach_guest("db", &guest).await.expect("answered");
    assert!(cluster.is_open(session));
}

#[tokio::test]
async fn a_moved_volume_still_matches_the_options_that_created_it() {
    let cluster = FakeCluster::default();
    let host = host(&cluster, "a");
    let wanted = Wanted { replicas: Some(1), pool: Some("hdd".into()), ..Wanted::default() };
    host.create("db", &wanted).await.expect("answered");
    cluster.move_after(0, "db");
    let pools = host.pools().await.expect("answered");
    let moved = host.find("db").await.expect("answered").expect("there");
    assert_eq!((moved.pool.0, moved.replicas), (0, None));
    as_wanted(&moved, &wanted, &pools).expect("it matches");
    as_wanted(&moved, &Wanted { pool: Some("ssd".into()), ..wanted }, &pools).expect_err("it never was there");
}
