//! Reads and changes schedules and their backup targets and standbys, and carries the scheduler's requests.

use crate::cluster::{Cluster, RequestError};
use holdfast_types::VolumeId;
use holdfast_wire::metadata::{MetadataError, Request, Response};
use holdfast_wire::reply::Reply;
use holdfast_wire::repositories::{PlaceId, PlaceMemory, RepositoryUse, TargetState, Terms};
use holdfast_wire::scheduler::{Job, Outcome, ScheduleRequest, StandbyStatus, Target, Task, TaskStatus};
use holdfast_wire::standby::{Attempt, Following, Point, StandbyChange};
use std::collections::BTreeMap;
use std::time::Duration;

/// A cluster's schedules. Every method fails with [`RequestError`].
#[derive(Clone, Copy)]
pub struct Schedules<'a> {
    cluster: &'a Cluster,
    timeout: Duration,
}

impl<'a> Schedules<'a> {
    /// `timeout` is how long each request waits for a leader.
    pub fn of(cluster: &'a Cluster, timeout: Duration) -> Self {
        Self { cluster, timeout }
    }

    /// The tasks of all volumes in use, by volume id.
    pub async fn list(self) -> Result<Vec<TaskStatus>, RequestError> {
        let mut all: Vec<TaskStatus> = Vec::new();
        loop {
            let page = self.page(all.last().map_or(VolumeId(0), |last| last.volume)).await?;
            if page.is_empty() {
                return Ok(all);
            }
            all.extend(page);
        }
    }

    /// The tasks of one volume.
    pub async fn of_volume(self, volume: VolumeId) -> Result<Vec<TaskStatus>, RequestError> {
        let page = self.page(VolumeId(volume.0.saturating_sub(1))).await?;
        Ok(page.into_iter().filter(|status| status.volume == volume).collect())
    }

    /// The backup targets, by name.
    pub async fn targets(self) -> Result<BTreeMap<String, Target>, RequestError> {
        self.ask(ScheduleRequest::Targets).await
    }

    /// Defines, replaces or removes a backup target.
    pub async fn set_target(self, name: &str, target: Option<Target>) -> Result<(), RequestError> {
        self.ask::<Response>(ScheduleRequest::SetTarget { name: name.into(), target }).await.map(drop)
    }

    /// The targets with their repositories and terms, as of one instant. `None` below feature level 6.
    pub async fn target_states(self) -> Result<Option<BTreeMap<String, TargetState>>, RequestError> {
        self.ask_if_available(ScheduleRequest::TargetStates).await
    }

    /// Defines or replaces a backup target with its terms. Needs feature level 6.
    pub async fn define_target(self, name: &str, target: Target, terms: Terms) -> Result<(), RequestError> {
        self.ask::<Response>(ScheduleRequest::DefineTarget { name: name.into(), target, terms }).await.map(drop)
    }

    /// What the cluster remembers under any of a place's names. `None` below feature level 6.
    pub async fn place(self, names: &[PlaceId]) -> Result<Option<PlaceMemory>, RequestError> {
        self.ask_if_available(ScheduleRequest::Place(names.into())).await
    }

    /// Makes a place and its target remember a repository. Needs feature level 6.
    pub async fn use_repository(self, used: RepositoryUse) -> Result<(), RequestError> {
        self.ask::<Response>(ScheduleRequest::UseRepository(used)).await.map(drop)
    }

    /// The id of the repository that each target remembers.
    pub async fn repositories(self) -> Result<BTreeMap<String, String>, RequestError> {
        self.ask(ScheduleRequest::Repositories).await
    }

    /// Makes a target forget its repository. The scheduler may also make it remember one.
    pub async fn set_repository(
        self,
        name: &str,
        target: Target,
        repository: Option<String>,
    ) -> Result<(), RequestError> {
        self.ask::<Response>(ScheduleRequest::SetRepository { name: name.into(), target, repository }).await.map(drop)
    }

    /// The tasks that belong to targets.
    pub async fn of_targets(self) -> Result<Vec<TaskStatus>, RequestError> {
        self.ask(ScheduleRequest::TargetTasks).await
    }

    /// Sets or clears a task of a target.
    pub async fn set_target_task(self, name: &str, task: Task, rules: Option<String>) -> Result<(), RequestError> {
        self.ask::<Response>(ScheduleRequest::SetTargetTask { name: name.into(), task, rules }).await.map(drop)
    }

