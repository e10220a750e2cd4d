//! Shard 1's state machine: the volumes' namespaces and the sessions attached to them.
//!
//! Invariants:
//! * At most one session holds a volume's lease. If the lease is held while another session is attached, it is being
//!   recalled.
//! * An ending session's resources are not released until every storage node refuses the session.
//! * A session is never admitted with a lower generation than one admitted earlier for its instance, attached or not.
//! * A mutation takes effect once per `(session, sequence)`. Its first reply is kept until the session acknowledges it.

mod absences;
mod adoption;
pub(crate) mod context;
mod deletion;
mod end_waits;
mod families;
pub(crate) mod feeds;
mod following;
mod generations;
pub(crate) mod growth;
mod holders;
mod inquiry;
mod inspections;
mod kept_files;
pub(crate) mod lead;
mod leased_queries;
mod leases;
mod leasing;
mod lengths;
mod limits;
pub(crate) mod liveness;
mod locks;
mod logged_leases;
mod makers;
mod measuring;
mod meters;
mod numbers;
mod opens;
pub(crate) mod pending;
mod possible_writes;
mod purge;
pub(crate) mod queues;
mod quiet;
mod recount;
mod recount_queue;
mod replays;
mod reply_cache;
mod resumed;
mod rows;
mod sessions;
mod sharers;
mod snapshotting;
mod sparing;
mod strict;
mod succession;
mod surveys;
mod take_queries;
mod takeovers;
mod takings;
mod times;
mod traces;
mod unflushed;
mod waiting;

#[cfg(test)]
pub(crate) use leases::OPEN_REPORT_GRACE;
pub(crate) use lengths::groups_of;
pub(crate) use sessions::make_root;

use crate::command::{Command, FamilyCommand, Trimmed, VolumesCommand};
use crate::error::{Applied, Fail};
use crate::lease_messages;
use crate::machine::{Context, Machine, Output};
use crate::ops::Op;
use crate::revisions::Revision;
use crate::session_table::{InVolume, SessionTable};
use crate::tables::held::{self, MakerRow};
use crate::tables::inode::{self, InodeRow};
use crate::tables::kept::{self, GraceRow, KeptRow};
use crate::tables::lease::{self, LeaseRow};
use crate::tables::level::{self, LevelRow};
use crate::tables::lock;
use crate::tables::loss;
use crate::tables::mark;
use crate::tables::number_at;
use crate::tables::overwrites::{self, DeclaredRow, Untimed};
use crate::tables::purge::{self as queue, TrimRow};
use crate::tables::session::{self, SessionRow};
use crate::tables::taking;
use crate::tables::versions::{self, FamilyRow};
use crate::tables::volume::{self, DroppedRow, VolumeRow};
use crate::txn::{Observation, Txn, decode};
use holdfast_store::{Batch, KeyRange, View};
use holdfast_types::{InodeId, LogIndex, Sequence, SessionId, Timestamp, VolumeId};
use holdfast_wire::lease::{Grant, Rights, Scope};
use holdfast_wire::level::Level;
use holdfast_wire::metadata::{MetadataError, Response};
use holdfast_wire::namespace::Mutation;
use holdfast_wire::open::OpenPolicy;
use holdfast_wire::volume::Limits;
use logged_leases::LoggedLeases;
use std::collections::{BTreeMap, BTreeSet};

