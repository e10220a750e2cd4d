//! Raft commands and rows of every release are read and written the same by this build.
//!
//! `fixtures/RELEASE.txt` has a name and hexadecimal bytes on each line, and is never changed after that release. Each
//! sample has a different number in each field, so that exchanged fields are noticed.

use crate::command::{
    ClusterCommand, Command, Measured, Move, NodeChange, Proposal, Purge, Trimmed, ViewChange, ViewStep, VolumesCommand,
};
use crate::compat::release_reads_entry;
use crate::tables::ceiling::{self, Basis, CeilingRow};
use crate::tables::session::{self, LeaseChange, Phase};
use crate::tables::{
    Row, absence, answer, applied, cluster, deleted, entry, event, hosts, inode, level, lock, mark, members, purge,
    volume,
};
use holdfast_types::{
    DiskId, Epoch, FileName, Generation, GroupId, Incarnation, InodeId, InstanceGeneration, LogIndex, MapVersion,
    MemberId, NodeId, Sequence, ServerId, SessionId, ShardId, SnapshotNumber, Term, Timestamp, VolumeId,
};
use holdfast_wire::admin::{ServerPlace, StoragePlace};
use holdfast_wire::codec;
use holdfast_wire::end_reason::{EndReason, Wanted};
use holdfast_wire::events::{self, Actor, ClusterEvent};
use holdfast_wire::health::Severity;
use holdfast_wire::hosts::{Host, Roster};
use holdfast_wire::level::Level;
use holdfast_wire::lock::{Lock, LockKind, LockSpace};
use holdfast_wire::map::{DiskRecord, NodeRecord, SessionGrant, View};
use holdfast_wire::metadata::ClientRecord;
use holdfast_wire::namespace::{FileKind, Mutation, NamespaceError};
use holdfast_wire::open::{Access, OpenPolicy, OpenRule};
use holdfast_wire::resume::{Claim, Resume, Use, UseReport};
use holdfast_wire::volume::{Labels, Limits, VolumeRecord};
use std::fmt::Debug;

const VOLUME: VolumeId = VolumeId(4);
const INODE: InodeId = InodeId(500);
const SESSION: SessionId = SessionId(10);
const GENERATION: Generation = Generation(6);
const NODE: NodeId = NodeId(7);
const SERVER: ServerId = ServerId(8);
const OPEN: OpenPolicy = OpenPolicy { rule: OpenRule::SingleWriter, wait: 30 };
const LIMITS: Limits = Limits { bytes: Some(1 << 40), inodes: None };
const DISK: DiskRecord = DiskRecord { id: DiskId(2), incarnation: Incarnation(3), capacity: 1 << 41 };
const CONTENT: purge::Content = purge::Content { family: VOLUME, inode: INODE, generation: GENERATION };
const CEILING: CeilingRow =
    CeilingRow { basis: Basis { limits_version: 11, branch: 12 }, baseline_bytes: 13, is_overfull: true };

/// The commands that had another name at their release.
const RENAMED: [(&str, &str); 5] = [
    ("SetPublication", "Publish"),
    ("Incarnations", "Lives"),
    ("GrantVolume", "StartCaching"),
    ("RecallVolume", "Recall"),
    ("ReleaseVolume", "StoppedCaching"),
];

/// The lines that this build writes for the samples.
#[derive(Default)]
struct Lines(String);

impl Lines {
    fn raw(&mut self, name: &str, parts: &[&[u8]]) {
        let hex = |part: &&[u8]| part.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat();
        self.0 += &format!("{name} {}\n", parts.iter().map(hex).collect::<Vec<_>>().join(" "));
    }

    fn command(&mut self, command: Command) {
        let text = format!("{command:?}");
        // The fixture has each command's name at the release.
        let mut name = text.split(' ').next().unwrap().replace('(', ".");
        for (current, released) in RENAMED {
            name = name.replace(current, released);
        }
        let proposal = Proposal { stamp: time(1), command };
        let bytes = codec::encode(&proposal);
        assert_eq!(codec::decode::<Proposal>(&bytes).unwrap(), proposal);
        self.raw(&name, &[&bytes]);
    }

    fn row<R: Row + PartialEq + Debug>(&mut self, name: &str, key: Vec<u8>, row: R) {
        assert_eq!(R::decode(&row.encode()).unwrap(), row);
        self.raw(name, &[&key, &row.encode()]);
    }

    fn assert_are(&self, fixture: &str) {
        assert!(self.0 == fixture, "released bytes have changed; add a variant or a row version instead:\n{}", self.0);
    }
}

fn time(seconds: i64) -> Timestamp {
    Timestamp { seconds, nanos: 900 + seconds as u32 }
}

fn member(node: u64) -> MemberId {
    MemberId { node: NodeId(node), disk: DiskId(20), incarnation: Incarnation(30) }
}

fn view() -> View {
    View { epoch: Epoch(9), primary: member(1), in_sync: vec![member(1), member(2)], syncing: vec![member(3)] }
}

fn labels() -> Labels {
    [("owner".to_owned(), "csi".to_owned())].into()
}

fn client() -> ClientRecord {
    let (host, mount_point, instance) = ("host".into(), "/mnt".into(), "db-0".into());
    ClientRecord { exclusive: true, host, pid: 77, mount_point, instance, instance_generation: InstanceGeneration(3) }
}

fn record() -> VolumeRecord {
    VolumeRecord {
        id: VOLUME,
        name: "main".into(),
        groups: 256,
        placement_version: 7,
        snapshot: SnapshotNumber(0),
        origin: Some((VolumeId(2), SnapshotNumber(5))),
        bytes_max: Some(1 << 40),
        inodes_max: None,
        open: OPEN,
        limits_version: 3,
        shard: ShardId(1),
    }
}

fn volumes_commands() -> Vec<VolumesCommand> {
    use VolumesCommand as C;
    let (session, volume, inode, generation) = (SESSION, VOLUME, INODE, GENERATION);
    let (sequence, answered_below) = (Sequence(20), Sequence(19));
    let mutation = Mutation::Open { inode, access: Access::Write };
    let trimmed = vec![Trimmed { volume, inode, generation, from: 11, to: 12 }];
    let measured = vec![Measured { volume, inode, generation, length: 13 }];
    vec![
        C::Mutate { session, sequence, answered_below, term: Term(5), mutation },
        C::Attach { session, volume: record(), client: client(), read_only: true },
        C::RecallVolume { session },
        C::ReleaseVolume { session, event: 11, open: vec![(inode, Access::Write)] },
        C::GrantVolume { session },
        C::End { sessions: vec![(session, EndReason::Other("fenced".into()))] },
        C::EndStep { session, rows: 64 },
        C::Park { sessions: vec![(session, true)] },
        C::Cleaned { purged: vec![purge::Content { family: volume, inode, generation }], trimmed, measured },
        C::Limit { volume, version: 11, limits: LIMITS, open: OPEN },
        C::Room { short: true },
        C::RaiseGeneration { volume, instance: "db-0".into(), generation: InstanceGeneration(3) },
        C::DropVolume { volume },
        C::DropStep { volume, rows: 64 },
        C::Dropped { volume },
        C::Abort { session, sequence, answered_below },
    ]
}

