//! Takes snapshots on shard 1's leader. `docs/design/snapshots.md` explains the steps.
//!
//! ```text
//! Queued ──▶ Flushing ──▶ Pausing ──▶ Sealing ──▶ Committing ──▶ Listing ──▶ answered
//!    ▲                                   └──a mount came or went──┴──▶ the writers go on, and it starts over
//!    └───────────────────────────────────────────────────────────────────┘
//! ```
//! * A paused session is released only when no command of its pause can be committed any more.
//! * One snapshot of a family is taken at a time. A snapshot recalls no lease.
//! * A silent session that holds nothing writable is skipped. It needs the leader before it can write, so the snapshot
//!   is committed only if it is still silent when the storage nodes have the new layer.
//! * Any other silent session fails the snapshot, or on request is ended so that it can resume.

use super::context::VolumesContext;
use super::generations;
use super::leasing::Leasing;
use super::pending::Purpose;
use super::unflushed::holds_writable;
use super::waiting::Waiting;
use super::{absences, families, following};
use crate::api::ticks;
use crate::cluster::snapshots;
use crate::command::{FamilyCommand, TakeSnapshot, VolumesCommand};
use crate::forwards::ShardRequest;
use crate::replica::Outcome as Proposed;
use crate::replies::Waiter;
use crate::tables::session::{Phase, SessionRow};
use crate::tables::versions::{self, MemberRow};
use holdfast_types::limits::SESSION_TTL;
use holdfast_types::{SessionId, VolumeId};
use holdfast_wire::level::Feature;
use holdfast_wire::metadata::{ClientRecord, Event, MetadataError, Response};
use holdfast_wire::namespace::Outcome;
use holdfast_wire::snapshot::{
    FENCE_SILENT_LABEL, FLUSH_TIMEOUT, LACKS_WRITES_LABEL, NewSnapshot, PAUSE_TIMEOUT, Seal, Snapshot,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The most snapshots that are queued or being taken.
const ATTEMPTS_MAX: usize = 1024;
/// How often a snapshot starts over because the volume's mounts have changed.
const ROUNDS_MAX: u32 = 5;
/// The most characters with which a snapshot names the mounts whose writes it lacks.
const LACKING_CHARS_MAX: usize = 256;

#[derive(Debug, PartialEq, Eq)]
enum Stage {
    Queued,
    Flushing,
    Pausing,
    Sealing(Vec<SessionId>),
    Committing(VolumeId),
    Listing(VolumeId),
}

/// One request, from its arrival until its result.
#[derive(Debug)]
struct Attempt {
    new: NewSnapshot,
    family: VolumeId,
    stage: Stage,
    /// The number of the event that the writers must acknowledge.
    number: u64,
    acknowledged: BTreeSet<SessionId>,
    /// The silent sessions that the seal goes without.
    skipped: Vec<SessionId>,
    /// The storage nodes have the sealed layer.
    is_enforced: bool,
    /// The sessions that it has asked to end.
    fenced: BTreeSet<SessionId>,
    /// The tick at which the stage fails.
    until: u64,
    rounds: u32,
    /// A refusal of the seal or the commit, until the next drive.
    refusal: Option<MetadataError>,
    waiters: Vec<Waiter>,
}

/// What an attempt does next.
enum Next {
    Wait,
    Enter(Stage),
    Fence(Vec<SessionId>),
    Finish(Result<Snapshot, MetadataError>),
}

/// The snapshots in progress.
#[derive(Debug, Default)]
pub(super) struct Snapshotting {
    attempts: Vec<Attempt>,
    /// The paused sessions, each with the number of its pause.
    paused: Vec<(Waiter, SessionId, u64)>,
    /// The latest results, for the retries of their requests.
    results: VecDeque<(u128, Result<Snapshot, MetadataError>)>,
    count: u32,
    /// Something has happened that an attempt may wait for.
    look: bool,
}

impl Snapshotting {
    /// All waiting requests.
    pub(super) fn waiters(&self) -> impl Iterator<Item = Waiter> + '_ {
        self.attempts
            .iter()
            .flat_map(|attempt| attempt.waiters.iter().copied())
            .chain(self.paused.iter().map(|one| one.0))
    }

    pub(super) fn look_again(&mut self) {
        self.look = !self.attempts.is_empty();
    }

    /// Whether following a family now would keep its snapshot from being committed.
    pub(super) fn is_sealing(&self, family: VolumeId) -> bool {
        self.attempts
            .iter()
            .any(|one| one.family == family && matches!(one.stage, Stage::Sealing(_) | Stage::Committing(_)))
    }

    /// Starts a snapshot, or joins the request that this one repeats.
    pub(super) fn request(&mut self, cx: &mut VolumesContext<'_>, waiter: Waiter, new: NewSnapshot) {
        if let Some((_, result)) = self.results.iter().find(|(nonce, _)| *nonce == new.nonce) {
            return cx.answer(waiter.asker, None, result.clone().map(|one| Response::Snapshots(vec![one])));
        }
        if let Some(attempt) = self.attempts.iter_mut().find(|attempt| attempt.new.nonce == new.nonce) {
            return attempt.waiters.push(waiter);
        }
        let cluster = &cx.cluster.machine;
        // Only shard 0's leader knows whether the volume is still deleted, and then refuses the seal.
        let Some(family) = cluster.volume_or_deleted(new.volume).map(|record| record.family()) else {
            let error = match new.volume.serial() > cluster.settings.volume_newest {
                true => MetadataError::Unavailable { reason: "the volume is not known here yet; try again".into() },
                false => MetadataError::NoVolume { name: format!("of id {}", new.volume.0) },
            };
            return cx.refuse(waiter.asker, error);
        };
        if self.attempts.len() >= ATTEMPTS_MAX {
            return cx
                .refuse(waiter.asker, MetadataError::Unavailable { reason: "too many snapshots are queued".into() });
        }
        let stage = Stage::Queued;
        let until = cx.ticks + ticks(FLUSH_TIMEOUT);
        let waiters = vec![waiter];
        let acknowledged = BTreeSet::new();
        self.attempts.push(Attempt {
            new,
            family,
            stage,
            number: 0,
            acknowledged,
            skipped: Vec::new(),
            is_enforced: false,
            fenced: BTreeSet::new(),
            until,
            rounds: 0,
            refusal: None,
            waiters,
        });
        self.look = true;
    }

    pub(super) fn flushed(&mut self, session: SessionId, number: u64) {
        self.acknowledge(session, |attempt| attempt.number == number && attempt.stage == Stage::Flushing);
    }

    fn acknowledge(&mut self, session: SessionId, is_meant: impl Fn(&Attempt) -> bool) {
        if let Some(attempt) = self.attempts.iter_mut().find(|attempt| is_meant(attempt)) {
            attempt.acknowledged.insert(session);
            self.look = true;
        }
    }

    /// Holds a paused session's query, after leadership is confirmed, until its pause is over.
    pub(super) fn hold(&mut self, cx: &mut VolumesContext<'_>, waiter: Waiter, session: SessionId, number: u64) {
        self.acknowledge(session, |attempt| attempt.is_paused(number));
        self.paused.push((waiter, session, number));
        self.release(cx);
    }

    /// Takes shard 0's answer to a seal.
    pub(super) fn on_sealed(&mut self, number: u64, result: &Result<Response, MetadataError>) {
        if let Some(attempt) =
            self.attempts.iter_mut().find(|one| one.number == number && matches!(one.stage, Stage::Sealing(_)))
        {
            attempt.is_enforced = matches!(result, Ok(Response::Fenced { .. }));
            attempt.refusal = result.as_ref().err().cloned();
            self.look = true;
        }
    }

    pub(super) fn on_proposed(&mut self, cx: &mut VolumesContext<'_>, number: u64, outcome: Proposed) {
        let Some(attempt) = self.attempts.iter_mut().find(|attempt| attempt.number == number) else { return };
        let Stage::Committing(id) = attempt.stage else { return };
        self.look = true;
        match outcome {
            Proposed::Applied(output) => match output.result {
                Ok(_) => attempt.stage = Stage::Listing(id),
                Err(error) => attempt.refusal = Some(error),
            },
            Proposed::Wait => {
                attempt.refusal = Some(failed("another volume of its family is being rolled back or purged".into()))
            }
            Proposed::Lost => {
                // A later leader may still commit it, so the sessions must ask again.
                let lost = || MetadataError::Unavailable { reason: "leadership was lost".into() };
                for (waiter, ..) in self.paused.extract_if(.., |one| one.2 == number) {
                    cx.refuse(waiter.asker, lost());
                }
                attempt.refusal = Some(failed("the leader changed".into()));
            }
        }
    }

    /// Answers the requests that have reached their deadline. Their attempts go on.
    pub(super) fn tick(&mut self, cx: &mut VolumesContext<'_>) {
        let now = cx.now;
        let requests =
            self.attempts.iter_mut().flat_map(|one| one.waiters.extract_if(.., move |waiter| waiter.is_due(now)));
        let due: Vec<Waiter> =
            requests.chain(self.paused.extract_if(.., |one| one.0.is_due(now)).map(|one| one.0)).collect();
        for waiter in due {
            cx.refuse(waiter.asker, MetadataError::Unavailable { reason: "the snapshot is still being taken".into() });
        }
        self.look_again();
    }

    /// Advances every attempt as far as possible.
    pub(super) fn drive(&mut self, cx: &mut VolumesContext<'_>, leasing: &mut Leasing, waiting: &mut Waiting) {
        if !std::mem::take(&mut self.look) {
            return;
        }
        let mut at = 0;
        while at < self.attempts.len() {
            let family = self.attempts[at].family;
            let is_busy = self.attempts.iter().any(|other| other.family == family && other.is_active());
            match self.attempts[at].next(cx, is_busy) {
                Next::Wait => at += 1,
                Next::Enter(stage) => self.enter(cx, at, stage),
                Next::Fence(sessions) => {
                    for session in sessions {
                        waiting.end_for_snapshot(cx, session);
                    }
                    at += 1;
                }
                Next::Finish(result) => {
                    let Attempt { new, number, waiters, .. } = self.attempts.remove(at);
                    cx.forwards.cancel_seal(number);
                    for waiter in waiters {
                        cx.answer(waiter.asker, None, result.clone().map(|one| Response::Snapshots(vec![one])));
                    }
                    self.results.truncate(ATTEMPTS_MAX);
                    self.results.push_front((new.nonce, result));
                    at = 0;
                }
            }
        }
        let events = self.attempts.iter().flat_map(|attempt| attempt.events(cx)).collect::<BTreeMap<_, _>>();
        leasing.set_requests(cx, events);
        self.release(cx);
    }

    fn enter(&mut self, cx: &mut VolumesContext<'_>, at: usize, stage: Stage) {
        let attempt = &mut self.attempts[at];
        match &stage {
            Stage::Queued | Stage::Flushing | Stage::Pausing => {
                cx.forwards.cancel_seal(attempt.number);
                self.count = self.count.wrapping_add(1);
                // Above every number of every earlier leader.
                attempt.number = cx.volumes.term().0 << 32 | u64::from(self.count);
                attempt.until = cx.ticks + ticks(if stage == Stage::Pausing { PAUSE_TIMEOUT } else { FLUSH_TIMEOUT });
                attempt.acknowledged.clear();
            }
            Stage::Sealing(writers) => {
                attempt.skipped = writers.iter().copied().filter(|id| !attempt.acknowledged.contains(id)).collect();
                attempt.is_enforced = false;
                match attempt.labelled(cx) {
                    Ok(new) => {
                        let seal = Seal { new, pause: attempt.number, writers: writers.clone() };
                        cx.forwards.ask(ShardRequest::Seal(Box::new(seal)), cx.cluster, cx.ticks, cx.out);
                    }
                    Err(error) => attempt.refusal = Some(error),
                }
            }
            Stage::Committing(id) => match attempt.command(cx, *id) {
                Some(take) => {
                    let command = VolumesCommand::Family(Box::new(FamilyCommand::Take(take)));
                    cx.propose(Purpose::Snapshot(attempt.number), command);
                }
                None => {
                    attempt.refusal = Some(MetadataError::NoVolume { name: format!("of id {}", attempt.new.volume.0) })
                }
            },
            Stage::Listing(_) => {}
        }
        attempt.stage = stage;
    }

    /// Answers the sessions whose pause is over.
    fn release(&mut self, cx: &mut VolumesContext<'_>) {
        let attempts = &self.attempts;
        for (waiter, session, _) in
            self.paused.extract_if(.., |one| !attempts.iter().any(|attempt| attempt.is_paused(one.2)))
        {
            let answer = cx.look(|txn| {
                let member: Option<MemberRow> =
                    txn.get(&versions::member(super::reply_cache::live(txn, session)?.volume))?;
                let family = member.and_then(|member| cx.volumes.machine.families().get(&member.family));
                Ok(Response::Outcome(Outcome::Unpaused {
                    map_min: family.map(|row| row.family.version).unwrap_or_default(),
                }))
            });
            cx.answer(waiter.asker, None, answer);
        }
    }
}

