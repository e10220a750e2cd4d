//! One request of every type, with the roles that may send it. The table is written apart from the product's rules.
//!
//! A role is a letter: administrator, observer, provisioner, node plugin, mount, client-1, Metadata server, Storage node.

use bytes::Bytes;
use holdfast_types::checksum::piece_sums;
use holdfast_types::{
    ChunkKey, DiskId, Epoch, GroupId, Incarnation, InodeId, InstanceGeneration, LogIndex, MapVersion, MemberId, NodeId,
    Sequence, ServerId, SessionId, ShardId, Term,
};
use holdfast_wire::admin::{AdminRequest, ServerPlace, StoragePlace};
use holdfast_wire::authority::{Application, AuthorityRequest, Change, Holder, Invitation, Secret};
use holdfast_wire::browsing::BrowseRequest;
use holdfast_wire::chunk::ChunkOp;
use holdfast_wire::credential::{AuditReport, Caller, CredentialId, NewCredential, Scope};
use holdfast_wire::encryption::{DiskKeyRequest, KeyAction, SealingKey};
use holdfast_wire::evidence::Risk;
use holdfast_wire::group::{CopyRun, KeyRange};
use holdfast_wire::level::Level;
use holdfast_wire::loss::{LossRequest, Marks};
use holdfast_wire::metadata::{Heartbeat, Request};
use holdfast_wire::moves::{MoveChange, MoveRequest};
use holdfast_wire::namespace::{Mutation, Query};
use holdfast_wire::permission::Roles;
use holdfast_wire::predecessor::{Evidence, Predecessor};
use holdfast_wire::resume::{Claim, Resume, UseReport};
use holdfast_wire::retirement::{KeyId, KeyRecord};
use holdfast_wire::scheduler::ScheduleRequest;
use holdfast_wire::snapshot::{NewSnapshot, Seal, SnapshotRequest};
use holdfast_wire::standby::StandbyChange;
use holdfast_wire::volume::VolumeRecord;

const MEMBER: MemberId = MemberId { node: NodeId(1), disk: DiskId(1), incarnation: Incarnation(1) };

fn snapshots(request: SnapshotRequest) -> Request {
    Request::Snapshot(Box::new(request))
}

fn schedules(request: ScheduleRequest) -> Request {
    Request::Schedule(Box::new(request))
}

fn new_snapshot(record: &VolumeRecord) -> NewSnapshot {
    NewSnapshot { volume: record.id, name: "s".into(), labels: Default::default(), nonce: 1 }
}