fn cluster_commands() -> Vec<ClusterCommand> {
    use ClusterCommand as C;
    let (node, server, group, name) = (NODE, SERVER, GroupId(11), || "main".to_owned());
    let nodes = vec![
        NodeChange::Register { node, address: "a:1".into(), labels: labels().into_iter().collect(), disks: vec![DISK] },
        NodeChange::Heard { node },
        NodeChange::Silent { node },
        NodeChange::Gone { node },
    ];
    let steps = vec![
        ViewStep::Remove { member: member(1) },
        ViewStep::Add { member: member(2) },
        ViewStep::Promote { member: member(3) },
        ViewStep::Lead { member: member(4) },
        ViewStep::Reform { members: vec![member(5)] },
    ];
    vec![
        C::OpenSession { volume: name(), client: client(), read_only: true, nonce: 1 << 100 },
        C::Fence { sessions: vec![SESSION] },
        C::Update { nodes, views: vec![ViewChange { group, epoch: Epoch(9), steps }] },
        C::Form { replicas: 3, feature_level: 1, views: vec![view()], volume: name() },
        C::CreateVolume { name: name(), limits: LIMITS, open: OPEN, labels: labels() },
        C::SetOpenPolicy { name: name(), open: OPEN },
        C::LabelVolume { volume: VOLUME, version: 11, labels: labels() },
        C::LimitVolume { name: name(), limits: LIMITS },
        C::DeleteVolume { name: name(), seen: Some((VOLUME, 11)) },
        C::VolumeGone { volume: VOLUME },
        C::Found { servers: vec![(server, "a:1".into())] },
        C::Incarnations { incarnations: vec![(server, 11)] },
        C::AddServer { server, address: "a:1".into(), replaces: Some(ServerId(9)) },
        C::RemoveServer { server },
        C::ServerSettled { server },
        C::ServiceLeads { term: Term(5) },
        C::Rehome { moves: vec![Move { group, from: (node, DiskId(1)), to: (NodeId(2), DiskId(3)) }] },
        C::PlaceStorage { node, place: StoragePlace::Leaving { successor: Some(NodeId(2)) } },
    ]
}

fn inode_row() -> inode::InodeRow {
    inode::InodeRow {
        kind: FileKind::File,
        mode: 0o4755,
        links: 2,
        uid: 1000,
        gid: 1001,
        rdev: 3,
        size: 123_456,
        atime: time(1),
        mtime: time(2),
        ctime: time(3),
        btime: time(4),
        generation: GENERATION,
        parent: InodeId(7),
        cookie_next: 8,
        trim: Some((9, 11)),
        bounds: vec![(SESSION, 12)],
        late: vec![(SessionId(13), 14)],
        stale_bound: 15,
        cuts: 16,
        sparse: true,
        open: Some(OPEN),
        xattrs: false,
        emptied_end: 0,
    }
}

fn namespace_rows(lines: &mut Lines) {
    lines.row("inode", inode::key(VOLUME, INODE), inode_row());
    let (name, parent, inode, kind) = (FileName::new(&b"name"[..]).unwrap(), InodeId(7), INODE, FileKind::Directory);
    lines.row("entry", entry::key(VOLUME, parent, &name), entry::EntryRow { inode, kind, cookie: 11, maker: None });
    lines.row("cookie", entry::cookie_key(VOLUME, parent, 11), entry::CookieRow { name, inode, kind });
    lines.raw("xattr", &[&mark::xattr(VOLUME, INODE, b"user.a")]);
    lines.raw("symlink", &[&mark::symlink(VOLUME, INODE)]);
    lines.raw("opener", &[&mark::opener(VOLUME, INODE, SESSION), mark::WRITES, &mark::delegated(LogIndex(9), time(1))]);
    lines.raw("opened", &[&mark::opened(SESSION, VOLUME, INODE), &mark::opened_at(time(1))]);
    lines.raw("orphan", &[&mark::orphan(VOLUME, INODE), mark::MAY_BE_NAMED]);
    lines.raw("bound", &[&mark::bound(SESSION, VOLUME, INODE), &mark::writer(SessionId(11))]);
    lines.raw("short-of-room", &[&crate::tables::mark::short_of_room()]);
    lines.row("purge", purge::purge(VOLUME, INODE, GENERATION), purge::PurgeRow { end: 11 });
    lines.row("trim", purge::trim(VOLUME, INODE), purge::TrimRow { generation: GENERATION, from: 11, to: 12 });
    let row = lock::LockRow { start: 11, exclusive: true, pid: 77, since: time(2) };
    let scope = lock::LockScope { volume: VOLUME, inode: INODE, space: LockSpace::Range };
    lines.row("lock", lock::key(scope, SESSION, 12, 13), row);
    lines.row("locks", lock::by_session(SESSION, VOLUME, INODE), lock::LocksRow { count: 11 });
}

fn volume_and_session_rows(lines: &mut Lines) {
    let row = volume::VolumeRow {
        record: record(),
        inode_next: INODE,
        bytes_used: 1 << 70,
        inodes_used: 11,
        bytes_granted: 12,
        generation_floor: GENERATION,
    };
    lines.row("volume", volume::key(VOLUME), row);
    for row in [volume::DroppedRow::Rows, volume::DroppedRow::Chunks, volume::DroppedRow::Done] {
        lines.row("dropped", volume::dropped(VOLUME), row);
    }
    let ending = Phase::Ending { reason: EndReason::Other("fenced".into()) };
    for (phase, last) in
        [(Phase::Attached, LeaseChange::None), (Phase::Attached, LeaseChange::Recall), (ending, LeaseChange::Grant)]
    {
        let (volume, client, parked) = (VOLUME, client(), Some(time(1)));
        let lease = session::VolumeLease::held_after(11, last);
        let row = session::SessionRow { volume, client, read_only: false, phase, lease, parked };
        lines.row("session", session::key(SESSION), row);
    }
    lines.row("ended", session::ended(SESSION), session::EndedRow { reason: EndReason::Other("fenced".into()) });
    lines.row("ended-floor", session::ended_floor(), session::EndedFloorRow { floor: SESSION });
    let row = session::GenerationRow { least: InstanceGeneration(3), raised: time(1) };
    lines.row("generation", session::generation(VOLUME, "db-0"), row);
    let row = answer::AnswerRow { applied: LogIndex(9), result: Err(NamespaceError::Exists) };
    lines.row("answer", answer::key(SESSION, Sequence(20)), row);
    lines.row("answers", answer::answers(SESSION), answer::AnswersRow { floor: Sequence(19), count: 11 });
}

