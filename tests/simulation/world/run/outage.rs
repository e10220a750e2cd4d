//! A host with an open, locked log is cut off, and is fenced because another host opens that log. It resumes if the
//! other host only read what it held, and stays out otherwise. The seed selects what the other host does, whether it
//! stays, and when the first host's worker restarts.

use super::crossing::run_told;
use super::{Failure, Outcome, Sim};
use crate::blocks::{SLOT_BYTES, fill, offset_of};
use crate::script::{APART, State};
use holdfast_client_core::{Call, ClientError, HandleId, OpenMode, Reply};
use holdfast_sim::Actor;
use holdfast_types::{FileName, InjectedBug, InodeId, SessionId, ShardId};
use holdfast_wire::lock::{Lock, LockKind, LockSpace};
use holdfast_wire::metadata::Request;
use holdfast_wire::namespace::{NewNode, SetAttributes};
use std::time::Duration;

/// Deadline for the whole scenario.
const OVER_BY: Duration = Duration::from_secs(60);
/// Deadline for each call, which may wait for a silent session.
const ANSWERED_WITHIN: Duration = Duration::from_secs(30);
const ABSENT: usize = 0;
const OTHER: usize = 1;

/// What the other host does during the outage, after it has read the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Meanwhile {
    /// Rewrites a file that the absent host had cached and closed, and takes a lock that does not conflict.
    OtherFiles,
    /// An open takes nothing.
    OpensForWriting,
    LocksAndUnlocks,
    ChangesAndRestores,
    AdministratorFences,
}

/// The number of seeds that cover every combination of `Meanwhile` and the other host's staying.
pub const OUTAGES: u64 = 10;

pub(super) fn name(text: &str) -> FileName {
    FileName::new(text.as_bytes()).expect("a valid name")
}

pub(super) fn set_lock(inode: InodeId, byte: u64, kind: Option<LockKind>) -> Call {
    let lock = Lock { space: LockSpace::Range, owner: 1, pid: 1, start: byte, end: byte, kind };
    Call::SetLock { inode, lock, wait: false }
}

pub(super) fn create(text: &str, node: NewNode) -> Call {
    let open = (node == NewNode::File).then(|| OpenMode { write: true, may_exist: true, ..OpenMode::default() });
    let (parent, name) = (InodeId::ROOT, name(text));
    Call::Create { parent, name, node, mode: 0o644, umask: 0, uid: 0, gid: 0, exclusive: true, open }
}

fn read(handle: HandleId) -> Call {
    Call::read(handle, 0, 2 * SLOT_BYTES as u32)
}

pub(super) fn expect<T: PartialEq + std::fmt::Debug>(what: &str, found: T, wanted: T) -> Result<(), String> {
    if found == wanted { Ok(()) } else { Err(format!("{what}: {found:?} instead of {wanted:?}")) }
}

impl Sim {
    /// Starts a call, and returns its record's index.
    pub(super) fn launch(&mut self, host: usize, call: Call) -> usize {
        self.call(host, APART, call);
        self.record.calls.len() - 1
    }

    pub(super) fn result_of(&mut self, record: usize) -> Result<Result<Reply, ClientError>, String> {
        let end = self.world.now() + ANSWERED_WITHIN;
        while self.world.now() < end {
            if let Some(returned) = &self.record.calls[record].returned {
                return Ok(returned.result.clone());
            }
            self.advance(Duration::from_millis(5))?;
        }
        Err(format!("no answer to {:?}", self.record.calls[record]))
    }

    pub(super) fn attempt(&mut self, host: usize, call: Call) -> Result<Result<Reply, ClientError>, String> {
        let record = self.launch(host, call);
        self.result_of(record)
    }

    pub(super) fn must(&mut self, host: usize, call: Call) -> Result<Reply, String> {
        self.attempt(host, call.clone())?.map_err(|error| format!("host {host}: {call:?}: {error}"))
    }

    /// Makes a call that opens a file.
    pub(super) fn opening(&mut self, host: usize, call: Call) -> Result<(InodeId, HandleId), String> {
        match self.must(host, call)? {
            Reply::Opened { handle, attributes, .. } | Reply::Created { attributes, handle: Some(handle), .. } => {
                Ok((attributes.inode, handle))
            }
            other => Err(format!("nothing was opened: {other:?}")),
        }
    }

    pub(super) fn open_file(&mut self, host: usize, inode: InodeId, write: bool) -> Result<HandleId, String> {
        Ok(self.opening(host, Call::Open { inode, mode: OpenMode { write, ..OpenMode::default() } })?.1)
    }

    fn write_slot(&mut self, host: usize, handle: HandleId, slot: u64) -> Result<(), String> {
        let data = fill(self.record.calls.len() as u64 + 1, slot..slot + 1).into();
        self.must(host, Call::write(handle, offset_of(slot), data)).map(drop)
    }

    /// Writes a file's first slot durably, and closes it.
    fn store(&mut self, host: usize, (inode, handle): (InodeId, HandleId)) -> Result<(), String> {
        self.write_slot(host, handle, 0)?;
        self.must(host, Call::Fsync { inode, handle: Some(handle), data_only: false })?;
        self.must(host, Call::Release { handle }).map(drop)
    }

    /// Reads a whole file. The final checks verify the data.
    fn read_file(&mut self, host: usize, inode: InodeId) -> Result<(), String> {
        let handle = self.open_file(host, inode, false)?;
        self.must(host, read(handle))?;
        self.must(host, Call::Release { handle }).map(drop)
    }

