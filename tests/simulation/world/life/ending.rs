//! The operator's last tasks, after the faults.

use super::{human, pools, volumes};
use crate::replicas::rot_key;
use crate::snapshots::album::{Content, Member};
use crate::snapshots::hands::{Hands, unexpected};
use crate::snapshots::plan::{delete, pick};
use crate::{Sim, VOLUME};
use holdfast_metadata_core::health::Code;
use holdfast_types::{SetId, ShardId, VolumeId};
use holdfast_wire::admin::{AdminAnswer, AdminRequest};
use holdfast_wire::health::State;
use holdfast_wire::metadata::{Request, Response};
use holdfast_wire::pools::Placement;
use holdfast_wire::snapshot::SnapshotRequest;
use std::collections::BTreeSet;

/// Writes to every group through a new volume in its set, and reads that back.
pub(crate) async fn write_everywhere(mut hands: Hands) -> Result<(), String> {
    // A full disk that holds no group is no finding, but it may get one now.
    hands.with(|sim| (0..sim.nodes.len()).for_each(|at| sim.free_disk(at))).await;
    let map = hands.with(|sim| sim.leaders_map()).await.ok_or("shard 0 has no leader")?;
    let pools = if map.has_pools() { pools::ask(&mut hands).await? } else { Default::default() };
    let sets = map.groups().map(|(group, _)| group.set()).collect::<BTreeSet<_>>();
    let placement =
        |set: &SetId| Placement { pool: pools.name_of(set.pool()).map(str::to_owned), replicas: set.replicas() };
    // A pool whose sets are all dormant has no name. Those without groups take the lowest free numbers, and wake them.
    let named = sets.iter().filter(|set| pools.name_of(set.pool()).is_some()).map(|set| (Some(*set), placement(set)));
    let unused = pools.0.iter().filter(|pool| pool.id.is_none());
    let unused = unused.map(|pool| (None, Placement { pool: Some(pool.name.clone()), replicas: Some(1) }));
    for (set, placement) in named.chain(unused) {
        let mut created = volumes::create(&mut hands, &placement).await?;
        let is_in_use = move |sim: &mut Sim| set.is_some_and(|set| sim.is_in_use(set));
        let is_missed = created.is_none() && hands.with(is_in_use).await;
        if is_missed {
            human::undo_stuck_drains(&mut hands).await?;
            created = volumes::create(&mut hands, &placement).await?;
        }
        match created {
            Some(volume) => {
                hands.write_to_all_groups(&volume, map.formed()).await?;
                hands.visit(&volume, 0).await?;
            }
            None if is_missed => {
                return Err(format!("{set:?} is in use, but takes no new volume"));
            }
            // A set that no volume uses may have more replicas than the pool has nodes.
            None => {}
        }
    }
    Ok(())
}

impl Sim {
    fn is_in_use(&self, set: SetId) -> bool {
        self.leaders_map().is_some_and(|map| self.groups_in_use(&map).any(|(group, _)| group.set() == set))
    }
}

/// Compares every member with its model.
pub(crate) async fn verify_all(mut hands: Hands) -> Result<(), String> {
    let members = hands.album().members_where(|_| true);
    for member in members {
        hands.verify(&member).await?;
    }
    Ok(())
}

/// Checks that the status names every in-sync disk that has a lost block, and that the disk lists the block for `fsck`.
pub(crate) async fn require_losses_reported(mut hands: Hands) -> Result<(), String> {
    let findings = human::status(&mut hands, &mut human::founders()).await;
    for (at, lost) in hands.with(|sim| sim.lost_in_sync()).await {
        let subject = format!("of storage node {}", at + 1);
        if !findings.iter().any(|finding| Code::BlocksDamaged.matches(finding) && finding.summary.contains(&subject)) {
            return Err(format!("the status does not report the lost block of {} on node {}", lost.1, at + 1));
        }
        let listed = hands.ask_node(at, AdminRequest::ListDamage).await;
        let Some(AdminAnswer::Damage(known)) = listed else { return Err(unexpected(listed)) };
        if !known.iter().any(|known| rot_key(known.group, known.chunk) == lost) {
            return Err(format!("node {} does not list the lost block of {}", at + 1, lost.1));
        }
    }
    Ok(())
}