fn cluster_rows(lines: &mut Lines) {
    lines.row("applied", applied::key(), applied::AppliedRow { index: LogIndex(9), term: Term(5), stamp: time(1) });
    let [voters, learners, voters_outgoing, learners_next] = [2, 3, 4, 5].map(|id| vec![id]);
    let row = members::MembersRow { voters, learners, voters_outgoing, learners_next, auto_leave: true };
    lines.row("members", members::key(), row);
    let row = cluster::SettingsRow {
        version: MapVersion(60),
        feature_level: 1,
        replicas: 3,
        min_in_sync: 2,
        groups: 256,
        session_newest: SESSION,
        volume_newest: VOLUME,
        service_term: Term(5),
    };
    lines.row("settings", cluster::settings(), row);
    let pairs = labels().into_iter().collect();
    let node = NodeRecord { id: NODE, address: "a:1".into(), labels: pairs, disks: vec![DISK], alive: true };
    lines.row("node", cluster::node(NODE), cluster::NodeRow { record: node, place: StoragePlace::Draining });
    let (homes, leaving) = (vec![(NODE, DiskId(1))], vec![(NodeId(2), DiskId(3))]);
    let row = cluster::GroupRow { view: view(), changed: MapVersion(60), homes, leaving };
    lines.row("group", cluster::group(GroupId(11)), row);
    let grant = SessionGrant { volume: VOLUME, read_only: true };
    let row = cluster::LiveRow { grant, client: client(), nonce: 1 << 100, opened: MapVersion(60), since: time(1) };
    lines.row("live", cluster::live(SESSION), row);
    let row = cluster::VolumeEntryRow { record: record(), deleting: true, labels_version: 11, labels: labels() };
    lines.row("volume-entry", cluster::volume(VOLUME), row);
    let place = ServerPlace::Joining { replaces: Some(ServerId(9)) };
    lines.row("server", cluster::server(SERVER), cluster::ServerRow { address: "a:1".into(), incarnation: 11, place });
}

#[test]
fn commands_and_rows_of_level_1_keep_their_bytes() {
    let mut lines = Lines::default();
    volumes_commands().into_iter().for_each(|command| lines.command(Command::Volumes(command)));
    cluster_commands().into_iter().for_each(|command| lines.command(Command::Cluster(command)));
    namespace_rows(&mut lines);
    volume_and_session_rows(&mut lines);
    cluster_rows(&mut lines);
    lines.assert_are(include_str!("fixtures/0.1.0.txt"));
}

#[test]
fn commands_and_rows_of_level_2_keep_their_bytes() {
    let mut lines = Lines::default();
    lines.command(Command::Volumes(VolumesCommand::RaiseLevel { to: Level(6) }));
    lines.command(Command::Cluster(ClusterCommand::RaiseLevel { to: Level(6), checked: 7 }));
    lines.row("level", level::key(), level::LevelRow(Level(6)));
    let (group, epoch) = (GroupId(11), Epoch(9));
    let views = vec![ViewChange { group, epoch, steps: vec![ViewStep::Replace { member: member(1) }] }];
    lines.command(Command::Cluster(ClusterCommand::Update { nodes: Vec::new(), views }));
    lines.row(
        "last-writable",
        cluster::last_writable(group),
        cluster::LastWritableRow { epoch, members: vec![member(1)] },
    );
    let sample = ClusterEvent {
        id: 2,
        at: time(3),
        code: "code".into(),
        subject: "subject".into(),
        phase: events::Phase::Started,
        severity: Severity::Degraded,
        message: "what".into(),
        cause: "why".into(),
        actor: Actor { role: "role".into(), name: Some("name".into()) },
        extensions: Default::default(),
    };
    lines.command(Command::Cluster(ClusterCommand::Record { events: vec![sample.clone()] }));
    lines.row("event", event::key(11), event::EventRow(sample.clone()));
    lines.row("finding", event::finding("code", "subject"), event::EventRow(sample.clone()));
    resumes(&mut lines);
    block_maps(&mut lines);
    deletions(&mut lines, sample);
    credentials(&mut lines);
    snapshots(&mut lines);
    schedules(&mut lines);
    lines.assert_are(include_str!("fixtures/0.2.0.txt"));
}

#[test]
fn commands_and_rows_of_level_3_keep_their_bytes() {
    let mut lines = Lines::default();
    for command in commands_of_level_3() {
        lines.command(command);
    }
    namespace_rows_of_level_3(&mut lines);
    cluster_rows_of_level_3(&mut lines);
    lines.assert_are(include_str!("fixtures/0.3.0.txt"));
}

#[test]
fn commands_and_rows_of_level_4_keep_their_bytes() {
    let mut lines = Lines::default();
    for command in commands_of_level_4() {
        lines.command(command);
    }
    let row = hosts::RosterRow { version: LogIndex(9), roster: roster() };
    lines.row("roster", hosts::roster(), row);
    lines.row("host", hosts::host(11), Host { secret: "secret".into(), metadata_id: Some(12), ..Host::default() });
    lines.assert_are(include_str!("fixtures/0.4.0.txt"));
}

/// `tests/compat` has samples with all fields of the roster, the hosts and the footprint.
fn commands_of_level_4() -> [Command; 5] {
    use crate::command::HostCommand;
    use holdfast_wire::hosts::{Amendment, Purpose};
    let (volume, claim) = (record(), Claim { previous: SessionId(9), ..Claim::default() });
    let resume = Box::new(Resume { volume, client: client(), read_only: true, claim });
    let footprint = Box::new(holdfast_wire::footprint::Footprint { programs: vec![INODE], ..Default::default() });
    let version = LogIndex(9);
    let of_hosts = |command| Command::Cluster(ClusterCommand::Hosts(command));
    [
        Command::Volumes(VolumesCommand::ResumeV2 { session: SESSION, resume, footprint }),
        Command::Volumes(VolumesCommand::ReleaseKept { session: SESSION }),
        of_hosts(HostCommand::Begin { to: Level(4), checked: 7 }),
        of_hosts(HostCommand::Amend(Box::new(Amendment { version, changed: roster(), forgotten: vec![11] }))),
        of_hosts(HostCommand::Issue { version, host: 11, purpose: Purpose::Administer }),
    ]
}

