//! The messages about moves. `MoveChange` is also a command of the log, and `Activity` part of a row.

use crate::{Fixtures, samples};
use holdfast_types::{InstanceGeneration, SessionId, ShardId, VolumeId};
use holdfast_wire::metadata::{Request, Response};
use holdfast_wire::moves::{Activity, Destination, Move, MoveChange, MoveRequest};
use holdfast_wire::pools::Placement;

pub(crate) fn check(fixtures: &mut Fixtures) {
    let (volume, copy, last_writer) = (VolumeId(1), VolumeId(2), SessionId(8));
    let placement = Placement { pool: Some("hdd".into()), replicas: Some(2) };
    let destination = Destination { placement, shard: Some(ShardId(3)) };
    let renew = |activity| MoveChange::Renew { attempt: 4, activity };
    let changes = [
        renew(Activity::Copying),
        renew(Activity::Ready),
        renew(Activity::Stopped),
        MoveChange::Switch { attempt: 4, copy, holds: VolumeId(5), last_writer, labels_version: 6 },
        MoveChange::Cancel { copy },
    ];
    fixtures.check("move.changes", &changes.map(|change| MoveRequest::Change { volume, change }));
    let begin = MoveRequest::Begin { volume, labels_version: 6, destination, nonce: 7 };
    let requests = [MoveRequest::List, begin, MoveRequest::Generations { volume }];
    fixtures.check("move.requests", &requests.map(|request| samples::envelope(Request::Move(Box::new(request)))));
    let (volume, copy, unchanged_since) = (samples::volume(), samples::volume(), Some(VolumeId(5)));
    let moving = Move { volume, copy, attempt: 4, activity: Activity::Ready, mounts: 9, unchanged_since, last_writer };
    let answers = [Response::Moves(vec![moving]), Response::Generations(vec![("db".into(), InstanceGeneration(3))])];
    fixtures.check("move.answers", &answers.map(|answer| samples::answer(Ok(answer))));
}
