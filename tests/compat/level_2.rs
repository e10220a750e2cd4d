//! One sample of each message that protocol level 2 has added.

use crate::{Fixtures, samples};
use holdfast_types::{
    DiskId, Epoch, GroupId, Incarnation, InodeId, LogIndex, MapVersion, NodeId, OpCount, OpNumber, Sequence, ServerId,
    SessionId, Term, Timestamp, VolumeId,
};
use holdfast_wire::admin::{AdminAnswer, AdminRequest};
use holdfast_wire::build::{Build, Commit, Version};
use holdfast_wire::deletion::{DeletedPage, DeletedVolume};
use holdfast_wire::events::{Actor, ClusterEvent, EventPage, Phase};
use holdfast_wire::evidence::{BlockedGroups, DiskEvidence, DiskFaults, IncarnationRecord, NodeEvidence, Risk};
use holdfast_wire::extensions::Extensions;
use holdfast_wire::health::{DiskDamage, DiskReports, Finding, GroupState, Health, Severity, VolumeUse};
use holdfast_wire::history::{HistoryReport, Mark, Run, ShardHistory, Trust};
use holdfast_wire::level::Level;
use holdfast_wire::metadata::{Event, Request, Response};
use holdfast_wire::namespace::{Mutation, Outcome, Query, RenameMode};
use holdfast_wire::open::Access;
use holdfast_wire::peer::{PeerMessage, PoolSpace};
use holdfast_wire::reach::{Locate, Located, PathReport};
use holdfast_wire::resume::{Claim, Resumable, Resume, Resumed, Use, UseReport};
use holdfast_wire::traffic::{Tally, Traffic};
use holdfast_wire::upgrade::{ClusterStatusV2, MountBuild, ServerUpgrade, TakeoverFailure};

/// An extension that releases before 0.6.0 send in the answer to a heartbeat. Storage nodes now skip it.
#[derive(serde::Serialize, serde::Deserialize)]
struct Reclaimable;

impl holdfast_wire::extensions::Extension for Reclaimable {
    const TAG: u16 = 150;
}

fn build() -> Build {
    let version = Version { major: 1, minor: 2, patch: 3 };
    Build { version, commit: Commit::new("0123abc"), lowest: Level(4), highest: Level(5) }
}

fn extensions() -> Extensions {
    Extensions::default().with(&TakeoverFailure { reason: "why".into() })
}

fn history_report() -> HistoryReport {
    let shard = |n| ShardHistory {
        term: Term(n),
        last: (Term(n + 1), LogIndex(n + 2)),
        applied: LogIndex(n + 3),
        voters: vec![vec![ServerId(1), ServerId(2)]],
    };
    HistoryReport {
        from_incarnation: 1,
        to_incarnation: 2,
        nonce: 3,
        echo: 4,
        asks: true,
        trust: Trust::Current,
        run: Some(Run { number: 5, nonce: 6 }),
        seen: Mark { run: Run { number: 7, nonce: 8 }, applied: [LogIndex(9), LogIndex(10)] },
        shards: [shard(11), shard(21)],
        servers: vec![(ServerId(1), "host:1".into())],
        extensions: extensions(),
    }
}

fn requests() -> Vec<(&'static str, Request)> {
    let heartbeat = samples::requests().into_iter().find_map(|(_, request)| match request {
        Request::Heartbeat(heartbeat) => Some(heartbeat),
        _ => None,
    });
    let (open, locks) = (vec![(InodeId(2), Access::Write)], vec![(InodeId(3), samples::lock())]);
    let claim = Claim { previous: SessionId(1), open, locks, buffered: vec![InodeId(4)] };
    let resume = Resume { volume: samples::volume(), client: samples::client(), read_only: true, claim };
    let uses = [Use::Write].into_iter().chain(Use::of_lock(&samples::lock())).map(|used| (InodeId(5), used));
    vec![
        ("resume", Request::Resume(Box::new(resume))),
        ("report-uses", Request::ReportUses(UseReport { event: 6, uses: Some(uses.collect()) })),
        ("list-resumable", Request::ListResumable),
        ("heartbeat-v2", Request::HeartbeatV2 { heartbeat: heartbeat.expect("a sample"), extensions: extensions() }),
        ("status-v2", Request::StatusV2),
        ("raise-level", Request::RaiseLevel { to: Level(6) }),
        ("recover-groups", Request::RecoverGroups { risk: Risk::DataLoss }),
        ("list-deleted", Request::ListDeleted { after: VolumeId(7) }),
        ("undelete-volume", Request::UndeleteVolume { volume: VolumeId(7), name: "name".into() }),
        ("purge-volume", Request::PurgeVolume { volume: VolumeId(7) }),
        ("set-retention", Request::SetRetention { seconds: 7 }),
    ]
}

