//! An attempt to resume under a new session, and what the mount held when the old one ended.

use super::footprint::{STATEMENT, Statement};
use super::replay::{PlacedAppend, REPLAY, Replay};
use crate::call::Reopened;
use crate::file::WriteAttributes;
use crate::journal::{Journal, LostFile};
use crate::recovery_journal::{JournalRecords, Key, Kind};
use holdfast_types::{InodeId, LogIndex, SessionId, Timestamp};
use holdfast_wire::codec::CodecError;
use holdfast_wire::footprint::Footprint;
use holdfast_wire::namespace::{Attributes, LogEnd, Mutation};
use holdfast_wire::open::Access;
use holdfast_wire::replay::Regained;
use holdfast_wire::resume::Claim;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The record of [`Holdings`]. The previous release does not read it, and sees a session that is over.
pub(crate) const HELD: Key = Key(Kind::Session, 4, 0);

/// A file that stays in use, with what it has yet to commit besides its size.
#[derive(Serialize, Deserialize)]
pub(crate) struct KeptFile {
    pub base: Attributes,
    pub uncommitted: WriteAttributes,
}

/// What the mount held when its session ended.
#[derive(Serialize, Deserialize)]
pub(crate) struct Holdings {
    pub claim: Claim,
    /// Why the session ended.
    pub reason: String,
    /// Of the new session, so that a new worker finds the same one.
    pub nonce: u128,
    pub files: Vec<KeptFile>,
    /// The files and directories whose acknowledged changes are dropped, unless they are replayed.
    pub dropped: BTreeSet<InodeId>,
    pub lost_bytes: u64,
    pub lost_changes: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The new session or its first map is awaited.
    Opening,
    Asking,
    /// The opens that the leader may have left out are due.
    Admitted,
    /// This many of them are unanswered.
    Rejoining(usize),
    /// The request for the write leases of the replay is due.
    Rejoined,
    Regaining,
    /// The mount knows whether it replays.
    Decided,
    Reopening,
}

/// The leader's grant of the write leases for a replay.
#[derive(Clone, Copy)]
pub(crate) struct Regrant {
    pub regained: Regained,
    pub at: LogIndex,
}

/// What remains of an attempt that has succeeded.
pub(crate) struct Finished {
    pub held: Holdings,
    pub handles: Vec<Reopened>,
    pub lost: Vec<LostFile>,
    /// The claimed inodes that do not exist, sorted.
    pub gone: Vec<InodeId>,
    /// The changes to commit, with the leader's grant.
    pub replay: Option<(Replay, Regrant)>,
    /// The files whose lease is a turn.
    pub turns: Vec<InodeId>,
    /// The unanswered appends that the replay writes where they were.
    pub appends: Vec<PlacedAppend>,
    /// Those that the ended session has committed to shared logs.
    pub committed: Vec<PlacedAppend>,
}

pub(crate) struct Attempt {
    stage: Stage,
    held: Holdings,
    replay: Option<Replay>,
    grant: Option<Regrant>,
    statement: Option<Statement>,
    /// The shared logs at the grant.
    logs: Vec<LogEnd>,
    /// The unanswered appends to replayed files and shared logs. A new worker knows none, and fails their calls.
    appends: Vec<PlacedAppend>,
    handles: Vec<Reopened>,
    lost: Vec<LostFile>,
    /// The claimed inodes that do not exist, sorted.
    gone: Vec<InodeId>,
}

impl Attempt {
    pub fn new(
        held: Holdings,
        replay: Option<Replay>,
        statement: Option<Statement>,
        handles: Vec<Reopened>,
        lost: Vec<LostFile>,
    ) -> Box<Self> {
        Box::new(Self {
            stage: Stage::Opening,
            statement,
            logs: Vec::new(),
            appends: Vec::new(),
            held,
            replay,
            grant: None,
            handles,
            lost,
            gone: Vec::new(),
        })
    }

    /// Reads what [`Self::record`] has written.
    pub fn recorded(journaled: &JournalRecords) -> Result<Option<(Holdings, Option<Replay>)>, CodecError> {
        if let Some(value) = journaled.get(REPLAY) {
            let (held, replay) = value.read()?;
            return Ok(Some((held, Some(replay))));
        }
        journaled.get(HELD).map(|value| Ok((value.read()?, None))).transpose()
    }

    /// Writes what a new worker needs to repeat the attempt.
    pub fn record(&self, journal: &mut Journal) {
        if let Some(statement) = &self.statement {
            journal.put(STATEMENT, statement);
        }
        match &self.replay {
            Some(replay) => journal.put(REPLAY, &(&self.held, replay)),
            None => {
                journal.remove(REPLAY);
                journal.put(HELD, &self.held);
            }
        }
    }

    pub fn handles(&self) -> &[Reopened] {
        &self.handles
    }

    pub fn held(&self) -> &Holdings {
        &self.held
    }

    /// The writes that the ended session has lost.
    pub fn lost(&self) -> &[LostFile] {
        &self.lost
    }

    /// Starts over with another session. `admitted`: the one that has taken over the claim meanwhile.
    pub fn retry(&mut self, nonce: u128, admitted: Option<SessionId>) {
        self.stage = Stage::Opening;
        self.logs.clear();
        self.grant = None;
        self.held.nonce = nonce;
        self.held.claim.previous = admitted.unwrap_or(self.held.claim.previous);
    }

    pub fn set_appends(&mut self, appends: Vec<PlacedAppend>) {
        self.appends = appends;
    }

    pub fn footprint(&self) -> Option<&Footprint> {
        self.statement.as_ref().map(|statement| &statement.footprint)
    }

