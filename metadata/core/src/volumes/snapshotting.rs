//! Takes snapshots on shard 1's leader. `docs/design/snapshots.md` explains the steps.
//!
//! ```text
//! Queued ──▶ Flushing ──▶ Pausing ──▶ Sealing ──▶ Committing ──▶ Listing ──▶ answered
//!    ▲                                   └──a mount came or went──┴──▶ the writers go on, and it starts over
//!    └───────────────────────────────────────────────────────────────────┘
//! ```
//! * A paused session is released only when no command of its pause can be committed any more.
//! * An attempt takes a group of volumes through each stage together. A single snapshot is a group of one.
//! * A family is in one attempt at a time. An attempt gets all its families at once, so two never wait for each other.
//! * A snapshot recalls no lease.
//! * A silent session that holds nothing writable is skipped. It needs the leader before it can write, so the snapshot
//!   is committed only if it is still silent when the storage nodes have the new layer.
//! * Any other silent session fails the snapshot, or on request is ended so that it can resume.

use super::context::VolumesContext;
use super::generations;
use super::leasing::Leasing;
use super::pending::Purpose;
use super::unflushed::holds_writable;
use super::waiting::SessionWaits;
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
use holdfast_types::{InjectedBug, SessionId, VolumeId};
use holdfast_wire::metadata::{ClientRecord, Event, MetadataError, Response};
use holdfast_wire::namespace::Outcome;
use holdfast_wire::snapshot::{
    FENCE_SILENT_LABEL, FLUSH_TIMEOUT, LACKS_WRITES_LABEL, NewGroup, PAUSE_TIMEOUT, Seal, Snapshot,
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
    /// With the writers of each volume.
    Sealing(Vec<Vec<SessionId>>),
    /// With the snapshot of each volume.
    Committing(Vec<VolumeId>),
    Listing(Vec<VolumeId>),
}

/// One request, from its arrival until its result.
#[derive(Debug)]
struct Attempt {
    new: NewGroup,
    families: BTreeSet<VolumeId>,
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
    Finish(Result<Vec<Snapshot>, MetadataError>),
}

