//! Decodes logs and tables for tools.
//!
//! The simulator replays committed entries into its own namespace model, which shares no code with `apply`. Backups
//! read a table's applied position.

use crate::api::LogPosition;
use crate::command::{ClusterCommand, Command, FamilyCommand, NodeChange, Proposal, VolumesCommand};
use crate::tables::Row;
use crate::tables::absence::{self, AbsenceRow, ReplayRow};
use crate::tables::applied::{self, AppliedRow};
use crate::tables::session::{self, SessionRow};
use crate::tables::{mark, number_at};
use holdfast_store::{KeyRange, View};
use holdfast_types::{Generation, InodeId, InstanceGeneration, LogIndex, NodeId, Sequence, SessionId, VolumeId};
use holdfast_wire::end_reason::EndReason;
use holdfast_wire::footprint::Footprint;
use holdfast_wire::level::Level;
use holdfast_wire::namespace::Mutation;
use holdfast_wire::open::Access;
use holdfast_wire::resume::Resume;

/// The last entry applied to a table.
///
/// # Errors
/// A message if the row cannot be read.
pub fn applied(view: &dyn View) -> Result<LogPosition, String> {
    match view.get(&applied::key()).map_err(|error| error.to_string())? {
        Some(bytes) => AppliedRow::decode(&bytes).map(|row| row.at()).map_err(|error| error.to_string()),
        None => Ok(LogPosition::default()),
    }
}

/// The indexes of the `Resume` entries that were admitted, as far as shard 1's table still records them.
pub fn resumes(view: &dyn View) -> Vec<LogIndex> {
    let rows = view.range(KeyRange::prefix(absence::all())).filter_map(Result::ok);
    rows.filter_map(|(_, value)| Some(AbsenceRow::decode(&value).ok()?.resumed?.1)).collect()
}

/// The indexes of the `Regain` mutations that granted write leases, as far as shard 1's table still records them.
pub fn regains(view: &dyn View) -> Vec<LogIndex> {
    let rows = view.range(KeyRange::prefix(absence::replays())).filter_map(Result::ok);
    let granted = rows.filter_map(|(_, value)| match ReplayRow::decode(&value).ok()? {
        ReplayRow::Granted { at } => Some(at),
        ReplayRow::Awaited { .. } => None,
    });
    granted.collect()
}

/// The indexes of the opens whose delegations still last.
pub fn delegations(view: &dyn View) -> Vec<LogIndex> {
    let rows = view.range(KeyRange::prefix(vec![mark::OPENER])).filter_map(Result::ok);
    rows.filter_map(|(_, value)| mark::delegated_since(&value)).collect()
}

/// The sessions of a shard, each with whether it has its volume's lease.
pub fn volume_leases(view: &dyn View) -> Vec<(SessionId, bool)> {
    let rows = view.range(KeyRange::prefix(vec![session::SESSION])).filter_map(Result::ok);
    rows.filter_map(|(key, value)| {
        Some((SessionId(number_at(&key, 0)), SessionRow::decode(&value).ok()?.lease.is_held()))
    })
    .collect()
}

