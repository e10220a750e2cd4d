//! Access modes: which nodes and pods may use a volume at the same time, and what each may do.

use crate::orchestrator::{MIB, OnNode, capability, code, create, gone, made, publish, unpublish};
use crate::world::world;
use holdfast_csi_driver::proto::volume_capability::access_mode::Mode;
use holdfast_csi_driver::proto::volume_capability::{AccessType, MountVolume};
use holdfast_csi_driver::proto::{
    CreateVolumeRequest, NodePublishVolumeRequest, NodeStageVolumeRequest, VolumeCapability,
};
use holdfast_tests::chart::{can_render, objects};
use holdfast_tests::command::{holdfast, run};
use holdfast_tests::process::suspend_group;
use holdfast_tests::{Cluster, bound, note};
use rustix::process::{Signal, kill_process_group};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::time::{Duration, Instant};
use tonic::Code;

/// The promised time from the detach of a frozen node to the first write on another.
const TAKEOVER: Duration = Duration::from_secs(1);

#[tokio::test(flavor = "multi_thread")]
async fn a_shared_volume_is_coherent_and_detaches_per_node() {
    let name = "a_shared_volume_is_coherent_and_detaches_per_node";
    let Some(world) = world(name) else { return };
    let (mut a, mut b) = (world.connect("a"), world.connect("b"));
    let id = made(&mut a, "shared").await.volume_id;
    let mut on_a = OnNode::new(&world, &id, "a", Mode::MultiNodeMultiWriter);
    let mut on_b = OnNode::new(&world, &id, "b", Mode::MultiNodeMultiWriter);
    on_a.up(&mut a).await;
    on_b.up(&mut b).await;
    std::fs::write(on_a.target.join("x"), "from a").expect("written");
    assert_eq!(std::fs::read_to_string(on_b.target.join("x")).expect("seen"), "from a");
    let held = std::fs::File::create(on_b.target.join("held")).expect("made");
    on_a.down(&mut a).await;
    held.write_all_at(b"still here", 0).expect("written");
    held.sync_all().expect("synced");
    drop(held);
    on_b.down(&mut b).await;
    gone(&mut a, &id).await;
    world.assert_nothing_left(&[]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_volume_refuses_a_manual_mount() {
    let Some(world) = world("a_single_node_volume_refuses_a_manual_mount") else { return };
    let mut a = world.connect("a");
    let id = made(&mut a, "alone").await.volume_id;
    let mut on_a = OnNode::new(&world, &id, "a", Mode::SingleNodeWriter);
    on_a.up(&mut a).await;
    let place = tempfile::tempdir().expect("a folder");
    let mut mount = std::process::Command::new(holdfast().expect("built"));
    mount.args(["mount", "--cluster"]).arg(world.cluster.file()).arg(&id).arg(place.path());
    let said = run(&mut mount, Duration::from_secs(60)).expect("it ends");
    assert!(!said.success && said.stderr.contains("that mount is exclusive"), "{said:?}");
    on_a.down(&mut a).await;
    gone(&mut a, &id).await;
    world.assert_nothing_left(&[]);
}

#[tokio::test(flavor = "multi_thread")]
async fn read_only_volumes_refuse_writes() {
    let Some(world) = world("read_only_volumes_refuse_writes") else { return };
    let mut a = world.connect("a");
    let id = made(&mut a, "ro").await.volume_id;
    let mut on_a = OnNode::new(&world, &id, "a", Mode::SingleNodeMultiWriter);
    on_a.up(&mut a).await;
    std::fs::write(on_a.target.join("x"), "x").expect("written");
    // One of several pods is read-only.
    let reader = OnNode { target: world.place("a", "ro.reader"), ..on_a.clone() };
    for _ in 0..2 {
        a.node.node_publish_volume(reader.publish(true)).await.expect("published");
    }
    assert_eq!(code(a.node.node_publish_volume(reader.publish(false)).await), Code::AlreadyExists);
    let refused = std::fs::write(reader.target.join("x"), "y").map_err(|error| error.raw_os_error());
    assert_eq!(refused, Err(Some(libc::EROFS)));
    std::fs::write(on_a.target.join("x"), "z").expect("the other still writes");
    assert_eq!(std::fs::read_to_string(reader.target.join("x")).expect("read"), "z");
    assert_eq!(code(a.node.node_unstage_volume(on_a.unstage()).await), Code::FailedPrecondition, "it is published");
    a.node.node_unpublish_volume(reader.unpublish()).await.expect("unpublished");
    on_a.down(&mut a).await;
    // The whole volume is read-only.
    let mut everywhere = OnNode::new(&world, &id, "a", Mode::MultiNodeReaderOnly);
    everywhere.up(&mut a).await;
    let refused = std::fs::write(everywhere.target.join("x"), "y").map_err(|error| error.raw_os_error());
    assert_eq!(refused, Err(Some(libc::EROFS)));
    everywhere.down(&mut a).await;
    gone(&mut a, &id).await;
    world.assert_nothing_left(&[]);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_multi_writer_volumes_publish_at_several_targets() {
    let name = "only_multi_writer_volumes_publish_at_several_targets";
    let Some(world) = world(name) else { return };
    let mut a = world.connect("a");
    let id = made(&mut a, "pods").await.volume_id;
    for (mode, second) in [
        (Mode::SingleNodeWriter, Code::FailedPrecondition),
        (Mode::SingleNodeSingleWriter, Code::FailedPrecondition),
        (Mode::SingleNodeMultiWriter, Code::Ok),
        (Mode::MultiNodeMultiWriter, Code::Ok),
    ] {
        let mut first = OnNode::new(&world, &id, "a", mode);
        first.up(&mut a).await;
        let other = OnNode { target: world.place("a", "pods.other"), ..first.clone() };
        assert_eq!(code(a.node.node_publish_volume(other.publish(false)).await), second, "{mode:?}");
        a.node.node_unpublish_volume(other.unpublish()).await.expect("unpublished");
        first.down(&mut a).await;
    }
    gone(&mut a, &id).await;
    world.assert_nothing_left(&[]);
}

#[tokio::test(flavor = "multi_thread")]
async fn mount_options_and_the_mount_group_apply() {
    let Some(world) = world("mount_options_and_the_mount_group_apply") else { return };
    let mut a = world.connect("a");
    let id = made(&mut a, "options").await.volume_id;
    let mut on_a = OnNode::new(&world, &id, "a", Mode::SingleNodeWriter);
    let answer = a.controller.controller_publish_volume(publish(&id, "a", on_a.mode)).await.expect("attached");
    on_a.context = answer.into_inner().publish_context;
    let with = |flags: &[&str], group: &str| {
        let mut capability = capability(Mode::SingleNodeWriter);
        capability.access_type = Some(AccessType::Mount(MountVolume {
            mount_flags: flags.iter().map(ToString::to_string).collect(),
            volume_mount_group: group.into(),
            ..MountVolume::default()
        }));
        Some(capability)
    };
    for wrong in ["noexek", "instance=x", "generation=9"] {
        let request = NodeStageVolumeRequest { volume_capability: with(&[wrong], ""), ..on_a.stage() };
        assert_eq!(code(a.node.node_stage_volume(request).await), Code::InvalidArgument, "{wrong}");
    }
    let capability = with(&["noexec", "noatime"], "4242");
    let request = NodeStageVolumeRequest { volume_capability: capability.clone(), ..on_a.stage() };
    a.node.node_stage_volume(request).await.expect("staged");
    let request = NodePublishVolumeRequest { volume_capability: capability, ..on_a.publish(false) };
    a.node.node_publish_volume(request).await.expect("published");
    let flags = rustix::fs::statvfs(&on_a.target).expect("shown").f_flag;
    assert!(flags.contains(rustix::fs::StatVfsMountFlags::NOEXEC), "{flags:?}");
    std::fs::write(on_a.target.join("x"), "x").expect("written");
    let (root, file) = (on_a.target.metadata().expect("there"), on_a.target.join("x").metadata().expect("there"));
    assert_eq!((root.gid(), root.mode() & 0o2070, file.gid()), (4242, 0o2070, 4242));
    on_a.down(&mut a).await;
    // The mount options make it read-only for all pods on this node.
    let mut reader = OnNode::new(&world, &id, "a", Mode::SingleNodeWriter);
    let answer = a.controller.controller_publish_volume(publish(&id, "a", reader.mode)).await.expect("attached");
    reader.context = answer.into_inner().publish_context;
    let capability = with(&["ro"], "");
    let request = NodeStageVolumeRequest { volume_capability: capability.clone(), ..reader.stage() };
    a.node.node_stage_volume(request).await.expect("staged");
    let request = NodePublishVolumeRequest { volume_capability: capability, ..reader.publish(false) };
    a.node.node_publish_volume(request).await.expect("published");
    let refused = std::fs::write(reader.target.join("x"), "y").map_err(|error| error.raw_os_error());
    assert_eq!(refused, Err(Some(libc::EROFS)));
    reader.down(&mut a).await;
    gone(&mut a, &id).await;
    world.assert_nothing_left(&[]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mount_keeps_its_secret_for_its_lifetime() {
    let name = "a_mount_keeps_its_secret_for_its_lifetime";
    let Some(world) = world(name) else { return };
    let mut a = world.connect("a");
    let id = made(&mut a, "secret").await.volume_id;
    let mut on_a = OnNode::new(&world, &id, "a", Mode::SingleNodeWriter);
    let answer = a.controller.controller_publish_volume(publish(&id, "a", on_a.mode)).await.expect("attached");
    on_a.context = answer.into_inner().publish_context;
    let client = world.cluster.file().with_file_name("client");
    let secret = ["certificate", "key"].into_iter().zip(["cert.pem", "key.pem"]).map(|(key, file)| {
        (key.to_owned(), std::fs::read_to_string(client.join(file)).expect("the file that `init` wrote"))
    });
    let request = NodeStageVolumeRequest { secrets: secret.clone().take(1).collect(), ..on_a.stage() };
    assert_eq!(code(a.node.node_stage_volume(request).await), Code::InvalidArgument, "its key is missing");
    let request = NodeStageVolumeRequest { secrets: secret.collect(), ..on_a.stage() };
    a.node.node_stage_volume(request).await.expect("staged");
    a.node.node_publish_volume(on_a.publish(false)).await.expect("published");
    std::fs::write(on_a.target.join("x"), "x").expect("written");
    let words = std::fs::read(format!("/proc/{}/cmdline", world.pid_of_mount(&on_a.staging))).expect("it runs");
    let words = String::from_utf8_lossy(&words).into_owned();
    let file = words.split('\0').find(|word| word.starts_with("/run/holdfast/credentials/")).expect("its own");
    assert!(std::fs::exists(file).expect("looked"), "the next worker reads it again");
    on_a.down(&mut a).await;
    assert!(!std::fs::exists(file).expect("looked"), "{file}");
    gone(&mut a, &id).await;
    world.assert_nothing_left(&[]);
}

fn takeovers_by_silence(cluster: &mut Cluster) -> usize {
    cluster.servers().iter().map(|server| server.log().matches("cause=\"silence\"").count()).sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fenced_node_changes_nothing_when_it_wakes() {
    let Some(mut world) = world("a_fenced_node_changes_nothing_when_it_wakes") else { return };
    let (mut a, mut b) = (world.connect("a"), world.connect("b"));
    let id = made(&mut a, "zombie").await.volume_id;
    let mut on_a = OnNode::new(&world, &id, "a", Mode::SingleNodeWriter);
    on_a.up(&mut a).await;
    let path = on_a.target.join("file");
    let held = std::fs::OpenOptions::new().create(true).truncate(false).write(true).open(&path).expect("made");
    held.write_all_at(b"aaaa", 0).expect("written");
    held.sync_all().expect("synced");
    // Freeze all Holdfast processes on that node in the middle of their work.
    held.write_all_at(b"aaxx", 0).expect("written, and not sent yet");
    let mount = world.group_of_mount(&on_a.staging);
    suspend_group(mount).expect("stopped");
    world.driver("a").suspend().expect("stopped");
    let timed_out = takeovers_by_silence(&mut world.cluster);
    // The orchestrator abandons the node without unpublishing or unstaging anything there.
    let begun = Instant::now();
    b.controller.controller_unpublish_volume(unpublish(&id, "a")).await.expect("detached, and fenced");
    let fenced = begun.elapsed();
    let mut on_b = OnNode::new(&world, &id, "b", Mode::SingleNodeWriter);
    on_b.up(&mut b).await;
    let taken = std::fs::File::create(on_b.target.join("file")).expect("the successor has it");
    taken.write_all_at(b"bbbb", 0).and_then(|()| taken.sync_all()).expect("and writes");
    let took = begun.elapsed();
    note(&format!("a volume taken from a frozen node: fenced after {fenced:.2?}, written on another after {took:.2?}"));
    bound::check("the takeover", took, TAKEOVER);
    assert_eq!(takeovers_by_silence(&mut world.cluster), timed_out, "the successor waited for a session timeout");
    drop(taken);
    kill_process_group(mount, Signal::CONT).expect("goes on");
    world.driver("a").signal(Signal::CONT).expect("goes on");
    let late = held.write_all_at(b"zzzz", 0).and_then(|()| held.sync_all());
    assert_eq!(late.map_err(|error| error.raw_os_error()), Err(Some(libc::EIO)));
    drop(held);
    // The node cannot mount again with its old publish context.
    assert_eq!(code(a.node.node_stage_volume(on_a.stage()).await), Code::FailedPrecondition);
    // Cleaning up the old node does not affect the new one.
    a.node.node_unpublish_volume(on_a.unpublish()).await.expect("unpublished");
    a.node.node_unstage_volume(on_a.unstage()).await.expect("unstaged");
    std::fs::remove_dir(&on_a.staging).expect("empty");
    on_b.down(&mut b).await;
    let mut back = OnNode::new(&world, &id, "a", Mode::SingleNodeWriter);
    back.up(&mut a).await;
    assert_eq!(std::fs::read_to_string(back.target.join("file")).expect("read"), "bbbb");
    back.down(&mut a).await;
    gone(&mut a, &id).await;
    world.assert_nothing_left(&[]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_shipped_storage_classes_work() {
    let name = "the_shipped_storage_classes_work";
    if !can_render(name) {
        return;
    }
    let Some(world) = world(name) else { return };
    let mut a = world.connect("a");
    let classes = objects(&[]).into_iter().filter(|object| object["kind"] == "StorageClass");
    let mut used = 0;
    for class in classes {
        let id = class["metadata"]["name"].as_str().expect("a name");
        let of = |key: &str| class.get(key).cloned().unwrap_or_default();
        let flags = MountVolume {
            mount_flags: serde_json::from_value(of("mountOptions")).unwrap_or_default(),
            ..MountVolume::default()
        };
        let capability =
            VolumeCapability { access_type: Some(AccessType::Mount(flags)), ..capability(Mode::SingleNodeWriter) };
        let request = CreateVolumeRequest {
            parameters: serde_json::from_value(of("parameters")).unwrap_or_default(),
            volume_capabilities: vec![capability.clone()],
            ..create(id, MIB)
        };
        a.controller.create_volume(request).await.unwrap_or_else(|status| panic!("{id}: {status}"));
        let mut on_a = OnNode::new(&world, id, "a", Mode::SingleNodeWriter);
        let answer = a.controller.controller_publish_volume(publish(id, "a", on_a.mode)).await.expect("attached");
        on_a.context = answer.into_inner().publish_context;
        let request = NodeStageVolumeRequest { volume_capability: Some(capability), ..on_a.stage() };
        a.node.node_stage_volume(request).await.unwrap_or_else(|status| panic!("{id}: {status}"));
        std::fs::write(on_a.staging.join("x"), "x").expect("written");
        on_a.down(&mut a).await;
        gone(&mut a, id).await;
        used += 1;
    }
    assert!(used >= 5, "{used} classes");
    world.assert_nothing_left(&[]);
}
