//! The kinds of request that a life must issue, and how often each has succeeded.
//!
//! Every match is exhaustive. A new request compiles only once it is listed, and one that is listed as `issued` fails
//! a run of many lives until the operator sends it.

use holdfast_wire::admin::AdminRequest;
use holdfast_wire::metadata::Request;
use holdfast_wire::moves::MoveRequest;
use holdfast_wire::scheduler::ScheduleRequest;
use holdfast_wire::snapshot::SnapshotRequest;

macro_rules! catalogue {
    ($($function:ident($type:ident) { issued: [$($issued:ident)*] others: [$($other:ident)*] })*) => {
        const KINDS: &[&str] = &[$($(concat!(stringify!($type), "::", stringify!($issued)),)*)*];

        $(fn $function(request: &$type) -> Option<&'static str> {
            match request {
                $($type::$issued { .. } => Some(concat!(stringify!($type), "::", stringify!($issued))),)*
                $($type::$other { .. } => None,)*
            }
        })*
    };
}

// The `others` are sent by mounts, servers and registrars, or wrap another kind.
catalogue! {
    kind_of_admin(AdminRequest) {
        issued: [
            ServerStatus CheckBegin CheckPoll ListChunks ScrubStatus ScrubNow BackupBegin BackupJoin BackupRows
            BackupEnd ListFiles HeldMap UpgradeStatus ReportMount Admission Proceed ReportPaths Findings Events Usage
            ReportDisks Traffic Authority Authorize ReportAudit HeldFamilies ListVersions
            ListDamage FindPaths ListNumberedChunks ReportLaunches Launches ListGivenUp
            ListKept DropKept ListIntact ReadBlocks DiskKeys
        ]
        others: [MetadataCopies HeldRevocations]
    }
    kind_of_request(Request) {
        issued: [
            FenceSession GetMap LeaveViews AddServer AddToShard RemoveServer PlaceStorage CreateVolume LabelVolume DescribeVolume
            DescribeVolumes LimitVolume SetOpenPolicy DeleteVolume ListVolumes Status EndSession RaiseGeneration
            InspectInodes ListHolders ListLocks StatusV2 RaiseLevel RecoverGroups ListResumable ListDeleted
            UndeleteVolume PurgeVolume SetRetention CreateCredential ListCredentials RevokeCredential AwaitRevocation
            PublishVolume InspectVersions CreateReplicated CreateInPool AbandonShard
        ]
        others: [
            OpenSession Heartbeat Promote Evict ReportGone ReportUnresponsive LeadVolumes ServerArrived Attach Detach Renew ReleaseVolume
            Query Mutate HeartbeatV2 Resume ResumeV2 ReportUses GetMapV2 BindSession Snapshot Schedule Move Loss Hosts
            EndPredecessor Browse
        ]
    }
    kind_of_snapshot(SnapshotRequest) {
        issued: [Create List Delete Clone Rollback Measure CheckGroup CreateGroup]
        others: [Seal SealGroup]
    }
    kind_of_move(MoveRequest) {
        issued: [List Begin Change Generations]
        others: []
    }
    kind_of_schedule(ScheduleRequest) {
        issued: [
            List Targets SetTarget Jobs Finish Purged Forget Repositories SetRepository TargetTasks SetTargetTask
            Standbys ChangeStandby TargetStates DefineTarget Place UseRepository
        ]
        others: []
    }
}

/// How often each kind of administrative request has succeeded.
#[derive(Clone, Copy, Debug)]
pub struct Issued([u64; KINDS.len()]);

impl Default for Issued {
    fn default() -> Self {
        Self([0; KINDS.len()])
    }
}

impl Issued {
    pub(crate) fn count(&mut self, request: &Request) {
        self.count_kind(match request {
            Request::Snapshot(request) => kind_of_snapshot(request),
            Request::Schedule(request) => kind_of_schedule(request),
            Request::Move(request) => kind_of_move(request),
            other => kind_of_request(other),
        });
    }

    pub(crate) fn count_admin(&mut self, request: &AdminRequest) {
        self.count_kind(kind_of_admin(request));
    }

    fn count_kind(&mut self, kind: Option<&str>) {
        if let Some(at) = KINDS.iter().position(|known| Some(*known) == kind) {
            self.0[at] += 1;
        }
    }

    pub(crate) fn add(&mut self, other: &Self) {
        self.0.iter_mut().zip(other.0).for_each(|(mine, theirs)| *mine += theirs);
    }

    /// Each kind with its count.
    pub fn counts(&self) -> impl Iterator<Item = (&'static str, u64)> {
        KINDS.iter().copied().zip(self.0)
    }

    /// The kinds that have never succeeded.
    pub fn missing(&self) -> Vec<&'static str> {
        self.counts().filter(|(_, count)| *count == 0).map(|(kind, _)| kind).collect()
    }
}
