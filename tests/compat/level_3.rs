//! One sample of each message that protocol level 3 has added.

use crate::Fixtures;
use holdfast_types::{
    DiskId, FileName, Generation, Incarnation, InodeId, LogIndex, MapVersion, MemberId, NodeId, Sequence, ServerId,
    SessionId, Term, Timestamp, VolumeId,
};
use holdfast_wire::extensions::Extensions;
use holdfast_wire::fences::OpenFences;
use holdfast_wire::growth::Growth;
use holdfast_wire::guard::{Guard, Intent};
use holdfast_wire::history::Watermark;
use holdfast_wire::level::Level;
use holdfast_wire::metadata::{Request, Response};
use holdfast_wire::namespace::{
    MTIME_UNCHANGED, Mutation, NewNode, ONLY_CLEARS_SET_IDS, Outcome, Query, SetAttributes, Staged,
};
use holdfast_wire::reach::PathTimes;
use holdfast_wire::referral::Referral;
use holdfast_wire::replay::{Regain, Regained};

#[test]
fn messages_of_level_3_keep_their_encoding() {
    let mut fixtures = Fixtures::load("0.3.0");
    fixtures.check("envelope.raise-level-3", &crate::samples::envelope(Request::RaiseLevel { to: Level(3) }));
    guards(&mut fixtures);
    conditional_removals(&mut fixtures);
    growth(&mut fixtures);
    rate_limits(&mut fixtures);
    lost_blocks(&mut fixtures);
    launches(&mut fixtures);
    disk_use(&mut fixtures);
    audits(&mut fixtures);
    copies(&mut fixtures);
    heartbeats(&mut fixtures);
    staging(&mut fixtures);
    replay(&mut fixtures);
    turns(&mut fixtures);
    inventory(&mut fixtures);
    read_envelopes(&mut fixtures);
    repositories(&mut fixtures);
    crate::shards::check(&mut fixtures);
    pools(&mut fixtures);
    crate::standby::check(&mut fixtures);
    crate::moves::check(&mut fixtures);
    let set = SetAttributes { mode: Some(ONLY_CLEARS_SET_IDS | 0o644), ..SetAttributes::default() };
    fixtures.check("set-attributes.relative-mode", &set);
    fixtures.check("mtime-unchanged", &MTIME_UNCHANGED);
    let watermark = Watermark([(Term(2), LogIndex(300)), (Term(4), LogIndex(500))]);
    fixtures.check("extensions.watermark", &Extensions::default().with(&watermark));
    fixtures.check("referral", &Referral { leader: ServerId(4), address: "metadata-4:7400".into() });
    fixtures.finish();
}

/// `0.3.0.txt` has the values of these extensions, but not their tags.
#[test]
fn the_extensions_of_rate_limits_keep_their_tags() {
    use holdfast_wire::rate_cap::{VolumeRates, VolumesInUse};
    let mut fixtures = Fixtures::load("0.3.0/tags");
    fixtures.check("volumes-in-use", &Extensions::default().with(&VolumesInUse(Default::default())));
    fixtures.check("volume-rates", &Extensions::default().with(&VolumeRates(Default::default())));
    fixtures.finish();
}

fn disk_use(fixtures: &mut Fixtures) {
    use holdfast_wire::disk_use::{DiskUse, Tenant};
    use holdfast_wire::group::GroupBody;
    let tenants = vec![(Tenant { family: VolumeId(3), volume: Some(VolumeId(4)) }, 300)];
    fixtures.check("group.disk-use", &GroupBody::DiskUse(DiskUse { tenants, small_writes_ms: 5 }));
    fixtures.check("group.crowded", &GroupBody::Crowded);
}

fn pools(fixtures: &mut Fixtures) {
    use holdfast_types::{GroupRange, PoolId, SetId};
    use holdfast_wire::pools::{Placement, PoolStatus, Pools, pool_label};
    let placement = Placement { pool: Some("hdd".into()), replicas: Some(2) };
    let (limits, open, labels) = Default::default();
    let create = holdfast_wire::metadata::create_volume("v".into(), limits, open, labels, &placement);
    fixtures.check("envelope.create-in-pool", &crate::samples::envelope(create));
    let space = Some(holdfast_wire::peer::PoolSpace { total: 7, free: 6, available: 5 });
    let disks = vec![(NodeId(4), DiskId(1))];
    let pool = PoolStatus { name: "hdd".into(), id: Some(PoolId(1)), disks, nodes: 3, nodes_needed: 2, space };
    fixtures.check("extensions.pools", &Extensions::default().with(&Pools(vec![pool])));
    let set = SetId::with(PoolId(1), 2, 3);
    let ids = (GroupRange { set, groups: 4 }.volume(VolumeId(9), 8), set.group(3));
    fixtures.check("pools.ids-and-label", &(ids, pool_label(DiskId(1), "hdd")));
    fixtures.check("view.dormant", &holdfast_wire::map::View::dormant(holdfast_types::Epoch(5)));
}

