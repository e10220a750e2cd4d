//! A volume's lifecycle, with each call made twice: an orchestrator that misses an answer retries.

use crate::orchestrator::{MIB, OnNode, capability, code, create, delete, gone, made, publish, unpublish};
use crate::world::{Driver, world};
use holdfast_csi_driver::proto::volume_capability::access_mode::Mode;
use holdfast_csi_driver::proto::{
    CapacityRange, ControllerExpandVolumeRequest, ControllerGetVolumeRequest, ControllerModifyVolumeRequest,
    GetCapacityRequest, GetPluginInfoRequest, ListVolumesRequest, NodeExpandVolumeRequest, NodeGetInfoRequest,
    NodeGetVolumeHealthRequest, NodeGetVolumeStatsRequest, NodePublishVolumeRequest, ProbeRequest, Topology,
    ValidateVolumeCapabilitiesRequest, VolumeHealthErrorType,
};
use rustix::process::{Signal, kill_process_group};
use std::io::Write;
use tonic::Code;

#[tokio::test(flavor = "multi_thread")]
async fn a_volume_keeps_its_data_through_its_lifecycle() {
    let Some(world) = world("a_volume_keeps_its_data_through_its_lifecycle") else { return };
    let (mut a, mut b) = (world.connect("a"), world.connect("b"));
    let first = a.controller.create_volume(create("life/1", 64 * MIB)).await.expect("made").into_inner();
    let again =
        b.controller.create_volume(create("life/1", 64 * MIB)).await.expect("the call is idempotent").into_inner();
    assert_eq!(first, again);
    let volume = first.volume.expect("a volume");
    assert_eq!(volume.capacity_bytes, 64 * MIB);
    let id = volume.volume_id.as_str();

    let mut on_a = OnNode::new(&world, id, "a", Mode::SingleNodeWriter);
    on_a.up(&mut a).await;
    on_a.up(&mut a).await;
    let generation: u64 = on_a.context["generation"].parse().expect("a number");
    let mut file = std::fs::File::create(on_a.target.join("file")).expect("made");
    file.write_all(b"written on a").expect("written");
    // Data in the mount's buffer does not count as used yet.
    file.sync_all().expect("synced");
    drop(file);

    // The volume grows while in use.
    let larger = Some(CapacityRange { required_bytes: 128 * MIB, limit_bytes: 0 });
    for _ in 0..2 {
        let request =
            ControllerExpandVolumeRequest { volume_id: id.into(), capacity_range: larger, ..Default::default() };
        let expanded = a.controller.controller_expand_volume(request).await.expect("expanded").into_inner();
        assert_eq!((expanded.capacity_bytes, expanded.node_expansion_required), (128 * MIB, false));
    }
    let request = NodeExpandVolumeRequest {
        volume_id: id.into(),
        volume_path: on_a.target.to_string_lossy().into_owned(),
        capacity_range: larger,
        ..Default::default()
    };
    let expanded = a.node.node_expand_volume(request).await.expect("expanded").into_inner();
    assert_eq!(expanded.capacity_bytes, 128 * MIB);
    let inodes = |n: &str| ControllerModifyVolumeRequest {
        volume_id: id.into(),
        mutable_parameters: [("inodes".to_owned(), n.to_owned())].into(),
        ..Default::default()
    };
    a.controller.controller_modify_volume(inodes("1000")).await.expect("modified");
    holdfast_tests::until("the new limits in statfs", crate::world::LIMIT, || {
        let shown = rustix::fs::statvfs(&on_a.target)?;
        let (bytes, files) = (shown.f_blocks * shown.f_frsize, shown.f_files);
        anyhow::ensure!(bytes == 128 * MIB as u64 && files == 1000, "{bytes} bytes, {files} inodes");
        Ok(())
    })
    .expect("limits change while it is mounted");
    let stats = NodeGetVolumeStatsRequest {
        volume_id: id.into(),
        volume_path: on_a.target.to_string_lossy().into_owned(),
        ..Default::default()
    };
    let stats = a.node.node_get_volume_stats(stats).await.expect("measured").into_inner();
    assert!(stats.usage.len() == 2 && stats.usage[0].total == 128 * MIB && stats.usage[0].used > 0, "{stats:?}");
    assert!(!stats.volume_condition.expect("a condition").abnormal);
    let get = ControllerGetVolumeRequest { volume_id: id.into() };
    let got = a.controller.controller_get_volume(get).await.expect("there").into_inner().status.expect("a status");
    assert_eq!(got.published_node_ids, ["a"]);
    assert!(!got.volume_condition.expect("a condition").abnormal);

    // The volume cannot move while it is published here. Afterwards it moves with all its data.
    assert_eq!(
        code(b.controller.controller_publish_volume(publish(id, "b", Mode::SingleNodeWriter)).await),
        Code::FailedPrecondition
    );
    assert_eq!(code(a.controller.delete_volume(delete(id)).await), Code::FailedPrecondition);
    // This data was never synced: the mount still had a megabyte to send when it was unstaged.
    std::fs::write(on_a.target.join("late"), vec![7; MIB as usize]).expect("written");
    on_a.down(&mut a).await;
    on_a.down(&mut a).await;
    assert!(!on_a.target.exists());
    let mut on_b = OnNode::new(&world, id, "b", Mode::SingleNodeWriter);
    on_b.up(&mut b).await;
    assert!(on_b.context["generation"].parse::<u64>().expect("a number") > generation);
    assert_eq!(std::fs::read_to_string(on_b.target.join("file")).expect("there"), "written on a");
    assert_eq!(std::fs::read(on_b.target.join("late")).expect("there"), vec![7; MIB as usize]);
    on_b.down(&mut b).await;
    gone(&mut a, id).await;
    gone(&mut b, id).await;
    world.assert_nothing_left(&[]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_driver_reports_its_identity_and_volumes() {
    let Some(world) = world("the_driver_reports_its_identity_and_volumes") else { return };
    let mut a = world.connect("a");
    let info = a.identity.get_plugin_info(GetPluginInfoRequest {}).await.expect("told").into_inner();
    assert_eq!(info.name, "csi.holdfast.io");
    assert!(!info.vendor_version.is_empty());
    assert_eq!(a.identity.probe(ProbeRequest {}).await.expect("told").into_inner().ready, Some(true));
    let node = a.node.node_get_info(NodeGetInfoRequest {}).await.expect("told").into_inner();
    assert_eq!(node.node_id, "a");
    let here = node.accessible_topology.expect("a topology");
    let ask = |topology| GetCapacityRequest { accessible_topology: topology, ..Default::default() };
    let available = a.controller.get_capacity(ask(Some(here))).await.expect("told").into_inner();
    assert!(available.available_capacity > 0);
    let elsewhere = Topology { segments: [("topology.holdfast.io/cluster".to_owned(), "another".to_owned())].into() };
    assert_eq!(a.controller.get_capacity(ask(Some(elsewhere))).await.expect("told").into_inner().available_capacity, 0);

    let names: Vec<String> = (0..5).map(|n| format!("list-{n}")).collect();
    for name in &names {
        made(&mut a, name).await;
    }
    let (mut seen, mut token) = (Vec::new(), String::new());
    loop {
        let request = ListVolumesRequest { max_entries: 2, starting_token: token };
        let page = a.controller.list_volumes(request).await.expect("listed").into_inner();
        assert!(page.entries.len() <= 2);
        for volume in page.entries.into_iter().filter_map(|entry| entry.volume) {
            assert!(volume.accessible_topology.is_empty(), "an autoscaler would start no node for {volume:?}");
            seen.push(volume.volume_id);
        }
        token = page.next_token;
        if token.is_empty() {
            break;
        }
    }
    // The list omits the administrator's volumes and the driver's internal ones.
    assert_eq!(seen, names);
    let validate = |mode| ValidateVolumeCapabilitiesRequest {
        volume_id: "list-0".into(),
        volume_capabilities: vec![capability(mode)],
        ..Default::default()
    };
    let request = validate(Mode::MultiNodeMultiWriter);
    let valid = a.controller.validate_volume_capabilities(request).await.expect("looked at").into_inner();
    assert!(valid.confirmed.is_some(), "{}", valid.message);
    for name in &names {
        gone(&mut a, name).await;
    }
    world.assert_nothing_left(&[]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_mount_is_detected_and_remounted() {
    let Some(world) = world("a_dead_mount_is_detected_and_remounted") else { return };
    let mut a = world.connect("a");
    let id = made(&mut a, "dies").await.volume_id;
    let mut on_a = OnNode::new(&world, &id, "a", Mode::SingleNodeWriter);
    on_a.up(&mut a).await;
    let mut file = std::fs::File::create(on_a.target.join("file")).expect("made");
    file.write_all(b"durable").expect("written");
    file.sync_all().expect("synced");
    drop(file);
    kill_process_group(world.group_of_mount(&on_a.staging), Signal::KILL).expect("killed");
    let stats = || NodeGetVolumeStatsRequest {
        volume_id: on_a.volume.clone(),
        volume_path: on_a.target.to_string_lossy().into_owned(),
        ..Default::default()
    };
    let answer = a.node.node_get_volume_stats(stats()).await.expect("an answer").into_inner();
    assert!(answer.volume_condition.expect("a condition").abnormal);
    let target = on_a.target.to_string_lossy();
    assert_eq!(troubles(&mut a, &id, &target).await.expect("an answer"), [VolumeHealthErrorType::Inaccessible]);
    // The orchestrator repeats its earlier calls.
    a.node.node_stage_volume(on_a.stage()).await.expect("staged anew");
    a.node.node_publish_volume(on_a.publish(false)).await.expect("published anew");
    assert_eq!(std::fs::read_to_string(on_a.target.join("file")).expect("there"), "durable");
    let answer = a.node.node_get_volume_stats(stats()).await.expect("an answer").into_inner();
    assert!(!answer.volume_condition.expect("a condition").abnormal);
    assert_eq!(troubles(&mut a, &id, &target).await.expect("an answer"), []);
    on_a.down(&mut a).await;
    assert_eq!(troubles(&mut a, &id, "").await.expect("an answer for a volume that is not mounted"), []);
    gone(&mut a, &id).await;
    assert_eq!(troubles(&mut a, &id, &target).await.expect_err("deleted").code(), Code::NotFound);
    world.assert_nothing_left(&[]);
}

/// What `NodeGetVolumeHealth` reports of a volume.
async fn troubles(driver: &mut Driver, id: &str, path: &str) -> Result<Vec<VolumeHealthErrorType>, tonic::Status> {
    let request =
        NodeGetVolumeHealthRequest { volume_id: id.into(), volume_publish_path: path.into(), ..Default::default() };
    let health = driver.node.node_get_volume_health(request).await?.into_inner().volume_health.expect("a health");
    assert_eq!(health.volume_id, id);
    Ok(health.health_statuses.iter().map(|entry| entry.status()).collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_ephemeral_volume_comes_and_goes_with_its_pod() {
    let Some(world) = world("an_ephemeral_volume_comes_and_goes_with_its_pod") else { return };
    let mut a = world.connect("a");
    let mut pod = OnNode::new(&world, "csi-0123456789abcdef", "a", Mode::SingleNodeWriter);
    std::fs::remove_dir(&pod.staging).expect("it needs none");
    pod.staging = std::path::PathBuf::new();
    let said = [("csi.storage.k8s.io/ephemeral", "true"), ("csi.storage.k8s.io/pod.uid", "0123-4567"), ("size", "8Mi")];
    let request = || NodePublishVolumeRequest {
        volume_context: said.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
        ..pod.publish(false)
    };
    for _ in 0..2 {
        a.node.node_publish_volume(request()).await.expect("published");
    }
    std::fs::write(pod.target.join("scratch"), "x").expect("written");
    let shown = rustix::fs::statvfs(&pod.target).expect("shown");
    assert_eq!(shown.f_blocks * shown.f_frsize, 8 * MIB as u64);
    assert_eq!(world.sessions()[0]["instance"], "pod/0123-4567");
    let refused = world.cluster.admin(&["volume", "prune", "--node", "a"]).expect_err("it lives");
    assert!(format!("{refused:#}").contains("is still responding"), "{refused:#}");
    std::fs::write(pod.target.join("scratch"), "y").expect("the call succeeds afterwards");
    for _ in 0..2 {
        a.node.node_unpublish_volume(pod.unpublish()).await.expect("unpublished");
    }
    assert!(!pod.target.exists());
    a.controller.controller_unpublish_volume(unpublish(&pod.volume, "a")).await.expect("as it should be");
    world.assert_nothing_left(&[]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pod_can_end_during_an_outage() {
    let Some(mut world) = world("a_pod_can_end_during_an_outage") else { return };
    let mut a = world.connect("a");
    let id = made(&mut a, "ends").await.volume_id;
    let mut on_a = OnNode::new(&world, &id, "a", Mode::SingleNodeWriter);
    on_a.up(&mut a).await;
    let metadata = world.cluster.server("metadata-1").expect("a server");
    metadata.suspend().expect("stopped");
    let ended = a.node.node_unpublish_volume(on_a.unpublish()).await;
    metadata.signal(Signal::CONT).expect("goes on");
    ended.expect("unpublished");
    assert!(!on_a.target.exists());
    on_a.down(&mut a).await;
    gone(&mut a, &id).await;
    world.assert_nothing_left(&[]);
}