    fn meanwhile(
        &mut self,
        meanwhile: Meanwhile,
        (log, data): (InodeId, InodeId),
        ended: SessionId,
    ) -> Result<(), String> {
        let handle = self.open_file(OTHER, log, meanwhile == Meanwhile::OpensForWriting)?;
        self.must(OTHER, read(handle))?;
        // Wait for the volume lease, under which the metadata service sees neither opens nor locks.
        self.advance(Duration::from_secs(self.seed / OUTAGES % 2))?;
        let byte = u64::from(meanwhile != Meanwhile::LocksAndUnlocks);
        self.must(OTHER, set_lock(log, byte, Some(LockKind::Shared)))?;
        self.must(OTHER, set_lock(log, byte, None))?;
        self.must(OTHER, Call::Release { handle })?;
        match meanwhile {
            Meanwhile::OtherFiles => {
                let handle = self.open_file(OTHER, data, true)?;
                self.store(OTHER, (data, handle))?;
            }
            Meanwhile::ChangesAndRestores => {
                for mode in [0o600, 0o644] {
                    let set = SetAttributes { mode: Some(mode), ..SetAttributes::default() };
                    self.must(OTHER, Call::SetAttributes { inode: log, set })?;
                }
            }
            Meanwhile::AdministratorFences => {
                self.ask_as_admin(ShardId::VOLUMES, Request::EndSession { session: ended })
            }
            Meanwhile::OpensForWriting | Meanwhile::LocksAndUnlocks => {}
        }
        self.advance(Duration::from_millis(100))
    }

    fn outage(&mut self, meanwhile: Meanwhile, other_stays: bool) -> Result<(), String> {
        [ABSENT, OTHER].into_iter().try_for_each(|host| self.come_to_stay(host))?;
        let data = self.opening(OTHER, create("data", NewNode::File))?;
        self.store(OTHER, data)?;
        let (log, handle) = self.opening(ABSENT, create("log", NewNode::File))?;
        let fsync = Call::Fsync { inode: log, handle: Some(handle), data_only: false };
        self.write_slot(ABSENT, handle, 0)?;
        self.must(ABSENT, fsync.clone())?;
        self.must(ABSENT, set_lock(log, 0, Some(LockKind::Exclusive)))?;
        // The second read finds the file leased, and keeps its pages.
        for _ in 0..2 {
            self.advance(Duration::from_millis(1_500))?;
            self.read_file(ABSENT, data.0)?;
        }
        let ended = self.session_of(ABSENT).ok_or("no session")?;
        let (absent, all): (_, Vec<Actor>) = (self.clients[ABSENT].actor, (0..self.director.0).map(Actor).collect());
        let others: Vec<Actor> = all.into_iter().filter(|actor| *actor != absent).collect();
        self.world.network().part(&[absent], &others);
        self.write_slot(ABSENT, handle, 1)?;
        self.meanwhile(meanwhile, (log, data.0), ended)?;
        let waiting = self.launch(ABSENT, create("made", NewNode::Directory));
        if !other_stays {
            self.unmount(OTHER);
            self.until_state(OTHER, State::Away)?;
        }
        self.world.network().unblock_all();
        let restarts = self.seed / (2 * OUTAGES) % 3;
        if restarts > 0 {
            self.restart_while_resuming(ended, restarts == 2)?;
        }
        let made = self.result_of(waiting)?;
        if !matches!(meanwhile, Meanwhile::OtherFiles | Meanwhile::OpensForWriting) {
            return expect("the zombie stays out", matches!(made, Err(ClientError::SessionOver { .. })), true);
        }
        // A new worker cannot know what became of its predecessor's calls.
        if made != Err(ClientError::OutcomeUnknown) || restarts == 0 {
            made.map_err(|error| format!("the call that waited: {error}"))?;
        }
        // The final checks hold the mount to the write that it has replayed.
        for call in [read(handle), fsync, Call::SyncAll] {
            self.must(ABSENT, call)?;
        }
        self.read_file(ABSENT, data.0)?;
        self.write_slot(ABSENT, handle, 2)?;
        if other_stays {
            let asked = self.must(OTHER, set_lock(log, 0, Some(LockKind::Shared)))?;
            expect("the lock is held again", asked, Reply::Locked { granted: false })?;
        }
        self.must(ABSENT, set_lock(log, 0, None))?;
        self.store(ABSENT, (log, handle))
    }

    /// Restarts the absent host's worker before it learns of its end, or `late`: once it has opened a new session.
    pub(super) fn restart_while_resuming(&mut self, ended: SessionId, late: bool) -> Result<(), String> {
        let end = self.world.now() + ANSWERED_WITHIN;
        let is_ended = |sim: &Self| {
            sim.clients[ABSENT].mount.as_ref().is_some_and(|mount| mount.core.session().is_none_or(|now| now == ended))
        };
        while late && is_ended(self) && self.world.now() < end {
            self.advance(Duration::from_micros(500))?;
        }
        let pause = Duration::from_micros(self.prng.below(20_000));
        self.advance(pause)?;
        self.forget_what_was_read(ABSENT);
        Ok(())
    }
}

/// Runs the scenario, with or without an injected bug in the clients, followed by the audit and all checks.
///
/// # Errors
/// [`Failure`]: a call had the wrong result or took too long, or a check has failed.
pub fn run_outage(seed: u64, bug: Option<InjectedBug>) -> Result<Outcome, Failure> {
    use Meanwhile::*;
    let meanwhile = [OtherFiles, OpensForWriting, LocksAndUnlocks, ChangesAndRestores, AdministratorFences];
    run_told(seed, OVER_BY, |sim| {
        (sim.setup.bug, sim.setup.kills_workers) = (bug, false);
        sim.outage(meanwhile[(seed / 2 % 5) as usize], seed % 2 == 1)
    })
}
