use super::*;
use crate::attachment::Access;
use crate::fake::{Cut, FakeCluster};

fn spec(name: &str) -> VolumeSpec {
    let capacity = Capacity { required: 100, limit: 0 };
    VolumeSpec { name: name.into(), capacity, ..VolumeSpec::default() }
}

async fn world() -> (FakeCluster, Volumes<FakeCluster>) {
    let cluster = FakeCluster::default();
    let volumes = Volumes::new(cluster.clone(), "test");
    volumes.register_node("a").await.expect("written down");
    (cluster, volumes)
}

#[tokio::test]
async fn create_is_idempotent_and_refuses_a_different_spec() {
    let (cluster, volumes) = world().await;
    let made = volumes.create(&spec("a/b")).await.expect("made");
    assert_eq!((made.record.name.as_str(), made.record.bytes_max), ("a%2Fb", Some(100)));
    assert_eq!(volumes.create(&spec("a/b")).await.expect("the same").record, made.record);
    let different = [
        VolumeSpec { capacity: Capacity { required: 101, limit: 0 }, ..spec("a/b") },
        VolumeSpec { capacity: Capacity { required: 0, limit: 99 }, ..spec("a/b") },
        VolumeSpec { parameters: [("x".into(), "y".into())].into(), ..spec("a/b") },
        VolumeSpec { ephemeral_on: Some("a".into()), ..spec("a/b") },
        // The same name in the cluster, by accident or by an administrator's choice.
        VolumeSpec { name: "made-by-hand".into(), ..spec("") },
    ];
    cluster.create("made-by-hand", Limits::default(), Default::default(), Default::default()).await.expect("made");
    for spec in different {
        let refused = volumes.create(&spec).await;
        assert!(matches!(refused, Err(VolumeError::Different { .. })), "{spec:?}: {refused:?}");
    }
    let others = Volumes::new(cluster.clone(), "other");
    let refused = others.create(&spec("a/b")).await;
    assert!(matches!(refused, Err(VolumeError::Different { .. })), "{refused:?}");
    let enough = VolumeSpec { capacity: Capacity { required: 50, limit: 100 }, ..spec("a/b") };
    assert_eq!(volumes.create(&enough).await.expect("it will do").record, made.record);
    volumes.delete("a%2Fb", &[]).await.expect("deleted");
    volumes.delete("a%2Fb", &[]).await.expect("the same again");
    assert!(matches!(volumes.get("a%2Fb").await, Err(VolumeError::NoVolume { .. })));
}

#[tokio::test]
async fn a_volume_in_use_is_not_deleted_and_stays_usable() {
    let (cluster, volumes) = world().await;
    volumes.create(&spec("v")).await.expect("made");
    volumes.attach("v", "a", Access::SingleNodeWriter, false).await.expect("attached");
    let refused = volumes.delete("v", &[]).await;
    assert!(matches!(refused, Err(VolumeError::InUse { .. })), "{refused:?}");
    volumes.detach("v", Some("a")).await.expect("detached");
    let by_hand = cluster.open("v", "", 0).expect("mounted by hand");
    let refused = volumes.delete("v", &[]).await;
    assert!(matches!(refused, Err(VolumeError::InUse { .. })), "{refused:?}");
    volumes.attach("v", "a", Access::SingleNodeWriter, false).await.expect("it is not half deleted");
    volumes.detach("v", None).await.expect("detached");
    cluster.close(by_hand);
    volumes.delete("v", &[]).await.expect("deleted");
}

