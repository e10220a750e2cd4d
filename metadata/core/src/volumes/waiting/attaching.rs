//! Sessions waiting to attach, and what happens to the sessions that block them.
//!
//! | the other session | is alive | is silent for TTL and margin |
//! | --- | --- | --- |
//! | is an earlier generation of the same instance | ended | ended |
//! | is exclusive, or the newcomer is | the newcomer is refused | ended |
//! | holds the volume lease | recalled | ended |
//!
//! A newcomer sends nothing while it waits, so it must ask again before a silent session is ended for it.
//!
//! A dead mount of the newcomer's own host ends sooner: see [`super::predecessors`].
//!
//! `apply` checks again, so mutual exclusion does not depend on this module.

use super::endings::Endings;
use crate::api::{Effect, ticks};
use crate::command::VolumesCommand;
use crate::error::Fail;
use crate::replica::Outcome;
use crate::replies::{Asker, Waiter};
use crate::report::Report;
use crate::session_table::{InVolume, SessionTable};
use crate::tables::session::{Phase, SessionRow, superseding};
use crate::txn::Txn;
use crate::volumes::absences::Resumption;
use crate::volumes::context::VolumesContext;
use crate::volumes::following;
use crate::volumes::generations;
use crate::volumes::leasing::Leasing;
use crate::volumes::liveness::PRESENT_TICKS;
use crate::volumes::measuring::PATIENCE_TICKS;
use crate::volumes::pending::Purpose;
use crate::volumes::takeovers::Takeovers;
use holdfast_store::Batch;
use holdfast_types::{Instant, SessionId, VolumeId, check};
use holdfast_wire::end_reason::{EndReason, Wanted};
use holdfast_wire::lease::Rights;
use holdfast_wire::metadata::{ClientRecord, MetadataError};
use std::time::Duration;

/// How long a newcomer waits for a live session that excludes it, because umount(8) returns before the mount has
/// flushed and detached. This wait plus the renewal interval is shorter than the deadline of the client's request.
const LEAVING_TICKS: u64 = ticks(Duration::from_secs(3));

/// A session waiting to attach.
#[derive(Debug)]
struct Attaching {
    waiter: Waiter,
    command: VolumesCommand,
    volume: VolumeId,
    client: ClientRecord,
    /// The tick since which no other session has blocked this one.
    since: u64,
    asked: Instant,
    /// Until this tick, the request shows that its host is alive.
    present_until: u64,
    /// The leader refuses this session if it hears from a session that excludes it at or after this tick.
    refused_from: u64,
    /// Its claim already had a conflict when it arrived.
    is_refused: bool,
    proposed: bool,
}

impl InVolume for Attaching {
    fn volume(&self) -> VolumeId {
        self.volume
    }
}

/// The session for which others must make way.
struct Newcomer<'a> {
    session: SessionId,
    client: &'a ClientRecord,
    asked: Instant,
    is_present: bool,
}

/// What another session means for a newcomer, from the best to the worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Way {
    Clear,
    Blocked,
    /// The session is silent, but the newcomer's host may be cut off too.
    AskAgain,
}

/// The sessions waiting to attach.
#[derive(Debug, Default)]
pub(super) struct Newcomers {
    attaching: SessionTable<Attaching>,
}

impl Newcomers {
    /// The sessions that wait to attach to a volume.
    pub(super) fn of(&self, volume: VolumeId) -> Vec<SessionId> {
        self.attaching.of(volume).map(|(session, _)| session).collect()
    }

    /// The volume that a session waits for.
    pub(super) fn volume_of(&self, session: SessionId) -> Option<VolumeId> {
        self.attaching.get(&session).map(|attaching| attaching.volume)
    }

    pub(super) fn contains(&self, session: SessionId) -> bool {
        self.attaching.contains_key(&session)
    }