/// Shard 1's state machine. Its state is the table, and it caches the decoded rows that the leader reads often.
#[derive(Debug, Default)]
pub(crate) struct Volumes {
    sessions: SessionTable<SessionRow>,
    dropped: BTreeMap<VolumeId, DroppedRow>,
    families: BTreeMap<VolumeId, FamilyRow>,
    /// The families that have rows to sweep.
    unswept: BTreeSet<VolumeId>,
    short_of_room: bool,
    level: Option<Level>,
    /// Files in length recovery, with the session that was writing each.
    unmeasured: BTreeMap<(VolumeId, InodeId), SessionId>,
    /// Files in time recovery, each with the lowest sequence that its times do not cover.
    untimed: BTreeMap<Untimed, Sequence>,
    leases: LoggedLeases,
    /// Opens for writing.
    writers: BTreeSet<(VolumeId, InodeId, SessionId)>,
    /// Files and directories on which a session has a lock.
    lockers: BTreeSet<(VolumeId, InodeId, SessionId)>,
    /// The sessions with `strict_fence`.
    strict: BTreeSet<SessionId>,
    /// The makers that have removals on record.
    removed_from: BTreeMap<(VolumeId, SessionId), MakerRow>,
    /// The ended sessions whose files are kept, and until when.
    kept: BTreeMap<SessionId, Timestamp>,
    graces: BTreeMap<VolumeId, GraceRow>,
    /// The volumes whose changes the leader wants described. No row depends on it.
    watched: BTreeSet<VolumeId>,
    changed: Changed,
}

/// What has changed since the leader last looked.
#[derive(Debug, Default)]
pub(crate) struct Changed {
    /// The sessions whose rows were written or removed, with their volumes.
    pub(crate) sessions: BTreeMap<SessionId, VolumeId>,
    /// The families whose rows were written or removed.
    pub(crate) families: BTreeSet<VolumeId>,
    /// The purge, trim or recovery queues.
    pub(crate) queues: bool,
    /// Open records or write leases.
    pub(crate) openers: bool,
    /// The scopes in which locks were set or released.
    pub(crate) locks: BTreeSet<lock::LockScope>,
    /// The mutations of watched volumes, in order.
    pub(crate) observations: Vec<Observation>,
}

impl InVolume for SessionRow {
    fn volume(&self) -> VolumeId {
        self.volume
    }
}

impl Volumes {
    /// What has changed since this was last asked.
    pub(crate) fn take_changed(&mut self) -> Changed {
        std::mem::take(&mut self.changed)
    }

    /// Takes only [`Changed::observations`].
    pub(crate) fn take_observations(&mut self) -> Vec<Observation> {
        std::mem::take(&mut self.changed.observations)
    }

    /// Starts or stops describing a volume's changes.
    pub(crate) fn set_watched(&mut self, volume: VolumeId, is_watched: bool) {
        set_member(&mut self.watched, volume, is_watched);
    }

    /// A session's volume, if it has a subscriber.
    pub(crate) fn watched_volume(&self, session: SessionId) -> Option<VolumeId> {
        self.watched.first()?;
        self.sessions.get(&session).map(|row| row.volume).filter(|volume| self.watched.contains(volume))
    }

    /// Sessions that are attached or ending.
    pub(crate) fn sessions(&self) -> &SessionTable<SessionRow> {
        &self.sessions
    }

    /// This shard's copies of the families.
    pub(crate) fn families(&self) -> &BTreeMap<VolumeId, FamilyRow> {
        &self.families
    }

    /// The first family that has rows to sweep.
    pub(crate) fn first_unswept(&self) -> Option<VolumeId> {
        self.unswept.first().copied()
    }

    /// The ended sessions whose files are kept, and until when.
    pub(crate) fn kept(&self) -> &BTreeMap<SessionId, Timestamp> {
        &self.kept
    }

    /// The volumes' grace periods.
    pub(crate) fn graces(&self) -> &BTreeMap<VolumeId, GraceRow> {
        &self.graces
    }

    /// Volumes that were deleted.
    pub(crate) fn dropped(&self) -> &BTreeMap<VolumeId, DroppedRow> {
        &self.dropped
    }

    /// Files in length recovery, with the session that was writing each.
    pub(crate) fn unmeasured(&self) -> &BTreeMap<(VolumeId, InodeId), SessionId> {
        &self.unmeasured
    }

    /// Files in time recovery, each with the lowest sequence that its times do not cover.
    pub(crate) fn untimed(&self) -> &BTreeMap<Untimed, Sequence> {
        &self.untimed
    }