#[test]
fn commands_and_rows_about_keys_keep_their_bytes() {
    use crate::tables::keys;
    use holdfast_wire::authority::Holder;
    use holdfast_wire::retirement::{KeyId, KeyRecord};
    let mut lines = Lines::default();
    let (holder, key) = (Holder::Storage(NodeId(2)), KeyId(3));
    let record = crate::command::HostCommand::RecordKey(KeyRecord::Certified { holder, key, generation: 5 });
    let command = Command::Cluster(ClusterCommand::Hosts(record));
    assert!(!release_reads_entry(&codec::encode(&Proposal { stamp: time(1), command: command.clone() })));
    lines.command(command);
    let row = keys::AuthoritiesRow { keys: vec![key], is_recording: true, strangers: [4].into() };
    lines.row("authorities", keys::authorities(), row);
    lines.row("holder", keys::holder(holder), keys::HolderRow { holder, keys: vec![(key, 5)], is_incomplete: true });
    lines.assert_are(include_str!("fixtures/0.6.0-keys.txt"));
}

fn roster() -> Roster {
    Roster { metadata_ids: [12].into(), has_formed: true, ..Roster::default() }
}

#[test]
fn commands_and_rows_about_losses_keep_their_bytes() {
    use crate::command::{LossCommand, ShardCommand};
    use crate::tables::loss;
    let mut lines = Lines::default();
    let (shard, group, epoch) = (ShardId(2), GroupId(3), Epoch(4));
    for command in [
        ClusterCommand::Loss(LossCommand::GiveUp { views: Vec::new(), lost: vec![group] }),
        ClusterCommand::Loss(LossCommand::Marked { shard, term: Term(5), groups: vec![(group, epoch)] }),
        ClusterCommand::Shards(ShardCommand::Abandon { shard }),
    ] {
        lines.command(Command::Cluster(command));
    }
    lines.row("unmarked", loss::key(shard, group), loss::UnmarkedRow { epoch });
    let (id, range) = ((VOLUME, CONTENT), holdfast_wire::chunk::ByteRange::new(1, 9));
    let tail = loss::TailRow { id, layer: SnapshotNumber(2), range, groups: [group].into(), writers: [SESSION].into() };
    lines.command(Command::Volumes(VolumesCommand::WatchTails { watched: vec![tail.clone()], ended: vec![id] }));
    lines.row("tail", loss::tail(id), tail);
    let breaks = holdfast_wire::branches::Breaks {
        given_up: [(group.set(), 6.into())].into(),
        replaced: [(VOLUME, 7.into())].into(),
        restored: Some(holdfast_types::Timestamp { seconds: 8, nanos: 9 }),
    };
    lines.row("breaks", loss::breaks(), breaks);
    lines.assert_are(include_str!("fixtures/0.4.0-losses.txt"));
}

#[test]
fn the_command_and_the_row_of_the_sealing_key_keep_their_bytes() {
    use crate::tables::sealing;
    use holdfast_wire::encryption::{SealingKey, SealingPair, SealingSecret};
    let mut lines = Lines::default();
    let pair = SealingPair { public: SealingKey([1; 32]), private: SealingSecret([2; 32]) };
    let authority = Some(holdfast_wire::retirement::KeyId(3));
    let current = sealing::Sealing { pair: pair.clone(), authority, is_encrypted: true };
    lines.command(Command::Cluster(ClusterCommand::RecordEncryption(current.clone())));
    lines.row("sealing", sealing::key(), sealing::SealingRow { current, former: vec![pair] });
    lines.assert_are(include_str!("fixtures/0.6.0-sealing.txt"));
}

#[test]
fn rows_of_kept_files_and_traces_keep_their_bytes() {
    use crate::tables::kept;
    let mut lines = Lines::default();
    let (volume, inode, until) = (VolumeId(2), InodeId(3), Timestamp { seconds: 2, nanos: 5 });
    lines.row("keepers", kept::file(volume, inode), kept::KeepersRow(vec![SESSION]));
    lines.row("kept", kept::session(SESSION), kept::KeptRow { volume, inodes: vec![inode], until });
    lines.row("removals", absence::removals(volume), absence::RemovalsRow([(SESSION, LogIndex(6)); 2]));
    lines.raw("traces", &[&absence::traced_from(), &absence::traces(volume, 1, inode)]);
    lines.assert_are(concat!(
        "keepers 68000000000000000000000000000000020000000000000003 01010a\n",
        "kept 680000000000000001000000000000000a 010201030405\n",
        "removals 1c00000000000000060000000000000002 010a060a06\n",
        "traces 1c0000000000000007 1d00000000000000020000000000010003\n",
    ));
}

#[test]
fn commands_and_the_row_of_a_grace_period_keep_their_bytes() {
    use crate::tables::kept;
    let mut lines = Lines::default();
    let (volume, sessions) = (VolumeId(2), vec![SESSION]);
    lines.command(Command::Volumes(VolumesCommand::BeginGrace { volume, sessions: sessions.clone() }));
    lines.command(Command::Volumes(VolumesCommand::EndGrace { volume, rows: 3 }));
    let (released, inode_next) = (InodeId(6), InodeId(7));
    let row = kept::GraceRow { sessions, since: LogIndex(5), began: time(1), released, inode_next };
    lines.row("grace", kept::grace(volume), row);
    lines.assert_are(include_str!("fixtures/0.4.0-grace.txt"));
}