fn responses() -> Vec<(&'static str, Response)> {
    let status = samples::results().into_iter().find_map(|(_, result)| match result {
        Ok(Response::Status(status)) => Some(*status),
        _ => None,
    });
    let status = ClusterStatusV2 {
        status: status.expect("a sample"),
        level: Level(6),
        metadata_builds: [(ServerId(7), build())].into(),
        storage_builds: [(
            NodeId(8),
            Build { version: Version { major: 0, minor: 1, patch: 0 }, highest: Level::V1, ..Build::RELEASE_0_5 },
        )]
        .into(),
        extensions: extensions(),
    };
    let now = Timestamp { seconds: 8, nanos: 9 };
    let (root, unapplied_from, gone) = (samples::attributes(), Sequence(2), vec![InodeId(3)]);
    let resumable = Resumable { session: SessionId(4), volume: VolumeId(5), client: samples::client() };
    let deleted = DeletedVolume { record: samples::volume(), order: 1, at: now, seconds_left: 2, bytes: 3, inodes: 4 };
    vec![
        ("deleted", Response::Deleted(DeletedPage { retention_seconds: 5, volumes: vec![deleted] })),
        (
            "resumed",
            Response::Resumed(Box::new(Resumed { root, holds_volume: true, now, event: 1, unapplied_from, gone })),
        ),
        ("resumable", Response::Resumable(vec![resumable])),
        ("heard-v2", Response::HeardV2 { version: MapVersion(7), now, level: Level(6), extensions: extensions() }),
        ("status-v2", Response::StatusV2(Box::new(status))),
    ]
}

/// The extensions of a heartbeat and of a status that describe storage disks.
fn disks() -> Extensions {
    let earlier = vec![IncarnationRecord { incarnation: Incarnation(3), closed: true }];
    let groups = vec![(GroupId(4), OpNumber { epoch: Epoch(5), count: OpCount(6) })];
    let evidence =
        NodeEvidence { map_seen: MapVersion(1), disks: vec![DiskEvidence { disk: DiskId(2), earlier, groups }] };
    let (absent, outdated) = (vec![(NodeId(8), DiskId(9))], vec![(NodeId(10), DiskId(11))]);
    let blocked = vec![BlockedGroups { risk: Risk::Unconfirmed, groups: 7, absent, outdated }];
    Extensions::default().with(&evidence).with(&DiskFaults { blocked, refused: vec![(NodeId(12), "why".into())] })
}

fn traffic() -> Traffic {
    let [reads, writes, metadata] = [2, 5, 8].map(|n| Tally { bytes: n, latencies: vec![(n as u32 + 1, n + 2)] });
    Traffic { uptime_us: 1, reads, writes, metadata, copied_bytes: 11, extensions: extensions() }
}