    /// The first of a volume's files from `inode` on that is in time recovery.
    fn next_untimed(&self, volume: VolumeId, inode: InodeId) -> Option<InodeId> {
        let (file, _) = self.untimed.range(Untimed { volume, inode, session: SessionId(0) }..).next()?;
        (file.volume == volume).then_some(file.inode)
    }

    /// Whether any of a volume's files is in length or time recovery.
    pub(crate) fn is_measuring(&self, volume: VolumeId) -> bool {
        self.unmeasured.range((volume, InodeId(0))..).next().is_some_and(|((of, _), _)| *of == volume)
            || self.next_untimed(volume, InodeId(0)).is_some()
    }

    /// Fails while a file is in length or time recovery.
    pub(crate) fn require_length(&self, volume: VolumeId, inode: InodeId) -> Result<(), MetadataError> {
        let unknown = if self.unmeasured.contains_key(&(volume, inode)) {
            "size"
        } else if self.next_untimed(volume, inode) == Some(inode) {
            "modification time"
        } else {
            return Ok(());
        };
        let reason = format!(
            "the {unknown} of inode {} is not known yet: its writer's session has ended, and the storage nodes have \
             not reported the {unknown}; try again",
            inode.0
        );
        Err(MetadataError::Unavailable { reason })
    }

    /// The leases that the log records.
    pub(crate) fn logged_leases(&self) -> &LoggedLeases {
        &self.leases
    }

    /// The number of write leases, delegations and writers in memory.
    #[cfg(test)]
    pub(crate) fn lease_records(&self) -> usize {
        self.leases.on_inodes() + self.writers.len()
    }

    /// Whether a session other than this one has recorded a file as open for writing.
    pub(crate) fn has_other_writer(&self, session: SessionId, volume: VolumeId, inode: InodeId) -> bool {
        let all = (volume, inode, SessionId(0))..=(volume, inode, SessionId(u64::MAX));
        self.writers.range(all).any(|(_, _, writer)| *writer != session)
    }