#[test]
fn the_command_and_rows_of_takings_keep_their_bytes() {
    use crate::command::{Act, Taking};
    use crate::tables::taking;
    let mut lines = Lines::default();
    let takings =
        [Act::Extend, Act::Append, Act::Change].map(|by| Taking { session: SESSION, inode: INODE, by }).into();
    let reasons = [Wanted::Change, Wanted::AnyChange];
    let ended = reasons.map(|wanted| (SessionId(4), EndReason::Displaced(wanted))).into();
    lines.command(Command::Volumes(VolumesCommand::Take {
        ended,
        takings,
        last_heard: vec![(SessionId(4), LogIndex(3))],
    }));
    let appender = taking::Appender { session: SESSION, seen: vec![SessionId(4)], partners: vec![SessionId(5)] };
    lines.row("logs", taking::logs(VOLUME, INODE), taking::LogsRow(vec![(INODE, vec![appender])]));
    let name = crate::ops::remade_names::hash_of_name(INODE, &super::name("lock"));
    let removal = taking::RemovalRow { name, inode: InodeId(6), at: LogIndex(7) };
    lines.row("removed", taking::removed(VOLUME, name), removal);
    lines.row("remade", taking::remade(VOLUME, name, removal.inode), removal);
    lines.raw("strict", &[&taking::strict(SESSION), &taking::last_heard(SESSION)]);
    let changers = taking::ChangersRow([(SESSION, LogIndex(9)), (SessionId(4), LogIndex(8))]);
    lines.row("changers", taking::changers(VOLUME), changers);
    let recovered = taking::RecoveredRow { lengths: vec![(INODE, 11)], is_incomplete: true };
    lines.row("recovered", taking::recovered(SESSION), recovered);
    lines.assert_are(include_str!("fixtures/0.5.0-takings.txt"));
}

#[test]
fn the_commands_and_rows_of_held_names_keep_their_bytes() {
    use crate::command::{Act, HeardMaker, Taking};
    use crate::tables::held;
    let mut lines = Lines::default();
    let (maker, name) = (SessionId(3), super::name("lock"));
    let commands = [
        VolumesCommand::Take {
            ended: vec![(SessionId(4), EndReason::Displaced(Wanted::Name))],
            takings: vec![Taking { session: SESSION, inode: INODE, by: Act::Move }],
            last_heard: Vec::new(),
        },
        VolumesCommand::ForgetRemovals {
            makers: vec![HeardMaker { volume: VOLUME, maker, at: Some(LogIndex(5)) }],
            rows: 6,
        },
    ];
    for command in commands.map(Command::Volumes) {
        assert!(!release_reads_entry(&codec::encode(&Proposal { stamp: time(1), command: command.clone() })));
        lines.command(command);
    }
    let row = entry::EntryRow { inode: InodeId(7), kind: FileKind::File, cookie: 11, maker: Some(maker) };
    lines.row("held-entry", entry::key(VOLUME, INODE, &name), row);
    let replaced = Some(held::Replacement { removed_at: LogIndex(14), parent: INODE, by: SessionId(15) });
    let row =
        held::MakerRow { session: Some(SESSION), heard: LogIndex(12), oldest_removal: Some(LogIndex(13)), replaced };
    lines.row("maker", held::maker(VOLUME, maker), row);
    lines.row("resumed-as", held::resumed_as(SESSION), absence::NumberRow(maker.0));
    lines.row("below", held::below(VOLUME, INODE), held::BelowRow(vec![(maker, 16)]));
    lines.row("removed", held::removed(VOLUME, INODE, name.as_bytes()), held::RemovedRow(vec![(maker, LogIndex(17))]));
    lines.raw("removal", &[&held::removal(maker, LogIndex(17), INODE, &name)]);
    lines.raw("absent", &[&held::spared_for(VOLUME, SESSION), &held::rolled_back(SESSION)]);
    lines.assert_are(include_str!("fixtures/0.6.0-held-names.txt"));
}

#[test]
fn the_command_and_rows_of_time_recovery_keep_their_bytes() {
    use crate::tables::overwrites::{self, DeclaredRow, Untimed};
    let mut lines = Lines::default();
    let file = Untimed { volume: VOLUME, inode: INODE, session: SESSION };
    let rest = Box::new(VolumesCommand::Cleaned { purged: Vec::new(), trimmed: Vec::new(), measured: Vec::new() });
    let files = vec![crate::command::Timed { file, is_changed: true }];
    lines.command(Command::Volumes(VolumesCommand::Timed { files, rest }));
    let row = DeclaredRow { covered_below: Sequence(5), declared_by: Sequence(6) };
    lines.row("declared", overwrites::declared(SESSION, INODE), row);
    lines.row("untimed", file.key(), row);
    lines.assert_are(include_str!("fixtures/0.5.0-times.txt"));
}

#[test]
fn the_command_and_row_of_a_restore_keep_their_bytes() {
    let mut lines = Lines::default();
    let restored = holdfast_types::Timestamp { seconds: 7, nanos: 8 };
    let files = vec![crate::command::Grown { volume: VOLUME, inode: INODE, ctime: restored, length: 9 }];
    lines.command(Command::Volumes(VolumesCommand::Adopt { files, restored }));
    lines.raw("lost", &[&crate::tables::loss::lost(VOLUME, INODE)]);
    lines.assert_are(include_str!("fixtures/0.5.0-restore.txt"));
}

#[test]
fn the_command_that_opens_a_browser_keeps_its_bytes() {
    let mut lines = Lines::default();
    let browse = holdfast_wire::browsing::Browse { parent: SESSION, snapshot: VOLUME };
    let open =
        crate::command::AccessCommand::OpenBrowser { by: holdfast_wire::credential::CredentialId(5), browse, nonce: 6 };
    lines.command(Command::Cluster(ClusterCommand::Access(open)));
    lines.assert_are(include_str!("fixtures/0.5.0-browsing.txt"));
}

#[test]
fn the_commands_and_rows_about_places_of_backups_keep_their_bytes() {
    use crate::command::ScheduleCommand as S;
    use crate::tables::schedule;
    use holdfast_wire::repositories::{PlaceId, PlaceMemory, RepositoryUse, Secrecy, Terms};
    let mut lines = Lines::default();
    let target = holdfast_wire::scheduler::Target { url: "/backups".into(), ..Default::default() };
    let terms = Terms { secrecy: Secrecy::Plain, allows_new: true, ..Terms::default() };
    let (places, extensions) = (vec![PlaceId([7; 16])], Default::default());
    let used = RepositoryUse { places, repository: "id".into(), is_encrypted: true, target: None, extensions };
    for command in [S::DefineTarget { name: "main".into(), target, terms: terms.clone() }, S::UseRepository(used)] {
        lines.command(Command::Cluster(ClusterCommand::Schedule(command)));
    }
    let memory = PlaceMemory { repositories: vec!["id".into()], was_encrypted: true, ..PlaceMemory::default() };
    lines.row("place", schedule::place(PlaceId([7; 16])), schedule::PlaceRow { used: LogIndex(9), memory });
    lines.row("terms", schedule::terms("main"), terms);
    lines.assert_are(include_str!("fixtures/0.6.0-repositories.txt"));
}