/// Makes the clients' volume a member, as it is or rolled back.
pub(crate) async fn adopt_main(mut hands: Hands) -> Result<(), String> {
    hands.fence_the_dead().await;
    let main = hands.describe(VOLUME).await?.record.id;
    let member = match pick(&mut hands, |member| member.source == Some(main)) {
        Some(snapshot) if hands.prng.chance(1, 2) => hands.roll_back(&snapshot).await?,
        _ => Member { id: main, name: VOLUME.into(), source: None, content: Content::default() },
    };
    hands.album().add(member.clone());
    hands.verify(&member).await
}

/// Deletes every snapshot and every file, but keeps the volumes. Waits until they count as empty.
pub(crate) async fn empty_all(mut hands: Hands) -> Result<(), String> {
    delete_strays(&mut hands).await?;
    while let Some(snapshot) = pick(&mut hands, |member| member.source.is_some()) {
        delete(&mut hands, snapshot).await?;
    }
    let volumes = hands.album().members_where(|_| true);
    for volume in volumes {
        hands.empty(&volume).await?;
    }
    fence_absent_mounts(&mut hands).await?;
    loop {
        hands.sleep(500, 500).await;
        // Only shard 0's leader knows the usage in every shard.
        let leader = hands.with(|sim| sim.leader_of(0).filter(|_| sim.setup.shards > 1).unwrap_or(0)).await;
        let Some(AdminAnswer::Usage { volumes, .. }) =
            hands.ask_server(leader, AdminRequest::Usage { name: None }).await
        else {
            continue;
        };
        // The root is left.
        let Some(left) = volumes.into_iter().find(|volume| volume.bytes > 0 || volume.inodes > 1) else {
            return Ok(());
        };
        hands.album().awaited = format!("an emptied volume to count as empty: {left:?}");
    }
}

/// Fences the clients that were ended for silence and never came back, as `holdfast admin fence` does. The service
/// would keep the files that they had open for a day.
async fn fence_absent_mounts(hands: &mut Hands) -> Result<(), String> {
    let shard = hands.album().main_shard;
    let listed = hands.ask(shard, Request::ListResumable).await;
    let Ok(Response::Resumable(absent)) = listed else { return Err(unexpected(listed)) };
    for mount in absent {
        hands.ask(shard, Request::EndSession { session: mount.session }).await.map_err(unexpected)?;
    }
    Ok(())
}

/// Deletes what late duplicates of requests have made or brought back, and purges the deleted volumes.
async fn delete_strays(hands: &mut Hands) -> Result<(), String> {
    let all = SnapshotRequest::List { volume: None, name: None, after: VolumeId(0) };
    let lists = (
        hands.ask_snapshots(all).await.map_err(unexpected)?,
        hands.command(Request::ListVolumes).await?,
        hands.command(Request::ListDeleted { after: VolumeId(0) }).await?,
    );
    let (Response::Snapshots(snapshots), Response::Volumes(volumes), Response::Deleted(deleted)) = lists else {
        return Err(unexpected(lists));
    };
    let snapshots = snapshots.into_iter().map(|snapshot| (snapshot.id, None));
    for (id, name) in snapshots.chain(volumes.into_iter().map(|volume| (volume.id, Some(volume.name)))) {
        if !hands.album().members.contains_key(&id) {
            hands.delete(id, name).await?;
        }
    }
    for volume in deleted.volumes {
        let request = Request::PurgeVolume { volume: volume.record.id };
        hands.ask(ShardId::CLUSTER, request).await.map_err(unexpected)?;
    }
    Ok(())
}

/// Waits until the status is healthy.
pub(crate) async fn await_health(mut hands: Hands) -> Result<(), String> {
    let mut servers = human::founders();
    hands.album().awaited = "a healthy status".into();
    while State::of(&human::status(&mut hands, &mut servers).await) != State::Healthy {
        hands.sleep(500, 500).await;
    }
    Ok(())
}