    /// The sessions that have recorded an inode as open for writing or as locked, some of them twice.
    pub(crate) fn writers_and_lockers(&self, volume: VolumeId, inode: InodeId) -> impl Iterator<Item = SessionId> + '_ {
        let all = (volume, inode, SessionId(0))..=(volume, inode, SessionId(u64::MAX));
        self.writers.range(all.clone()).chain(self.lockers.range(all)).map(|(_, _, session)| *session)
    }

    /// The sessions with `strict_fence`.
    pub(crate) fn strict(&self) -> &BTreeSet<SessionId> {
        &self.strict
    }

    /// The makers that have removals on record.
    pub(crate) fn removed_from(&self) -> &BTreeMap<(VolumeId, SessionId), MakerRow> {
        &self.removed_from
    }

    /// The files that a session has open for writing without a write lease or a delegation.
    pub(crate) fn contended_files(&self, session: SessionId, volume: VolumeId) -> impl Iterator<Item = InodeId> + '_ {
        let all = (volume, InodeId(0), SessionId(0))..=(volume, InodeId(u64::MAX), SessionId(u64::MAX));
        let written = self.writers.range(all).filter(move |(_, _, writer)| *writer == session);
        written.map(|(_, inode, _)| *inode).filter(move |inode| self.leases.get(volume, *inode).is_none())
    }

    /// Whether growth is refused because the servers are short of disk space.
    pub(crate) fn is_short_of_room(&self) -> bool {
        self.short_of_room
    }

    /// The feature level of this shard.
    pub(crate) fn level(&self) -> Level {
        self.level.unwrap_or(Level::V1)
    }

    /// Applies a mutation, and keeps its changes for the feed if its volume has one.
    fn mutate(
        &mut self,
        txn: &mut Txn<'_>,
        context: &mut Context<'_>,
        session: SessionId,
        sequence: Sequence,
        answered_below: Sequence,
        mutation: &Mutation,
    ) -> Applied<Output> {
        let watched = self.watched_volume(session);
        if watched.is_some() {
            txn.begin_observing();
        }
        let output = reply_cache::mutate(txn, context, session, sequence, answered_below, Some(mutation))?;
        if let Some(volume) = watched.filter(|_| output.result.is_ok()) {
            let changes = txn.take_observed();
            self.changed.observations.push(Observation { volume, session, sequence, changes });
        }
        Ok(output)
    }

    fn follow_session(&mut self, session: SessionId, row: Option<SessionRow>) {
        if let Some(old) = self.sessions.remove(&session) {
            self.leases.remove_of(session, old.volume, Scope::Volume, Rights::VOLUME);
            self.changed.sessions.insert(session, old.volume);
        }
        let Some(row) = row else { return };
        self.changed.sessions.insert(session, row.volume);
        if row.lease.is_held() {
            let grant = Grant { scope: Scope::Volume, rights: Rights::VOLUME, seq: row.lease.seq_before_recall() };
            self.leases.insert(row.volume, session, grant);
        }
        self.sessions.insert(session, row);
    }

    fn follow_family(&mut self, family: VolumeId, row: Option<FamilyRow>) {
        self.changed.families.insert(family);
        self.families.remove(&family);
        self.unswept.remove(&family);
        let Some(row) = row else { return };
        if row.sweep.is_some() || row.rows_swept < row.family.releases() {
            self.unswept.insert(family);
        }
        self.families.insert(family, row);
    }

    fn follow_opener(&mut self, key: &[u8], value: Option<&bytes::Bytes>) {
        let (volume, inode) = mark::opened_in(key);
        let session = mark::opener_in(key);
        set_member(&mut self.writers, (volume, inode, session), value.is_some_and(|value| !value.is_empty()));
        let scope = Scope::Inode(inode);
        let rights = Rights::DELEGATION;
        match value.and_then(|value| mark::delegated_since(value)) {
            Some(since) => self.leases.insert(volume, session, Grant { scope, rights, seq: since.0 }),
            None => self.leases.remove_of(session, volume, scope, rights),
        }
    }

    fn follow_maker(&mut self, key: &[u8], row: Option<MakerRow>) {
        match row.filter(|row| row.oldest_removal.is_some()) {
            Some(row) => self.removed_from.insert(held::maker_in(key), row),
            None => self.removed_from.remove(&held::maker_in(key)),
        };
    }

    fn follow_row(&mut self, key: &[u8], value: Option<&bytes::Bytes>) -> Applied<()> {
        if key[0] == lock::LOCK {
            self.changed.locks.insert(lock::place(key));
        }
        self.changed.openers |=
            matches!(key[0], mark::OPENER | mark::OPENER_BY_SESSION) || (key[0] == lease::LEASE && value.is_none());
        self.changed.queues |= matches!(key[0], queue::PURGE | queue::TRIM | volume::DROPPED | versions::FAMILY);
        match (key[0], value) {
            (session::SESSION, value) => {
                let row = value.map(|value| decode(key, value)).transpose()?;
                self.follow_session(SessionId(number_at(key, 0)), row);
            }
            (volume::DROPPED, Some(value)) => {
                self.dropped.insert(VolumeId(number_at(key, 0)), decode(key, value)?);
            }
            (level::LEVEL, Some(value)) => {
                let LevelRow(found) = decode(key, value)?;
                level::ensure_known(found)?;
                self.level = Some(found);
            }
            (versions::FAMILY, value) => {
                let row = value.map(|value| decode(key, value)).transpose()?;
                self.follow_family(VolumeId(number_at(key, 0)), row);
            }
            (mark::SHORT_OF_ROOM, value) => self.short_of_room = value.is_some(),
            (lease::LEASE, Some(value)) => {
                let LeaseRow { session, seq, .. } = decode(key, value)?;
                let (volume, inode) = lease::place(key);
                self.leases.insert(volume, session, Grant { scope: inode.into(), rights: Rights::WRITE, seq: seq.0 });
            }
            (lease::LEASE, None) => {
                let (volume, inode) = lease::place(key);
                self.leases.remove(volume, inode.into(), Rights::WRITE);
            }
            (kept::KEPT, value) if key.starts_with(&kept::sessions()) => {
                let session = SessionId(number_at(key, 1));
                match value {
                    Some(value) => self.kept.insert(session, decode::<KeptRow>(key, value)?.until),
                    None => self.kept.remove(&session),
                };
            }
            (kept::KEPT, value) if key.starts_with(&kept::graces()) => {
                let volume = VolumeId(number_at(key, 1));
                match value {
                    Some(value) => self.graces.insert(volume, decode(key, value)?),
                    None => self.graces.remove(&volume),
                };
            }
            (lock::LOCK_BY_SESSION, value) => {
                let (volume, inode) = mark::volume_and_inode(key);
                set_member(&mut self.lockers, (volume, inode, SessionId(number_at(key, 0))), value.is_some());
            }
            (taking::CONDUCT, value) if key.starts_with(&taking::all_strict()) => {
                set_member(&mut self.strict, SessionId(number_at(key, 1)), value.is_some());
            }
            (held::MOUNT, value) if key.starts_with(&held::makers()) => {
                self.follow_maker(key, value.map(|value| decode(key, value)).transpose()?);
            }
            (overwrites::UNTIMED, value) => {
                self.changed.queues = true;
                match value {
                    Some(value) => {
                        self.untimed.insert(Untimed::of_key(key), decode::<DeclaredRow>(key, value)?.covered_below)
                    }
                    None => self.untimed.remove(&Untimed::of_key(key)),
                };
            }
            (mark::OPENER, value) => self.follow_opener(key, value),
            (mark::BOUND, value) if number_at(key, 0) == SessionId::SERVICE.0 => {
                let file = mark::volume_and_inode(key);
                self.changed.queues = true;
                match value {
                    Some(value) => self.unmeasured.insert(file, mark::writer_of(value)),
                    None => self.unmeasured.remove(&file),
                };
            }
            _ => {}
        }
        Ok(())
    }
}