/// Findings, events and the usage of volumes.
fn check_health(fixtures: &mut Fixtures) {
    let at = Timestamp { seconds: 8, nanos: 9 };
    let [code, subject, summary, effect, action] = ["code", "subject", "what", "effect", "action"].map(str::to_owned);
    let event = ClusterEvent {
        id: 7,
        at,
        code: code.clone(),
        subject: subject.clone(),
        phase: Phase::Ended,
        severity: Severity::Warning,
        message: summary.clone(),
        cause: "why".into(),
        actor: Actor { role: "role".into(), name: Some("name".into()) },
        extensions: extensions(),
    };
    let findings =
        vec![Finding { code, subject, severity: Severity::Unavailable, summary, effect, action, since: Some(at) }];
    let groups =
        [GroupState::Healthy, GroupState::Moving, GroupState::Rebuilding, GroupState::Degraded, GroupState::Blocked];
    let pool = Some(PoolSpace { total: 3, free: 2, available: 1 });
    let health = Health { findings: findings.clone(), groups: groups.into(), pool };
    let reports = DiskReports {
        empty: vec![DiskId(1)],
        damage: vec![DiskDamage { disk: DiskId(2), unrepaired: 3, repaired: 4 }],
    };
    let record = samples::results().into_iter().find_map(|(_, result)| match result {
        Ok(Response::Volume(record)) => Some(record),
        _ => None,
    });
    let volumes = vec![VolumeUse { record: record.expect("a sample"), bytes: 7, inodes: 8, sessions: 9 }];
    let page = EventPage { recorded: vec![(6, event.clone())], pending: vec![event.clone()], complete: true };
    fixtures.check("extensions.health", &Extensions::default().with(&health).with(&reports));
    fixtures.check("extensions.reclaimable", &Extensions::default().with(&Reclaimable));
    fixtures.check("admin.findings", &AdminRequest::Findings);
    fixtures.check("admin.findings-answer", &AdminAnswer::Findings(findings));
    fixtures.check("admin.events", &AdminRequest::Events { after: 7 });
    fixtures.check("admin.events-answer", &AdminAnswer::Events(page));
    fixtures.check("admin.usage", &AdminRequest::Usage { name: Some("name".into()) });
    fixtures.check("admin.usage-answer", &AdminAnswer::Usage { volumes, current: true });
    fixtures.check("admin.report-disks", &AdminRequest::ReportDisks(reports));
    fixtures.check("peer.events", &PeerMessage::Events(vec![event]));
}

fn check_credentials(fixtures: &mut Fixtures) {
    use holdfast_wire::credential::{
        AuditReport, Caller, Credential, CredentialId, CredentialState, MapAccess, NewCredential, Operators,
        Publication, Role, Scope,
    };
    use holdfast_wire::{map::MapUpdate, metadata::MetadataError, permission::Roles};
    let (id, name, volume) = (CredentialId(1 << 33), || "name".to_owned(), VolumeId(2));
    let scope = Scope::Mount { volume, read_only: true, root_squash: false };
    let scopes =
        [Scope::Administrator, Scope::Observer, Scope::Provisioner, Scope::Node { node: name() }, Scope::Client];
    fixtures.check("credential.scopes", &scopes);
    fixtures.check("credential.roles", &Role::ALL);
    let new = NewCredential { name: name(), scope: scope.clone(), lifetime_seconds: Some(3), nonce: 4 };
    let publication = Some(Publication { read_only: true, instance: name(), generation: 5.into() });
    for (label, request) in [
        ("get-map-v2", Request::GetMapV2 { have: MapVersion(7), wait: true }),
        ("create-credential", Request::CreateCredential(new)),
        ("list-credentials", Request::ListCredentials { after: id }),
        ("revoke-credential", Request::RevokeCredential { name: name() }),
        ("await-revocation", Request::AwaitRevocation { name: name() }),
        (
            "publish-volume",
            Request::PublishVolume { volume, node: name(), publication, if_label: Some(("k".into(), "v".into())) },
        ),
        ("bind-session", Request::BindSession { session: SessionId(6), credential: id }),
    ] {
        fixtures.check(&format!("envelope.{label}"), &samples::envelope(request));
    }
    let (standing, created, seconds_left) =
        (CredentialState::Revoked, Some(Timestamp { seconds: 8, nanos: 9 }), Some(3));
    let credential =
        Credential { id, name: name(), scope, standing, created, seconds_left, sessions: 4, extensions: extensions() };
    let operators = Operators { issued: [(id, Role::Observer)].into(), revoked: vec![CredentialId::ADMIN] };
    let access = Box::new(MapAccess { owners: vec![(SessionId(6), id)], operators, ..MapAccess::default() });
    fixtures.check("answer.credentials", &samples::answer(Ok(Response::Credentials(vec![credential]))));
    fixtures.check("answer.map-v2", &samples::answer(Ok(Response::MapV2(MapUpdate::Unchanged, access))));
    fixtures.check("answer.denied", &samples::answer(Err(MetadataError::Denied { reason: name() })));
    fixtures.check("admin.authorize", &AdminRequest::Authorize { command: name(), roles: Roles::INSPECT });
    let refused = AuditReport::Refused { caller: Caller::Issued(id), reason: name(), omitted: 7 };
    fixtures.check("admin.report-refusal", &AdminRequest::ReportAudit(refused));
    fixtures
        .check("admin.report-scrub", &AdminRequest::ReportAudit(AuditReport::ScrubStarted { caller: Caller::Admin }));
}

