//! Sessions waiting to attach, and what happens to the sessions that block them.
//!
//! | the other session | is alive | is silent for TTL and margin |
//! | --- | --- | --- |
//! | is an earlier generation of the same instance | ended | ended |
//! | is exclusive, or the newcomer is | the newcomer is refused | ended |
//! | holds the volume lease | recalled | ended |
//!
//! `apply` checks again, so mutual exclusion does not depend on this module.

use crate::api::{Effect, ticks};
use crate::command::VolumesCommand;
use crate::error::Fail;
use crate::replica::Outcome;
use crate::replies::{Asker, Waiter};
use crate::report::Report;
use crate::tables::session::{Phase, SessionRow, Told, superseding};
use crate::txn::Txn;
use crate::volumes::absences;
use crate::volumes::context::VolumesContext;
use crate::volumes::generations;
use crate::volumes::lead::Work;
use crate::volumes::lengths::PATIENCE_TICKS;
use crate::volumes::takeovers::{WANTED, superseded};
use holdfast_store::Batch;
use holdfast_types::{Instant, SessionId, VolumeId};
use holdfast_wire::level::Level;
use holdfast_wire::metadata::{ClientRecord, MetadataError};
use holdfast_wire::resume::{Resume, SILENT};
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a newcomer waits for a live session that excludes it, because umount(8) returns before the mount has
/// flushed and detached. This wait plus the renewal interval is shorter than the deadline of the client's request.
const LEAVING_TICKS: u64 = ticks(Duration::from_secs(3));

/// A session waiting to attach.
#[derive(Debug)]
pub(super) struct Attaching {
    pub(super) waiter: Waiter,
    command: VolumesCommand,
    pub(super) volume: VolumeId,
    client: ClientRecord,
    /// The tick since which no other session has blocked this one.
    since: u64,
    asked: Instant,
    /// The leader refuses this session if it hears from a session that excludes it at or after this tick.
    refused_from: u64,
    /// Its claim already had a conflict when it arrived.
    is_refused: bool,
    pub(super) proposed: bool,
}

