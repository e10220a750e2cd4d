//! The requests that a primary refuses, and the cost of idle groups.

use super::authority::{DISK, VOLUME};
use crate::access::NotPermitted;
use crate::api::{Config, Effect, Input, Limits};
use crate::local::{Cover, LocalCommand, LocalError, LocalOutcome};
use crate::low_mark::Leeway;
use crate::node::StorageCore;
use bytes::Bytes;
use holdfast_types::checksum::piece_sums;
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::{
    ChunkIndex, ChunkKey, Epoch, Generation, GroupId, Incarnation, InjectedBugs, InodeId, Instant, MapVersion,
    MemberId, NodeId, Sequence, SessionId, SnapshotNumber, Term, VolumeId,
};
use holdfast_wire::admin::AdminRequest;
use holdfast_wire::chunk::{ChunkAnswer, ChunkOp, ChunkRequest, Refusal, Tracking};
use holdfast_wire::credential::{Caller, CredentialId, MapAccess, Operators};
use holdfast_wire::map::{ClusterMap, MapDelta, MapUpdate, SessionGrant, View};
use std::time::Duration;

pub(super) const NOW: Instant = Instant(1_000_000_000);

pub(super) fn map(groups: u32) -> ClusterMap {
    let me = MemberId { node: NodeId(1), disk: DISK, incarnation: Incarnation(4) };
    let view = View { epoch: Epoch(2), primary: me, in_sync: vec![me], syncing: vec![] };
    let mut map = ClusterMap {
        version: MapVersion(9),
        replicas: 1,
        min_in_sync: 1,
        views: vec![view; groups as usize],
        session_newest: SessionId(5),
        ..ClusterMap::default()
    };
    map.sessions.insert(SessionId(3), SessionGrant { volume: VOLUME, read_only: false });
    map.sessions.insert(SessionId(4), SessionGrant { volume: VOLUME, read_only: true });
    map
}

fn core(limits: Limits) -> StorageCore {
    core_with(limits, InjectedBugs::default())
}

pub(super) fn core_with(limits: Limits, bugs: InjectedBugs) -> StorageCore {
    let disks = vec![(DISK, Incarnation(4))];
    let config =
        Config { node: NodeId(1), disks, lineage: Default::default(), seed: 0, bugs, limits, scrubbed: Vec::new() };
    StorageCore::new(config, Vec::new(), NOW)
}

/// A core that serves one group alone.
fn serving(limits: Limits) -> StorageCore {
    let mut core = core(limits);
    step(&mut core, Input::LeaderHeard { sent_at: NOW, version: MapVersion(0) });
    let effects = step(&mut core, Input::Map(MapUpdate::Full(map(1).into())));
    finish(&mut core, effects);
    assert_eq!(core.primary_of().collect::<Vec<_>>(), [(GroupId(0), true)]);
    core
}

pub(super) fn step(core: &mut StorageCore, input: Input) -> Vec<Effect> {
    let mut effects = Vec::new();
    core.step(NOW, input, &mut effects);
    crate::invariants::check(core);
    effects
}

/// Completes the submitted commands as an empty disk would.
pub(super) fn finish(core: &mut StorageCore, effects: Vec<Effect>) -> Vec<Effect> {
    let mut rest = Vec::new();
    for effect in effects {
        let Effect::Local { ticket, command, .. } = effect else {
            rest.push(effect);
            continue;
        };
        let outcome = match command {
            LocalCommand::Apply(_) => LocalOutcome::Applied,
            LocalCommand::ChangesAbove { .. } => LocalOutcome::Changes { changed: vec![] },
            LocalCommand::Read { .. } => LocalOutcome::Data { bytes: Bytes::new(), sums: vec![] },
            LocalCommand::Versions { range, .. } => LocalOutcome::Versions { versions: vec![], through: range.last },
            other => panic!("{other:?} was not expected"),
        };
        rest.extend(step(core, Input::LocalDone { ticket, result: Ok(outcome) }));
    }
    rest
}

