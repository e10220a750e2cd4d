//! The life of a standby. The simulator has no repository, so the operator plays a follower that changes nothing.

use super::volumes::{ask_as_scheduler, ask_schedules, create};
use crate::snapshots::hands::{Hands, unexpected};
use crate::snapshots::plan::delete;
use holdfast_types::VolumeId;
use holdfast_wire::metadata::{MetadataError, Response};
use holdfast_wire::scheduler::{ScheduleAnswer, ScheduleRequest, Target};
use holdfast_wire::snapshot::{NewSnapshot, SnapshotRequest};
use holdfast_wire::standby::{ATTEMPT_LABEL, Following, Point, StandbyChange};

/// Makes a volume a standby, interrupts its follower, and promotes it. It must then have the files of its point.
pub(crate) async fn use_standby(mut hands: Hands) -> Result<(), String> {
    let volume = create(&mut hands, &Default::default()).await?.ok_or("no volume was created")?;
    hands.visit(&volume, 10).await?;
    let volume = hands.album().members[&volume.id].clone();
    let (id, target) = (volume.id, Some(Target { url: "/backups".into(), ..Target::default() }));
    let request = |change| ScheduleRequest::ChangeStandby { volume: id, change };
    ask_schedules(&mut hands, ScheduleRequest::SetTarget { name: "default".into(), target }).await?;
    let following = Following { target: "default".into(), source: "db".into(), every_seconds: 1, lag_seconds_max: 1 };
    let labels_version = hands.describe(&volume.name).await?.labels_version;
    ask_schedules(&mut hands, request(StandbyChange::Follow { labels_version, following })).await?;
    let number = match ask_schedules(&mut hands, ScheduleRequest::Standbys { after: VolumeId(0) }).await? {
        Response::Schedules(ScheduleAnswer::Standbys(all)) if all.len() == 1 => all[0].standby.number,
        other => return Err(unexpected(other)),
    };
    if hands.prng.chance(1, 4) {
        ask_schedules(&mut hands, request(StandbyChange::Cancel { number })).await?;
        hands.visit(&volume, 10).await?;
        return delete(&mut hands, volume).await;
    }
    let point = loop {
        let answer = as_follower(&mut hands, request(StandbyChange::Begin { number })).await?;
        let Response::Schedules(ScheduleAnswer::Attempt(attempt)) = answer else { return Err(unexpected(answer)) };
        if let Some(point) = take_point(&mut hands, id, attempt.number).await? {
            break point;
        }
    };
    let begin = StandbyChange::Begin { number };
    for change in [StandbyChange::Reach(point.clone()), begin.clone(), StandbyChange::Fence, begin] {
        as_follower(&mut hands, request(change)).await?;
    }
    for change in [StandbyChange::Stop { number }, StandbyChange::Promote { number }] {
        ask_schedules(&mut hands, request(change)).await?;
    }
    hands.delete(point.snapshot, None).await?;
    hands.visit(&volume, 10).await?;
    let changed = hands.album().members[&id].clone();
    delete(&mut hands, changed).await
}

/// Waits until there is a scheduler.
async fn as_follower(hands: &mut Hands, request: ScheduleRequest) -> Result<Response, String> {
    loop {
        match ask_as_scheduler(hands, request.clone()).await? {
            Some(response) => return Ok(response),
            None => hands.sleep(100, 500).await,
        }
    }
}

/// `None` if the service has given up on the snapshot.
async fn take_point(hands: &mut Hands, volume: VolumeId, attempt: u64) -> Result<Option<Point>, String> {
    let (labels, nonce) = ([(ATTEMPT_LABEL.into(), attempt.to_string())].into(), hands.prng.next_u64().into());
    let new = NewSnapshot { volume, name: hands.draw_name(), labels, nonce };
    let snapshot = match hands.ask_snapshots(SnapshotRequest::Create(new)).await {
        Ok(Response::Snapshots(mut one)) if one.len() == 1 => one.remove(0),
        Err(MetadataError::SnapshotFailed { .. }) => return Ok(None),
        other => return Err(unexpected(other)),
    };
    let (inventory, (source, order, taken, settings)) = ((snapshot.id, snapshot.full_name()), Default::default());
    Ok(Some(Point { attempt, snapshot: snapshot.id, inventory, backup: 1, source, order, taken, settings }))
}
