//! The messages about standbys. `Standby` is also a row, and `StandbyChange` a command of the log.

use crate::Fixtures;
use holdfast_types::{ClusterId, Timestamp, VolumeId};
use holdfast_wire::scheduler::{ScheduleAnswer, ScheduleRequest, StandbyStatus, Task};
use holdfast_wire::standby::{Attempt, Following, Point, Standby, StandbyChange};

pub(crate) fn check(fixtures: &mut Fixtures) {
    let (volume, time) = (VolumeId(1), Timestamp { seconds: 2, nanos: 3 });
    let following = Following { target: "disk".into(), source: "db".into(), every_seconds: 4, lag_seconds_max: 5 };
    let point = Point {
        attempt: 6,
        snapshot: VolumeId(7),
        inventory: (VolumeId(8), "db@name".into()),
        backup: 9,
        source: (ClusterId(10), VolumeId(11)),
        order: VolumeId(12),
        taken: time,
        settings: Default::default(),
    };
    let changes = [
        StandbyChange::Follow { labels_version: 13, following: following.clone() },
        StandbyChange::Stop { number: 14 },
        StandbyChange::Promote { number: 14 },
        StandbyChange::Fence,
        StandbyChange::Begin { number: 14 },
        StandbyChange::Reach(point.clone()),
    ];
    fixtures.check("standby.changes", &changes.map(|change| ScheduleRequest::ChangeStandby { volume, change }));
    fixtures.check("standby.cancel", &StandbyChange::Cancel { number: 14 });
    fixtures.check("standby.list", &(ScheduleRequest::Standbys { after: volume }, Task::Follow));
    let point = Some(point);
    let standby = Standby {
        following,
        number: 14,
        since: time,
        attempt: 15,
        is_applying: true,
        is_stopped: false,
        point: point.clone(),
    };
    let status = StandbyStatus {
        volume,
        name: "db".into(),
        is_deleted: false,
        standby,
        has_point: true,
        lag_ms: 16,
        task: None,
    };
    let attempt = Attempt { number: 15, base: point.clone() };
    fixtures.check(
        "standby.answers",
        &[ScheduleAnswer::Standbys(vec![status]), ScheduleAnswer::Attempt(attempt), ScheduleAnswer::Promoted(point)],
    );
}