/// The requests to shard 0.
pub fn to_cluster(record: &VolumeRecord) -> Vec<(&'static str, Request)> {
    let (volume, name, session) = (record.id, || record.name.clone(), SessionId(1));
    let (node, server, group, epoch, have) = (NodeId(1), ServerId(9), GroupId(0), Epoch(1), MapVersion(0));
    let heartbeat = Heartbeat {
        node,
        address: "127.0.0.1:1".into(),
        labels: Vec::new(),
        pid: 1,
        disks: Vec::new(),
        acknowledged: have,
        leaving: false,
        round_trip_us: None,
    };
    let (limits, open) = (record.limits(), record.open);
    let labels = || [(holdfast_wire::deletion::INLINE_LABEL.to_owned(), "n".to_owned())].into();
    let new = NewCredential { name: "new".into(), scope: Scope::Observer, lifetime_seconds: None, nonce: 1 };
    vec![
        ("apnmc", Request::OpenSession { volume: name(), client: Default::default(), read_only: false, nonce: 7 }),
        ("apnmc", Request::Browse(BrowseRequest::List { parent: SessionId::NONE })),
        ("aM", Request::FenceSession { session }),
        ("aopnmcMS", Request::GetMap { have, wait: false }),
        ("S", Request::GetMapV2 { have, wait: false }),
        ("S", Request::Heartbeat(heartbeat.clone())),
        ("S", Request::HeartbeatV2 { heartbeat, extensions: Default::default() }),
        ("S", Request::Promote { group, epoch, member: MEMBER }),
        ("S", Request::Evict { group, epoch, member: MEMBER, reporter: MEMBER, silent: Vec::new() }),
        ("S", Request::ReportGone { node, incarnations: Vec::new(), reporter: node }),
        ("S", Request::ReportUnresponsive { member: MEMBER, reporter: node }),
        ("aS", Request::LeaveViews { node }),
        ("M", Request::LeadVolumes { term: Term(99) }),
        ("M", Request::ServerArrived { server, place: ServerPlace::Voter }),
        ("M", Request::BindSession { session, credential: CredentialId::CLIENT }),
        ("a", Request::AddServer { server, address: "127.0.0.1:1".into(), replaces: None }),
        (
            "a",
            holdfast_wire::shards::NewServer {
                server,
                address: "127.0.0.1:1".into(),
                shard: holdfast_types::ShardId(9),
                founds: true,
            }
            .request(None),
        ),
        ("a", Request::RemoveServer { server }),
        ("a", Request::PlaceStorage { node, place: StoragePlace::Draining }),
        ("a", Request::RaiseLevel { to: Level(2) }),
        ("a", Request::RecoverGroups { risk: Risk::DataLoss }),
        ("a", Request::AbandonShard { server }),
        ("a", Request::Hosts(holdfast_wire::hosts::HostRequest::Heard { host: None })),
        (
            "M",
            Request::Hosts(holdfast_wire::hosts::HostRequest::RecordKey(KeyRecord::Seen {
                holder: Holder::Admin(1),
                key: KeyId(1),
            })),
        ),
        ("M", Request::Loss(Box::new(LossRequest::Marked { term: Term(99), groups: Vec::new() }))),
        ("apnc", Request::CreateVolume { name: "new".into(), limits, open, labels: labels() }),
        ("ap", Request::CreateReplicated { name: "new".into(), limits, open, labels: labels(), replicas: 1 }),
        (
            "ap",
            Request::CreateInPool {
                name: "new".into(),
                limits,
                open,
                labels: labels(),
                pool: "none".into(),
                replicas: None,
            },
        ),
        ("apn", Request::LabelVolume { volume, version: 0, labels: labels() }),
        ("ap", Request::LimitVolume { name: name(), limits }),
        ("ap", Request::SetOpenPolicy { name: name(), open }),
        ("apn", Request::DeleteVolume { name: name(), seen: None }),
        ("aopn", Request::DescribeVolume { name: name() }),
        ("aopn", Request::DescribeVolumes { after: String::new(), limit: 1 }),
        ("aopnc", Request::ListVolumes),
        ("aopnc", Request::Status),
        ("aopnc", Request::StatusV2),
        ("aopc", Request::ListDeleted { after: volume }),
        ("a", Request::UndeleteVolume { volume, name: name() }),
        ("a", Request::PurgeVolume { volume }),
        ("a", Request::SetRetention { seconds: 0 }),
        ("aopc", snapshots(SnapshotRequest::List { volume: None, name: None, after: volume })),
        ("ap", snapshots(SnapshotRequest::Delete { snapshot: volume })),
        (
            "ap",
            snapshots(SnapshotRequest::Clone {
                snapshot: volume,
                name: name(),
                limits,
                open,
                labels: labels(),
                nonce: 1,
            }),
        ),
        ("a", snapshots(SnapshotRequest::Rollback { snapshot: volume, labels_version: 0, nonce: 1 })),
        ("ap", snapshots(SnapshotRequest::CheckGroup(new_snapshot(record).into()))),
        ("M", snapshots(SnapshotRequest::SealGroup(Vec::new()))),
        ("M", snapshots(SnapshotRequest::Seal(Seal { new: new_snapshot(record), pause: 1, writers: Vec::new() }))),
        ("aopc", schedules(ScheduleRequest::List { after: volume })),
        ("aop", schedules(ScheduleRequest::Targets)),
        ("a", schedules(ScheduleRequest::SetTarget { name: name(), target: None })),
        ("a", schedules(ScheduleRequest::Jobs)),
        ("aop", schedules(ScheduleRequest::Repositories)),
        ("aop", schedules(ScheduleRequest::TargetStates)),
        ("aop", schedules(ScheduleRequest::Place(Vec::new()))),
        (
            "a",
            schedules(ScheduleRequest::SetTargetTask {
                name: name(),
                task: holdfast_wire::scheduler::Task::Verification,
                rules: None,
            }),
        ),
        ("aopc", schedules(ScheduleRequest::Standbys { after: volume })),
        ("a", schedules(ScheduleRequest::ChangeStandby { volume, change: StandbyChange::Promote { number: 1 } })),
        ("aopc", Request::Move(Box::new(MoveRequest::List))),
        ("a", Request::Move(Box::new(MoveRequest::Change { volume, change: MoveChange::Cancel { copy: volume } }))),
        ("ap", Request::CreateCredential(new)),
        ("aop", Request::ListCredentials { after: CredentialId(0) }),
        ("ap", Request::RevokeCredential { name: "b".into() }),
        ("ap", Request::PublishVolume { volume, node: "n".into(), publication: None, if_label: None }),
    ]
}