fn audits(fixtures: &mut Fixtures) {
    use holdfast_wire::audit::{Audit, AuditOrders, AuditReport, Count};
    let volume = VolumeId(4);
    let counts = [(volume, Count { number: 5, groups: 6, bytes: 8192 })].into();
    let report = AuditReport { requested_bytes: [(volume, 4096)].into(), counts };
    fixtures.check("extension.audit-report", &Extensions::default().with(&report));
    let audit =
        Audit { number: 5, family: VolumeId(3), map_min: MapVersion(9), groups: vec![holdfast_types::GroupId(2)] };
    let orders = AuditOrders { audits: [(volume, audit)].into(), overfull: [volume].into() };
    fixtures.check("extension.audit-orders", &Extensions::default().with(&orders));
}

fn read_envelopes(fixtures: &mut Fixtures) {
    use holdfast_wire::chunk::{ChunkAnswer, Refusal};
    let answers = vec![(ChunkAnswer::Data { sums: vec![7] }, 300), (ChunkAnswer::Refused(Refusal::BadBlock), 0)];
    fixtures.check("chunk-envelope-read-answers", &holdfast_wire::envelope::ReadAnswers { answers });
}

fn repositories(fixtures: &mut Fixtures) {
    use holdfast_wire::scheduler::{ScheduleAnswer, ScheduleRequest, Target, Task};
    let target = Target { url: "/backups".into(), ..Target::default() };
    let set = ScheduleRequest::SetRepository { name: "name".into(), target, repository: Some("id".into()) };
    fixtures.check("schedule.repository-requests", &[ScheduleRequest::Repositories, set]);
    let set = |task| ScheduleRequest::SetTargetTask { name: "name".into(), task, rules: Some("daily=1".into()) };
    fixtures.check(
        "schedule.target-tasks",
        &[ScheduleRequest::TargetTasks, set(Task::Verification), set(Task::MetadataBackup)],
    );
    fixtures.check("schedule.repositories", &ScheduleAnswer::Repositories([("name".into(), "id".into())].into()));
}

fn conditional_removals(fixtures: &mut Fixtures) {
    use holdfast_wire::namespace::{NamespaceError, RenameMode};
    let (parent, found) = (InodeId(7), InodeId(8));
    let name = holdfast_types::FileName::new(b"d".as_slice()).expect("a name");
    fixtures.check("mutation.remove-found-directory", &Mutation::RemoveFoundDirectory { parent, name, found });
    fixtures.check("rename-mode.replace-found", &RenameMode::ReplaceFound(found));
    fixtures.check("error.moved", &NamespaceError::Moved);
}

fn guards(fixtures: &mut Fixtures) {
    use holdfast_wire::namespace::NamespaceError;
    use holdfast_wire::open::Access;
    let inode = InodeId(7);
    fixtures.check("mutation.guard-program", &Mutation::Guard { inode, guard: Some(Guard::Program), is_running: true });
    let guard = Some(Guard::SharedMemory);
    fixtures.check("mutation.guard-shared-memory", &Mutation::Guard { inode, guard, is_running: false });
    for (name, intent) in [("open", Intent::Open(Access::Write)), ("execute", Intent::Execute), ("lock", Intent::Lock)]
    {
        fixtures.check(&format!("query.await-access-{name}"), &Query::AwaitAccess { inode, intent, waited_ms: 300 });
    }
    fixtures.check("error.text-busy", &NamespaceError::TextBusy);
}

fn heartbeats(fixtures: &mut Fixtures) {
    let open = OpenFences { map: MapVersion(300), volumes: [VolumeId(7)].into() };
    fixtures.check("extension.open-fences", &Extensions::default().with(&open));
    fixtures.check("extension.path-times", &Extensions::default().with(&PathTimes([(NodeId(2), 900)].into())));
    let member = MemberId { node: NodeId(1), disk: DiskId(2), incarnation: Incarnation(4) };
    let report = Request::ReportUnresponsive { member, reporter: NodeId(3) };
    fixtures.check("envelope.report-unresponsive", &crate::samples::envelope(report));
}