/// The snapshots in progress.
#[derive(Debug, Default)]
pub(super) struct Snapshotting {
    attempts: Vec<Attempt>,
    /// The paused sessions, each with the number of its pause.
    paused: Vec<(Waiter, SessionId, u64)>,
    /// The latest results, for the retries of their requests.
    results: VecDeque<(u128, Result<Vec<Snapshot>, MetadataError>)>,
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
            .any(|one| one.families.contains(&family) && matches!(one.stage, Stage::Sealing(_) | Stage::Committing(_)))
    }

    /// The name of each attempt's stage.
    pub(super) fn stages(&self) -> Vec<&'static str> {
        let name = |attempt: &Attempt| match attempt.stage {
            Stage::Queued => "queued",
            Stage::Flushing => "flushing",
            Stage::Pausing => "pausing",
            Stage::Sealing(_) => "sealing",
            Stage::Committing(_) => "committing",
            Stage::Listing(_) => "listing",
        };
        self.attempts.iter().map(name).collect()
    }

    /// Starts an attempt, or joins the request that this one repeats.
    pub(super) fn request(&mut self, cx: &mut VolumesContext<'_>, waiter: Waiter, mut new: NewGroup) {
        if let Some((_, result)) = self.results.iter().find(|(nonce, _)| *nonce == new.nonce) {
            return cx.answer(waiter.asker, None, result.clone().map(Response::Snapshots));
        }
        if let Some(attempt) = self.attempts.iter_mut().find(|attempt| attempt.new.nonce == new.nonce) {
            return attempt.waiters.push(waiter);
        }
        let families: BTreeSet<VolumeId> = match new.volumes.iter().map(|volume| family_of(cx, *volume)).collect() {
            Ok(families) => families,
            Err(error) => return cx.refuse(waiter.asker, error),
        };
        if self.attempts.len() >= ATTEMPTS_MAX {
            return cx
                .refuse(waiter.asker, MetadataError::Unavailable { reason: "too many snapshots are queued".into() });
        }
        while cx.config.bugs.has(InjectedBug::GroupTakenInTurn) && new.volumes.len() > 1 {
            let volumes = vec![new.volumes.remove(0)];
            self.attempts.push(Attempt::new(cx, NewGroup { volumes, ..new.clone() }, families.clone(), Vec::new()));
        }
        self.attempts.push(Attempt::new(cx, new, families, vec![waiter]));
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
        let Stage::Committing(ids) = &attempt.stage else { return };
        self.look = true;
        match outcome {
            Proposed::Applied(output) => match output.result {
                Ok(_) => attempt.stage = Stage::Listing(ids.clone()),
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
    pub(super) fn drive(&mut self, cx: &mut VolumesContext<'_>, leasing: &mut Leasing, waiting: &mut SessionWaits) {
        if !std::mem::take(&mut self.look) {
            return;
        }
        let mut at = 0;
        while at < self.attempts.len() {
            let is_busy = self.is_busy(at);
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
                        cx.answer(waiter.asker, None, result.clone().map(Response::Snapshots));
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

    /// Whether another attempt has one of this one's families, or has waited longer for it along with others. Without the
    /// second rule, snapshots of two volumes could take turns and keep a group of both waiting.
    fn is_busy(&self, at: usize) -> bool {
        let families = &self.attempts[at].families;
        self.attempts.iter().enumerate().any(|(position, other)| {
            let is_ahead = position < at && other.stage == Stage::Queued && other.families.len() > 1;
            (other.is_active() || is_ahead) && !other.families.is_disjoint(families)
        })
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
                attempt.skipped =
                    writers.iter().flatten().copied().filter(|id| !attempt.acknowledged.contains(id)).collect();
                attempt.is_enforced = false;
                match attempt.labelled(cx) {
                    Ok(new) => {
                        let pause = attempt.number;
                        let seals =
                            new.members().zip(writers.clone()).map(|(new, writers)| Seal { new, pause, writers });
                        cx.forwards.ask(ShardRequest::Seal(pause, seals.collect()), cx.cluster, cx.ticks, cx.out);
                    }
                    Err(error) => attempt.refusal = Some(error),
                }
            }
            Stage::Committing(ids) => match attempt.command(cx, ids) {
                Ok(take) => cx.propose(Purpose::Snapshot(attempt.number), VolumesCommand::Family(Box::new(take))),
                Err(error) => attempt.refusal = Some(error),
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
    fn new(cx: &VolumesContext<'_>, new: NewGroup, families: BTreeSet<VolumeId>, waiters: Vec<Waiter>) -> Self {
        Self {
            new,
            families,
            stage: Stage::Queued,
            number: 0,
            acknowledged: BTreeSet::new(),
            skipped: Vec::new(),
            is_enforced: false,
            fenced: BTreeSet::new(),
            until: cx.ticks + ticks(FLUSH_TIMEOUT),
            rounds: 0,
            refusal: None,
            waiters,
        }
    }

    fn is_active(&self) -> bool {
        !matches!(self.stage, Stage::Queued | Stage::Listing(_))
    }

    fn is_paused(&self, number: u64) -> bool {
        self.number == number && matches!(self.stage, Stage::Pausing | Stage::Sealing(_) | Stage::Committing(_))
    }

    fn writers<'a>(&self, cx: &'a VolumesContext<'_>) -> impl Iterator<Item = (SessionId, &'a SessionRow)> + use<'a> {
        self.new.volumes.clone().into_iter().flat_map(|volume| writers_of(cx, volume))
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

    /// The snapshots that shard 0 lists for this request.
    fn listed(&self, cx: &VolumesContext<'_>) -> Vec<Snapshot> {
        let cluster = &cx.cluster.machine;
        let volumes = self.new.volumes.iter().filter_map(|volume| cluster.volumes.get(volume));
        let rows = volumes.filter_map(|volume| cluster.families.named(&volume.record.name, &self.new.name));
        rows.filter(|row| row.nonce == self.new.nonce).map(|row| row.snapshot.clone()).collect()
    }

    /// Ends with the listed snapshots, if those are all.
    fn finish(&self, listed: Vec<Snapshot>) -> Next {
        if listed.len() < self.new.volumes.len() {
            return Next::Finish(Err(failed("it was deleted at once, or its name was taken meanwhile".into())));
        }
        Next::Finish(Ok(listed))
    }

    /// `is_busy`: it must leave one of its families to another attempt.
    fn next(&mut self, cx: &VolumesContext<'_>, is_busy: bool) -> Next {
        let families = &cx.cluster.machine.families;
        let listed = self.listed(cx);
        let is_late = cx.ticks >= self.until;
        let wait = |reason: &str| if is_late { Next::Finish(Err(failed(reason.into()))) } else { Next::Wait };
        match (&self.stage, self.refusal.take()) {
            (_, Some(MetadataError::SnapshotFailed { reason })) => self.start_over(reason),
            (_, Some(error)) => Next::Finish(Err(error)),
            (Stage::Committing(_), _) => Next::Wait,
            (Stage::Listing(ids), _) if families.pending().any(|row| ids.contains(&row.snapshot.id)) => Next::Wait,
            (Stage::Listing(ids), _) => {
                let rows = ids.iter().filter_map(|id| families.snapshots().get(id));
                self.finish(rows.map(|row| row.snapshot.clone()).collect())
            }
            _ if !listed.is_empty() => self.finish(listed),
            // An earlier leader may have committed it.
            (Stage::Queued, _) if families.pending().any(|row| row.nonce == self.new.nonce) => Next::Wait,
            (Stage::Queued, _) if is_busy || !self.new.volumes.iter().all(|id| following::is_current(cx, *id)) => {
                wait("other snapshots of the volume or its clones take too long")
            }
            (Stage::Queued, _) if self.new.volumes.iter().any(|id| following::awaits_browsers(cx, *id)) => {
                wait("a storage node has not acknowledged the deletion of a snapshot; see `holdfast status`")
            }
            (Stage::Queued, _) => Next::Enter(Stage::Flushing),
            (Stage::Flushing | Stage::Pausing, _) => self.await_writers(cx, is_late),
            (Stage::Sealing(_), _) if !self.skipped.iter().all(|session| is_skippable(cx, *session)) => {
                self.start_over("a silent mount has come back meanwhile".into())
            }
            (Stage::Sealing(_), _) => {
                let sealed: Vec<VolumeId> =
                    families.sealed_in(self.new.shard(), self.number).map(|row| row.snapshot.id).collect();
                if sealed.is_empty() {
                    wait("the cluster's metadata shard has no leader")
                } else if !self.skipped.is_empty() && !self.is_enforced {
                    wait("a storage node has not acknowledged the snapshot; see `holdfast status`")
                } else {
                    Next::Enter(Stage::Committing(sealed))
                }
            }
        }
    }

    fn start_over(&mut self, reason: String) -> Next {
        self.rounds += 1;
        if self.rounds <= ROUNDS_MAX { Next::Enter(Stage::Queued) } else { Next::Finish(Err(failed(reason))) }
    }

    /// The request with the labels that the snapshots get. Writes that one member lacks are missing from the whole group.
    fn labelled(&self, cx: &VolumesContext<'_>) -> Result<NewGroup, MetadataError> {
        let mut new = self.new.clone();
        new.labels.remove(FENCE_SILENT_LABEL);
        let mut absent = Vec::new();
        for volume in &new.volumes {
            absent.extend(cx.look(|txn| absences::with_unflushed(txn, *volume))?);
        }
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
        let may_fence = self.new.labels.contains_key(FENCE_SILENT_LABEL);
        // A host that dies during the attempt does not count as silent before the stage is over.
        let is_fading = |session: SessionId| cx.liveness.ticks_left(session, cx.ticks) < ticks(SESSION_TTL) / 2;
        Some(match silent.first() {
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
            None => hold_up(cx, first, "did not flush in time", is_late),
        })
    }

    fn await_writers(&mut self, cx: &VolumesContext<'_>, is_late: bool) -> Next {
        if let Some(next) = self.await_acknowledgements(cx, is_late) {
            return next;
        }
        if let Some((session, _)) = self.writers(cx).find(|(_, row)| row.phase != Phase::Attached) {
            return hold_up(cx, session, "has ended, and a storage node has not acknowledged that", is_late);
        }
        let sessions_of = |volume: &VolumeId| writers_of(cx, *volume).map(|(session, _)| session).collect();
        let writers: Vec<Vec<SessionId>> = self.new.volumes.iter().map(sessions_of).collect();
        let members = || self.new.volumes.iter().copied().zip(&writers);
        for (volume, attached) in members() {
            if let Some(session) = snapshots::writers(&cx.cluster.machine, volume).find(|id| !attached.contains(id)) {
                return hold_up(cx, session, "has not finished mounting", is_late);
            }
        }
        if self.stage == Stage::Flushing {
            return Next::Enter(Stage::Pausing);
        }
        if members().all(|(volume, own)| cx.look(|txn| families::is_storage_settled(txn, volume, own)) == Ok(true)) {
            Next::Enter(Stage::Sealing(writers))
        } else if is_late {
            let reason = "storage nodes have not finished a truncation; see `holdfast status`";
            Next::Finish(Err(failed(reason.into())))
        } else {
            Next::Wait
        }
    }

    /// The command that commits the sealed snapshots `ids`.
    fn command(&self, cx: &VolumesContext<'_>, ids: &[VolumeId]) -> Result<FamilyCommand, MetadataError> {
        let Stage::Sealing(writers) = &self.stage else { unreachable!("a commit follows a seal") };
        assert_eq!(ids.len(), self.new.volumes.len(), "shard 0 seals all volumes of a pause, or none");
        let cluster = &cx.cluster.machine;
        let take = |volume: VolumeId, id: VolumeId, writers: &[SessionId]| {
            let volume = snapshots::record(cluster, volume)?;
            Some(TakeSnapshot {
                term: cx.volumes.term(),
                change: following::change(cx, cluster.families.get(volume.family())?.clone()),
                volume,
                snapshot: snapshots::record(cluster, id)?,
                writers: writers.to_vec(),
            })
        };
        let members = self.new.volumes.iter().zip(ids).zip(writers);
        let takes = members.map(|((volume, id), own)| take(*volume, *id, own).ok_or_else(|| no_volume(*volume)));
        // One volume needs no feature level 5.
        Ok(match <[TakeSnapshot; 1]>::try_from(takes.collect::<Result<Vec<_>, _>>()?) {
            Ok([take]) => FamilyCommand::Take(take),
            Err(takes) => FamilyCommand::TakeGroup(takes),
        })
    }
}

/// Only shard 0's leader knows whether a volume is still deleted, and then refuses the seal.
fn family_of(cx: &VolumesContext<'_>, volume: VolumeId) -> Result<VolumeId, MetadataError> {
    let cluster = &cx.cluster.machine;
    match cluster.volume_or_deleted(volume) {
        Some(record) => Ok(record.family()),
        None if volume.serial() > cluster.settings.volume_newest => {
            Err(MetadataError::Unavailable { reason: "the volume is not known here yet; try again".into() })
        }
        None => Err(no_volume(volume)),
    }
}

/// A volume's sessions that can write, ascending.
fn writers_of<'a>(
    cx: &'a VolumesContext<'_>,
    volume: VolumeId,
) -> impl Iterator<Item = (SessionId, &'a SessionRow)> + use<'a> {
    cx.volumes.machine.sessions().of(volume).filter(|(_, row)| !row.read_only)
}

fn no_volume(volume: VolumeId) -> MetadataError {
    MetadataError::NoVolume { name: format!("of id {}", volume.0) }
}

/// Whether a session is silent and holds nothing writable.
fn is_skippable(cx: &VolumesContext<'_>, session: SessionId) -> bool {
    cx.volumes.machine.sessions().get(&session).is_some_and(|row| {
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