#[test]
fn the_commands_and_rows_of_the_timeline_keep_their_bytes() {
    use crate::command::TimelineCommand as T;
    use crate::tables::timeline::{self, JournalRow, Rollback, TermRow, TimelineRow};
    let mut lines = Lines::default();
    let member = MemberId { node: NODE, disk: DISK.id, incarnation: DISK.incarnation };
    let rollback = Some(Rollback { witnesses: [NODE].into(), shared: LogIndex(9), forked: time(2) });
    for command in [T::Advance { journals: vec![(member, 11)] }, T::SetRollback(rollback.clone())] {
        lines.command(Command::Cluster(ClusterCommand::Timeline(command)));
    }
    lines.row("timeline", timeline::key(), TimelineRow { floor: LogIndex(4), rollback });
    lines.row("term", timeline::term(Term(5)), TermRow { began: time(3), last: LogIndex(6) });
    lines.row("journal", timeline::journal((NODE, DISK.id)), JournalRow([(DISK.incarnation, 11)].into()));
    lines.assert_are(include_str!("fixtures/0.6.0-timeline.txt"));
}

#[test]
fn the_commands_of_a_group_snapshot_keep_their_bytes() {
    use crate::command::{FamilyChange, FamilyCommand, SnapshotCommand, TakeSnapshot};
    use holdfast_wire::snapshot::{NewSnapshot, Seal};
    let mut lines = Lines::default();
    let new = NewSnapshot { volume: VOLUME, name: "name".into(), labels: labels(), nonce: 4 };
    let seal = SnapshotCommand::SealGroup(vec![Seal { new, pause: 5, writers: vec![SESSION] }]);
    let settle = SnapshotCommand::SettleGroup(vec![(VolumeId(40), Some((6, 7))), (VolumeId(41), None)]);
    for command in [seal, settle] {
        lines.command(Command::Cluster(ClusterCommand::Snapshot(command)));
    }
    let change = FamilyChange { family: holdfast_wire::family::Family::of(VOLUME), records: Vec::new() };
    let take = TakeSnapshot { term: Term(5), change, volume: record(), snapshot: record(), writers: vec![SESSION] };
    lines.command(Command::Volumes(VolumesCommand::Family(Box::new(FamilyCommand::TakeGroup(vec![take])))));
    lines.assert_are(include_str!("fixtures/0.5.0-snapshot-groups.txt"));
}

#[test]
fn rows_of_a_replay_keep_their_bytes() {
    let mut lines = Lines::default();
    let row = absence::UncommittedRow { since: LogIndex(5), batches: vec![Sequence(6)], held_writable: true };
    lines.row("uncommitted", absence::uncommitted(SESSION), row);
    lines.row("replay", absence::replay(SESSION), absence::ReplayRow::Awaited { previous: SessionId(9) });
    lines.row("replay", absence::replay(SESSION), absence::ReplayRow::Granted { at: LogIndex(7) });
    lines.assert_are(concat!(
        "uncommitted 1c0000000000000004000000000000000a 0105010601\n",
        "replay 1c0000000000000005000000000000000a 010009\n",
        "replay 1c0000000000000005000000000000000a 010107\n",
    ));
}

fn credentials(lines: &mut Lines) {
    use crate::command::AccessCommand as A;
    use crate::tables::credential as rows;
    use holdfast_wire::credential::{CredentialId, CredentialState, NewCredential, Publication, Scope};
    let (by, name, uptime_ms) = (CredentialId(1 << 33), || "name".to_owned(), 12);
    let scope = Scope::Mount { volume: VOLUME, read_only: true, root_squash: false };
    let new = NewCredential { name: name(), scope: scope.clone(), lifetime_seconds: Some(3), nonce: 4 };
    let publication = Publication { read_only: true, instance: name(), generation: InstanceGeneration(5) };
    let commands = [
        A::OpenSession { by, volume: name(), client: ClientRecord::default(), read_only: true, nonce: 4 },
        A::CreateNodeVolume { by, name: name(), limits: record().limits(), open: record().open, labels: labels() },
        A::Create { by, new, uptime_ms },
        A::Revoke { by, name: name() },
        A::Age { uptime_ms },
        A::SetPublication {
            volume: VOLUME,
            node: name(),
            publication: Some(publication.clone()),
            if_label: Some(("k".into(), "v".into())),
        },
        A::Bind { session: SESSION, credential: by },
    ];
    commands.into_iter().for_each(|command| lines.command(Command::Cluster(ClusterCommand::Access(command))));
    let attach =
        VolumesCommand::Attach { session: SESSION, volume: record(), client: ClientRecord::default(), read_only: true };
    lines.command(Command::Volumes(VolumesCommand::Squashed { session: SESSION, attach: Box::new(attach) }));
    let (standing, created, expires_ms) = (CredentialState::Expired, Some(time(1)), Some(6));
    let row = rows::CredentialRow {
        name: name(),
        scope,
        standing,
        created,
        expires_ms,
        nonce: 4,
        extensions: Default::default(),
    };
    lines.row("credential", rows::key(by), row);
    lines.row("owner", rows::owner(SESSION), rows::OwnerRow { credential: by, volume: VOLUME, read_only: true });
    lines.row("publication", rows::publication(VOLUME, "node"), publication);
    lines.row("creator", rows::creator(VOLUME), rows::CreatorRow(name()));
    lines.row("uptime", vec![rows::UPTIME], rows::UptimeRow(uptime_ms));
}