/// The requests to shard 1.
pub fn to_volumes(record: &VolumeRecord) -> Vec<(&'static str, Request)> {
    let (volume, generation) = (record.id, InstanceGeneration(9));
    let resume =
        Resume { volume: record.clone(), client: Default::default(), read_only: false, claim: Claim::default() };
    vec![
        ("apnmc", Request::Attach { volume: record.clone(), client: Default::default(), read_only: false }),
        ("apnmc", Request::ResumeV2(Box::new(resume.clone()), Box::default())),
        ("apnmc", Request::Resume(Box::new(resume))),
        ("apnmc", Request::EndPredecessor(Predecessor { session: SessionId(1), pid: 0, evidence: Evidence::Exited })),
        ("apnmc", Request::Detach),
        ("apnmc", Request::Renew { seen: 0, wait: false, recalled: 0, unused: Vec::new() }),
        ("apnmc", Request::ReleaseVolume { event: 0, open: Vec::new() }),
        ("apnmc", Request::ReportUses(UseReport { event: 0, uses: None })),
        ("apnmc", Request::Query(Query::ReadDirectory { inode: InodeId::ROOT, after: 0, limit: 9, plus: true })),
        ("apnmc", Request::Mutate(Mutation::Unlink { parent: InodeId::ROOT, name: super::file_name(), open: None })),
        ("a", Request::EndSession { session: SessionId(1) }),
        ("apn", Request::RaiseGeneration { volume, instance: "db".into(), generation }),
        ("ap", Request::AwaitRevocation { name: "b".into() }),
        ("a", Request::InspectVersions { inodes: vec![(volume, InodeId::ROOT)] }),
        ("a", Request::InspectInodes { inodes: vec![(volume, InodeId::ROOT)] }),
        ("ao", Request::ListHolders { volume, path: Vec::new() }),
        ("ao", Request::ListLocks { volume, after: InodeId(0), limit: 1 }),
        ("a", Request::Move(Box::new(MoveRequest::Generations { volume }))),
        ("a", Request::Loss(Box::new(LossRequest::AcceptZeros { volume, cleared: Vec::new(), forked: Vec::new() }))),
        ("ao", Request::ListResumable),
        ("ap", snapshots(SnapshotRequest::Create(new_snapshot(record)))),
        ("ap", snapshots(SnapshotRequest::CreateGroup(new_snapshot(record).into()))),
        ("aopc", snapshots(SnapshotRequest::Measure { family: volume, age_ms_max: 0 })),
    ]
}

/// The requests to one server, with the roles at a metadata server and at a storage node. `-`: it does not serve it.
pub fn to_servers(record: &VolumeRecord) -> Vec<(&'static str, &'static str, AdminRequest)> {
    let (at_least, backup, range) = (LogIndex(u64::MAX), 9, KeyRange::ALL);
    vec![
        ("aopc", "-", AdminRequest::ServerStatus),
        ("aopc", "-", AdminRequest::UpgradeStatus),
        ("aopc", "-", AdminRequest::Admission),
        ("aopc", "-", AdminRequest::Findings),
        ("aopc", "-", AdminRequest::Launches(Vec::new())),
        ("MS", "-", AdminRequest::ReportLaunches(Vec::new())),
        ("aopc", "-", AdminRequest::DiskKeys(DiskKeyRequest::List)),
        ("a", "a", AdminRequest::DiskKeys(DiskKeyRequest::Keys(KeyAction::Check))),
        (
            "a",
            "-",
            AdminRequest::DiskKeys(DiskKeyRequest::Unseal(holdfast_wire::encryption::Seal {
                recipient: SealingKey([9; 32]),
                sender: SealingKey([9; 32]),
            })),
        ),
        ("aopc", "-", AdminRequest::Usage { name: None }),
        ("ao", "-", AdminRequest::Events { after: u64::MAX }),
        ("ao", "ao", AdminRequest::Traffic),
        ("a", "-", AdminRequest::CheckBegin),
        ("a", "-", AdminRequest::CheckPoll { check: 1 }),
        ("a", "-", AdminRequest::ListFiles { after: (record.id, InodeId(0)), limit: 1 }),
        ("a", "-", AdminRequest::BackupBegin { at_least }),
        ("a", "-", AdminRequest::BackupJoin { backup, at_least }),
        ("a", "-", AdminRequest::BackupRows { backup, shard: ShardId::VOLUMES, after: Bytes::new() }),
        ("a", "-", AdminRequest::BackupEnd { backup }),
        ("a", "-", AdminRequest::Proceed { without: Vec::new() }),
        ("apnmc", "-", AdminRequest::ReportMount(Default::default())),
        ("apnmcS", "-", AdminRequest::ReportPaths(Default::default())),
        ("S", "-", AdminRequest::ReportDisks(Default::default())),
        ("S", "-", AdminRequest::ReportAudit(AuditReport::ScrubStarted { caller: Caller::Admin })),
        ("ap", "-", AdminRequest::Authorize { command: "a test".into(), roles: Roles::PROVISION }),
        ("-", "a", AdminRequest::ListChunks { member: MEMBER, group: GroupId(0), range, limit: 1, verify: false }),
        ("-", "ao", AdminRequest::ScrubStatus),
        ("-", "a", AdminRequest::ScrubNow),
        ("-", "a", AdminRequest::HeldMap),
        ("-", "a", AdminRequest::HeldFamilies),
        ("-", "a", AdminRequest::MetadataCopies(holdfast_wire::metadata_copy::CopyRequest::List)),
        ("-", "a", AdminRequest::HeldRevocations),
        ("-", "a", AdminRequest::ListNumberedChunks { member: MEMBER, group: GroupId(0), range, limit: 1 }),
        ("-", "a", AdminRequest::ListVersions { member: MEMBER, group: GroupId(0), range }),
        ("-", "ao", AdminRequest::ListDamage),
        ("-", "ao", AdminRequest::ListGivenUp { after: None }),
        ("-", "ao", AdminRequest::ListKept),
        ("-", "a", AdminRequest::DropKept),
        ("-", "a", AdminRequest::ListIntact { member: MEMBER, group: GroupId(0), chunk: range.first }),
        ("-", "a", AdminRequest::ReadBlocks { member: MEMBER, group: GroupId(0), chunk: range.first, blocks: 0..1 }),
        ("a", "-", AdminRequest::FindPaths { volume: record.id, inodes: Vec::new(), after: None }),
    ]
}