fn inventory(fixtures: &mut Fixtures) {
    use holdfast_types::GroupId;
    use holdfast_wire::admin::{AdminAnswer, AdminRequest};
    use holdfast_wire::chunk::{ChunkAnswer, ChunkOp};
    use holdfast_wire::family::Family;
    use holdfast_wire::group::KeyRange;
    use holdfast_wire::inventory::{KnownFamilies, Listing, StoredVersion};
    let (volume, member) = (VolumeId(3), MemberId { node: NodeId(1), disk: DiskId(2), incarnation: Incarnation(4) });
    let range = KeyRange::volume(volume);
    let versions = vec![StoredVersion { chunk: range.first, length: 100, reserved_end: 8192, has_contenders: true }];
    let listing = Listing { versions, through: range.last };
    fixtures.check("chunk-op.list", &ChunkOp::List { range });
    fixtures.check("chunk-answer.listed", &ChunkAnswer::Listed(listing.clone()));
    fixtures.check("admin.request-held-families", &AdminRequest::HeldFamilies);
    fixtures.check("admin.request-list-versions", &AdminRequest::ListVersions { member, group: GroupId(5), range });
    let numbered = AdminRequest::ListNumberedChunks { member, group: GroupId(5), range, limit: 6 };
    fixtures.check("admin.request-list-numbered-chunks", &numbered);
    let facts = holdfast_wire::admin::ChunkFacts { chunk: range.first, length: 7, digest: 8, damaged: false };
    let number = holdfast_types::OpNumber { epoch: holdfast_types::Epoch(9), count: holdfast_types::OpCount(10) };
    fixtures.check("admin.numbered-chunks", &AdminAnswer::NumberedChunks(vec![(facts, number)]));
    fixtures.check("admin.versions", &AdminAnswer::Versions(listing));
    let known = KnownFamilies { version: MapVersion(9), families: [(volume, Family::of(volume))].into() };
    fixtures.check("admin.families", &AdminAnswer::Families(known));
    fixtures.check("lost-tail", &[0, 5000, 3 << 30].map(holdfast_wire::lost_tail::encode));
}

fn copies(fixtures: &mut Fixtures) {
    use holdfast_types::{ChunkIndex, ChunkKey, Epoch, GroupId, Sequence, SessionId, SnapshotNumber, Term};
    use holdfast_wire::chunk::{ChunkAnswer, ChunkOp, ChunkRequest, Refusal};
    use holdfast_wire::copy::SourceMessage;
    use holdfast_wire::credential::Caller;
    use holdfast_wire::group::{GroupBody, KeyRange};
    let source = KeyRange::volume(VolumeId(3)).first;
    let chunk = ChunkKey { index: ChunkIndex(4), ..source };
    fixtures.check("chunk-op.copy", &ChunkOp::Copy { chunk, offset: 5, source, source_offset: 6, length: 7 });
    let request = ChunkRequest {
        session: SessionId(1),
        sequence: Sequence(0),
        floor: Sequence(0),
        map_min: MapVersion(2),
        term: Term(0),
        snapshot: SnapshotNumber(0),
        group: GroupId(8),
        epoch: Epoch(9),
        tracking: holdfast_wire::chunk::Tracking::Untracked,
        ends: false,
        repeated: false,
        op: ChunkOp::Read { chunk: source, offset: 6, length: 7 },
    };
    let read = SourceMessage::Read { token: 10, target: GroupId(11), caller: Caller::Client, request };
    let answer = SourceMessage::Answer { token: 10, answer: ChunkAnswer::Refused(Refusal::SourceUnread) };
    fixtures.check("group.source", &[read, answer].map(|message| GroupBody::Source(Box::new(message))));
}

fn launches(fixtures: &mut Fixtures) {
    use holdfast_wire::admin::{AdminAnswer, AdminRequest};
    use holdfast_wire::authority::Holder;
    use holdfast_wire::launch::{Launch, Launched};
    let server = Holder::Storage(NodeId(3));
    let launched = |launch| vec![Launched { server, launch, stamp: 4 }];
    let command = Launch::Command { options: vec!["--config".into(), "/a".into()] };
    fixtures.check("admin.report-launches", &AdminRequest::ReportLaunches(launched(command)));
    fixtures.check("admin.request-launches", &AdminRequest::Launches(vec![server]));
    let unit = Launch::Unit { name: "a.service".into(), is_users: true };
    fixtures.check("admin.launches", &AdminAnswer::Launches(launched(unit)));
}