fn check_chunk_space(fixtures: &mut Fixtures) {
    use holdfast_types::{Generation, SnapshotNumber};
    use holdfast_wire::admin::{InodeFacts, InodeVersions};
    use holdfast_wire::group::{GroupChange, KeyRange};

    let (volume, from) = (holdfast_types::VolumeId(4), SnapshotNumber(1));
    let chunk = KeyRange::volume(volume).first.at(SnapshotNumber(2));
    fixtures.check("change.allocate", &GroupChange::Allocate { chunk, offset: 5, length: 6 });
    fixtures.check("change.reserve", &GroupChange::Reserve { chunk, blocks: vec![1..2, 5..7] });
    fixtures.check("change.fork-with-reservation", &GroupChange::Fork { chunk, from, moves_reservation: true });
    fixtures.check("request.inspect-versions", &Request::InspectVersions { inodes: vec![(volume, InodeId(5))] });
    let facts =
        InodeFacts { content: Some((Generation(6), 7)), purging: vec![Generation(5)], volume_gone: false, whole: 7 };
    let families = vec![holdfast_wire::family::Family::of(volume)];
    fixtures.check(
        "response.inode-versions",
        &Response::InodeVersions(InodeVersions { families, inodes: vec![vec![(from, facts)]] }),
    );
}

#[test]
fn level_2_messages_keep_their_encoding() {
    let mut fixtures = Fixtures::load("0.2.0");
    for (name, request) in requests() {
        fixtures.check(&format!("envelope.{name}"), &samples::envelope(request));
    }
    for (name, response) in responses() {
        fixtures.check(&format!("answer.{name}"), &samples::answer(Ok(response)));
    }
    let mounts = [(SessionId(7), MountBuild { build: build(), age_ms: 8, report: extensions() })].into();
    let upgrade = ServerUpgrade { level: Level(6), mounts, extensions: Extensions::default() };
    fixtures.check("admin.upgrade-status", &AdminRequest::UpgradeStatus);
    fixtures.check("admin.upgrade", &AdminAnswer::Upgrade(upgrade));
    fixtures.check("admin.report-mount", &AdminRequest::ReportMount(extensions()));
    fixtures.check("rename-mode.whiteout", &RenameMode::Whiteout { replace: true, uid: 2, gid: 3 });
    fixtures.check("mutation.acquire", &Mutation::Acquire { inodes: vec![InodeId(7), InodeId(8)] });
    let inodes = vec![(InodeId(7), None), (InodeId(8), Some(Access::Write))];
    fixtures.check("mutation.release", &Mutation::Release { inodes });
    fixtures.check("query.list-leases", &Query::ListLeases);
    fixtures.check("query.locks-recorded", &Query::LocksRecorded { number: 5 });
    fixtures.check("event.record-locks", &Event::RecordLocks);
    fixtures.check("outcome.leases", &Outcome::Leases(vec![InodeId(7)]));
    fixtures.check("admin.noted", &AdminAnswer::Noted);
    fixtures.check("extensions.disks", &disks());
    fixtures.check("admin.admission", &AdminRequest::Admission);
    fixtures.check("admin.admission-answer", &AdminAnswer::Admission { waiting: Some("why".into()) });
    fixtures.check("admin.proceed", &AdminRequest::Proceed { without: vec![ServerId(7)] });
    let paths = PathReport { reached: vec![NodeId(7)], failed: vec![NodeId(8)] };
    fixtures.check("admin.report-paths", &AdminRequest::ReportPaths(paths));
    fixtures.check("admin.traffic", &AdminRequest::Traffic);
    fixtures.check("admin.traffic-answer", &AdminAnswer::Traffic(Box::new(traffic())));
    fixtures.check("locate", &Locate { role: 1, id: 7 });
    fixtures.check("located", &Located { addresses: vec![[10, 0, 0, 7].into(), [7u16; 8].into()] });
    fixtures.check("peer.history", &PeerMessage::History(Box::new(history_report())));
    check_blocks(&mut fixtures);
    check_health(&mut fixtures);
    check_chunk_space(&mut fixtures);
    check_credentials(&mut fixtures);
    crate::authority::check(&mut fixtures);
    crate::schedules::check(&mut fixtures);
    crate::sets::check(&mut fixtures);
    crate::snapshots::check(&mut fixtures);
    check_size_batch(&mut fixtures);
    check_chunk_envelope(&mut fixtures);
    fixtures.finish();
}