impl Machine for Volumes {
    fn load(view: &dyn View) -> Applied<Self> {
        let mut machine = Self::default();
        let tables = [
            session::SESSION,
            volume::DROPPED,
            mark::SHORT_OF_ROOM,
            level::LEVEL,
            mark::OPENER,
            lease::LEASE,
            lock::LOCK_BY_SESSION,
            versions::FAMILY,
            overwrites::UNTIMED,
        ]
        .map(|table| vec![table]);
        let parts = [
            mark::bounds_of(SessionId::SERVICE),
            kept::sessions(),
            kept::graces(),
            taking::all_strict(),
            held::makers(),
        ];
        for prefix in tables.into_iter().chain(parts) {
            for pair in view.range(KeyRange::prefix(prefix)) {
                let (key, value) = pair?;
                machine.follow_row(&key, Some(&value))?;
            }
        }
        Ok(machine)
    }

    fn apply(&mut self, txn: &mut Txn<'_>, context: &mut Context<'_>, command: &Command) -> Applied<Output> {
        let Command::Volumes(command) = command else {
            return Err(Fail::Broken("the log of shard 1 holds a command for shard 0".into()));
        };
        let at = context.index;
        let response = match command {
            VolumesCommand::Mutate { session, sequence, answered_below, term, mutation } => {
                if term.0 != 0 && *term != context.term {
                    let reason =
                        format!("leases were checked in term {term}, but the current term is {}", context.term);
                    return Err(Fail::Unkept(MetadataError::Unavailable { reason }));
                }
                return self.mutate(txn, context, *session, *sequence, *answered_below, mutation);
            }
            VolumesCommand::Abort { session, sequence, answered_below } => {
                return reply_cache::mutate(txn, context, *session, *sequence, *answered_below, None);
            }
            VolumesCommand::Attach { session, volume, client, read_only } => {
                sessions::attach(txn, context, *session, volume, client, *read_only, None)?
            }
            VolumesCommand::ReleaseKept { session } => absences::release_kept(txn, context, *session)?,
            VolumesCommand::BeginGrace { volume, sessions } => {
                Op::new(txn, *volume, SessionId::NONE, context).begin_grace(sessions, at)?;
                Response::Done
            }
            VolumesCommand::EndGrace { volume, rows } => {
                Op::new(txn, *volume, SessionId::NONE, context).end_grace(*rows as usize)?;
                Response::Done
            }
            VolumesCommand::Resume { session, resume } | VolumesCommand::ResumeV2 { session, resume, .. } => {
                let footprint = command.resume().and_then(|(_, footprint)| footprint);
                let repeated = txn.get_raw(&session::key(*session))?.is_some();
                let result = sessions::resume(txn, context, *session, resume, footprint)?;
                return Ok(Output { at, result, repeated });
            }
            VolumesCommand::Squashed { session, attach } => {
                txn.put_raw(session::squashed(*session), bytes::Bytes::new());
                return self.apply(txn, context, &Command::Volumes((**attach).clone()));
            }
            VolumesCommand::ReportUses { session, report } => {
                let row = reply_cache::live(txn, *session)?;
                absences::reported(txn, context, *session, &row, report)?
            }
            VolumesCommand::Family(command) => match &**command {
                FamilyCommand::Follow(change) => families::follow(txn, change)?,
                FamilyCommand::Take(take) => families::take_snapshots(txn, context, std::slice::from_ref(take))?,
                FamilyCommand::TakeGroup(takes) => families::take_snapshots(txn, context, takes)?,
                FamilyCommand::Sweep { family, rows } => families::sweep(txn, *family, *rows as usize)?,
                FamilyCommand::Cleaned { purged, swept, rest } => {
                    for (content, layer) in purged {
                        txn.remove(queue::purge_in(*content, *layer));
                    }
                    swept.iter().try_for_each(|(family, releases)| families::chunks_swept(txn, *family, *releases))?;
                    return self.apply(txn, context, &Command::Volumes(rest.clone()));
                }
                FamilyCommand::Reclaim { leftovers, rest } => {
                    crate::leftovers::reclaim(txn, leftovers)?;
                    return self.apply(txn, context, &Command::Volumes(rest.clone()));
                }
            },
            lease_messages::any_lease_command!() => {
                let (session, step) = lease_messages::step_in(command);
                sessions::step_lease(txn, context, session, &step)?
            }
            VolumesCommand::End { sessions } => sessions::end(txn, context, sessions)?,
            VolumesCommand::Take { ended, takings, last_heard } => {
                let done = sessions::end(txn, context, ended)?;
                strict::note_last_heard(txn, last_heard)?;
                makers::note_last_heard(txn, last_heard)?;
                takings::record_all(txn, context, takings)?;
                done
            }
            VolumesCommand::EndStep { session, rows } => sessions::end_step(txn, context, *session, *rows as usize)?,
            VolumesCommand::RaiseGeneration { volume, instance, generation } => {
                generations::raise_and_end(txn, context, *volume, instance, *generation)?
            }
            VolumesCommand::Park { sessions } => sessions::park(txn, context, sessions)?,
            VolumesCommand::Limit { volume, version, limits, open } => limit(txn, *volume, *version, *limits, *open)?,
            VolumesCommand::RaiseLevel { to } => raise_level(txn, at, *to)?,
            VolumesCommand::SearchHoles { volume, rows } => {
                recount_queue::search(txn, context.stamp, *volume, *rows as usize)?
            }
            VolumesCommand::Recounted { files } => recount_queue::recounted(txn, context.stamp, files)?,
            VolumesCommand::WatchTails { watched, ended } => {
                watched.iter().for_each(|row| txn.put(loss::tail(row.id), row));
                ended.iter().for_each(|id| txn.remove(loss::tail(*id)));
                Response::Done
            }
            VolumesCommand::Room { short: true } => {
                txn.put_raw(mark::short_of_room(), bytes::Bytes::new());
                Response::Done
            }
            VolumesCommand::Room { short: false } => {
                txn.remove(mark::short_of_room());
                Response::Done
            }
            VolumesCommand::Cleaned { purged, trimmed, measured } => {
                lengths::measured(txn, context.stamp, measured)?;
                cleaned(txn, purged, trimmed)?
            }
            VolumesCommand::Timed { files, rest } => {
                times::timed(txn, context.stamp, files)?;
                return self.apply(txn, context, &Command::Volumes((**rest).clone()));
            }
            VolumesCommand::Adopt { files, restored } => adoption::adopt(txn, files, *restored)?,
            VolumesCommand::ForgetRemovals { makers, rows } => {
                makers::forget_removals(txn, context, makers, *rows as usize)?
            }
            VolumesCommand::DropVolume { volume } => deletion::drop_volume(txn, *volume)?,
            VolumesCommand::DropStep { volume, rows } => deletion::drop_step(txn, *volume, *rows as usize)?,
            VolumesCommand::Dropped { volume } => deletion::dropped(txn, *volume)?,
        };
        Ok(Output::done(at, response))
    }

