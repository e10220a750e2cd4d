//! The operator's tasks.

use super::album::Member;
use super::hands::Hands;
use holdfast_types::{ShardId, VolumeId};
use holdfast_wire::metadata::{Request, Response};
use holdfast_wire::snapshot::SnapshotRequest;

/// Beyond this many members, the next act is a deletion.
const MEMBERS_MAX: usize = 8;

/// Takes snapshots of the clients' volume for as long as they work.
pub(crate) async fn take_snapshots(mut hands: Hands) -> Result<(), String> {
    let (fences, longest) = (hands.prng.chance(3, 4), *hands.prng.pick(&[1_000, 4_000]));
    while !hands.album().is_closing {
        if fences {
            hands.fence_the_dead().await;
        }
        hands.take_main().await?;
        hands.sleep(10, longest).await;
    }
    Ok(())
}

/// Takes one snapshot of the clients' volume, which must succeed.
pub(crate) async fn take_one(mut hands: Hands) -> Result<(), String> {
    hands.take_main().await?.map(drop).ok_or_else(|| "the snapshot failed".into())
}

pub(crate) fn pick(hands: &mut Hands, matches: impl Fn(&Member) -> bool) -> Option<Member> {
    let members = hands.album().members_where(matches);
    (!members.is_empty()).then(|| hands.prng.pick(&members).clone())
}

pub(crate) async fn delete(hands: &mut Hands, member: Member) -> Result<(), String> {
    hands.delete(member.id, member.source.is_none().then_some(member.name)).await
}

/// Reads, clones, changes, rolls back and deletes members for as long as the clients work.
pub(crate) async fn use_members(mut hands: Hands) -> Result<(), String> {
    while !hands.album().is_closing {
        hands.sleep(1, 400).await;
        let clones: Vec<VolumeId> =
            hands.album().members_where(|member| member.source.is_none()).iter().map(|member| member.id).collect();
        let is_crowded = hands.album().members.len() > MEMBERS_MAX;
        let Some(any) = pick(&mut hands, |_| true) else { continue };
        match hands.prng.below(12) {
            choice if choice == 0 || is_crowded => {
                if any.content.get().is_none() {
                    hands.visit(&any, 0).await?;
                }
                delete(&mut hands, any).await?;
            }
            1 | 2 if any.source.is_some() && clones.len() < 3 => _ = hands.clone_from(&any).await?,
            3..=6 => {
                if let Some(clone) = pick(&mut hands, |member| member.source.is_none()) {
                    let changes = hands.prng.between(1, 20);
                    hands.visit(&clone, changes).await?;
                }
            }
            7 => {
                if let Some(snapshot) = pick(&mut hands, |member| member.source.is_some_and(|of| clones.contains(&of)))
                {
                    hands.roll_back(&snapshot).await?;
                }
            }
            8 => {
                let family = hands.album().volume.unwrap_or(any.id);
                let request = SnapshotRequest::Measure { family, age_ms_max: 0 };
                hands.ask_snapshots(request).await.map_err(|error| format!("a survey: {error}"))?;
            }
            _ => hands.visit(&any, 0).await?,
        }
    }
    Ok(())
}

/// Deletes one snapshot after another while a browser reads it, for as long as the clients work.
pub(crate) async fn browse_snapshots(mut hands: Hands) -> Result<(), String> {
    while !hands.album().is_closing {
        hands.sleep(1, 2_000).await;
        let Some(snapshot) = pick(&mut hands, |member| member.source.is_some()) else { continue };
        hands.switch_browsing_on().await?;
        hands.visit(&snapshot, 0).await?;
        if let Some(image) = snapshot.content.get() {
            hands.read_while_deleted(&snapshot, image).await?;
        }
    }
    Ok(())
}

/// Reads every member.
pub(crate) async fn read_all(mut hands: Hands) -> Result<(), String> {
    let members = hands.album().members_where(|_| true);
    for member in members {
        hands.visit(&member, 0).await?;
    }
    Ok(())
}

/// Rolls the clients' volume back and changes it. Then deletes the members one by one, and reads some that are left.
pub(crate) async fn delete_all(mut hands: Hands) -> Result<(), String> {
    // A crashed client's session stays until something needs what it holds.
    hands.fence_the_dead().await;
    let main = hands.album().volume;
    if let Some(snapshot) = pick(&mut hands, |member| member.source == main) {
        let volume = hands.roll_back(&snapshot).await?;
        hands.visit(&volume, 10).await?;
    }
    while let Some(member) = pick(&mut hands, |_| true) {
        delete(&mut hands, member).await?;
        hands.sleep(1, 1_000).await;
        if let Some(other) = pick(&mut hands, |_| true) {
            hands.visit(&other, 0).await?;
        }
    }
    // A late duplicate of a request may have made more.
    let all = SnapshotRequest::List { volume: None, name: None, after: VolumeId(0) };
    let lists = (hands.ask_snapshots(all).await, hands.ask(ShardId::CLUSTER, Request::ListVolumes).await);
    let (Ok(Response::Snapshots(snapshots)), Ok(Response::Volumes(volumes))) = lists else {
        return Err(format!("cannot list the members: {lists:?}"));
    };
    let snapshots = snapshots.into_iter().map(|snapshot| (snapshot.id, None));
    for (id, name) in snapshots.chain(volumes.into_iter().map(|volume| (volume.id, Some(volume.name)))) {
        hands.delete(id, name).await?;
    }
    Ok(())
}