fn check_chunk_envelope(fixtures: &mut Fixtures) {
    use holdfast_wire::chunk::{ChunkAnswer, ChunkOp, Refusal};
    use holdfast_wire::envelope::{ChunkEnvelope, Enclosed, EnvelopeAnswer};
    let request = samples::chunk_request(ChunkOp::DeleteVolume { volume: VolumeId(4) });
    let requests = vec![Enclosed::new(request, 3, holdfast_wire::frame::TraceContext { trace: 6, span: 7 })];
    fixtures.check("chunk-envelope", &ChunkEnvelope { requests });
    let answers = [Refusal::NotPrimary, Refusal::NoSpace].map(ChunkAnswer::Refused).to_vec();
    fixtures.check("chunk-envelope-answer", &EnvelopeAnswer { answers });
}

fn check_size_batch(fixtures: &mut Fixtures) {
    use holdfast_wire::namespace::{NamespaceError, SizeCommit};
    let (generation, mtime) = (holdfast_types::Generation(2), Timestamp { seconds: 4, nanos: 5 });
    let size =
        SizeCommit { inode: InodeId(7), generation, size: 3, mtime, release: true, clear_set_ids: false, sparse: true };
    fixtures.check("mutation.publish-all", &Mutation::CommitSizes { sizes: vec![size] });
    let results = vec![Ok(samples::attributes()), Err(NamespaceError::Stale)];
    fixtures.check("outcome.published", &Outcome::SizesCommitted(results));
}

fn check_blocks(fixtures: &mut Fixtures) {
    use holdfast_wire::allocation::Allocation;
    use holdfast_wire::blocks::Count;
    use holdfast_wire::chunk::ByteRange;
    let (inode, used, freed) = (InodeId(7), vec![ByteRange::new(4096, 8192)], vec![ByteRange::new(0, 4096)]);
    let generation = holdfast_types::Generation(2);
    let count =
        Count { generation, written: 3, keep: Some(4), used: used.clone(), freed: freed.clone(), overdraw: true };
    fixtures.check("mutation.count", &Mutation::Count { inode, count: Box::new(count) });
    let set = holdfast_wire::namespace::SetAttributes { size: Some(5), ..Default::default() };
    fixtures.check("mutation.resize", &Mutation::Resize { inode, set, written: 3, is_cut: true });
    let mut attributes = crate::samples::attributes();
    attributes.parent = Allocation::Mapped(8192).encode();
    fixtures.check("outcome.counted", &Outcome::Counted { attributes, tail: 6, nearby: used, added: freed });
}