#[tokio::test]
async fn interrupted_call_completes_on_retry() {
    let ways: [(&str, bool); 2] = [("create", true), ("delete", false)];
    for (what, present) in ways {
        for after in 0..6 {
            for takes_effect in [false, true] {
                let (cluster, volumes) = world().await;
                if !present {
                    volumes.create(&spec("v")).await.expect("made");
                }
                let act = async |volumes: &Volumes<FakeCluster>| match what {
                    "create" => volumes.create(&spec("v")).await.map(drop),
                    _ => volumes.delete("v", &[]).await,
                };
                cluster.cut(Some(Cut { after, takes_effect }));
                let first = act(&volumes).await;
                assert!(matches!(first, Ok(()) | Err(VolumeError::Unavailable { .. })), "{first:?}");
                cluster.cut(None);
                act(&Volumes::new(cluster.clone(), "test")).await.expect("the next try does it");
                assert_eq!(volumes.get("v").await.is_ok(), present, "{what} cut after {after}");
                volumes.delete("v", &[]).await.expect("deleted");
                assert_eq!(cluster.names(), [".nodes-1"], "nothing is left over");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn concurrent_attach_and_delete_never_both_succeed() {
    let (cluster, volumes) = world().await;
    let mut deletions = 0;
    for round in 0..300 {
        let name = format!("v{round}");
        volumes.create(&spec(&name)).await.expect("made");
        // Separate plugins, coordinated only by the cluster.
        let [one, other] = [(); 2].map(|()| Volumes::new(cluster.clone(), "test"));
        let of_one = name.clone();
        let of_other = name.clone();
        let attached =
            tokio::spawn(async move { one.attach(&of_one, "a", Access::SingleNodeWriter, false).await.is_ok() });
        let deleted = tokio::spawn(async move { other.delete(&of_other, &[]).await.is_ok() });
        let attached = attached.await.expect("no panic");
        let deleted = deleted.await.expect("no panic");
        assert_ne!(attached, deleted, "round {round}");
        assert_eq!(volumes.get(&name).await.is_ok(), attached);
        deletions += u32::from(deleted);
    }
    println!("{deletions} of 300 were deleted");
}

#[tokio::test]
async fn deletion_ignores_lost_nodes_but_not_new_ones() {
    let (cluster, volumes) = world().await;
    volumes.register_node("b").await.expect("written down");
    let made = volumes.create(&spec("v")).await.expect("made");
    let shared = Access::MultiNodeMultiWriter;
    volumes.attach("v", "a", shared, false).await.expect("attached");
    let lost = volumes.attachments(&volumes.get("v").await.expect("there")).expect("read");
    volumes.attach("v", "b", shared, false).await.expect("attached");
    let refused = volumes.delete("v", &lost).await;
    assert!(matches!(refused, Err(VolumeError::InUse { .. })), "{refused:?}");
    volumes.detach("v", Some("b")).await.expect("detached");
    let lost = volumes.attachments(&volumes.get("v").await.expect("there")).expect("read");
    volumes.delete("v", &lost).await.expect("deleted");
    // An operation that looked up the old volume must not affect its successor.
    volumes.create(&spec("v")).await.expect("made anew");
    assert_eq!(cluster.delete(&made).await, Err(Refusal::NoVolume));
    assert_eq!(cluster.label(&made, Default::default()).await, Err(Refusal::NoVolume));
}

#[tokio::test]
async fn foreign_volumes_are_refused_and_admin_volumes_shared() {
    let (cluster, volumes) = world().await;
    let others = Volumes::new(cluster.clone(), "other");
    others.register_node("a").await.expect("written down");
    others.create(&spec("theirs")).await.expect("made");
    others.attach("theirs", "a", Access::SingleNodeWriter, false).await.expect("attached");
    let foreign = |done: Result<(), VolumeError>| assert!(matches!(done, Err(VolumeError::Foreign { .. })), "{done:?}");
    foreign(volumes.get("theirs").await.map(drop));
    foreign(volumes.delete("theirs", &[]).await);
    foreign(volumes.expand("theirs", Capacity::default()).await.map(drop));
    foreign(volumes.attach("theirs", "a", Access::SingleNodeWriter, false).await.map(drop));
    volumes.detach("theirs", None).await.expect("nothing of ours is attached");
    others.attachment("theirs", "a").await.expect("and theirs stays");
    assert!(volumes.list("", 0).await.expect("listed").0.is_empty());

    // The host is a separate node for each orchestrator, and neither ends the other's attachment.
    cluster.create("made", Limits::default(), Default::default(), Default::default()).await.expect("made");
    let shared = Access::MultiNodeMultiWriter;
    let ours = volumes.attach("made", "a", shared, false).await.expect("attached");
    let theirs = others.attach("made", "a", shared, false).await.expect("attached");
    assert_ne!(ours.instance, theirs.instance);
    volumes.detach("made", None).await.expect("detached");
    assert_eq!(others.attachment("made", "a").await.expect("still there"), theirs);
    let refused = volumes.delete("made", &[]).await;
    assert!(matches!(refused, Err(VolumeError::InUse { .. })), "{refused:?}");
}

#[tokio::test]
async fn automatic_deletion_spares_admin_volumes() {
    let (cluster, volumes) = world().await;
    let volumes = volumes.own_only();
    cluster.create("made", Limits::default(), Default::default(), Default::default()).await.expect("made");
    volumes.create(&spec("ours")).await.expect("made");
    let listed = async || -> Vec<String> {
        let (listed, _) = volumes.list("", 0).await.expect("listed");
        listed.into_iter().map(|facts| facts.record.name).collect()
    };
    assert_eq!(listed().await, ["ours"]);
    let refused = volumes.delete("made", &[]).await;
    assert!(matches!(refused, Err(VolumeError::Administrators { .. })), "{refused:?}");
    volumes.attach("made", "a", Access::SingleNodeWriter, false).await.expect("it can be used");
    assert_eq!(listed().await, ["made", "ours"], "else it would pass for one that is not attached");
    volumes.detach("made", None).await.expect("detached");
    assert_eq!(listed().await, ["ours"]);
    volumes.delete("ours", &[]).await.expect("deleted");
    Volumes::new(cluster, "test").delete("made", &[]).await.expect("a person who asks for it by name may");
}

#[tokio::test]
async fn unreadable_label_hides_nothing_else() {
    let (cluster, volumes) = world().await;
    volumes.create(&spec("v")).await.expect("made");
    volumes.attach("v", "a", Access::MultiNodeMultiWriter, false).await.expect("attached");
    let seen = volumes.get("v").await.expect("there");
    let mut labels = seen.labels.clone();
    labels.insert("holdfast.io/node.0".into(), "by hand".into());
    assert_eq!(cluster.label(&seen, labels).await, Ok(true));
    let (all, _) = volumes.list("", 0).await.expect("listed");
    let (nodes, broken) = volumes.attachments_readable(&all[0]);
    assert!(nodes.len() == 1 && matches!(broken, Some(VolumeError::Broken { .. })), "{nodes:?} {broken:?}");
    volumes.attachment("v", "a").await.expect("its own label is sound");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn concurrent_creates_and_deletes_all_succeed() {
    let (cluster, volumes) = world().await;
    for round in 0..20 {
        let name = format!("v{round}");
        let many: Vec<_> = (0..8)
            .map(|_| (Volumes::new(cluster.clone(), "test"), spec(&name)))
            .map(|(volumes, spec)| tokio::spawn(async move { volumes.create(&spec).await.expect("made").record.id }))
            .collect();
        let mut ids = Vec::new();
        for one in many {
            ids.push(one.await.expect("no panic"));
        }
        assert!(ids.iter().all(|id| *id == ids[0]), "one volume: {ids:?}");
        let many: Vec<_> = (0..8)
            .map(|_| (Volumes::new(cluster.clone(), "test"), name.clone()))
            .map(|(volumes, name)| tokio::spawn(async move { volumes.delete(&name, &[]).await.expect("deleted") }))
            .collect();
        for one in many {
            one.await.expect("no panic");
        }
        assert!(matches!(volumes.get(&name).await, Err(VolumeError::NoVolume { .. })));
    }
}

#[tokio::test]
async fn a_volume_grows_and_never_shrinks() {
    let (_, volumes) = world().await;
    volumes.create(&spec("v")).await.expect("made");
    let to = |required, limit| Capacity { required, limit };
    assert_eq!(volumes.expand("v", to(200, 0)).await.expect("larger"), Some(200));
    assert_eq!(volumes.expand("v", to(200, 300)).await.expect("the same"), Some(200));
    assert_eq!(volumes.expand("v", to(50, 0)).await.expect("large enough"), Some(200));
    let refused = volumes.expand("v", to(50, 100)).await;
    assert!(matches!(refused, Err(VolumeError::OutOfRange { .. })), "{refused:?}");
    let unknown = volumes.expand("w", to(50, 0)).await;
    assert!(matches!(unknown, Err(VolumeError::NoVolume { .. })), "{unknown:?}");
    let limits = volumes.set_limits("v", |limits| Limits { inodes: Some(9), ..limits }).await.expect("set");
    assert_eq!(limits, Limits { bytes: Some(200), inodes: Some(9) });
    assert_eq!(volumes.get("v").await.expect("there").record.limits(), limits);
}

#[tokio::test]
async fn paged_list_returns_each_volume_once() {
    let (_, volumes) = world().await;
    for n in 0..7 {
        volumes.create(&spec(&format!("v{n}"))).await.expect("made");
    }
    for size in 1..9 {
        let mut names = Vec::new();
        let mut after = String::new();
        loop {
            let (page, next) = volumes.list(&after, size).await.expect("listed");
            assert!(page.len() <= size);
            names.extend(page.into_iter().map(|facts| facts.record.name));
            match next {
                Some(next) => after = next,
                None => break,
            }
        }
        assert_eq!(names, (0..7).map(|n| format!("v{n}")).collect::<Vec<_>>(), "pages of {size}");
    }
    let (all, next) = volumes.list("", 0).await.expect("listed");
    assert!(all.len() == 7 && next.is_none());
    let exactly = volumes.list("", 7).await.expect("listed");
    assert!(exactly.1.is_none(), "there is no empty page at the end");
}

#[tokio::test]
async fn blocked_writes_are_an_abnormal_condition() {
    let (cluster, volumes) = world().await;
    assert!(!volumes.conditions().await.expect("asked").of("any", Default::default()).abnormal);
    cluster.set_waiting(2);
    let condition = volumes.conditions().await.expect("asked").of("any", Default::default());
    assert!(condition.abnormal && condition.message.contains("2 of 8"), "{condition:?}");
}

#[tokio::test]
async fn node_registry_is_not_a_user_volume() {
    let cluster = FakeCluster::default();
    let volumes = Volumes::new(cluster.clone(), "test");
    volumes.register_node("a").await.expect("noted down");
    volumes.delete(".nodes-1", &[]).await.expect("internal volumes count as missing");
    assert!(matches!(volumes.get(".nodes-1").await, Err(VolumeError::NoVolume { .. })));
    assert!(cluster.describe(".nodes-1").await.expect("answered").is_some(), "every node would be unknown");
}
