//! Snapshots, and volumes that are made from snapshots and from other volumes.

use crate::orchestrator::{MIB, OnNode, code, create, gone, made};
use crate::world::{Driver, LIMIT, World, world};
use anyhow::{Result, ensure};
use holdfast_csi_driver::proto::volume_capability::access_mode::Mode;
use holdfast_csi_driver::proto::volume_content_source::{SnapshotSource, Type, VolumeSource};
use holdfast_csi_driver::proto::{
    ControllerGetVolumeRequest, ControllerModifyVolumeRequest, CreateSnapshotRequest, CreateVolumeRequest,
    DeleteSnapshotRequest, ListSnapshotsRequest, Snapshot, VolumeContentSource,
};
use holdfast_tests::process::suspend_group;
use holdfast_tests::until;
use rustix::process::{Signal, kill_process_group};
use std::collections::HashMap;
use std::fs::Permissions;
use std::io::Write;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use tonic::Code;

const SIZE: i64 = 64 * MIB;

pub fn snapshot(volume: &str, name: &str) -> CreateSnapshotRequest {
    CreateSnapshotRequest { source_volume_id: volume.into(), name: name.into(), ..Default::default() }
}

pub fn deletion(id: &str) -> DeleteSnapshotRequest {
    DeleteSnapshotRequest { snapshot_id: id.into(), ..Default::default() }
}