impl Attempt {
    fn is_active(&self) -> bool {
        !matches!(self.stage, Stage::Queued | Stage::Listing(_))
    }

    fn is_paused(&self, number: u64) -> bool {
        self.number == number && matches!(self.stage, Stage::Pausing | Stage::Sealing(_) | Stage::Committing(_))
    }

    fn writers<'a>(&self, cx: &'a VolumesContext<'_>) -> impl Iterator<Item = (SessionId, &'a SessionRow)> + use<'a> {
        let volume = self.new.volume;
        let sessions = cx.volumes.machine.sessions();
        sessions.iter().filter(move |(_, row)| row.volume == volume && !row.read_only).map(|(id, row)| (*id, row))
    }

    /// The events that the writers have yet to acknowledge.
    fn events(&self, cx: &VolumesContext<'_>) -> Vec<(SessionId, (u64, Event))> {
        let event = match self.stage {
            Stage::Flushing => Event::Flush,
            Stage::Pausing => Event::Pause,
            Stage::Queued | Stage::Sealing(_) | Stage::Committing(_) | Stage::Listing(_) => return Vec::new(),
        };
        let awaited = self.writers(cx).filter(|(session, _)| !self.acknowledged.contains(session));
        awaited.map(|(session, _)| (session, (self.number, event.clone()))).collect()
    }

    /// `is_busy`: a snapshot of the family is being taken.
    fn next(&mut self, cx: &VolumesContext<'_>, is_busy: bool) -> Next {
        let families = &cx.cluster.machine.families;
        let volume = cx.cluster.machine.volumes.get(&self.new.volume).map(|row| &row.record.name);
        let listed =
            volume.and_then(|volume| families.named(volume, &self.new.name)).filter(|row| row.nonce == self.new.nonce);
        let is_late = cx.ticks >= self.until;
        let wait = |reason: &str| if is_late { Next::Finish(Err(failed(reason.into()))) } else { Next::Wait };
        match (&self.stage, self.refusal.take(), listed) {
            (_, Some(MetadataError::SnapshotFailed { reason }), _) => self.start_over(reason),
            (_, Some(error), _) => Next::Finish(Err(error)),
            (Stage::Committing(_), ..) => Next::Wait,
            (Stage::Listing(id), ..) => match families.snapshots().get(id) {
                Some(row) if row.pending.is_some() => Next::Wait,
                Some(row) => Next::Finish(Ok(row.snapshot.clone())),
                None => Next::Finish(Err(failed("it was deleted at once, or its name was taken meanwhile".into()))),
            },
            (_, _, Some(row)) => Next::Finish(Ok(row.snapshot.clone())),
            // An earlier leader may have committed it.
            (Stage::Queued, ..) if families.pending().any(|row| row.nonce == self.new.nonce) => Next::Wait,
            (Stage::Queued, ..) if is_busy || !following::is_current(cx, self.new.volume) => {
                wait("other snapshots of the volume or its clones take too long")
            }
            (Stage::Queued, ..) => Next::Enter(Stage::Flushing),
            (Stage::Flushing | Stage::Pausing, ..) => self.await_writers(cx, is_late),
            (Stage::Sealing(_), ..) if !self.skipped.iter().all(|session| is_skippable(cx, *session)) => {
                self.start_over("a silent mount has come back meanwhile".into())
            }
            (Stage::Sealing(_), ..) => match families.sealed_in(self.new.volume.shard(), self.number) {
                Some(_) if !self.skipped.is_empty() && !self.is_enforced => {
                    wait("a storage node has not acknowledged the snapshot; see `holdfast admin status`")
                }
                Some(row) => Next::Enter(Stage::Committing(row.snapshot.id)),
                None => wait("the cluster's metadata shard has no leader"),
            },
        }
    }

    fn start_over(&mut self, reason: String) -> Next {
        self.rounds += 1;
        if self.rounds <= ROUNDS_MAX { Next::Enter(Stage::Queued) } else { Next::Finish(Err(failed(reason))) }
    }

    /// The request with the labels that the snapshot gets.
    fn labelled(&self, cx: &VolumesContext<'_>) -> Result<NewSnapshot, MetadataError> {
        let mut new = self.new.clone();
        new.labels.remove(FENCE_SILENT_LABEL);
        let mut absent = cx.look(|txn| absences::with_unflushed(txn, new.volume))?;
        absent.retain(|one| !cx.look(|txn| generations::is_superseded(txn, one.volume, &one.client)).unwrap_or(false));
        if !absent.is_empty() {
            let mounts: Vec<String> = absent.iter().map(|one| describe(one.session, Some(&one.client))).collect();
            new.labels.insert(LACKS_WRITES_LABEL.into(), mounts.join(", ").chars().take(LACKING_CHARS_MAX).collect());
        }
        Ok(new)
    }

    /// What to do about the attached writers that have neither acknowledged the stage nor can be skipped, if any.
    fn await_acknowledgements(&mut self, cx: &VolumesContext<'_>, is_late: bool) -> Option<Next> {
        let awaited: Vec<(SessionId, &SessionRow)> = self
            .writers(cx)
            .filter(|(session, row)| row.phase == Phase::Attached && !self.acknowledged.contains(session))
            .filter(|(session, _)| !is_skippable(cx, *session))
            .collect();
        let first = awaited.first()?.0;
        let silent: Vec<SessionId> =
            awaited.iter().filter(|(id, row)| cx.is_session_silent(*id, row)).map(|(id, _)| *id).collect();
        let is_available = cx.volumes.machine.level().has(Feature::SnapshotsPastSilence);
        let may_fence = is_available && self.new.labels.contains_key(FENCE_SILENT_LABEL);
        // A host that dies during the attempt does not count as silent before the stage is over.
        let is_fading = |session: SessionId| cx.liveness.ticks_left(session, cx.ticks) < ticks(SESSION_TTL) / 2;
        Some(match silent.first() {
            Some(session) if !is_available => hold_up(cx, *session, "does not respond", true),
            Some(session) if !may_fence => Next::Finish(Err(failed(format!(
                "{} does not respond, and may have unflushed writes. To go without them, add --fence-silent; the mount \
                 can still resume. If it is dead, run `holdfast admin fence {}`",
                describe(*session, client_of(cx, *session)),
                session.0
            )))),
            // The others must not stay paused while it is fenced.
            Some(_) if self.stage == Stage::Pausing => self.start_over("its mounts keep falling silent".into()),
            Some(_) => {
                if silent.iter().any(|session| !self.fenced.contains(session)) {
                    self.fenced.extend(&silent);
                    self.until = cx.ticks + ticks(FLUSH_TIMEOUT);
                }
                Next::Fence(silent)
            }
            None if is_late && may_fence && awaited.iter().all(|(session, _)| is_fading(*session)) => {
                self.start_over("its mounts keep falling silent".into())
            }
            None => hold_up(cx, first, "did not flush in time, or runs release 0.1.0 and must be upgraded", is_late),
        })
    }

    fn await_writers(&mut self, cx: &VolumesContext<'_>, is_late: bool) -> Next {
        if let Some(next) = self.await_acknowledgements(cx, is_late) {
            return next;
        }
        if let Some((session, _)) = self.writers(cx).find(|(_, row)| row.phase != Phase::Attached) {
            return hold_up(cx, session, "has ended, and a storage node has not acknowledged that", is_late);
        }
        let writers: Vec<SessionId> = self.writers(cx).map(|(session, _)| session).collect();
        if let Some(session) = snapshots::writers(&cx.cluster.machine, self.new.volume).find(|id| !writers.contains(id))
        {
            return hold_up(cx, session, "has not finished mounting", is_late);
        }
        if self.stage == Stage::Flushing {
            return Next::Enter(Stage::Pausing);
        }
        match cx.look(|txn| families::is_storage_settled(txn, self.new.volume, &writers)) {
            Ok(true) => Next::Enter(Stage::Sealing(writers)),
            Ok(false) | Err(_) if !is_late => Next::Wait,
            Ok(false) | Err(_) => Next::Finish(Err(failed(
                "storage nodes have not finished a truncation; see `holdfast admin status`".into(),
            ))),
        }
    }

    fn command(&self, cx: &VolumesContext<'_>, id: VolumeId) -> Option<TakeSnapshot> {
        let Stage::Sealing(writers) = &self.stage else { return None };
        let cluster = &cx.cluster.machine;
        Some(TakeSnapshot {
            term: cx.volumes.term(),
            change: following::change(cx, cluster.families.get(self.family)?.clone()),
            volume: snapshots::record(cluster, self.new.volume)?,
            snapshot: snapshots::record(cluster, id)?,
            writers: writers.clone(),
        })
    }
}

