//! Kubelet directories in practice: visible at several paths, behind a symbolic link, or left behind by a killed
//! driver.

use crate::orchestrator::{MIB, OnNode, capability, code, gone, made};
use crate::world::{LIMIT, World, world};
use holdfast_csi_driver::proto::NodePublishVolumeRequest;
use holdfast_csi_driver::proto::volume_capability::access_mode::Mode;
use holdfast_csi_driver::proto::volume_capability::{AccessType, MountVolume};
use holdfast_tests::command::{quote, shell};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;
use tonic::Code;

fn run(line: &str) {
    shell(line, LIMIT).unwrap_or_else(|error| panic!("{line}: {error:#}"));
}

/// A volume on node `a` whose paths are below a directory, spelled as that directory is.
fn below(world: &World, volume: &str, directory: &Path) -> OnNode {
    let on_a = OnNode::new(world, volume, "a", Mode::SingleNodeWriter);
    std::fs::remove_dir(&on_a.staging).expect("the path refers to another volume");
    let staging = directory.join("staging");
    std::fs::create_dir_all(&staging).expect("the orchestrator creates the directory");
    OnNode { staging, target: directory.join("target"), ..on_a }
}

#[tokio::test(flavor = "multi_thread")]
async fn aliased_kubelet_directories_count_as_one() {
    let Some(world) = world("aliased_kubelet_directories_count_as_one") else { return };
    let mut a = world.connect("a");
    let id = made(&mut a, "seen-twice").await.volume_id;
    let (kubelet, mirror, link) =
        (world.place("a", "kubelet"), world.place("a", "mirror"), world.place("a", "link-to-kubelet"));
    for directory in [&kubelet, &mirror] {
        std::fs::create_dir(directory).expect("made");
    }
    std::os::unix::fs::symlink(&kubelet, &link).expect("linked");
    let (at, copy) = (quote(&kubelet), quote(&mirror));
    run(&format!("mount --bind {at} {at} && mount --make-shared {at} && mount --bind {at} {copy}"));
    // In the second round, unmounts do not propagate to the copies.
    for private in [false, true] {
        let mut on_a = below(&world, &id, &link);
        on_a.up(&mut a).await;
        for _ in 0..3 {
            let again = a.node.node_publish_volume(on_a.publish(false)).await;
            again.unwrap_or_else(|status| panic!("the repeated call, private {private}: {status}"));
        }
        std::fs::write(on_a.target.join("x"), "x").expect("written");
        assert_eq!(std::fs::read_to_string(mirror.join("target/x")).expect("a copy"), "x");
        let second = OnNode { target: world.place("a", "second"), ..on_a.clone() };
        assert_eq!(code(a.node.node_publish_volume(second.publish(false)).await), Code::FailedPrecondition);
        if private {
            run(&format!("mount --make-rprivate {copy}"));
        }
        on_a.down(&mut a).await;
        assert!(!mirror.join("target").exists() && !kubelet.join("staging").exists());
    }
    run(&format!("umount {copy} && umount {at} && rmdir {copy} {at} && rm {}", quote(&link)));
    gone(&mut a, &id).await;
    world.assert_nothing_left(&[]);
}