pub(super) fn chunk() -> ChunkKey {
    ChunkKey {
        volume: VOLUME,
        inode: InodeId(2),
        generation: Generation(0),
        index: ChunkIndex(0),
        born: SnapshotNumber(0),
    }
}

pub(super) fn request(op: ChunkOp) -> ChunkRequest {
    ChunkRequest {
        session: SessionId(3),
        sequence: Sequence(1),
        floor: Sequence(0),
        map_min: MapVersion(0),
        term: Term(0),
        snapshot: SnapshotNumber(0),
        group: GroupId(0),
        epoch: Epoch(2),
        tracking: Tracking::Untracked,
        ends: false,
        repeated: false,
        op,
    }
}

fn write(offset: u32, bytes: &[u8]) -> (ChunkOp, Bytes) {
    (ChunkOp::Write { chunk: chunk(), offset, sums: piece_sums(offset, bytes) }, Bytes::copy_from_slice(bytes))
}

pub(super) fn ask(core: &mut StorageCore, id: u64, request: ChunkRequest, payload: Bytes) -> Vec<Effect> {
    step(
        core,
        Input::Request { id, from: super::sender(&request), request, payload, deadline: NOW + Duration::from_secs(30) },
    )
}

pub(super) fn refusal(effects: &[Effect]) -> Refusal {
    let answers = effects.iter().filter_map(|effect| match effect {
        Effect::Answer { answer: ChunkAnswer::Refused(refusal), .. } => Some(refusal.clone()),
        _ => None,
    });
    let answers: Vec<Refusal> = answers.collect();
    assert_eq!(answers.len(), 1, "one refusal in {effects:?}");
    answers[0].clone()
}

#[test]
fn nothing_is_served_before_the_first_map() {
    let mut core = core(Limits::default());
    let (op, payload) = write(0, b"x");
    let effects = ask(&mut core, 1, request(op), payload);
    assert!(matches!(refusal(&effects), Refusal::NotServing { .. }));
    assert!(step(&mut core, Input::Tick).iter().any(|effect| matches!(effect, Effect::FetchMap { .. })));
}

#[test]
fn another_incarnation_of_the_disk_serves_nothing() {
    let disks = vec![(DISK, Incarnation(5))];
    let config = Config {
        node: NodeId(1),
        disks,
        lineage: Default::default(),
        seed: 0,
        bugs: InjectedBugs::default(),
        limits: Limits::default(),
        scrubbed: Vec::new(),
    };
    let mut core = StorageCore::new(config, Vec::new(), NOW);
    step(&mut core, Input::Map(MapUpdate::Full(map(1).into())));
    let (op, payload) = write(0, b"x");
    let effects = ask(&mut core, 1, request(op), payload);
    assert!(matches!(refusal(&effects), Refusal::WrongEpoch { current: Epoch(0), .. }));
}