    /// The requests that are not proposed.
    pub(super) fn waiters(&self) -> impl Iterator<Item = Waiter> + '_ {
        self.attaching.values().filter(|attaching| !attaching.proposed).map(|attaching| attaching.waiter)
    }

    pub(super) fn attach_request(
        &mut self,
        cx: &mut VolumesContext<'_>,
        waiter: Waiter,
        session: SessionId,
        command: VolumesCommand,
    ) {
        let (volume, client) = match &command {
            VolumesCommand::Attach { volume, client, .. } => (volume.id, client.clone()),
            VolumesCommand::Resume { resume, .. } | VolumesCommand::ResumeV2 { resume, .. } => {
                (resume.volume.id, resume.client.clone())
            }
            _ => return,
        };
        // A mount that cannot resume must not disturb other sessions. `apply` makes the decision.
        let is_refused = command.resume().is_some_and(|(resume, footprint)| {
            cx.look(|txn| Resumption::new(volume, &resume.claim, footprint).check(txn, &client)).is_err()
        });
        let since = cx.ticks;
        let asked = cx.now;
        let refused_from = cx.ticks + LEAVING_TICKS;
        let present_until = cx.ticks + PRESENT_TICKS;
        let attaching = Attaching {
            waiter,
            volume,
            client,
            since,
            asked,
            present_until,
            refused_from,
            is_refused,
            proposed: false,
            command,
        };
        if let Some(before) = self.attaching.insert(session, attaching) {
            let reason = "a newer attach request of the session replaced this one".into();
            cx.refuse(before.waiter.asker, MetadataError::Unavailable { reason });
        }
    }

    pub(super) fn attach_proposed(
        &mut self,
        cx: &mut VolumesContext<'_>,
        endings: &mut Endings,
        session: SessionId,
        outcome: Outcome,
    ) {
        let Some(attaching) = self.attaching.get_mut(&session) else { return };
        let asker = attaching.waiter.asker;
        let resumes = attaching.command.resume().is_some();
        match outcome {
            Outcome::Applied(output) => {
                if resumes && let Err(error) = output.result {
                    self.attaching.remove(&session);
                    return refuse_resume(cx, endings, asker, session, error);
                }
                if let Some((resume, _)) = attaching.command.resume()
                    && output.result.is_ok()
                    && !output.repeated
                {
                    let previous = resume.claim.previous;
                    let client = attaching.client.clone();
                    cx.out.push(Effect::Report(Report::Resumed { previous, session, client }));
                }
                // Until it ends, the session would hold up the volume's snapshots and its deletion.
                if let Err(MetadataError::Superseded { by }) = output.result {
                    endings.end(session, EndReason::Superseded(by));
                    cx.forward_fence(session);
                }
                self.attaching.remove(&session);
                // The session sent nothing while it waited. Mark it as heard, or a newcomer would find it silent.
                cx.liveness.hear(session, cx.ticks);
                cx.answer(asker, Some(output.at), output.result);
            }
            Outcome::Wait => {
                attaching.proposed = false;
                attaching.is_refused = false;
            }
            Outcome::Lost => {
                self.attaching.remove(&session);
                let reason = "leadership was lost before the session was attached".into();
                cx.refuse(asker, MetadataError::Unavailable { reason });
            }
        }
    }

    /// Refuses unproposed requests that reached their deadline or lost their connection. Their clients may retry.
    pub(super) fn tick_attaching(&mut self, cx: &mut VolumesContext<'_>) {
        let now = cx.now;
        let late: Vec<SessionId> = self
            .attaching
            .iter()
            .filter(|(_, attaching)| {
                !attaching.proposed && (attaching.waiter.is_due(now) || !cx.is_open(attaching.waiter.asker))
            })
            .map(|(session, _)| *session)
            .collect();
        for session in late {
            if let Some(attaching) = self.attaching.remove(&session) {
                let reason = "another session has not released the volume lease yet".into();
                cx.refuse(attaching.waiter.asker, MetadataError::Unavailable { reason });
            }
        }
    }

    /// Attaches a session, or deals with the sessions that block it. `others` are those of its volume.
    pub(super) fn drive_attaching(
        &mut self,
        cx: &mut VolumesContext<'_>,
        leasing: &mut Leasing,
        endings: &mut Endings,
        takeovers: &mut Takeovers,
        session: SessionId,
        others: &[(SessionId, SessionRow)],
    ) {
        let Some(attaching) = self.attaching.get(&session) else { return };
        if attaching.proposed || !following::is_current(cx, attaching.volume) {
            return;
        }
        let is_attached = others.iter().any(|(other, _)| *other == session);
        let client = attaching.client.clone();
        let Attaching { waiter, volume, since, asked, present_until, .. } = *attaching;
        // A superseded newcomer must not disturb other sessions: `apply` refuses it.
        let is_superseded = is_superseded(cx, attaching.volume, &client);
        let others = if is_attached || is_superseded || attaching.is_refused { &[] } else { others };
        if let Some(error) = others.iter().find_map(|(other, row)| excluded_by(cx, *other, row, attaching)) {
            self.attaching.remove(&session);
            endings.end(session, EndReason::from(&error));
            return cx.refuse(waiter.asker, error);
        }
        let may_stay =
            |(other, row): &(SessionId, SessionRow)| excludes(row, &client) && !cx.is_session_silent(*other, row);
        if others.iter().any(may_stay) {
            // End no session for a newcomer that may still be refused.
            if let Some(attaching) = self.attaching.get_mut(&session) {
                attaching.since = cx.ticks;
            }
            return;
        }
        let newcomer = Newcomer { session, client: &client, asked, is_present: cx.ticks <= present_until };
        let mut way = Way::Clear;
        for (other, row) in others {
            way = way.max(match &row.phase {
                Phase::Ending { .. } => Way::Blocked,
                Phase::Attached => make_way(cx, leasing, endings, takeovers, *other, row, &newcomer),
            });
        }
        if check!("a newcomer must ask again before a fence", way == Way::AskAgain) {
            self.attaching.remove(&session);
            let reason = "a silent session holds the volume; the next request fences it".into();
            return cx.refuse(waiter.asker, MetadataError::Unavailable { reason });
        }
        let now = cx.ticks;
        // Wait only briefly for length recovery and late comparisons. After that, only users of the affected files wait.
        let measuring = !is_attached
            && now < since + PATIENCE_TICKS
            && (cx.volumes.machine.is_measuring(volume) || cx.cluster.machine.is_being_compared(volume));
        let Some(attaching) = self.attaching.get_mut(&session) else { return };
        if way == Way::Blocked {
            attaching.since = now;
        } else if !measuring {
            attaching.proposed = true;
            let mut command = attaching.command.clone();
            if cx.cluster.machine.credentials.owner(session).is_some_and(|owner| owner.credential.squashes_root()) {
                command = VolumesCommand::Squashed { session, attach: Box::new(command) };
            }
            cx.propose(Purpose::Attach(session), command);
        }
    }
}