pub fn restore(name: &str, snapshot: &str) -> CreateVolumeRequest {
    let kind = Type::Snapshot(SnapshotSource { snapshot_id: snapshot.into() });
    CreateVolumeRequest {
        volume_content_source: Some(VolumeContentSource { r#type: Some(kind) }),
        ..create(name, SIZE)
    }
}

pub fn copy(name: &str, volume: &str) -> CreateVolumeRequest {
    let kind = Type::Volume(VolumeSource { volume_id: volume.into() });
    CreateVolumeRequest {
        volume_content_source: Some(VolumeContentSource { r#type: Some(kind) }),
        ..create(name, SIZE)
    }
}

fn words(pairs: &[(&str, &str)]) -> HashMap<String, String> {
    pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

pub async fn taken(driver: &mut Driver, volume: &str, name: &str) -> Snapshot {
    let answer = driver.controller.create_snapshot(snapshot(volume, name)).await.expect("taken");
    answer.into_inner().snapshot.expect("a snapshot")
}

async fn listed(driver: &mut Driver, request: ListSnapshotsRequest) -> (Vec<Snapshot>, String) {
    let answer = driver.controller.list_snapshots(request).await.expect("listed").into_inner();
    (answer.entries.into_iter().filter_map(|entry| entry.snapshot).collect(), answer.next_token)
}

/// Asserts that not even a temporary snapshot is left.
pub fn assert_nothing_left(world: &World) {
    let (left, _) = world.cluster.admin_json(&["snapshot", "list", "--json"], LIMIT).expect("listed");
    assert_eq!(left, serde_json::json!([]));
    world.assert_nothing_left(&[]);
}

/// The file's contents, and the owner and mode of the root, as a pod on node `b` finds them.
pub async fn seen(world: &World, volume: &str) -> Result<(String, u32, u32)> {
    let (mut b, mut pod) = (world.connect("b"), OnNode::new(world, volume, "b", Mode::SingleNodeWriter));
    pod.up(&mut b).await;
    let (text, root) = (std::fs::read_to_string(pod.target.join("file"))?, pod.target.metadata()?);
    std::fs::write(pod.target.join("file"), volume)?;
    pod.down(&mut b).await;
    Ok((text, root.uid(), root.mode() & 0o777))
}

#[tokio::test(flavor = "multi_thread")]
async fn clones_have_their_sources_data_and_outlive_it() -> Result<()> {
    let Some(world) = world("snapshots::clones_have_their_sources_data_and_outlive_it") else { return Ok(()) };
    let (mut a, mut b) = (world.connect("a"), world.connect("b"));
    let of_class = |uid: &str, request: CreateVolumeRequest| CreateVolumeRequest {
        parameters: words(&[("rootUid", uid), ("rootMode", "0770")]),
        ..request
    };
    a.controller.create_volume(of_class("1000", create("origin", SIZE))).await?;
    let mut pod = OnNode::new(&world, "origin", "a", Mode::SingleNodeWriter);
    pod.up(&mut a).await;
    std::fs::set_permissions(&pod.target, Permissions::from_mode(0o700))?;
    let mut file = std::fs::File::create(pod.target.join("file"))?;
    file.write_all(b"one")?;
    let first = taken(&mut a, "origin", "first").await;
    assert!(first.ready_to_use && first.size_bytes == SIZE && first.source_volume_id == "origin", "{first:?}");
    file.write_all(b" two")?;

    // Two controllers get the same request at once.
    let request = of_class("2000", copy("copied", "origin"));
    let (one, other) =
        tokio::join!(a.controller.create_volume(request.clone()), b.controller.create_volume(request.clone()));
    let copied = one?.into_inner().volume;
    assert_eq!(copied, other?.into_inner().volume);
    assert_eq!(copied.as_ref().expect("a volume").content_source, request.volume_content_source);
    let found = a.controller.controller_get_volume(ControllerGetVolumeRequest { volume_id: "copied".into() }).await?;
    let found = found.into_inner();
    assert!(found.volume == copied && found.status.is_some_and(|status| status.published_node_ids.is_empty()));
    file.write_all(b" three")?;
    assert_eq!(seen(&world, "copied").await?, ("one two".into(), 2000, 0o770), "another class sets up the root anew");
    drop(file);
    assert_eq!(std::fs::read_to_string(pod.target.join("file"))?, "one two three");
    pod.down(&mut a).await;

    world.cluster.admin(&["volume", "rollback", "origin", "first"])?;
    assert_eq!(seen(&world, "origin").await?, ("one".into(), 1000, 0o700));
    gone(&mut a, "origin").await;
    assert_eq!(taken(&mut b, "origin", "first").await, first);
    let request = of_class("1000", restore("restored", &first.snapshot_id));
    let restored = a.controller.create_volume(request.clone()).await?.into_inner();
    a.controller.delete_snapshot(deletion(&first.snapshot_id)).await?;
    assert_eq!(b.controller.create_volume(request).await?.into_inner(), restored);
    assert_eq!(seen(&world, "restored").await?, ("one".into(), 1000, 0o700), "the pod's mode stays in its class");
    gone(&mut a, "restored").await;
    gone(&mut a, "copied").await;
    assert_nothing_left(&world);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_calls_have_the_specified_codes_and_pages() -> Result<()> {
    use Code::{Aborted, AlreadyExists, InvalidArgument, NotFound, OutOfRange};
    let Some(world) = world("snapshots::snapshot_calls_have_the_specified_codes_and_pages") else { return Ok(()) };
    let (mut a, mut b) = (world.connect("a"), world.connect("b"));
    let (x, y) = (made(&mut a, "listed/x").await.volume_id, made(&mut a, "listed-y").await.volume_id);
    let (first, same) = tokio::join!(taken(&mut a, &x, "s"), taken(&mut b, &x, "s"));
    assert_eq!(first, same);
    let all = [first, taken(&mut a, &y, &"@".repeat(128)).await, taken(&mut a, &x, " a/b\t").await];
    let id = all[0].snapshot_id.as_str();
    for (wanted, request) in [
        (InvalidArgument, snapshot("", "t")),
        (InvalidArgument, snapshot(&x, "")),
        (InvalidArgument, CreateSnapshotRequest { parameters: words(&[("keep", "7")]), ..snapshot(&x, "t") }),
        (NotFound, snapshot("none", "t")),
        (NotFound, snapshot(&format!("{x}@s"), "t")),
        (AlreadyExists, snapshot(&y, "s")),
    ] {
        assert_eq!(code(a.controller.create_snapshot(request.clone()).await), wanted, "{request:?}");
    }
    let small = |request| CreateVolumeRequest { capacity_range: create("", SIZE - 1).capacity_range, ..request };
    for (wanted, request) in [
        (InvalidArgument, restore("new", "")),
        (NotFound, restore("new", "none")),
        (NotFound, copy("new", "none")),
        (OutOfRange, small(restore("new", id))),
        (OutOfRange, small(copy("new", &x))),
        (AlreadyExists, restore("listed-y", id)),
    ] {
        assert_eq!(code(a.controller.create_volume(request.clone()).await), wanted, "{request:?}");
    }

    let list = |max_entries, token: &str, volume: &str, id: &str| ListSnapshotsRequest {
        max_entries,
        starting_token: token.into(),
        source_volume_id: volume.into(),
        snapshot_id: id.into(),
        ..Default::default()
    };
    let (page, token) = listed(&mut a, list(2, "", "", "")).await;
    assert_eq!(page, all[..2]);
    for (request, wanted) in [
        (list(3, "", "", ""), vec![0, 1, 2]),
        (list(0, &token, "", ""), vec![2]),
        (list(0, "", &x, ""), vec![0, 2]),
        (list(0, "", "", &all[1].snapshot_id), vec![1]),
        (list(0, "", &y, id), vec![]),
        (list(0, "", "none", ""), vec![]),
        (list(0, "", "", "none"), vec![]),
    ] {
        let wanted: Vec<Snapshot> = wanted.into_iter().map(|at: usize| all[at].clone()).collect();
        assert_eq!(listed(&mut b, request.clone()).await, (wanted, String::new()), "{request:?}");
    }
    assert_eq!(code(a.controller.list_snapshots(list(0, "after:x", "", "")).await), Aborted);
    assert_eq!(code(a.controller.list_snapshots(list(-1, "", "", "")).await), InvalidArgument);
    assert_eq!(code(a.controller.delete_snapshot(deletion("")).await), InvalidArgument);
    gone(&mut a, &x).await;
    gone(&mut a, &y).await;
    for id in all.iter().map(|snapshot| snapshot.snapshot_id.as_str()).chain([id, "none"]).collect::<Vec<_>>() {
        a.controller.delete_snapshot(deletion(id)).await?;
    }
    assert_nothing_left(&world);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_class_sets_rates_and_schedules_snapshots_that_can_be_restored() -> Result<()> {
    let Some(world) = world("snapshots::a_class_sets_rates_and_schedules_snapshots_that_can_be_restored") else {
        return Ok(());
    };
    let mut a = world.connect("a");
    let parameters = words(&[
        ("snapshotSchedule", "daily=2"),
        ("writeRate", "1MiB/s"),
        ("burst", "2s"),
        ("browseSnapshots", "true"),
    ]);
    a.controller.create_volume(CreateVolumeRequest { parameters, ..create("scheduled", SIZE) }).await?;
    let name = until("the first snapshot", LIMIT, || {
        let (all, _) = world.cluster.admin_json(&["snapshot", "list", "scheduled", "--json"], LIMIT)?;
        ensure!(all[0]["name"].is_string(), "{all}");
        Ok(format!("scheduled@{}", all[0]["name"].as_str().unwrap_or_default()))
    })?;
    let is_browsable = || world.cluster.admin(&["volume", "info", "scheduled"]).map(|info| info.contains(".snapshots"));
    assert!(is_browsable()?);
    let mutable_parameters = words(&[("snapshotSchedule", "none"), ("changeRate", "50"), ("browseSnapshots", "false")]);
    let request =
        ControllerModifyVolumeRequest { volume_id: "scheduled".into(), mutable_parameters, ..Default::default() };
    a.controller.controller_modify_volume(request).await?;
    let settings = world.cluster.admin(&["volume", "list", "--long"])?;
    assert!(settings.contains(" write_rate=1048576 change_rate=50 burst_ms=2000"), "{settings}");
    assert!(!is_browsable()?);
    a.controller.create_volume(restore("unscheduled", &name)).await?;
    assert_eq!(code(a.controller.delete_snapshot(deletion(&name)).await), Code::FailedPrecondition);
    assert!(!world.cluster.admin(&["schedule", "list"])?.contains("daily=2"));
    world.cluster.admin(&["snapshot", "delete", "scheduled", &name["scheduled@".len()..]])?;
    gone(&mut a, "scheduled").await;
    gone(&mut a, "unscheduled").await;
    assert_nothing_left(&world);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_goes_without_a_frozen_mount_and_names_it() -> Result<()> {
    let Some(world) = world("snapshots::a_snapshot_goes_without_a_frozen_mount_and_names_it") else { return Ok(()) };
    let (mut a, mut pod) = (world.connect("a"), OnNode::new(&world, "frozen", "a", Mode::SingleNodeWriter));
    made(&mut a, "frozen").await;
    pod.up(&mut a).await;
    let group = world.group_of_mount(&pod.staging);
    let mut file = std::fs::File::create(pod.target.join("file"))?;
    file.write_all(b"before")?;
    suspend_group(group)?;
    let created = a.controller.create_snapshot(snapshot("frozen", "s")).await;
    kill_process_group(group, Signal::CONT)?;
    let id = created?.into_inner().snapshot.expect("a snapshot").snapshot_id;
    file.write_all(b" and after")?;
    file.sync_all()?;
    drop(file);
    let (listed, _) = world.cluster.admin_json(&["snapshot", "list", "--quick", "--json"], LIMIT)?;
    assert!(listed[0]["lacks_writes_of"].as_str().is_some_and(|mounts| mounts.contains("frozen.staging")), "{listed}");
    assert_eq!(std::fs::read_to_string(pod.target.join("file"))?, "before and after");
    pod.down(&mut a).await;
    a.controller.delete_snapshot(deletion(&id)).await?;
    gone(&mut a, "frozen").await;
    assert_nothing_left(&world);
    Ok(())
}