fn snapshots(lines: &mut Lines) {
    use crate::command::{FamilyChange, FamilyCommand as F, SnapshotCommand as S, TakeSnapshot};
    use crate::tables::{snapshot as rows, versions};
    use holdfast_wire::family::Family;
    use holdfast_wire::snapshot::{NewSnapshot, Seal, Snapshot};
    let (snapshot, clone, name, nonce) = (VolumeId(40), VolumeId(41), || "name".to_owned(), 4);
    let mut family = Family::of(VOLUME);
    let layer = family.seal(VOLUME, snapshot).unwrap();
    family.branch_from(snapshot, clone).unwrap();
    let (limits, open, tip) = (LIMITS, OPEN, family.layer(clone).unwrap());
    let new = NewSnapshot { volume: VOLUME, name: name(), labels: labels(), nonce };
    let commands = [
        S::Seal(Seal { new, pause: 5, writers: vec![SESSION] }),
        S::Settle { snapshot, used: Some((6, 7)) },
        S::Delete { snapshot },
        S::Clone { snapshot, name: name(), limits, open, labels: labels(), nonce },
        S::Rollback { snapshot, labels_version: 11, nonce },
    ];
    commands.into_iter().for_each(|command| lines.command(Command::Cluster(ClusterCommand::Snapshot(command))));
    let cloned = VolumeRecord { origin: Some((VOLUME, layer)), ..record() };
    let change = FamilyChange { family: family.clone(), records: vec![cloned.clone()] };
    let rest = VolumesCommand::ReportUses { session: SESSION, report: UseReport { event: 5, uses: None } };
    let commands = [
        F::Follow(change.clone()),
        F::Take(TakeSnapshot { term: Term(5), change, volume: record(), snapshot: cloned, writers: vec![SESSION] }),
        F::Sweep { family: VOLUME, rows: 8 },
        F::Cleaned {
            purged: vec![(purge::Content { family: VOLUME, inode: INODE, generation: GENERATION }, tip)],
            swept: vec![(VOLUME, 9)],
            rest,
        },
    ];
    commands.into_iter().for_each(|command| lines.command(Command::Volumes(VolumesCommand::Family(command.into()))));
    lines.row("tree", rows::tree(VOLUME), rows::TreeRow { family: family.clone(), nonces: vec![nonce] });
    let (id, source, created, labels) = (snapshot, VOLUME, time(1), labels());
    let (volume, name) = ("main".into(), name());
    let taken =
        Snapshot { id, source, volume, name, family: VOLUME, created, bytes: 6, inodes: 7, limits, open, labels };
    let pending = Some((5, holdfast_types::MapVersion(8)));
    lines.row("snapshot", rows::key(snapshot), rows::SnapshotRow { snapshot: taken, nonce, pending });
    let member = versions::MemberRow { family: VOLUME, path: family.ancestry(tip), private_from: tip, new_from: INODE };
    lines.row("version", member.stored_key(&inode::key(clone, INODE), tip), absence::NumberRow(1));
    lines.row("member", versions::member(clone), member);
    let row = versions::FamilyRow { family, rows_swept: 1, sweep: Some((2, "key".into())), chunks_swept: 3 };
    lines.row("family", versions::family(VOLUME), row);
    lines.row(
        "purge-in-layer",
        purge::purge_in(purge::Content { family: VOLUME, inode: INODE, generation: GENERATION }, tip),
        purge::PurgeRow { end: 77 },
    );
}

fn schedules(lines: &mut Lines) {
    use crate::command::ScheduleCommand as S;
    use crate::tables::schedule::{self as rows, ProgressRow};
    use holdfast_wire::scheduler::{Run, Target, Task};
    let row = ProgressRow {
        revision: 1,
        setting: Some("daily=7".into()),
        origin_ms: 2,
        runs: 3,
        open: Some((Run { number: 3, offset_ms: 4, began: time(5) }, 6)),
        due_ms: 7,
        begin_ms: 8,
        success: Some((9, time(10))),
        failures: 11,
        error: Some("why".into()),
    };
    let target = Target { url: "s3://bucket".into(), key_file: Some("file".into()), ..Target::default() };
    let commands = [
        S::Appoint,
        S::Advance { uptime_ms: 12, rows: vec![((VOLUME, Task::Backup), row.clone())] },
        S::Forget { volume: VOLUME },
        S::SetTarget { name: "name".into(), target: Some(target.clone()) },
    ];
    commands.into_iter().for_each(|command| lines.command(Command::Cluster(ClusterCommand::Schedule(command))));
    lines.row("progress", rows::progress(VOLUME, Task::Backup), row);
    lines.row("target", rows::target("name"), target);
}

fn deletions(lines: &mut Lines, event: ClusterEvent) {
    let commands = [
        ClusterCommand::RetainVolume { name: "main".into(), seen: Some((VOLUME, 11)), clock_ms: 12 },
        ClusterCommand::UndeleteVolume { volume: VOLUME, name: "main".into() },
        ClusterCommand::PurgeVolume { volume: VOLUME },
        ClusterCommand::PurgeVolumes { volumes: vec![Purge { volume: VOLUME, order: LogIndex(9), event }] },
        ClusterCommand::SetRetention { seconds: 13 },
        ClusterCommand::AdvanceRetention { clock_ms: 12 },
    ];
    commands.into_iter().for_each(|command| lines.command(Command::Cluster(command)));
    let entry = cluster::VolumeEntryRow { record: record(), deleting: false, labels_version: 11, labels: labels() };
    let row = deleted::DeletedRow { entry, order: LogIndex(9), at: time(1), since_ms: 12, retention_seconds: 13 };
    lines.row("deleted", deleted::key(VOLUME), row);
    lines.row("retention", deleted::retention(), deleted::RetentionRow { seconds: 13, clock_ms: 12 });
}

fn resumes(lines: &mut Lines) {
    let lock = Lock { space: LockSpace::Whole, owner: 1, pid: 2, start: 3, end: 4, kind: Some(LockKind::Shared) };
    let (open, locks) = (vec![(INODE, Access::Write)], vec![(InodeId(501), lock)]);
    let claim = Claim { previous: SessionId(9), open, locks, buffered: vec![InodeId(502)] };
    let client = ClientRecord { host: "h".into(), ..ClientRecord::default() };
    let resume = Box::new(Resume { volume: volume::example_record(), client: client.clone(), read_only: true, claim });
    lines.command(Command::Volumes(VolumesCommand::Resume { session: SESSION, resume }));
    let locked = Use::of_lock(&lock).unwrap();
    let report = UseReport { event: 5, uses: Some(vec![(INODE, Use::Write), (INODE, locked)]) };
    lines.command(Command::Volumes(VolumesCommand::ReportUses { session: SESSION, report }));
    let [a, b, c, d] = [21, 22, 23, 24].map(LogIndex);
    let (unapplied_from, resumed) = (Sequence(6), Some((SessionId(11), b)));
    let row = absence::AbsenceRow { volume: VOLUME, client, since: a, had_volume: true, unapplied_from, resumed };
    lines.row("absence", absence::key(SESSION), row);
    let (inode_next, until, reported) = (INODE, time(2), Some(SESSION));
    let row = absence::WatchRow { from: a, absent: 7, newest: b, inode_next, until, written: c, unknown: d, reported };
    lines.row("watch", absence::watch(VOLUME), row);
    lines.row("absence-ring", absence::ring(5000), absence::NumberRow(10));
    lines.row("absence-count", absence::count(), absence::NumberRow(5001));
    let row = absence::UsesRow { uses: vec![(INODE, locked, a)], evicted_write: b, evicted_lock: c };
    lines.row("uses", absence::uses(VOLUME, InodeId(20_000)), row);
}

