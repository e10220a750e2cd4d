//! One sample of each message about schedules. Protocol level 2.

use crate::{Fixtures, samples};
use holdfast_types::{Timestamp, VolumeId};
use holdfast_wire::metadata::{Request, Response};
use holdfast_wire::scheduler::{Job, Outcome, Run, ScheduleAnswer, ScheduleRequest, Target, Task, TaskStatus};

pub fn check(fixtures: &mut Fixtures) {
    let (volume, task, began) = (VolumeId(1), Task::Backup, Timestamp { seconds: 2, nanos: 3 });
    let [name, rules, url] = ["name", "daily=7", "s3://bucket"].map(str::to_owned);
    let [key_file, endpoint, region] = ["file", "endpoint", "region"].map(|text| Some(text.to_owned()));
    let target = Target { url, key_file, endpoint, region, instance_credentials: true };
    let finish = |outcome| ScheduleRequest::Finish { volume, task, number: 4, outcome };
    let requests = [
        ScheduleRequest::List { after: volume },
        ScheduleRequest::Targets,
        ScheduleRequest::SetTarget { name: name.clone(), target: Some(target.clone()) },
        ScheduleRequest::Jobs,
        finish(Outcome::Done),
        finish(Outcome::Unpruned("why".into())),
        finish(Outcome::Failed("why".into())),
        ScheduleRequest::Purged,
        ScheduleRequest::Forget { volume },
    ];
    fixtures
        .check("schedule.requests", &requests.map(|request| samples::envelope(Request::Schedule(Box::new(request)))));
    let status = TaskStatus {
        volume,
        name: name.clone(),
        task: Task::Snapshot,
        rules: rules.clone(),
        target: Some("target".into()),
        last_success: Some(began),
        age_ms: 5,
        next_ms: Some(6),
        overdue_ms: Some(7),
        failures: 8,
        error: Some("why".into()),
    };
    let (run, to) = (Run { number: 4, offset_ms: 9, began }, Some(("target".into(), Some(target.clone()))));
    let answers = [
        ScheduleAnswer::Tasks(vec![status]),
        ScheduleAnswer::Targets([(name.clone(), target)].into()),
        ScheduleAnswer::Jobs(vec![Job { volume, name, task, run, rules, target: to }]),
        ScheduleAnswer::Purged(vec![volume]),
    ];
    fixtures.check("schedule.answers", &answers.map(|answer| samples::answer(Ok(Response::Schedules(answer)))));
}