    /// Returns true once for each session, when the request to resume is due.
    pub fn begin_asking(&mut self) -> bool {
        if self.stage != Stage::Opening {
            return false;
        }
        self.stage = Stage::Asking;
        true
    }

    pub fn on_admitted(&mut self, gone: Vec<InodeId>) {
        self.stage = Stage::Admitted;
        self.gone = gone;
    }

    /// Returns, once after the admission, the open files that other hosts may have leased. The mount opens them before it
    /// holds any lease, because two resuming mounts could otherwise wait for each other.
    pub fn begin_rejoining(&mut self, is_alone: bool) -> Vec<InodeId> {
        if self.stage != Stage::Admitted {
            return Vec::new();
        }
        let may_be_leased = |(inode, access): &&(InodeId, Access)| {
            let statement = self.statement.as_ref().filter(|_| !is_alone && self.gone.binary_search(inode).is_err());
            statement.is_some_and(|statement| *access == Access::Read || statement.tails.contains_key(inode))
        };
        let files: Vec<InodeId> = self.held.claim.open.iter().filter(may_be_leased).map(|(inode, _)| *inode).collect();
        self.await_opens(files.len());
        files
    }

    pub fn on_rejoined(&mut self, inode: InodeId, is_open: bool) {
        let Stage::Rejoining(left) = self.stage else { return };
        if !is_open && let Err(position) = self.gone.binary_search(&inode) {
            self.gone.insert(position, inode);
        }
        self.await_opens(left - 1);
    }

    fn await_opens(&mut self, count: usize) {
        self.stage = match (count, &self.replay) {
            (1.., _) => Stage::Rejoining(count),
            (0, Some(_)) => Stage::Rejoined,
            (0, None) => Stage::Decided,
        };
    }

    /// Returns, once after those opens, the request for the write leases of the replay.
    pub fn begin_regaining(&mut self) -> Option<Mutation> {
        let replay = self.replay.as_ref().filter(|_| self.stage == Stage::Rejoined)?;
        self.stage = Stage::Regaining;
        Some(replay.request(self.footprint()))
    }

    /// Whether it has the bytes of every file to replay. The shell removes a file's record once it has quarantined an
    /// earlier loss of that file, so a new worker may lack some.
    pub fn has_all_bytes(&self) -> bool {
        let kept: BTreeSet<InodeId> = self.lost.iter().map(|file| file.inode).collect();
        self.replay.as_ref().is_some_and(|replay| replay.written.is_subset(&kept))
    }

    pub fn on_regained(&mut self, regained: Regained, logs: Vec<LogEnd>, at: LogIndex) {
        self.logs = logs;
        self.stage = Stage::Decided;
        self.grant = Some(Regrant { regained, at });
    }

    /// The leader has recovered the lengths of these logs.
    pub fn on_recovered(&mut self, lengths: &[(InodeId, u64)]) {
        for (inode, length) in lengths {
            if let Some(tail) = self.statement.as_mut().and_then(|statement| statement.tails.get_mut(inode)) {
                tail.on_recovered(*length);
            }
        }
    }

    /// There will be no replay. Returns the one that was planned.
    pub fn give_up_replay(&mut self) -> Option<Replay> {
        if self.stage == Stage::Regaining {
            self.stage = Stage::Decided;
        }
        self.replay.take()
    }

    /// Returns, once after that decision, the files that were open for writing and have no write lease.
    pub fn begin_reopening(&mut self) -> Vec<InodeId> {
        if self.stage != Stage::Decided {
            return Vec::new();
        }
        self.stage = Stage::Reopening;
        let granted = self.replay.as_ref().zip(self.grant);
        let is_leased = |inode: InodeId| granted.is_some_and(|(replay, grant)| replay.covers(inode, grant.regained));
        let written = self.held.claim.open.iter().filter(|(_, access)| *access == Access::Write);
        written.map(|(inode, _)| *inode).filter(|inode| !is_leased(*inode)).collect()
    }

    pub fn is_reopening(&self) -> bool {
        self.stage == Stage::Reopening
    }

    /// Ends the attempt, and moves the appends to shared logs to their new ends. `stamp` becomes their time.
    pub fn finish(mut self, stamp: Timestamp) -> Finished {
        let tails = self.statement.map(|statement| statement.tails).unwrap_or_default();
        let (to_logs, appends): (Vec<_>, Vec<_>) =
            self.appends.iter().copied().partition(|append| tails.contains_key(&append.inode));
        let logs: BTreeMap<InodeId, &LogEnd> = self.logs.iter().map(|log| (log.attributes.inode, log)).collect();
        let is_committed = |append: &PlacedAppend| {
            logs.get(&append.inode).is_some_and(|log| tails[&append.inode].has_committed(*append, log))
        };
        let committed = to_logs.into_iter().filter(is_committed).collect();
        for lost in &mut self.lost {
            if let Some((tail, log)) = tails.get(&lost.inode).zip(logs.get(&lost.inode)) {
                tail.relocate(lost, log);
            }
        }
        for kept in &mut self.held.files {
            if let Some(log) = logs.get(&kept.base.inode) {
                kept.base = log.attributes.clone();
                // A time that a program has set into the future is replaced, as by any write.
                let last = Some(log.attributes.mtime).filter(|mtime| !mtime.is_far_ahead_of(stamp));
                kept.uncommitted.mtime = kept.uncommitted.mtime.and(last.max(Some(stamp)));
            }
        }
        let turns = self.logs.iter().map(|log| log.attributes.inode).collect();
        let Self { held, handles, lost, gone, replay, grant, .. } = self;
        Finished { held, handles, lost, gone, replay: replay.zip(grant), turns, appends, committed }
    }
}