/// A command of shard 1, reduced to the parts that affect what clients see.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VolumesEntry {
    /// A session changes its volume.
    Mutate {
        /// The sending session.
        session: SessionId,
        /// The mutation's sequence number.
        sequence: Sequence,
        /// The session has received every reply below this sequence.
        answered_below: Sequence,
        mutation: Mutation,
    },
    /// Attaches a session. If it has to wait, the command is proposed again.
    Attach {
        session: SessionId,
        /// Whether the session is read-only.
        read_only: bool,
        /// Whether the session excludes all others.
        exclusive: bool,
        /// The orchestrator's instance name (empty for none) and generation.
        instance: (String, InstanceGeneration),
    },
    /// Attaches a session in place of an ended one, if [`resumes`] lists this entry.
    Resume {
        /// The new session.
        session: SessionId,
        /// The request.
        resume: Box<Resume>,
        /// How the mount has used what it claims.
        footprint: Option<Box<Footprint>>,
    },
    /// Refuses lower generations of an instance, and ends those that are attached.
    RaiseGeneration {
        /// The instance's name.
        instance: String,
        /// The lowest generation admitted.
        generation: InstanceGeneration,
    },
    /// Recalls the volume lease.
    RecallVolume {
        /// The holder.
        session: SessionId,
    },
    /// A session released the volume lease.
    ReleaseVolume {
        /// The former holder.
        session: SessionId,
        /// The event that it answers.
        event: u64,
        /// What it has open.
        open: Vec<(InodeId, Access)>,
    },
    /// Grants the volume lease.
    GrantVolume {
        /// The new holder.
        session: SessionId,
    },
    /// Ends sessions.
    End {
        sessions: Vec<SessionId>,
        /// Those that were silent while another session waited.
        displaced: Vec<SessionId>,
        /// Those whose mounts have unmounted.
        detached: Vec<SessionId>,
    },
    /// Releases some rows of an ended session whose fence the storage nodes now enforce.
    EndStep {
        session: SessionId,
        /// The maximum number of rows.
        rows: u32,
    },
    /// Records completed trims, and recoveries of lengths and times.
    Cleaned {
        /// The inode, generation and range of each trim.
        trimmed: Vec<(InodeId, Generation, u64, u64)>,
        /// The inode, generation and length of each measured file.
        measured: Vec<(InodeId, Generation, u64)>,
        /// The files whose time recovery has ended, each with the ended session, and whether its times advance.
        timed: Vec<(InodeId, SessionId, bool)>,
    },
    /// Cancels a mutation unless it is already applied.
    Abort {
        /// The sending session.
        session: SessionId,
        /// The mutation's sequence number.
        sequence: Sequence,
        /// The session has received every reply below this sequence.
        answered_below: Sequence,
    },
    /// Commits a snapshot, unless `apply` refuses it. It has succeeded if the snapshot is ever listed.
    Snapshot { volume: VolumeId, snapshot: VolumeId },
    /// Stops keeping the files that an ended session had open.
    ReleaseKept(SessionId),
    /// Keeps the volume's present files after their removal.
    BeginGrace,
    /// Stops keeping this many more orphans.
    EndGrace(u32),
    /// Raises the feature level.
    RaiseLevel(Level),
    /// Anything else, the empty entry of a new term included.
    Other,
}

/// Storage nodes that an entry of shard 0's log declares silent.
pub fn declared_silent(data: &[u8]) -> Vec<NodeId> {
    let proposal: Option<Proposal> = holdfast_wire::codec::decode(data).ok();
    let Some(Command::Cluster(ClusterCommand::Update { nodes, .. })) = proposal.map(|proposal| proposal.command) else {
        return Vec::new();
    };
    let silent = |change: &NodeChange| match change {
        NodeChange::Silent { node } => Some(*node),
        NodeChange::Register { .. } | NodeChange::Heard { .. } | NodeChange::Gone { .. } => None,
    };
    nodes.iter().filter_map(silent).collect()
}

/// Decodes an entry of shard 1's log. Returns `None` if it is not a valid entry of that shard.
pub fn volumes_entry(data: &[u8]) -> Option<VolumesEntry> {
    decode(data, None)
}

/// As [`volumes_entry`], without the trims, length recoveries and grace periods of other volumes.
pub fn entry_about(data: &[u8], volume: VolumeId) -> Option<VolumesEntry> {
    decode(data, Some(volume))
}

fn decode(data: &[u8], only: Option<VolumeId>) -> Option<VolumesEntry> {
    if data.is_empty() {
        return Some(VolumesEntry::Other);
    }
    let proposal: Proposal = holdfast_wire::codec::decode(data).ok()?;
    let Command::Volumes(command) = proposal.command else { return None };
    entry_of(command, only)
}