/// Whether a session excludes a new one for as long as it is live.
fn excludes(row: &SessionRow, newcomer: &ClientRecord) -> bool {
    let stays = row.phase == Phase::Attached && superseding(newcomer, &row.client).is_none();
    stays && (row.client.exclusive || newcomer.exclusive)
}

/// Refuses a resume, and ends the session that was opened for it.
fn refuse_resume(
    cx: &mut VolumesContext<'_>,
    endings: &mut Endings,
    asker: Asker,
    session: SessionId,
    error: MetadataError,
) {
    endings.end(session, EndReason::Other("its mount could not resume".into()));
    // At once, or administrators would see the zombie as a mount that is attaching.
    cx.forward_fence(session);
    cx.refuse(asker, error);
}

/// The error for a newcomer that this session excludes.
fn excluded_by(
    cx: &VolumesContext<'_>,
    session: SessionId,
    row: &SessionRow,
    newcomer: &Attaching,
) -> Option<MetadataError> {
    let ClientRecord { host, mount_point, exclusive, .. } = &row.client;
    let heard = cx.liveness.is_heard_since(session, newcomer.refused_from);
    (heard && excludes(row, &newcomer.client)).then(|| MetadataError::MountedElsewhere {
        session,
        at: format!("{host}:{mount_point}"),
        exclusive: *exclusive,
    })
}

fn is_superseded(cx: &VolumesContext<'_>, volume: VolumeId, client: &ClientRecord) -> bool {
    let nothing = Batch::new();
    let txn = Txn::new(&**cx.volumes.table(), cx.volumes.hot(), &nothing);
    matches!(generations::admits(&txn, volume, client), Err(Fail::Unkept(_)))
}

/// Ends `session` or recalls its volume lease if it blocks the newcomer.
fn make_way(
    cx: &mut VolumesContext<'_>,
    leasing: &mut Leasing,
    endings: &mut Endings,
    takeovers: &mut Takeovers,
    session: SessionId,
    row: &SessionRow,
    newcomer: &Newcomer<'_>,
) -> Way {
    if superseding(&row.client, newcomer.client).is_some() {
        // The newcomer is superseded, and `apply` refuses it.
        return Way::Clear;
    }
    let greater = superseding(newcomer.client, &row.client);
    if greater.is_none() && !row.lease.rights().has(Rights::EXCLUDE_SESSIONS) && !newcomer.client.exclusive {
        return Way::Clear;
    }
    takeovers.request_end(cx, session, Some(newcomer.session), newcomer.asked);
    if let Some(generation) = greater {
        endings.end(session, EndReason::Superseded(generation));
    } else if cx.is_session_silent(session, row) {
        if !newcomer.is_present {
            return Way::AskAgain;
        }
        endings.end_if_silent(session, EndReason::Displaced(Wanted::Volume));
    } else {
        leasing.with_leases(cx, |leases, view, out| leases.recall_for_attach(view, newcomer.session, row.volume, out));
    }
    Way::Blocked
}