#[test]
fn requests_are_checked_before_they_touch_anything() {
    type Edit = fn(&mut ChunkRequest);
    let end = CHUNK_BYTES as u32;
    let (op, payload) = write(0, b"some bytes");
    let cases: Vec<(&str, Edit, ChunkOp, Bytes, Refusal)> = vec![
        (
            "older map",
            |r| r.map_min = MapVersion(10),
            op.clone(),
            payload.clone(),
            Refusal::OldMap { have: MapVersion(9) },
        ),
        (
            "newer session",
            |r| r.session = SessionId(6),
            op.clone(),
            payload.clone(),
            Refusal::OldMap { have: MapVersion(9) },
        ),
        ("ended session", |r| r.session = SessionId(2), op.clone(), payload.clone(), Refusal::SessionEnded),
        ("no session", |r| r.session = SessionId::NONE, op.clone(), payload.clone(), Refusal::Forbidden),
        ("read-only session", |r| r.session = SessionId(4), op.clone(), payload.clone(), Refusal::Forbidden),
        (
            "another volume",
            |_| {},
            ChunkOp::Cut { chunk: ChunkKey { volume: VolumeId(8), ..chunk() }, length: 1 },
            Bytes::new(),
            Refusal::Forbidden,
        ),
        ("a whole volume", |_| {}, ChunkOp::DeleteVolume { volume: VOLUME }, Bytes::new(), Refusal::Forbidden),
        ("another group", |r| r.group = GroupId(1), op.clone(), payload.clone(), Refusal::Malformed),
        ("no number", |r| r.sequence = Sequence(0), op.clone(), payload.clone(), Refusal::Malformed),
        ("below its own floor", |r| r.floor = Sequence(2), op.clone(), payload.clone(), Refusal::StaleSequence),
        ("other bytes", |_| {}, op.clone(), Bytes::from_static(b"some bytez"), Refusal::Damaged),
        ("beyond the chunk", |_| {}, write(end - 3, b"four").0, Bytes::from_static(b"four"), Refusal::Malformed),
        ("nothing to write", |_| {}, write(0, b"").0, Bytes::new(), Refusal::Malformed),
        (
            "cut beyond the chunk",
            |_| {},
            ChunkOp::Cut { chunk: chunk(), length: end + 1 },
            Bytes::new(),
            Refusal::Malformed,
        ),
        (
            "zero nothing",
            |_| {},
            ChunkOp::Zero { chunk: chunk(), offset: 0, length: 0 },
            Bytes::new(),
            Refusal::Malformed,
        ),
        (
            "read beyond",
            |_| {},
            ChunkOp::Read { chunk: chunk(), offset: end, length: 1 },
            Bytes::new(),
            Refusal::Malformed,
        ),
    ];
    for (name, edit, op, payload, want) in cases {
        let mut core = serving(Limits::default());
        let mut asked = request(op);
        edit(&mut asked);
        let effects = ask(&mut core, 1, asked, payload);
        assert_eq!(refusal(&effects), want, "{name}");
        assert!(!effects.iter().any(|effect| matches!(effect, Effect::Local { .. })), "{name} touched the disk");
        let fetches = effects.iter().any(|effect| matches!(effect, Effect::FetchMap { .. }));
        assert_eq!(fetches, matches!(want, Refusal::OldMap { .. }), "{name}");
    }
}

#[test]
fn the_services_own_session_may_delete_volumes() {
    let mut core = serving(Limits::default());
    let mut asked = request(ChunkOp::DeleteVolume { volume: VOLUME });
    asked.session = SessionId::SERVICE;
    let effects = ask(&mut core, 1, asked, Bytes::new());
    let after_listing = finish(&mut core, effects);
    let effects = finish(&mut core, after_listing);
    assert!(effects.iter().any(|e| matches!(e, Effect::Answer { answer: ChunkAnswer::Done { .. }, .. })));
}

#[test]
fn a_late_duplicate_of_a_service_change_is_refused() {
    let mut core = serving(Limits::default());
    let mut asked = request(ChunkOp::Cut { chunk: chunk(), length: 1 });
    asked.session = SessionId::SERVICE;
    asked.sequence = Sequence(8);
    asked.floor = Sequence(8);
    let effects = ask(&mut core, 1, asked.clone(), Bytes::new());
    finish(&mut core, effects);
    asked.sequence = Sequence(7);
    asked.floor = Sequence(7);
    let effects = ask(&mut core, 2, asked, Bytes::new());
    assert_eq!(refusal(&effects), Refusal::StaleSequence);
}