/// The requests about certificates, which only metadata servers serve. None is valid, so none changes anything.
pub fn to_authority() -> Vec<(&'static str, AuthorityRequest)> {
    let (application, holder) = (|| Application { public_key: Vec::new(), wall: 0 }, Holder::Admin(1));
    let invitation = Invitation { holder, config: String::new() };
    vec![
        ("aopnmcMS", AuthorityRequest::Poll(Default::default())),
        ("aopnmcMS", AuthorityRequest::Renew(application())),
        ("a", AuthorityRequest::Issue { holder, application: application() }),
        ("a", AuthorityRequest::Issue { holder: Holder::Client(1), application: application() }),
        ("M", AuthorityRequest::Exchange(Box::default(), Default::default())),
        ("ao", AuthorityRequest::Survey),
        ("ao", AuthorityRequest::Departure { host: 1, roster: LogIndex(0) }),
        ("a", AuthorityRequest::Import(Secret(String::new()))),
        ("a", AuthorityRequest::Change { version: u64::MAX, change: Change::Advance }),
        ("a", AuthorityRequest::Invite { invitation, lifetime: 0, application: application() }),
        ("", AuthorityRequest::Join(application())),
    ]
}

/// Every operation on a chunk or on what holds it. The first writes `data`, and the second reads it.
pub fn to_chunks(chunk: ChunkKey, data: &[u8]) -> Vec<ChunkOp> {
    let ChunkKey { volume, inode, generation, index: from, .. } = chunk;
    vec![
        ChunkOp::Write { chunk, offset: 0, sums: piece_sums(0, data) },
        ChunkOp::Read { chunk, offset: 0, length: 4096 },
        ChunkOp::Patch {
            chunk,
            runs: vec![CopyRun { offset: 0, length: data.len() as u32, sums: piece_sums(0, data) }],
        },
        ChunkOp::Zero { chunk, offset: 0, length: 4096 },
        ChunkOp::Cut { chunk, length: 0 },
        ChunkOp::Delete { volume, inode, generation, from },
        ChunkOp::DeleteVolume { volume },
        ChunkOp::Made { chunk, sequence: Sequence(1) },
        ChunkOp::Highest { volume, inode, generation, from },
        ChunkOp::Allocated { volume, inode, generation, from, upto: from },
        ChunkOp::End { volume, inode, generation, from, session: SessionId(1) },
        ChunkOp::LastChange { volume, inode, generation, from, upto: from, session: SessionId(1) },
        ChunkOp::ReadUnless { chunk, offset: 0, length: 4096, stamp: None },
        ChunkOp::Allocate { chunk, offset: 0, length: 4096 },
        ChunkOp::Survey { range: KeyRange::versions(chunk) },
        ChunkOp::Collect { range: KeyRange::versions(chunk) },
        ChunkOp::List { range: KeyRange::versions(chunk) },
        ChunkOp::Copy { chunk, offset: 4096, source: chunk, source_offset: 0, length: 4096 },
        ChunkOp::MarkLost { chunk, marks: Marks::zeros() },
        ChunkOp::TakeBack { chunk, offset: 0, sums: Vec::new() },
    ]
}
