//! Group snapshots, as the snapshotter sidecar asks for them.

use crate::orchestrator::{OnNode, code, gone, made};
use crate::snapshots::{assert_nothing_left, deletion, restore, seen};
use crate::world::world;
use anyhow::Result;
use holdfast_csi_driver::proto::group_controller_service_capability::{Rpc, Type, rpc};
use holdfast_csi_driver::proto::volume_capability::access_mode::Mode;
use holdfast_csi_driver::proto::{
    CreateVolumeGroupSnapshotRequest, DeleteVolumeGroupSnapshotRequest, GetVolumeGroupSnapshotRequest,
    GroupControllerGetCapabilitiesRequest, ListSnapshotsRequest,
};
use std::io::Write;
use tonic::Code;

fn group(name: &str, volumes: &[&str]) -> CreateVolumeGroupSnapshotRequest {
    let source_volume_ids = volumes.iter().map(|volume| (*volume).into()).collect();
    let parameters = [("csi.storage.k8s.io/volumegroupsnapshot/name".into(), "monday".into())].into();
    CreateVolumeGroupSnapshotRequest { name: name.into(), source_volume_ids, parameters, ..Default::default() }
}

fn get(id: &str, members: &[String]) -> GetVolumeGroupSnapshotRequest {
    GetVolumeGroupSnapshotRequest { group_snapshot_id: id.into(), snapshot_ids: members.to_vec(), ..Default::default() }
}

fn delete(id: &str, members: &[String]) -> DeleteVolumeGroupSnapshotRequest {
    let snapshot_ids = members.to_vec();
    DeleteVolumeGroupSnapshotRequest { group_snapshot_id: id.into(), snapshot_ids, ..Default::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_is_taken_once_restored_and_deleted() -> Result<()> {
    let Some(world) = world("snapshot_groups::a_group_is_taken_once_restored_and_deleted") else { return Ok(()) };
    let (mut a, mut b) = (world.connect("a"), world.connect("b"));
    let offered = a.groups.group_controller_get_capabilities(GroupControllerGetCapabilitiesRequest {}).await?;
    let wanted = Type::Rpc(Rpc { r#type: rpc::Type::CreateDeleteGetVolumeGroupSnapshot.into() });
    assert_eq!(offered.into_inner().capabilities[0].r#type, Some(wanted));
    let mut pods = Vec::new();
    for volume in ["data", "log"] {
        made(&mut a, volume).await;
        let mut pod = OnNode::new(&world, volume, "a", Mode::SingleNodeWriter);
        pod.up(&mut a).await;
        let mut file = std::fs::File::create(pod.target.join("file"))?;
        file.write_all(volume.as_bytes())?;
        pods.push((pod, file));
    }
    let unknown_parameter = [("keep".into(), "7".into())].into();
    for (wanted, request) in [
        (Code::InvalidArgument, group("", &["data"])),
        (Code::InvalidArgument, group("g", &[])),
        (Code::InvalidArgument, group("g", &["data", ""])),
        (Code::InvalidArgument, group("g", &["data", "log", "data"])),
        (
            Code::InvalidArgument,
            CreateVolumeGroupSnapshotRequest { parameters: unknown_parameter, ..group("g", &["log"]) },
        ),
        (Code::NotFound, group("g", &["data", "none"])),
    ] {
        assert_eq!(code(a.groups.create_volume_group_snapshot(request.clone()).await), wanted, "{request:?}");
    }

    let taken = a.groups.create_volume_group_snapshot(group("g", &["log", "data"])).await?.into_inner();
    assert_eq!(b.groups.create_volume_group_snapshot(group("g", &["data", "log"])).await?.into_inner(), taken);
    assert_eq!(code(b.groups.create_volume_group_snapshot(group("g", &["data"])).await), Code::AlreadyExists);
    for (pod, mut file) in pods {
        file.write_all(b" later")?;
        drop(file);
        pod.down(&mut a).await;
    }
    let taken = taken.group_snapshot.expect("a group");
    let id = &taken.group_snapshot_id;
    let members: Vec<String> = taken.snapshots.iter().map(|member| member.snapshot_id.clone()).collect();
    assert!(taken.ready_to_use && taken.creation_time.is_some() && members.len() == 2, "{taken:?}");
    for member in &taken.snapshots {
        assert_eq!((&member.group_snapshot_id, member.creation_time), (id, taken.creation_time));
        let list = ListSnapshotsRequest { snapshot_id: member.snapshot_id.clone(), ..Default::default() };
        assert_eq!(a.controller.list_snapshots(list).await?.into_inner().entries[0].snapshot.as_ref(), Some(member));
        a.controller.create_volume(restore("restored", &member.snapshot_id)).await?;
        assert_eq!(seen(&world, "restored").await?.0, member.source_volume_id);
        gone(&mut a, "restored").await;
    }

    let found = b.groups.get_volume_group_snapshot(get(id, &members)).await?.into_inner().group_snapshot;
    assert_eq!(found.as_ref(), Some(&taken));
    assert_eq!(code(a.groups.get_volume_group_snapshot(get(id, &members[..1])).await), Code::InvalidArgument);
    assert_eq!(code(a.groups.delete_volume_group_snapshot(delete(id, &members[..1])).await), Code::InvalidArgument);
    a.controller.delete_snapshot(deletion(&members[0])).await?;
    let rest = a.groups.get_volume_group_snapshot(get(id, &members)).await?.into_inner().group_snapshot;
    assert_eq!(rest.map(|rest| (rest.ready_to_use, rest.snapshots.len())), Some((false, 1)));
    assert_eq!(code(a.groups.create_volume_group_snapshot(group("g", &["data", "log"])).await), Code::AlreadyExists);
    for driver in [&mut a, &mut b] {
        driver.groups.delete_volume_group_snapshot(delete(id, &members)).await?;
    }
    assert_eq!(code(a.groups.get_volume_group_snapshot(get(id, &members)).await), Code::NotFound);
    gone(&mut a, "data").await;
    gone(&mut a, "log").await;
    assert_nothing_left(&world);
    Ok(())
}