#[test]
fn a_deposed_metadata_leader_cannot_truncate() {
    let mut core = serving(Limits::default());
    let cut = |term: u64, sequence: u64| {
        let mut asked = request(ChunkOp::Cut { chunk: chunk(), length: 1 });
        asked.session = SessionId::SERVICE;
        asked.sequence = Sequence(sequence);
        asked.floor = Sequence(sequence);
        asked.term = Term(term);
        asked
    };
    let effects = ask(&mut core, 1, cut(5, 1), Bytes::new());
    finish(&mut core, effects);
    // A new leader has sent this node no request yet, but the map carries its term.
    let delta =
        MapDelta { from: MapVersion(9), to: MapVersion(10), service_terms: Term(6).into(), ..MapDelta::default() };
    step(&mut core, Input::Map(MapUpdate::Delta(Box::new(delta))));
    let effects = ask(&mut core, 2, cut(5, 2), Bytes::new());
    assert_eq!(refusal(&effects), Refusal::StaleSequence);
    let effects = ask(&mut core, 3, cut(6, 3), Bytes::new());
    let effects = finish(&mut core, effects);
    assert!(effects.iter().any(|e| matches!(e, Effect::Answer { answer: ChunkAnswer::Done { .. }, .. })));
}

#[test]
fn open_operations_are_bounded() {
    let mut core = serving(Limits { window_ops: 2, waiting_requests: 3, ..Limits::default() });
    let mut given = 0;
    for id in 1..=6 {
        let (op, payload) = write(id as u32, b"x");
        let mut asked = request(op);
        asked.sequence = Sequence(id);
        let effects = ask(&mut core, id, asked, payload);
        given += effects.iter().filter(|effect| matches!(effect, Effect::Local { .. })).count();
        if id == 6 {
            assert!(matches!(refusal(&effects), Refusal::NotServing { .. }), "two numbered, three waiting, no more");
        }
    }
    assert_eq!(given, 2);
}

#[test]
fn cancelling_drops_only_requests_not_yet_numbered() {
    let mut core = serving(Limits { window_ops: 1, ..Limits::default() });
    let mut effects = Vec::new();
    for id in 1..=2 {
        let (op, payload) = write(0, b"x");
        let mut asked = request(op);
        asked.sequence = Sequence(id);
        effects.extend(ask(&mut core, id, asked, payload));
        effects.extend(step(&mut core, Input::Cancelled { id }));
    }
    let rest = finish(&mut core, effects);
    assert!(!rest.iter().any(|effect| matches!(effect, Effect::Answer { .. })), "no caller waits: {rest:?}");
    assert!(!rest.iter().any(|effect| matches!(effect, Effect::Local { .. })), "the second was never begun");
}

#[test]
fn a_queued_duplicate_is_dropped_when_a_later_change_arrives() {
    let mut core = serving(Limits { window_ops: 1, ..Limits::default() });
    let mut effects = Vec::new();
    for id in 1..=3 {
        let mut asked = request(ChunkOp::Zero { chunk: chunk(), offset: 0, length: 10 });
        asked.sequence = Sequence(id);
        effects = ask(&mut core, id, asked, Bytes::new());
    }
    assert!(matches!(effects[..], [Effect::Answer { id: 2, .. }]), "{effects:?}");
    assert_eq!(refusal(&effects), Refusal::StaleSequence);
}

#[test]
fn a_nearly_full_disk_refuses_growth_but_overwrites_and_truncates() {
    let mut core = serving(Limits::default());
    step(&mut core, Input::Space { disk: DISK, leeway: Leeway::Spent });
    let write_with = |core: &mut StorageCore, id, cover| {
        let (op, payload) = write(0, b"x");
        let effects = ask(core, id, request(op), payload);
        let [Effect::Local { ticket, command: LocalCommand::Cover { .. }, .. }] = effects[..] else {
            panic!("{effects:?}")
        };
        step(core, Input::LocalDone { ticket, result: Ok(LocalOutcome::Cover { cover, versions: Vec::new() }) })
    };
    assert_eq!(refusal(&write_with(&mut core, 1, Cover::Lacking)), Refusal::NoSpace);
    let effects = write_with(&mut core, 4, Cover::Own);
    assert!(effects.iter().any(|effect| matches!(effect, Effect::Local { command: LocalCommand::Apply(_), .. })));
    let mut asked = request(ChunkOp::Cut { chunk: chunk(), length: 0 });
    asked.sequence = Sequence(2);
    let effects = ask(&mut core, 2, asked, Bytes::new());
    assert!(effects.iter().any(|effect| matches!(effect, Effect::Local { .. })));
}

