//! Follows mounts that resume under a new session, and checks that the metadata service was right to admit them, and
//! to let them replay their changes.
//!
//! The calls that a mount completed under its ended session move to a record of their own, which counts as an unclean
//! end. `check_locks` holds a resumed mount's locks through the gap. `check_data` holds it to its successful syncs.

use super::Sim;
use super::check_names::Timeline;
use super::record::{CallRecord, MountRecord};
use holdfast_client_core::{Call, ClientError};
use holdfast_metadata_core::inspect::{self, VolumesEntry};
use holdfast_types::{InodeId, SessionId};
use holdfast_wire::footprint::Footprint;
use holdfast_wire::level::Level;
use holdfast_wire::namespace::{MTIME_UNCHANGED, Mutation, Outcome};
use holdfast_wire::open::Access;
use holdfast_wire::resume::Claim;
use std::collections::{BTreeMap, BTreeSet};

impl Sim {
    /// Records the session of a client's mount after a step.
    pub(super) fn follow_session(&mut self, at: usize) {
        let Some(mount) = &self.clients[at].mount else { return };
        let (number, Some(session)) = (mount.number, mount.core.session()) else { return };
        let previous = *self.record.mounts[number].session.get_or_insert(session);
        if !mount.core.is_attached() {
            return;
        }
        if mount.has_instance() {
            // The instance's next generation will end this session, or has done so while its attach was answered.
            self.record.forced.insert(session);
        }
        if previous == session {
            return;
        }
        self.stats.resumes += 1;
        let ended = self.record.mounts.len();
        self.record.mounts[number].session = Some(session);
        self.record.mounts.push(MountRecord {
            session: Some(previous),
            clean: false,
            over: true,
            resumed: Some(number),
        });
        for record in self.record.calls.iter_mut().filter(|record| record.mount == number) {
            match record.returned {
                Some(_) => record.mount = ended,
                None => record.early = 0,
            }
        }
        let handles = self.record.handles.iter().filter(|((mount, _), _)| *mount == number);
        let handles: Vec<_> = handles.map(|((_, handle), inode)| ((ended, *handle), *inode)).collect();
        self.record.handles.extend(handles);
    }

    /// The record of a mount's last session.
    pub(super) fn last_life(&self, mount: usize) -> usize {
        self.record.mounts[mount].resumed.unwrap_or(mount)
    }

    /// Whether `life` is the record of a session under which `mount` has resumed, at once or later.
    pub(super) fn is_later_life(&self, life: usize, mount: usize) -> bool {
        let Some(last) = self.record.mounts[mount].resumed else { return false };
        life == last || (life > mount && self.last_life(life) == last)
    }

    /// The files whose loss each mount has reported to a sync (`None`: to a sync of all files).
    pub(super) fn reported_losses(&self) -> BTreeSet<(usize, Option<InodeId>)> {
        let reported = |record: &CallRecord| {
            let result = &record.returned.as_ref()?.result;
            let failed = matches!(result, Err(ClientError::Dropped | ClientError::OutcomeUnknown));
            let file = match record.call {
                Call::Fsync { inode, .. } => Some(inode),
                Call::SyncAll => None,
                _ => return None,
            };
            failed.then_some((self.last_life(record.mount), file))
        };
        self.record.calls.iter().filter_map(reported).collect()
    }

    /// The orders between which the writes of an ended session took effect, if its mount has replayed them: from its
    /// request for the write leases, to the last such grant that the mount got.
    pub(super) fn replay_of(&self, mount: usize) -> Option<(u64, u64)> {
        self.record.mounts[mount].resumed?;
        let is_this_or_later = |life: usize| life == mount || self.is_later_life(life, mount);
        let lives = self.record.mounts.iter().enumerate().filter(|(life, _)| is_this_or_later(*life));
        let sessions: BTreeSet<SessionId> = lives.filter_map(|(_, life)| life.session).collect();
        let grants = self.record.mutations.values().filter_map(|record| match (&record.mutation, &record.returned) {
            (Mutation::Regain(regain) | Mutation::RegainShared(regain, _), Some((order, _, Ok(_)))) => {
                Some((regain.origin, record.invoked, *order))
            }
            _ => None,
        });
        let grants: Vec<_> = grants.filter(|(origin, ..)| sessions.contains(origin)).collect();
        let own = grants.iter().filter(|(origin, ..)| Some(*origin) == self.record.mounts[mount].session);
        Some((own.map(|(_, asked, _)| *asked).min()?, grants.iter().map(|(.., granted)| *granted).max()?))
    }

    /// The shared logs that each ended session has asked to replay. Its appends to them may have moved to a new end.
    pub(super) fn replayed_logs(&self) -> BTreeSet<(SessionId, InodeId)> {
        let mut logs = BTreeSet::new();
        for record in self.record.mutations.values() {
            if let Mutation::RegainShared(regain, footprint) = &record.mutation {
                logs.extend(footprint.logs.iter().map(|log| (regain.origin, log.inode)));
            }
        }
        logs
    }