    /// All standbys, by volume id.
    pub async fn standbys(self) -> Result<Vec<StandbyStatus>, RequestError> {
        let mut all: Vec<StandbyStatus> = Vec::new();
        loop {
            let page = self.standby_page(all.last().map_or(VolumeId(0), |last| last.volume)).await?;
            if page.is_empty() {
                return Ok(all);
            }
            all.extend(page);
        }
    }

    /// A volume's state as a standby, if it is one.
    pub async fn standby(self, volume: VolumeId) -> Result<Option<StandbyStatus>, RequestError> {
        let page = self.standby_page(VolumeId(volume.0.saturating_sub(1))).await?;
        Ok(page.into_iter().find(|status| status.volume == volume))
    }

    /// Makes a volume a standby, or changes a standby's settings.
    pub async fn follow(self, volume: VolumeId, labels_version: u64, following: Following) -> Result<(), RequestError> {
        self.change::<Response>(volume, StandbyChange::Follow { labels_version, following }).await.map(drop)
    }

    /// Stops and fences a standby's follower, and then promotes it. Returns its point, unless it is promoted already.
    pub async fn promote(self, status: &StandbyStatus) -> Result<Option<Point>, RequestError> {
        let volume = status.volume;
        let number = status.standby.number;
        self.change::<Response>(volume, StandbyChange::Stop { number }).await?;
        self.change(volume, StandbyChange::Promote { number }).await
    }

    /// Makes a standby that its follower has not changed an ordinary volume again.
    pub async fn cancel(self, status: &StandbyStatus) -> Result<(), RequestError> {
        self.change::<Response>(status.volume, StandbyChange::Cancel { number: status.standby.number }).await.map(drop)
    }

    /// For the scheduler: fences what earlier attempts of a follower have left, and begins a new one.
    pub async fn begin_attempt(self, status: &StandbyStatus) -> Result<Attempt, RequestError> {
        let begin = || self.change(status.volume, StandbyChange::Begin { number: status.standby.number });
        match begin().await {
            Err(RequestError::Refused(MetadataError::Busy { .. })) => {
                self.change::<Response>(status.volume, StandbyChange::Fence).await?;
                begin().await
            }
            answer => answer,
        }
    }

    /// For the scheduler: ends a follower's attempt.
    pub async fn reach(self, volume: VolumeId, point: Point) -> Result<(), RequestError> {
        self.change::<Response>(volume, StandbyChange::Reach(point)).await.map(drop)
    }

    /// For the scheduler: the open runs that have waited longest.
    pub async fn jobs(self) -> Result<Vec<Job>, RequestError> {
        self.ask(ScheduleRequest::Jobs).await
    }

    /// For the scheduler: closes a run.
    pub async fn finish(self, job: &Job, outcome: Outcome) -> Result<(), RequestError> {
        let request = ScheduleRequest::Finish { volume: job.volume, task: job.task, number: job.run.number, outcome };
        self.ask::<Response>(request).await.map(drop)
    }

    /// For the scheduler: the purged volumes that had a schedule.
    pub async fn purged(self) -> Result<Vec<VolumeId>, RequestError> {
        self.ask(ScheduleRequest::Purged).await
    }

    /// For the scheduler: a purged volume has no scheduled snapshot left.
    pub async fn forget(self, volume: VolumeId) -> Result<(), RequestError> {
        self.ask::<Response>(ScheduleRequest::Forget { volume }).await.map(drop)
    }

    async fn page(self, after: VolumeId) -> Result<Vec<TaskStatus>, RequestError> {
        self.ask(ScheduleRequest::List { after }).await
    }

    async fn standby_page(self, after: VolumeId) -> Result<Vec<StandbyStatus>, RequestError> {
        self.ask(ScheduleRequest::Standbys { after }).await
    }

    async fn change<R: Reply>(self, volume: VolumeId, change: StandbyChange) -> Result<R, RequestError> {
        self.ask(ScheduleRequest::ChangeStandby { volume, change }).await
    }

    /// `None` if the cluster lacks the request's feature.
    async fn ask_if_available<R: Reply>(self, request: ScheduleRequest) -> Result<Option<R>, RequestError> {
        match self.ask(request).await {
            Err(RequestError::Unsupported { .. } | RequestError::Refused(MetadataError::Invalid { .. })) => Ok(None),
            answer => answer.map(Some),
        }
    }

    async fn ask<R: Reply>(self, request: ScheduleRequest) -> Result<R, RequestError> {
        self.cluster.ask(Request::Schedule(Box::new(request)), self.timeout).await
    }
}