#[test]
fn only_acknowledged_writes_use_the_reserve_and_only_until_it_is_spent() {
    check_use_of_reserve(6, false);
}

#[test]
fn below_level_6_every_write_may_be_an_acknowledged_one() {
    check_use_of_reserve(5, true);
}

fn check_use_of_reserve(feature_level: u32, takes_unmarked: bool) {
    let mut core = serving(Limits::default());
    let raised = ClusterMap { version: map(1).version.next(), feature_level, ..map(1) };
    let effects = step(&mut core, Input::Map(MapUpdate::Full(raised.into())));
    finish(&mut core, effects);
    let allocate = || (ChunkOp::Allocate { chunk: chunk(), offset: 8192, length: 4096 }, Bytes::new());
    let mut id = 0;
    let mut is_taken = |leeway, term, (op, payload)| {
        id += 1;
        step(&mut core, Input::Space { disk: DISK, leeway });
        let effects = ask(&mut core, id, ChunkRequest { sequence: Sequence(id), term, ..request(op) }, payload);
        let [Effect::Local { ticket, command: LocalCommand::Cover { .. }, .. }] = effects[..] else {
            let applies = |effect: &Effect| matches!(effect, Effect::Local { command: LocalCommand::Apply(_), .. });
            assert!(effects.iter().any(applies), "{effects:?}");
            finish(&mut core, effects);
            return true;
        };
        let result = Ok(LocalOutcome::Cover { cover: Cover::Lacking, versions: Vec::new() });
        assert_eq!(refusal(&step(&mut core, Input::LocalDone { ticket, result })), Refusal::NoSpace);
        false
    };
    assert!(!is_taken(Leeway::Low, ChunkRequest::ACKNOWLEDGED, allocate()));
    assert_eq!(is_taken(Leeway::Low, Term(0), write(0, b"x")), takes_unmarked);
    assert!(!is_taken(Leeway::Spent, ChunkRequest::ACKNOWLEDGED, write(0, b"x")));
    assert!(is_taken(Leeway::Low, ChunkRequest::ACKNOWLEDGED, write(0, b"x")));
    assert!(is_taken(Leeway::Ample, Term(0), allocate()));
}

#[test]
fn a_failed_disk_serves_nothing_more() {
    let mut core = serving(Limits::default());
    let (op, payload) = write(0, b"x");
    let effects = ask(&mut core, 1, request(op.clone()), payload.clone());
    let Some(Effect::Local { ticket, .. }) = effects.first() else { panic!("no change was given: {effects:?}") };
    let effects = step(&mut core, Input::LocalDone { ticket: *ticket, result: Err(LocalError::Failed) });
    assert_eq!(refusal(&effects), Refusal::Io);
    assert!(effects.iter().any(|effect| matches!(effect, Effect::DiskFailed { .. })));
    let effects = ask(&mut core, 2, request(op), payload);
    assert_eq!(refusal(&effects), Refusal::Io);
}

#[test]
fn many_idle_groups_cost_nothing_when_time_passes() {
    let mut core = core(Limits::default());
    step(&mut core, Input::LeaderHeard { sent_at: NOW, version: MapVersion(0) });
    let effects = step(&mut core, Input::Map(MapUpdate::Full(map(256).into())));
    finish(&mut core, effects);
    step(&mut core, Input::Tick);
    assert_eq!(core.node_state.active.len(), 0, "all 256 are at rest");
    assert!(step(&mut core, Input::Tick).is_empty());
}