impl VolumesContext<'_> {
    pub(in crate::volumes) fn attach_request(&mut self, waiter: Waiter, session: SessionId, command: VolumesCommand) {
        let (volume, client) = match &command {
            VolumesCommand::Attach { volume, client, .. } => (volume.id, client.clone()),
            VolumesCommand::Resume { resume, .. } => (resume.volume.id, resume.client.clone()),
            _ => return,
        };
        // A mount that cannot resume must not disturb other sessions. `apply` makes the decision.
        let is_refused = matches!(&command, VolumesCommand::Resume { resume, .. }
            if self.look(|txn| absences::check(txn, volume, &client, &resume.claim)).is_err());
        let (since, asked, refused_from) = (self.ticks, self.now, self.ticks + LEAVING_TICKS);
        let attaching =
            Attaching { waiter, volume, client, since, asked, refused_from, is_refused, proposed: false, command };
        self.volumes_lead.waiting.look = true;
        if let Some(before) = self.volumes_lead.waiting.attaching.insert(session, attaching) {
            let reason = "a newer attach request of the session replaced this one".into();
            self.refuse(before.waiter.asker, MetadataError::Unavailable { reason });
        }
    }

    pub(in crate::volumes) fn attach_proposed(&mut self, session: SessionId, outcome: Outcome) {
        let Some(attaching) = self.volumes_lead.waiting.attaching.get_mut(&session) else { return };
        let asker = attaching.waiter.asker;
        let resumes = matches!(attaching.command, VolumesCommand::Resume { .. });
        match outcome {
            Outcome::Applied(output) => {
                if resumes && let Err(error) = output.result {
                    self.volumes_lead.waiting.attaching.remove(&session);
                    return self.refuse_resume(asker, session, error);
                }
                if let (VolumesCommand::Resume { resume, .. }, Ok(_), false) =
                    (&attaching.command, &output.result, output.repeated)
                {
                    let (previous, client) = (resume.claim.previous, attaching.client.clone());
                    self.out.push(Effect::Report(Report::Resumed { previous, session, client }));
                }
                self.volumes_lead.waiting.attaching.remove(&session);
                // The session sent nothing while it waited. Mark it as heard, or a newcomer would find it silent.
                self.volumes_lead.waiting.heard.insert(session, self.ticks);
                self.answer(asker, Some(output.at), output.result);
            }
            Outcome::Wait => {
                (attaching.proposed, attaching.is_refused) = (false, false);
                self.volumes_lead.waiting.look = true;
            }
            Outcome::Lost => {
                self.volumes_lead.waiting.attaching.remove(&session);
                let reason = "leadership was lost before the session was attached".into();
                self.refuse(asker, MetadataError::Unavailable { reason });
            }
        }
    }

    pub(in crate::volumes) fn resume_request(&mut self, waiter: Waiter, session: SessionId, resume: Box<Resume>) {
        match self.volumes.machine.level().require(Level::V2, "resuming a mount") {
            Ok(()) => self.attach_request(waiter, session, VolumesCommand::Resume { session, resume }),
            Err(error) => self.refuse_resume(waiter.asker, session, error.into()),
        }
    }

    /// Whether a session's volume has absences. A stale answer loses a report of uses, which only keeps a mount out.
    pub(in crate::volumes) fn is_watched(&self, session: SessionId) -> bool {
        let volume = self.volumes.machine.sessions().get(&session).map(|row| row.volume);
        volume.is_some_and(|volume| self.look(|txn| absences::is_watched(txn, volume)) == Ok(true))
    }

    /// Refuses a resume, and ends the session that was opened for it.
    fn refuse_resume(&mut self, asker: Asker, session: SessionId, error: MetadataError) {
        self.volumes_lead.waiting.to_end.insert(session, "its mount could not resume".into());
        // At once, or administrators would see the zombie as a mount that is attaching.
        self.forward_fence(session);
        self.volumes_lead.waiting.look = true;
        self.refuse(asker, error);
    }

    /// Refuses unproposed requests that reached their deadline or lost their connection. Their clients may retry.
    pub(super) fn tick_attaching(&mut self) {
        let now = self.now;
        let late: Vec<SessionId> = self
            .volumes_lead
            .waiting
            .attaching
            .iter()
            .filter(|(_, attaching)| {
                !attaching.proposed && (attaching.waiter.is_due(now) || !self.is_open(attaching.waiter.asker))
            })
            .map(|(session, _)| *session)
            .collect();
        for session in late {
            if let Some(attaching) = self.volumes_lead.waiting.attaching.remove(&session) {
                let reason = "another session has not released the volume lease yet".into();
                self.refuse(attaching.waiter.asker, MetadataError::Unavailable { reason });
            }
        }
    }

    /// Attaches a session, or deals with the sessions that block it.
    pub(super) fn drive_attaching(
        &mut self,
        session: SessionId,
        volumes: &BTreeMap<VolumeId, Vec<(SessionId, SessionRow)>>,
    ) {
        let Some(attaching) = self.volumes_lead.waiting.attaching.get(&session) else { return };
        if attaching.proposed {
            return;
        }
        let none = Vec::new();
        let others = volumes.get(&attaching.volume).unwrap_or(&none);
        let is_attached = others.iter().any(|(other, _)| *other == session);
        let client = attaching.client.clone();
        let (volume, since, asked) = (attaching.volume, attaching.since, attaching.asked);
        let mut clear = true;
        // A superseded newcomer must not disturb other sessions: `apply` refuses it.
        let is_superseded = self.is_superseded(attaching.volume, &client);
        let others = if is_attached || is_superseded || attaching.is_refused { &none } else { others };
        if let Some(error) = others.iter().find_map(|(other, row)| self.excluded_by(*other, row, attaching)) {
            let asker = attaching.waiter.asker;
            self.volumes_lead.waiting.attaching.remove(&session);
            self.volumes_lead.waiting.to_end.insert(session, error.to_string());
            return self.refuse(asker, error);
        }
        let may_stay =
            |(other, row): &(SessionId, SessionRow)| excludes(row, &client) && !self.is_session_silent(*other, row);
        if others.iter().any(may_stay) {
            // End no session for a newcomer that may still be refused.
            self.volumes_lead.waiting.attaching.entry(session).and_modify(|attaching| attaching.since = self.ticks);
            return;
        }
        for (other, row) in others {
            match &row.phase {
                Phase::Ending { .. } => clear = false,
                Phase::Attached => clear &= self.make_way(*other, row, (session, &client, asked)),
            }
        }
        let now = self.ticks;
        // Wait only briefly for length recovery. After that, only users of the affected files wait.
        let measuring = !is_attached && now < since + PATIENCE_TICKS && self.volumes.machine.is_measuring(volume);
        let Some(attaching) = self.volumes_lead.waiting.attaching.get_mut(&session) else { return };
        if !clear {
            attaching.since = now;
        } else if !measuring {
            attaching.proposed = true;
            let mut command = attaching.command.clone();
            if self.cluster.machine.credentials.owner(session).is_some_and(|owner| owner.credential.squashes_root()) {
                command = VolumesCommand::Squashed { session, attach: Box::new(command) };
            }
            self.propose_attach(session, command);
        }
    }

    /// The error for a newcomer that this session excludes.
    fn excluded_by(&self, session: SessionId, row: &SessionRow, newcomer: &Attaching) -> Option<MetadataError> {
        let ClientRecord { host, mount_point, exclusive, .. } = &row.client;
        let heard = self.volumes_lead.waiting.heard.get(&session).is_some_and(|heard| *heard >= newcomer.refused_from);
        (heard && excludes(row, &newcomer.client)).then(|| MetadataError::MountedElsewhere {
            session,
            at: format!("{host}:{mount_point}"),
            exclusive: *exclusive,
        })
    }

    fn is_superseded(&self, volume: VolumeId, client: &ClientRecord) -> bool {
        let nothing = Batch::new();
        let txn = Txn::new(&**self.volumes.table(), self.volumes.hot(), &nothing);
        matches!(generations::admits(&txn, volume, client), Err(Fail::Unkept(_)))
    }

    /// Ends `session` or recalls its volume lease if it blocks the newcomer. Returns true if it does not block it.
    fn make_way(
        &mut self,
        session: SessionId,
        row: &SessionRow,
        (by, newcomer, asked): (SessionId, &ClientRecord, Instant),
    ) -> bool {
        if superseding(&row.client, newcomer).is_some() {
            // The newcomer is superseded, and `apply` refuses it.
            return true;
        }
        let greater = superseding(newcomer, &row.client);
        if greater.is_none() && !row.caching && !newcomer.exclusive {
            return true;
        }
        self.request_end(session, Some(by), asked);
        if let Some(generation) = greater {
            self.volumes_lead.waiting.to_end.insert(session, superseded(generation));
        } else if self.is_session_silent(session, row) {
            let reason = format!("{SILENT} {WANTED} the volume");
            self.volumes_lead.waiting.to_end_silent.insert(session, reason);
        } else if row.told != Told::Stop {
            self.propose_own(Work::Recall(session), VolumesCommand::Recall { session });
        }
        false
    }
}

/// Whether a session excludes a new one for as long as it is live.
fn excludes(row: &SessionRow, newcomer: &ClientRecord) -> bool {
    let stays = row.phase == Phase::Attached && superseding(newcomer, &row.client).is_none();
    stays && (row.client.exclusive || newcomer.exclusive)
}