fn block_maps(lines: &mut Lines) {
    use crate::block_pages::BlockMap;
    use crate::tables::blocks::{self, PageRow, RecountRow, SearchRow};
    let (used, queued) = (vec![holdfast_wire::chunk::ByteRange::new(4096, 8192)], RecountRow { requests: 1, frees: 2 });
    lines.row("blocks", BlockMap(VOLUME, INODE).key(8192), PageRow(used.clone()));
    lines.row("recount", blocks::recount(VOLUME, INODE), queued);
    lines.row("search", blocks::search(VOLUME), SearchRow { after: INODE });
    lines.command(Command::Volumes(VolumesCommand::SearchHoles { volume: VOLUME, rows: 3 }));
    let generation = Generation(4);
    let file = crate::command::Recounted { volume: VOLUME, inode: INODE, generation, cuts: 5, size: 6, queued, used };
    lines.command(Command::Volumes(VolumesCommand::Recounted { files: vec![file] }));
}

/// The mutations, and the other changes of moves and standbys, are messages too: `tests/compat` has their samples.
fn commands_of_level_3() -> Vec<Command> {
    use crate::command::{FamilyCommand, MoveCommand, ScheduleCommand, SetCommand, ShardCommand};
    use ClusterCommand as C;
    use holdfast_types::{GroupRange, SetId};
    use holdfast_wire::moves::MoveChange;
    use holdfast_wire::scheduler::{Target, Task};
    use holdfast_wire::shards::NewServer;
    use holdfast_wire::standby::StandbyChange;
    let (volume, shard, set, name) = (VOLUME, ShardId(2), SetId(3), || "main".to_owned());
    let create = Box::new(C::CreateVolume { name: name(), limits: LIMITS, open: OPEN, labels: labels() });
    let target = Target { url: "s3://bucket".into(), key_file: Some("file".into()), ..Target::default() };
    let commands = [
        C::Sets(SetCommand::Refill { set }),
        C::Sets(SetCommand::CreateInPool {
            pool: "hdd".into(),
            name: name(),
            limits: LIMITS,
            open: OPEN,
            labels: labels(),
            range: GroupRange { set, groups: 16 },
            views: vec![view()],
        }),
        C::Sets(SetCommand::RenamePool),
        C::Sets(SetCommand::Vacate { set }),
        C::Schedule(ScheduleCommand::SetRepository { name: name(), target, repository: Some("id".into()) }),
        C::Schedule(ScheduleCommand::SetTargetTask {
            name: name(),
            task: Task::Verification,
            rules: Some("daily".into()),
        }),
        C::Schedule(ScheduleCommand::ChangeStandby { volume, change: StandbyChange::Cancel { number: 11 } }),
        C::Shards(ShardCommand::AddServer(NewServer { server: SERVER, address: "a:1".into(), shard, founds: true })),
        C::Shards(ShardCommand::Leads { shard, term: Term(5) }),
        C::Shards(ShardCommand::Place { shard, create: create.clone() }),
        C::RecordAudit { volume, found: CEILING },
        C::Move(MoveCommand::Begin { volume, labels_version: 11, nonce: 12, create: Some(create) }),
        C::Move(MoveCommand::Change { volume, change: MoveChange::Cancel { copy: VolumeId(11) }, clock_ms: 12 }),
    ];
    let leftovers = vec![crate::leftovers::Leftover { content: CONTENT, layer: SnapshotNumber(11), end: 12 }];
    let reclaim = FamilyCommand::Reclaim { leftovers, rest: VolumesCommand::Dropped { volume } };
    let reclaim = Command::Volumes(VolumesCommand::Family(Box::new(reclaim)));
    commands.into_iter().map(Command::Cluster).chain([reclaim]).collect()
}

fn namespace_rows_of_level_3(lines: &mut Lines) {
    use crate::tables::lease;
    use holdfast_wire::guard::Guard;
    lines.row("inode-2", inode::key(VOLUME, INODE), inode::InodeRow { emptied_end: 17, ..inode_row() });
    for guard in [Guard::Program, Guard::SharedMemory] {
        lines.raw("guard", &[&mark::with_guard(&mark::opened_at(time(1)), Some(&guard))]);
    }
    lines.raw("staged", &[&mark::staged(SESSION, CONTENT)]);
    lines.row(
        "lease",
        lease::key(VOLUME, INODE),
        lease::LeaseRow { session: SESSION, seq: LogIndex(9), since: time(1) },
    );
    lines.raw("turn", &[&lease::by_session(SESSION, VOLUME, INODE), lease::APPENDS_ONLY]);
}

fn cluster_rows_of_level_3(lines: &mut Lines) {
    use crate::tables::{moves, schedule, shard};
    use holdfast_wire::moves::Activity;
    use holdfast_wire::scheduler::Task;
    use holdfast_wire::standby::{Following, Standby};
    let names = cluster::PoolNamesRow([(holdfast_types::PoolId(2), "hdd".to_owned())].into());
    lines.row("pool-names", cluster::pool_names(), names);
    lines.row("shard", shard::key(ShardId(2)), shard::ShardRow { service_term: Term(5) });
    lines.row("holder", shard::holder(SERVER), shard::HolderRow { shard: ShardId(2) });
    lines.row("ceiling", ceiling::key(VOLUME), CEILING);
    let row = moves::MoveRow {
        copy: VolumeId(11),
        attempt: 12,
        nonce: 13,
        activity: Activity::Stopped,
        renewed: time(1),
        unchanged_since: Some(VolumeId(14)),
        last_writer: SESSION,
    };
    lines.row("move", moves::key(VOLUME), row);
    lines.row("repository", schedule::repository("main"), schedule::RepositoryRow("id".into()));
    let row = schedule::TargetTaskRow {
        id: VOLUME,
        target: "main".into(),
        task: Task::MetadataBackup,
        rules: "daily".into(),
    };
    lines.row("target-task", schedule::target_task(VOLUME), row);
    lines.raw("progress", &[&schedule::progress(VOLUME, Task::Follow)]);
    let following = Following { target: "main".into(), source: "db".into(), every_seconds: 11, lag_seconds_max: 12 };
    let row = Standby {
        following,
        number: 13,
        since: time(1),
        attempt: 14,
        is_applying: true,
        is_stopped: false,
        point: None,
    };
    lines.row("standby", schedule::standby(VOLUME), row);
}
