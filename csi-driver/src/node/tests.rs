//! Tests against an in-memory cluster, with a stand-in for `holdfast` that mounts nothing.

use super::*;
use crate::controller::DRIVER;
use crate::kept::tests::{cluster, issued, secret};
use crate::proto::VolumeCapability;
use crate::proto::volume_capability::access_mode::Mode;
use crate::proto::volume_capability::{AccessMode, AccessType, MountVolume};
use crate::run::register;
use holdfast_rpc::ca::Authority;
use holdfast_telemetry::metrics::Registry;
use holdfast_volume::fake::FakeCluster;
use std::path::PathBuf;
use tokio::sync::watch;
use tonic::Code;

const ID: &str = "csi-1";

struct World {
    folder: tempfile::TempDir,
    authority: Authority,
    cluster: FakeCluster,
}

impl World {
    fn new() -> Self {
        let authority = Authority::create(holdfast_types::ClusterId(7)).expect("keys");
        Self { folder: tempfile::tempdir().expect("a folder"), authority, cluster: FakeCluster::default() }
    }

    /// One driver process with its state directory. Its mounts succeed if `program` does.
    async fn driver(&self, state: &str, program: &str) -> NodeService<FakeCluster> {
        let folder = self.folder.path();
        let node = "a".to_owned();
        let file = cluster(folder, &self.authority);
        let volumes = Volumes::new(self.cluster.clone(), DRIVER);
        let kept = KeptDirectories::new(&folder.join(state), &folder.join("run"), file.clone(), &node);
        let (written, _) = watch::channel(false);
        register(volumes.clone(), node.clone(), kept.clone(), written).await.expect("written down");
        NodeService {
            mounts: Mounts::new(
                volumes.clone(),
                holdfast_volume::Launcher::new(program.into()),
                folder.join("cluster.toml"),
                node.clone(),
            ),
            volumes,
            kept,
            node,
            topology: crate::topology::of_node(&file.cluster.to_string(), true, None),
            inline_bytes_max: None,
            metrics: Metrics::register(&mut Registry::default()),
        }
    }

    fn target(&self) -> PathBuf {
        self.folder.path().join("target")
    }

    /// A request to publish an inline volume.
    fn publish(&self) -> NodePublishVolumeRequest {
        NodePublishVolumeRequest {
            volume_id: ID.into(),
            target_path: self.target().display().to_string(),
            volume_capability: Some(VolumeCapability {
                access_mode: Some(AccessMode { mode: Mode::SingleNodeWriter.into() }),
                access_type: Some(AccessType::Mount(MountVolume::default())),
            }),
            volume_context: [("csi.storage.k8s.io/ephemeral".to_owned(), "true".to_owned())].into(),
            ..NodePublishVolumeRequest::default()
        }
    }

    fn unpublish(&self) -> NodeUnpublishVolumeRequest {
        NodeUnpublishVolumeRequest { volume_id: ID.into(), target_path: self.target().display().to_string() }
    }

    fn has_volume(&self) -> bool {
        self.cluster.names().iter().any(|name| name == ID)
    }
}

#[tokio::test]
async fn an_inline_volume_in_use_survives_a_failed_publish() {
    let world = World::new();
    let works = world.driver("state", "true").await;
    let fails = world.driver("state", "false").await;
    let refused = fails.clone().publish(world.publish()).await.expect_err("it cannot be mounted");
    assert_eq!((refused.code(), world.has_volume()), (Code::Internal, false), "the error is final: {refused}");
    works.clone().publish(world.publish()).await.expect("published");
    let half = [("certificate".to_owned(), "x".to_owned())].into();
    for (driver, secrets) in [(&fails, HashMap::new()), (&works, half)] {
        let again = NodePublishVolumeRequest { secrets, ..world.publish() };
        let refused = driver.clone().publish(again).await.expect_err("not this time");
        assert_eq!((refused.code(), world.has_volume()), (Code::Unavailable, true), "{refused}");
    }
    works.unpublish(world.unpublish()).await.expect("unpublished");
    assert!(!world.has_volume(), "it goes with its pod");
}

#[tokio::test]
async fn inline_volumes_are_removed_with_their_pods_after_state_loss() {
    let world = World::new();
    world.driver("before", "true").await.publish(world.publish()).await.expect("published");
    let after = world.driver("after", "false").await;
    let refused = after.clone().publish(world.publish()).await.expect_err("it cannot be mounted");
    assert_eq!((refused.code(), world.has_volume()), (Code::Unavailable, true), "{refused}");
    after.unpublish(world.unpublish()).await.expect("unpublished");
    assert!(!world.has_volume(), "only its node deletes it");
}

#[tokio::test]
async fn credentials_are_removed_even_for_an_unknown_volume() {
    let world = World::new();
    let driver = world.driver("state", "true").await;
    let secret = secret(["certificate", "key"], &issued(&world.authority));
    let own = Credentials::of(&secret).expect("a pair").expect("there");
    driver.kept.keep(&world.target(), &own).expect("good ones");
    driver.clone().unpublish(world.unpublish()).await.expect("unpublished");
    assert_eq!(driver.kept.cluster_file(&world.target()), None);
}

#[tokio::test]
async fn only_new_inline_volumes_are_bounded() {
    let world = World::new();
    let unbounded = world.driver("state", "true").await;
    let bounded = NodeService { inline_bytes_max: Some(1 << 30), ..unbounded.clone() };
    let of_size = |size: Option<&str>| {
        let mut request = world.publish();
        request.volume_context.extend(size.map(|size| ("size".to_owned(), size.to_owned())));
        request
    };
    let refused = bounded.clone().publish(of_size(Some("2Gi"))).await.expect_err("too large");
    assert_eq!((refused.code(), world.has_volume()), (Code::InvalidArgument, false), "{refused}");
    for (creator, size, bytes) in [
        (&bounded, None, Some(1 << 30)),
        (&bounded, Some("0"), Some(1 << 30)),
        (&bounded, Some("1Mi"), Some(1 << 20)),
        (&unbounded, None, None),
        (&unbounded, Some("2Gi"), Some(2 << 30)),
    ] {
        creator.clone().publish(of_size(size)).await.expect("published");
        bounded.clone().publish(of_size(size)).await.expect("published again");
        assert_eq!(bounded.volumes.get(ID).await.expect("there").record.bytes_max, bytes, "{size:?}");
        bounded.clone().unpublish(world.unpublish()).await.expect("unpublished");
    }
}