    /// The indexes of the admitted resumes and replays.
    pub(super) fn admitted(&self) -> BTreeSet<u64> {
        let table = self.table_of(self.setup.main_shard);
        inspect::resumes(table).into_iter().chain(inspect::regains(table)).map(|index| index.0).collect()
    }

    /// No session changed a claimed inode between the end and the resume. Nor did one change an inode that a replay
    /// touches, until the grant of its leases. With a footprint, others may have changed what the mount only reads, and
    /// added to its logs and directories; the successions check who may. Below level 5, an open for writing is a change.
    pub(super) fn check_resumes(&self, timeline: &Timeline) -> Result<(), String> {
        let admitted = self.admitted();
        let mut ended: BTreeMap<SessionId, u64> = BTreeMap::new();
        let mut written = Written::default();
        for (index, committed) in self.truth[1].entries.iter().filter(|_| !admitted.is_empty()) {
            match self.clients_entry(&committed.entry) {
                Some(VolumesEntry::End { sessions, .. }) => {
                    sessions.into_iter().for_each(|session| _ = ended.entry(session).or_insert(*index));
                }
                Some(VolumesEntry::RaiseLevel(to)) => written.has_takings |= to >= Level::V5,
                Some(VolumesEntry::Mutate {
                    session,
                    mutation: ref mutation @ (Mutation::Regain(ref regain) | Mutation::RegainShared(ref regain, _)),
                    ..
                }) if admitted.contains(index) => {
                    let since = ended.get(&regain.origin).ok_or("a session was replayed before it had ended")?;
                    let footprint =
                        if let Mutation::RegainShared(_, footprint) = mutation { Some(&**footprint) } else { None };
                    let mut inodes = timeline.names.regained.get(&session).into_iter().flatten();
                    if let Some(inode) = inodes.find(|inode| written.conflicts(**inode, *since, footprint)) {
                        return Err(format!("{session} regained {inode} at {index}, written since {since}"));
                    }
                }
                Some(VolumesEntry::Mutate { session, sequence, mutation, .. }) => {
                    let first = timeline.names.first.get(&(session, sequence));
                    if let Some((at, Ok(outcome))) = first.filter(|(at, _)| at == index) {
                        written.add(&mutation, outcome, *at);
                    }
                }
                Some(VolumesEntry::Resume { session, resume, footprint }) if admitted.contains(index) => {
                    let since = ended.get(&resume.claim.previous).ok_or("a session resumed before it had ended")?;
                    let is_written = |inode: &InodeId| {
                        let is_harmless = footprint.is_some() && only_reads(&resume.claim, *inode);
                        !is_harmless && written.conflicts(*inode, *since, footprint.as_deref())
                    };
                    if let Some(inode) = resume.claim.inodes().find(is_written) {
                        return Err(format!("{session} resumed at {index} with {inode}, written since {since}"));
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }
}

/// The index of each inode's last write, and of its last change of another kind than writing data.
#[derive(Default)]
struct Written {
    /// Mounts ask before they change a file, so an open shows nothing.
    has_takings: bool,
    any: BTreeMap<InodeId, u64>,
    altered: BTreeMap<InodeId, u64>,
}

impl Written {
    fn add(&mut self, mutation: &Mutation, outcome: &Outcome, at: u64) {
        if self.has_takings && leaves_file_as_it_is(mutation) {
            return;
        }
        for inode in writes(mutation, outcome) {
            self.any.insert(inode, at);
            if !matches!(
                mutation,
                Mutation::Open { .. }
                    | Mutation::CommitSize { .. }
                    | Mutation::CommitSizes { .. }
                    | Mutation::CommitAndClose(_)
            ) {
                self.altered.insert(inode, at);
            }
        }
    }

    fn conflicts(&self, inode: InodeId, since: u64, footprint: Option<&Footprint>) -> bool {
        let is_shared = footprint.is_some_and(|footprint| footprint.shared().any(|shared| shared == inode));
        let changes = if is_shared { &self.altered } else { &self.any };
        changes.get(&inode).is_some_and(|at| *at > since)
    }
}

fn only_reads(claim: &Claim, inode: InodeId) -> bool {
    claim.open.contains(&(inode, Access::Read)) && claim.inodes().filter(|claimed| *claimed == inode).count() == 1
}

/// Whether a mutation only opens a file, or gives a size reservation back.
fn leaves_file_as_it_is(mutation: &Mutation) -> bool {
    let mut commits = mutation.size_commits().peekable();
    matches!(mutation, Mutation::Open { .. })
        || (commits.peek().is_some() && commits.all(|commit| commit.mtime == MTIME_UNCHANGED))
}

/// The inodes that a mutation has certainly changed or opened for writing.
fn writes(mutation: &Mutation, outcome: &Outcome) -> Vec<InodeId> {
    match mutation {
        Mutation::Open { access: Access::Write, .. }
        | Mutation::CommitSize { .. }
        | Mutation::CommitSizes { .. }
        | Mutation::CommitAndClose(_)
        | Mutation::SetAttributes { .. }
        | Mutation::Resize { .. }
        | Mutation::Link { .. }
        | Mutation::Unlink { .. } => outcome.attributes().map(|attributes| attributes.inode).collect(),
        _ => Vec::new(),
    }
}