#[test]
fn a_session_serves_only_its_credential_and_the_service_only_current_servers() {
    use holdfast_types::ServerId;
    let mut core = serving(Limits::default());
    let own = CredentialId(1 << 32);
    let other = CredentialId(1 << 33);
    let newer = ClusterMap { version: MapVersion(10), servers: [(ServerId(2), "m2:1".into())].into(), ..map(1) };
    let operators = Operators { revoked: vec![CredentialId::CLIENT], ..Operators::default() };
    let access = Box::new(MapAccess { owners: vec![(SessionId(3), own)], operators, ..MapAccess::default() });
    step(&mut core, Input::MapWithAccess(MapUpdate::Full(newer.into()), access));
    // Session 4 is from before the upgrade, and has no owner.
    for (id, (from, session, is_admitted)) in (1..).zip([
        (Caller::Issued(own), SessionId(3), true),
        (Caller::Issued(other), SessionId(3), false),
        (Caller::Admin, SessionId(3), false),
        (Caller::Admin, SessionId(4), true),
        (Caller::Client, SessionId(4), false),
        (Caller::Issued(own), SessionId(4), false),
        (Caller::Server(ServerId(2)), SessionId::SERVICE, true),
        (Caller::Server(ServerId(1)), SessionId::SERVICE, false),
    ]) {
        let request = ChunkRequest { session, ..request(ChunkOp::Read { chunk: chunk(), offset: 0, length: 1 }) };
        let effects = step(
            &mut core,
            Input::Request { id, from, request, payload: Bytes::new(), deadline: NOW + Duration::from_secs(30) },
        );
        let forbids =
            |effect: &Effect| matches!(effect, Effect::Answer { answer: ChunkAnswer::Refused(Refusal::Forbidden), .. });
        assert_eq!(effects.iter().any(forbids), !is_admitted, "{from:?} in {session}");
    }
}

#[test]
fn only_an_unknown_operator_at_a_node_without_a_map_is_told_to_try_again() {
    let operator = Caller::Issued(CredentialId(1 << 32));
    let request = AdminRequest::ScrubNow;
    let mapless = core(Limits::default());
    assert_eq!(mapless.permit(operator, &request), Err(NotPermitted::NoMap));
    assert!(matches!(mapless.permit(Caller::Client, &request), Err(NotPermitted::Denied(_))));
    assert!(matches!(serving(Limits::default()).permit(operator, &request), Err(NotPermitted::Denied(_))));
}

#[test]
fn a_session_that_ignores_its_volumes_limit_meets_the_rate_cap() {
    use holdfast_wire::rate_cap::VolumeRates;
    use holdfast_wire::rates::{Rates, Resource};

    let mut core = serving(Limits::default());
    let mut id = 0;
    let mut is_refused = |core: &mut StorageCore, session, seconds| {
        id += 1;
        let read = request(ChunkOp::Read { chunk: chunk(), offset: 0, length: 1 << 20 });
        let request = ChunkRequest { session: SessionId(session), ..read };
        let (now, from, mut effects) = (NOW + Duration::from_secs(seconds), super::sender(&request), Vec::new());
        let deadline = now + Duration::from_secs(30);
        core.step(now, Input::Request { id, from, request, payload: Bytes::new(), deadline }, &mut effects);
        format!("{effects:?}").contains("read-rate")
    };
    assert!(core.volumes_in_use().0.is_empty() && !is_refused(&mut core, 3, 0));
    assert_eq!(core.volumes_in_use().0, [VOLUME].into());
    let rates = Rates::default().with(Resource::ReadBytes, Some(1 << 20));
    step(&mut core, Input::Rates(VolumeRates([(VOLUME, rates)].into())));
    assert!((0..400).all(|_| !is_refused(&mut core, 3, 4)), "the mount may not know of the limit yet");
    assert_eq!((0..400).filter(|_| !is_refused(&mut core, 3, 6)).count(), 256 + 62 + 1);
    assert!(!is_refused(&mut core, 4, 6), "another session has its own rate cap");
    core.step(NOW + Duration::from_secs(6), Input::Rates(VolumeRates::default()), &mut Vec::new());
    assert!(!is_refused(&mut core, 3, 6));
}