/// Whether a session is silent and holds nothing writable.
fn is_skippable(cx: &VolumesContext<'_>, session: SessionId) -> bool {
    cx.volumes.machine.level().has(Feature::SnapshotsPastSilence)
        && cx.volumes.machine.sessions().get(&session).is_some_and(|row| {
            cx.is_session_silent(session, row) && cx.look(|txn| holds_writable(txn, session, row)) == Ok(false)
        })
}

/// A mount in words.
fn describe(session: SessionId, client: Option<&ClientRecord>) -> String {
    let at = client.map_or_else(String::new, |client| format!(" at {}:{}", client.host, client.mount_point));
    format!("the mount{at} (session {})", session.0)
}

/// The session's client, whichever shard knows it.
fn client_of<'a>(cx: &'a VolumesContext<'_>, session: SessionId) -> Option<&'a ClientRecord> {
    let attached = cx.volumes.machine.sessions().get(&session).map(|row| &row.client);
    attached.or_else(|| cx.cluster.machine.live.get(&session).map(|row| &row.client))
}

fn hold_up(cx: &VolumesContext<'_>, session: SessionId, why: &str, is_final: bool) -> Next {
    if !is_final {
        return Next::Wait;
    }
    let mount = describe(session, client_of(cx, session));
    Next::Finish(Err(failed(format!("{mount} {why}; if it is dead, run `holdfast admin fence {}`", session.0))))
}

fn failed(reason: String) -> MetadataError {
    MetadataError::SnapshotFailed { reason }
}