    fn follow(&mut self, batch: &Batch) -> Applied<()> {
        batch.iter().try_for_each(|(key, value)| self.follow_row(key, value))
    }
}

fn set_member<T: Ord>(set: &mut BTreeSet<T>, member: T, is_member: bool) {
    if is_member {
        set.insert(member);
    } else {
        set.remove(&member);
    }
}

fn raise_level(txn: &mut Txn<'_>, at: LogIndex, to: Level) -> Applied<Response> {
    let from = txn.level()?;
    let gains = |revision: Revision| !revision.holds_at(from) && revision.holds_at(to);
    if gains(Revision::BlockCounts) {
        recount_queue::search_all(txn, |_| true)?;
    }
    if gains(Revision::LostFileIndex) {
        recount_queue::search_all(txn, VolumeRow::was_restored)?;
    }
    if gains(Revision::LeftoverPurges) {
        families::sweep_chunks_again(txn)?;
    }
    if gains(Revision::Footprints) {
        traces::begin(txn, at);
    }
    txn.put(level::key(), &LevelRow(from.max(to)));
    Ok(Response::Done)
}

/// Sets a volume's limits and open policy, unless a newer version is already applied.
fn limit(txn: &mut Txn<'_>, id: VolumeId, version: u64, limits: Limits, open: OpenPolicy) -> Applied<Response> {
    let row: Option<VolumeRow> = txn.get(&volume::key(id))?;
    if let Some(mut row) = row.filter(|row| row.record.limits_version < version) {
        row.record.bytes_max = limits.bytes;
        row.record.inodes_max = limits.inodes;
        row.record.open = open;
        row.record.limits_version = version;
        txn.put(volume::key(id), &row);
    }
    Ok(Response::Done)
}

/// Dequeues completed purges, and completed trims that have not changed since they started.
fn cleaned(txn: &mut Txn<'_>, purged: &[queue::Content], trimmed: &[Trimmed]) -> Applied<Response> {
    for content in purged {
        txn.remove(queue::purge(content.family, content.inode, content.generation));
    }
    for done in trimmed {
        let key = queue::trim(done.volume, done.inode);
        let row: Option<TrimRow> = txn.get(&key)?;
        if row != Some(TrimRow { generation: done.generation, from: done.from, to: done.to }) {
            continue;
        }
        txn.remove(key);
        let key = inode::key(done.volume, done.inode);
        let row: Option<InodeRow> = txn.get(&key)?;
        let mut row =
            row.ok_or_else(|| Fail::Broken(format!("{}: {} is trimmed but missing", done.volume, done.inode)))?;
        row.trim = None;
        if Revision::LeftoverPurges.holds_at(txn.level()?) {
            row.note_emptied(done.from, done.to);
        }
        txn.put(key, &row);
    }
    Ok(Response::Done)
}