#[tokio::test(flavor = "multi_thread")]
async fn leftovers_of_a_killed_driver_block_nothing() {
    let Some(world) = world("leftovers_of_a_killed_driver_block_nothing") else { return };
    let mut a = world.connect("a");
    let id = made(&mut a, "aside").await.volume_id;
    let mut on_a = OnNode::new(&world, &id, "a", Mode::SingleNodeWriter);
    on_a.up(&mut a).await;
    let aside = PathBuf::from("/run/holdfast/read-only-left-by-a-test");
    let leave = || run(&format!("mkdir -p {0} && mount --bind {1} {0}", quote(&aside), quote(&on_a.staging)));
    leave();
    a.node.node_publish_volume(on_a.publish(false)).await.expect("the call is idempotent");
    a.node.node_unpublish_volume(on_a.unpublish()).await.expect("unpublished");
    assert!(!aside.exists(), "tidied up");
    leave();
    on_a.down(&mut a).await;
    gone(&mut a, &id).await;
    world.assert_nothing_left(&[]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_ephemeral_volume_is_removed() {
    let Some(world) = world("a_failed_ephemeral_volume_is_removed") else { return };
    let mut a = world.connect("a");
    let pod = OnNode::new(&world, "csi-fedcba9876543210", "a", Mode::SingleNodeWriter);
    std::fs::remove_dir(&pod.staging).expect("it needs none");
    let mut wrong = capability(Mode::SingleNodeWriter);
    let flags = MountVolume { mount_flags: vec!["noexek".into()], ..MountVolume::default() };
    wrong.access_type = Some(AccessType::Mount(flags));
    let request = NodePublishVolumeRequest {
        staging_target_path: String::new(),
        volume_capability: Some(wrong),
        volume_context: [("csi.storage.k8s.io/ephemeral".to_owned(), "true".to_owned())].into(),
        ..pod.publish(false)
    };
    // An orchestrator does not retry an invalid request.
    assert_eq!(code(a.node.node_publish_volume(request).await), Code::InvalidArgument);
    let _ = std::fs::remove_dir(&pod.target);
    world.assert_nothing_left(&[]);
}

#[tokio::test(flavor = "multi_thread")]
async fn buffered_writes_survive_a_driver_replacement() {
    let name = "buffered_writes_survive_a_driver_replacement";
    let Some(mut world) = world(name) else { return };
    let (mut a, mut b) = (world.connect("a"), world.connect("b"));
    let id = made(&mut a, "late").await.volume_id;
    let mut on_a = OnNode::new(&world, &id, "a", Mode::SingleNodeWriter);
    on_a.up(&mut a).await;
    // The storage nodes accept nothing, so all data stays buffered in the mount. `close` does not wait for a small
    // file, unless its create is synchronous, as a mount's first one is.
    std::fs::create_dir(on_a.target.join("first")).expect("made");
    for server in ["storage-1", "storage-2"] {
        world.cluster.server(server).expect("a server").suspend().expect("stopped");
    }
    let written = vec![7; MIB as usize / 2];
    std::fs::write(on_a.target.join("late"), &written).expect("written");
    a.node.node_unpublish_volume(on_a.unpublish()).await.expect("unpublished");
    world.kill("a");
    world.start_driver("a");
    let (mut again, staged) = (world.connect("a"), on_a.clone());
    let unstaged = tokio::spawn(async move { again.node.node_unstage_volume(staged.unstage()).await.map(drop) });
    tokio::time::sleep(Duration::from_millis(700)).await;
    assert!(!unstaged.is_finished(), "unstaged before anything was sent");
    for server in ["storage-1", "storage-2"] {
        let server = world.cluster.server(server).expect("a server");
        server.signal(rustix::process::Signal::CONT).expect("goes on");
    }
    unstaged.await.expect("no panic").expect("unstaged");
    on_a.down(&mut world.connect("a")).await;
    let mut on_b = OnNode::new(&world, &id, "b", Mode::SingleNodeWriter);
    on_b.up(&mut b).await;
    assert!(std::fs::read(on_b.target.join("late")).expect("there") == written, "data was lost");
    on_b.down(&mut b).await;
    gone(&mut b, &id).await;
    world.assert_nothing_left(&[]);
}

/// A pod with the host's root gets a private copy of every mount. A node agent may also have a file open there.
#[tokio::test(flavor = "multi_thread")]
async fn a_copy_in_another_namespace_keeps_no_volume_on_its_node() {
    let Some(world) = world("a_copy_in_another_namespace_keeps_no_volume_on_its_node") else { return };
    let (mut a, mut b) = (world.connect("a"), world.connect("b"));
    let id = made(&mut a, "copied").await.volume_id;
    for holding in ["true", "exec 3<\"$0/file\""] {
        let mut on_a = OnNode::new(&world, &id, "a", Mode::SingleNodeWriter);
        on_a.up(&mut a).await;
        std::fs::write(on_a.target.join("file"), holding).expect("written");
        // The copies of other tests' mounts must not stay. The shell ends with its input.
        let script = format!(
            "awk '$3 ~ /^fuse/ && $1 != \"holdfast:{id}\" {{ print $2 }}' /proc/mounts | tac | xargs -r -n 1 umount -c -l
             {holding}; echo; read -r line"
        );
        let mut pod = Command::new("unshare");
        pod.args(["--mount", "--propagation", "private", "sh", "-c", &script]).arg(&on_a.staging);
        let mut pod = pod.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("it starts");
        pod.stdout.take().expect("piped").read_exact(&mut [0]).expect("it has its copies");
        on_a.down(&mut a).await;
        let mut on_b = OnNode::new(&world, &id, "b", Mode::SingleNodeWriter);
        on_b.up(&mut b).await;
        assert_eq!(std::fs::read_to_string(on_b.target.join("file")).expect("durable"), holding);
        on_b.down(&mut b).await;
        assert!(pod.try_wait().expect("a child").is_none(), "the pod ran all the time");
        pod.wait().expect("it ends");
    }
    gone(&mut a, &id).await;
    world.assert_nothing_left(&[]);
}