fn entry_of(command: VolumesCommand, only: Option<VolumeId>) -> Option<VolumesEntry> {
    let counts = |volume| only.is_none_or(|only| only == volume);
    Some(match command {
        VolumesCommand::Family(command) => match *command {
            FamilyCommand::Cleaned { rest, .. } | FamilyCommand::Reclaim { rest, .. } => return entry_of(rest, only),
            FamilyCommand::Take(take) => VolumesEntry::Snapshot { volume: take.volume.id, snapshot: take.snapshot.id },
            FamilyCommand::TakeGroup(takes) => match takes.iter().find(|take| counts(take.volume.id)) {
                Some(take) => VolumesEntry::Snapshot { volume: take.volume.id, snapshot: take.snapshot.id },
                None => VolumesEntry::Other,
            },
            FamilyCommand::Follow(_) | FamilyCommand::Sweep { .. } => VolumesEntry::Other,
        },
        VolumesCommand::Squashed { attach, .. } => return entry_of(*attach, only),
        VolumesCommand::Mutate { session, sequence, answered_below, mutation, .. } => {
            VolumesEntry::Mutate { session, sequence, answered_below, mutation }
        }
        VolumesCommand::Abort { session, sequence, answered_below } => {
            VolumesEntry::Abort { session, sequence, answered_below }
        }
        VolumesCommand::Attach { session, read_only, client, .. } => VolumesEntry::Attach {
            session,
            read_only,
            exclusive: client.exclusive,
            instance: (client.instance, client.instance_generation),
        },
        VolumesCommand::RaiseGeneration { instance, generation, .. } => {
            VolumesEntry::RaiseGeneration { instance, generation }
        }
        VolumesCommand::RecallVolume { session } => VolumesEntry::RecallVolume { session },
        VolumesCommand::ReleaseVolume { session, event, open } => VolumesEntry::ReleaseVolume { session, event, open },
        VolumesCommand::GrantVolume { session } => VolumesEntry::GrantVolume { session },
        VolumesCommand::Take { ended, .. } if ended.is_empty() => VolumesEntry::Other,
        VolumesCommand::End { sessions } | VolumesCommand::Take { ended: sessions, .. } => {
            let displaced = sessions.iter().filter(|(_, reason)| matches!(reason, EndReason::Displaced(_)));
            let displaced = displaced.map(|(session, _)| *session).collect();
            let detached = sessions.iter().filter(|(_, reason)| *reason == EndReason::Detached);
            let detached = detached.map(|(session, _)| *session).collect();
            VolumesEntry::End {
                displaced,
                detached,
                sessions: sessions.into_iter().map(|(session, _)| session).collect(),
            }
        }
        VolumesCommand::EndStep { session, rows } => VolumesEntry::EndStep { session, rows },
        VolumesCommand::Cleaned { trimmed, measured, .. } => VolumesEntry::Cleaned {
            trimmed: trimmed
                .iter()
                .filter(|t| counts(t.volume))
                .map(|t| (t.inode, t.generation, t.from, t.to))
                .collect(),
            measured: measured.iter().filter(|m| counts(m.volume)).map(|m| (m.inode, m.generation, m.length)).collect(),
            timed: Vec::new(),
        },
        VolumesCommand::Timed { files, rest } => {
            let mut entry = entry_of(*rest, only)?;
            if let VolumesEntry::Cleaned { timed, .. } = &mut entry {
                let files = files.iter().filter(|done| counts(done.file.volume));
                timed.extend(files.map(|done| (done.file.inode, done.file.session, done.is_changed)));
            }
            entry
        }
        VolumesCommand::Resume { session, resume } => VolumesEntry::Resume { session, resume, footprint: None },
        VolumesCommand::ResumeV2 { session, resume, footprint } => {
            VolumesEntry::Resume { session, resume, footprint: Some(footprint) }
        }
        VolumesCommand::ReleaseKept { session } => VolumesEntry::ReleaseKept(session),
        VolumesCommand::BeginGrace { volume, .. } if counts(volume) => VolumesEntry::BeginGrace,
        VolumesCommand::EndGrace { volume, rows } if counts(volume) => VolumesEntry::EndGrace(rows),
        VolumesCommand::BeginGrace { .. }
        | VolumesCommand::EndGrace { .. }
        | VolumesCommand::Park { .. }
        | VolumesCommand::ReportUses { .. }
        | VolumesCommand::Limit { .. }
        | VolumesCommand::Room { .. }
        | VolumesCommand::SearchHoles { .. }
        | VolumesCommand::Recounted { .. }
        | VolumesCommand::WatchTails { .. }
        | VolumesCommand::Adopt { .. }
        | VolumesCommand::ForgetRemovals { .. }
        | VolumesCommand::DropVolume { .. }
        | VolumesCommand::DropStep { .. }
        | VolumesCommand::Dropped { .. } => VolumesEntry::Other,
        VolumesCommand::RaiseLevel { to } => VolumesEntry::RaiseLevel(to),
    })
}