fn lost_blocks(fixtures: &mut Fixtures) {
    use holdfast_types::{DiskId, GroupId, SnapshotNumber};
    use holdfast_wire::admin::{AdminAnswer, AdminRequest, DamagedChunk, FoundPaths};
    use holdfast_wire::group::{CopyRun, GroupBody, GroupChange, KeyRange};
    let (volume, name) = (VolumeId(3), FileName::new(b"a").expect("a name"));
    let (chunk, place) = (KeyRange::volume(volume).first, Some((InodeId(1), name.clone())));
    let runs = vec![CopyRun { offset: 4096, length: 0, sums: vec![77] }];
    fixtures.check("group-change.copy-lost", &GroupChange::Copy { chunk, length: 9000, runs, contenders: Vec::new() });
    fixtures.check("group-change.cut-lost", &GroupChange::CutLost { chunk, length: 5000 });
    fixtures.check("group.leaving", &GroupBody::Leaving);
    fixtures.check("group.released", &GroupBody::Released);
    fixtures.check("admin.request-list-damage", &AdminRequest::ListDamage);
    let layers = vec![SnapshotNumber(0), SnapshotNumber(2)];
    let damaged = DamagedChunk { disk: DiskId(2), group: GroupId(5), chunk, layers, blocks: vec![1, 9] };
    fixtures.check("admin.damage", &AdminAnswer::Damage(vec![damaged]));
    let find = AdminRequest::FindPaths { volume, inodes: vec![InodeId(7)], after: place.clone() };
    fixtures.check("admin.request-find-paths", &find);
    let found = FoundPaths { paths: vec![(InodeId(7), vec![name])], next: place };
    fixtures.check("admin.paths", &AdminAnswer::Paths(found));
}

fn replay(fixtures: &mut Fixtures) {
    let regain = Regain {
        origin: SessionId(10),
        batch: Some(Sequence(3)),
        inodes: vec![InodeId(7)],
        if_volume_held: vec![InodeId(8)],
        entries: vec![(InodeId(1), FileName::new(b"a").expect("a name"))],
        written: vec![InodeId(9)],
    };
    fixtures.check("mutation.regain", &Mutation::Regain(Box::new(regain)));
    fixtures.check("outcome.regained", &Outcome::Regained(Regained { is_batch_applied: true, held_volume: false }));
}

fn turns(fixtures: &mut Fixtures) {
    let end = Some(holdfast_wire::lease::Reservation { generation: Generation(2), bound: 9000, least: 5000 });
    fixtures.check("mutation.take_turn", &Mutation::TakeTurn { inode: InodeId(7), end });
    fixtures.check("outcome.turn", &Outcome::Turn { attributes: crate::samples::attributes() });
}

fn staging(fixtures: &mut Fixtures) {
    let (inode, generation) = (InodeId(7), Generation(2));
    let content = Staged { generation, size: 3, mtime: Some(Timestamp { seconds: 4, nanos: 5 }) };
    let set = SetAttributes { size: Some(0), ..SetAttributes::default() };
    fixtures.check("mutation.stage", &Mutation::Stage { inodes: vec![inode] });
    fixtures.check("mutation.rewrite", &Mutation::Rewrite { inode, set, content });
    fixtures.check("node.written", &NewNode::Written(content));
    fixtures.check("outcome.staged", &Outcome::Staged { generation });
}

fn growth(fixtures: &mut Fixtures) {
    let await_growth = Request::Query(Query::AwaitGrowth { seen: LogIndex(900) });
    fixtures.check("envelope.await-growth", &crate::samples::envelope(await_growth));
    let grown = Outcome::Grown(Growth { through: LogIndex(950), sizes: vec![(InodeId(500), 4096)] });
    fixtures.check("answer.grown", &crate::samples::answer(Ok(Response::Outcome(grown))));
}

fn rate_limits(fixtures: &mut Fixtures) {
    use holdfast_wire::metadata::Event;
    use holdfast_wire::rate_cap::{VolumeRates, VolumesInUse};
    use holdfast_wire::rates::{Allowance, Rates, Resource, Share, Spent};

    let spent = Spent { id: 7, amounts: Resource::ALL.into_iter().zip(1..).collect() };
    let allowance = Allowance::from([(Resource::Changes, Share { credit: 5, wait_us: 600 })]);
    let rates = Rates::default().with(Resource::ReadBytes, Some(1 << 20)).with_burst(std::time::Duration::ZERO);
    let volume = holdfast_types::VolumeId(3);
    fixtures.check("query.spent", &Query::Spent(spent));
    fixtures.check("outcome.allowed", &Outcome::Allowed(allowance.clone()));
    fixtures.check("event.limited", &Event::Limited(allowance));
    fixtures.check("extension.volumes-in-use", &VolumesInUse([volume].into()));
    fixtures.check("extension.volume-rates", &VolumeRates([(volume, rates)].into()));
}
