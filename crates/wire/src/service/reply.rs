//! The contents of responses as types, so that a caller names the reply that it expects and handles no other.

use crate::admin::{ClusterStatus, Holders, InodeVersions};
use crate::credential::Credential;
use crate::deletion::DeletedPage;
use crate::family::Held;
use crate::hosts::HostAnswer;
use crate::metadata::Response;
use crate::moves::{Generations, Move};
use crate::repositories::{PlaceMemory, TargetState};
use crate::resume::Resumable;
use crate::scheduler::{Job, ScheduleAnswer, StandbyStatus, Target, TaskStatus};
use crate::snapshot::Snapshot;
use crate::standby::{Attempt, Point};
use crate::upgrade::ClusterStatusV2;
use crate::volume::{VolumeFacts, VolumeRecord};
use holdfast_types::VolumeId;
use std::collections::BTreeMap;

/// A response of another kind than its request has. The request may have taken effect.
#[derive(Debug, thiserror::Error)]
#[error("the leader sent an unexpected response: {0:?}")]
pub struct Unexpected(Box<Response>);

/// The contents of one kind of response.
pub trait Reply: Sized {
    /// # Errors
    /// [`Unexpected`] for any other kind.
    fn of(response: Response) -> Result<Self, Unexpected>;
}

impl Response {
    /// The error for a response that its receiver cannot use.
    pub fn unexpected(self) -> Unexpected {
        Unexpected(Box::new(self))
    }
}

/// Any response, for a request with several kinds of reply, and for a caller that needs only its success.
impl Reply for Response {
    fn of(response: Response) -> Result<Self, Unexpected> {
        Ok(response)
    }
}

macro_rules! replies {
    ($($kind:pat $(if $guard:expr)? => $contents:expr, $reply:ty;)*) => {
        $(impl Reply for $reply {
            fn of(response: Response) -> Result<Self, Unexpected> {
                match response {
                    $kind $(if $guard)? => Ok($contents),
                    other => Err(other.unexpected()),
                }
            }
        })*
    };
}

replies! {
    Response::Done => (), ();
    Response::Status(status) => *status, ClusterStatus;
    Response::StatusV2(status) => *status, ClusterStatusV2;
    Response::Volume(record) => record, VolumeRecord;
    Response::Volumes(records) => records, Vec<VolumeRecord>;
    Response::VolumeFacts(mut one) if one.len() == 1 => one.remove(0), VolumeFacts;
    Response::VolumeFacts(page) => page, Vec<VolumeFacts>;
    Response::Deleted(page) => page, DeletedPage;
    Response::Holders(page) => page, Vec<Holders>;
    Response::Resumable(ended) => ended, Vec<Resumable>;
    Response::InodeVersions(found) => found, InodeVersions;
    Response::Credentials(page) => page, Vec<Credential>;
    Response::Snapshots(page) => page, Vec<Snapshot>;
    Response::Held(held) => held, Option<Held>;
    Response::Moves(all) => all, Vec<Move>;
    Response::Generations(all) => all, Generations;
    Response::Hosts(answer) => answer, HostAnswer;
    Response::Schedules(ScheduleAnswer::Tasks(page)) => page, Vec<TaskStatus>;
    Response::Schedules(ScheduleAnswer::Targets(all)) => all, BTreeMap<String, Target>;
    Response::Schedules(ScheduleAnswer::TargetStates(all)) => all, BTreeMap<String, TargetState>;
    Response::Schedules(ScheduleAnswer::Repositories(all)) => all, BTreeMap<String, String>;
    Response::Schedules(ScheduleAnswer::Place(memory)) => memory, PlaceMemory;
    Response::Schedules(ScheduleAnswer::Jobs(jobs)) => jobs, Vec<Job>;
    Response::Schedules(ScheduleAnswer::Purged(volumes)) => volumes, Vec<VolumeId>;
    Response::Schedules(ScheduleAnswer::Standbys(page)) => page, Vec<StandbyStatus>;
    Response::Schedules(ScheduleAnswer::Attempt(attempt)) => attempt, Attempt;
    Response::Schedules(ScheduleAnswer::Promoted(point)) => point, Option<Point>;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_of_another_kind_is_named_in_the_error() {
        assert_eq!(Vec::<VolumeRecord>::of(Response::Volumes(Vec::new())).unwrap(), []);
        let error = Vec::<VolumeRecord>::of(Response::Done).unwrap_err();
        assert_eq!(error.to_string(), "the leader sent an unexpected response: Done");
    }

    #[test]
    fn an_empty_page_is_not_one_volume() {
        assert!(VolumeFacts::of(Response::VolumeFacts(Vec::new())).is_err());
    }
}
