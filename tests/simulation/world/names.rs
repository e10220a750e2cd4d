//! An independent model of a volume's namespace: the simplest implementation of POSIX and of the documented messages.
//!
//! It shares no code with `metadata/core`, and keeps everything in maps. Times are not modelled.

use bytes::Bytes;
use holdfast_metadata_core::inspect::VolumesEntry;
use holdfast_types::limits::BLOCK_BYTES;
use holdfast_types::{FileName, Generation, InodeId, InstanceGeneration, LogIndex, Sequence, SessionId, Timestamp};
use holdfast_wire::acl::{ACCESS, Acl};
use holdfast_wire::async_ops::AsyncOp;
use holdfast_wire::chunk::ByteRange;
use holdfast_wire::footprint::Footprint;
use holdfast_wire::guard::{Guard, Intent};
use holdfast_wire::lease::{FileLease, FileUse, Reservation, TurnTerms};
use holdfast_wire::level::Level;
use holdfast_wire::lock::{Lock, LockKind, LockSpace};
use holdfast_wire::namespace::{
    Attributes, DirectoryEntry, FileKind, LogEnd, Mutation, NamespaceError, NewNode, Outcome, Query, RenameMode,
    SetAttributes, XattrMode,
};
use holdfast_wire::open::{Access, OPEN_XATTR, OpenRule};
use holdfast_wire::overwrites::Declaration;
use holdfast_wire::replay::{Regain, Regained};
use holdfast_wire::resume::Resume;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// A session's size reservation on a file that it has just created.
const BOUND_FIRST: u64 = 4 << 20;
/// Position of a directory's first entry.
const COOKIE_FIRST: u64 = 3;

pub(super) type Result<T> = std::result::Result<T, NamespaceError>;

#[derive(Clone, Debug)]
pub(super) struct Inode {
    pub(super) kind: FileKind,
    pub(super) mode: u16,
    pub(super) uid: u32,
    pub(super) gid: u32,
    pub(super) links: u32,
    pub(super) size: u64,
    pub(super) generation: u64,
    pub(super) parent: InodeId,
    pub(super) entries: BTreeMap<FileName, (InodeId, u64)>,
    cookie_next: u64,
    pub(super) target: Bytes,
    pub(super) xattrs: BTreeMap<Bytes, Bytes>,
    had_xattrs: bool,
    openers: BTreeMap<SessionId, Access>,
    guards: BTreeMap<SessionId, Guard>,
    /// The ended sessions for whose mounts it outlives its last name.
    keepers: BTreeSet<SessionId>,
    /// The session that holds the delegation, and the index of the entry that granted it.
    delegated: Option<(SessionId, u64)>,
    /// The session that holds the write lease.
    leased: Option<SessionId>,
    /// That lease is a turn at the end of the file.
    is_turn: bool,
    /// The open policy of this inode and of inodes created in it. `None`: no restriction.
    open: Option<OpenRule>,
    bounds: BTreeMap<SessionId, u64>,
    /// Revoked size reservations, up to which their sessions may still write.
    late: BTreeMap<SessionId, u64>,
    /// The offset up to which ended sessions may have written.
    stale_bound: u64,
    cuts: u64,
    sparse: bool,
    /// Blocks below this offset may count although the size does not reach them.
    counted_to: u64,
    trim: Option<(u64, u64)>,
    locks: Vec<Held>,
}

/// An inode's visible attributes, except those that buffered writes may change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Look {
    pub(super) kind: FileKind,
    pub(super) mode: u16,
    pub(super) uid: u32,
    pub(super) gid: u32,
    pub(super) links: u32,
}

impl Look {
    pub(super) fn of(inode: &Inode) -> Self {
        Self { kind: inode.kind, mode: inode.mode, uid: inode.uid, gid: inode.gid, links: inode.links }
    }

    pub(super) fn shown(attributes: &Attributes) -> Self {
        let &Attributes { kind, mode, uid, gid, links, .. } = attributes;
        Self { kind, mode, uid, gid, links }
    }
}

/// A lock: its space, owner, range and kind.
type Held = (LockSpace, (SessionId, u64), (u64, u64), LockKind);

/// A session whose request other sessions' opens may block.
#[derive(Clone, Copy)]
struct Asker {
    session: SessionId,
    honors_pages: bool,
}

impl Inode {
    fn new(kind: FileKind, mode: u16, uid: u32, gid: u32) -> Self {
        Self {
            kind,
            mode,
            uid,
            gid,
            links: if kind == FileKind::Directory { 2 } else { 1 },
            size: 0,
            generation: 1,
            parent: InodeId(0),
            entries: BTreeMap::new(),
            cookie_next: COOKIE_FIRST,
            target: Bytes::new(),
            xattrs: BTreeMap::new(),
            had_xattrs: false,
            openers: BTreeMap::new(),
            guards: BTreeMap::new(),
            keepers: BTreeSet::new(),
            delegated: None,
            leased: None,
            is_turn: false,
            open: None,
            bounds: BTreeMap::new(),
            late: BTreeMap::new(),
            stale_bound: 0,
            cuts: 0,
            sparse: false,
            counted_to: 0,
            trim: None,
            locks: Vec::new(),
        }
    }

    /// Records that a session no longer has the file open for writing.
    fn closed_for_writing(&mut self, session: SessionId) {
        if let Some(access) = self.openers.get_mut(&session) {
            *access = Access::Read;
        }
        self.delegated = self.delegated.filter(|(holder, _)| *holder != session);
    }

    fn opened(&mut self, session: SessionId, access: Access) {
        let held = self.openers.entry(session).or_insert(access);
        *held = (*held).max(access);
    }

    /// The session that blocks an open, an `exec` or a lock.
    fn holder(&self, Asker { session, honors_pages }: Asker, intent: Intent) -> Option<SessionId> {
        let rule = self.open.unwrap_or_default();
        let is_writer = self.openers.get(&session) == Some(&Access::Write);
        let excludes = |other: &SessionId, held: Access| {
            let guard = self.guards.get(other);
            let pages = self.pages_of(*other);
            let is_shared_memory = (guard == Some(&Guard::SharedMemory) && self.open != Some(OpenRule::Shared))
                || (!pages.is_empty() && !honors_pages);
            match intent {
                Intent::Open(access) if rule.excludes(held, access) => true,
                Intent::Open(Access::Read) => false,
                Intent::Open(Access::Write) => !is_writer && (guard == Some(&Guard::Program) || is_shared_memory),
                Intent::Execute => held == Access::Write,
                Intent::Lock => is_shared_memory,
                Intent::Pages(wanted) => pages.iter().any(|guarded| guarded.overlaps(wanted)),
            }
        };
        let mut others = self.openers.iter().filter(|(other, _)| **other != session && self.kind == FileKind::File);
        others.find(|(other, held)| excludes(other, **held)).map(|(other, _)| *other)
    }

    /// The pages that a session keeps from the others.
    fn pages_of(&self, session: SessionId) -> &[ByteRange] {
        match self.guards.get(&session) {
            Some(Guard::Pages(pages)) if self.open != Some(OpenRule::Shared) => pages,
            _ => &[],
        }
    }

    fn set_guard(&mut self, id: InodeId, asker: Asker, guard: Guard, is_running: bool) -> Outcome {
        let session = asker.session;
        let holder = match guard {
            Guard::Program if is_running => None,
            Guard::Program => self.holder(asker, Intent::Execute),
            Guard::SharedMemory => self.holder(asker, Intent::Lock),
            Guard::Pages(_) | Guard::Overwrites => None,
        };
        if let Some(holder) = holder.or(self.exclusive().filter(|holder| *holder != session)) {
            return Outcome::OpenElsewhere { inode: id, holder };
        }
        self.opened(session, Access::Read);
        self.guards.insert(session, guard);
        Outcome::Done
    }

    /// The session that holds the write lease or the delegation.
    fn exclusive(&self) -> Option<SessionId> {
        self.leased.or(self.delegated.map(|(holder, _)| holder))
    }

    /// Whether a write lease would conflict with what other sessions hold.
    fn is_used_elsewhere(&self, session: SessionId) -> bool {
        let reserving = self.bounds.keys().chain(self.late.keys());
        let locking = self.locks.iter().map(|(_, (holder, _), ..)| holder);
        let mut users = self.openers.keys().chain(reserving).chain(locking).chain(&self.leased);
        if self.leased == Some(session) {
            return self.is_turn;
        }
        self.stale_bound > 0 || users.any(|user| *user != session)
    }

    /// The session that blocks an open or holds the delegation.
    fn holder_now(&self, asker: Asker, access: Access) -> Option<SessionId> {
        let alone = self.exclusive().filter(|holder| *holder != asker.session);
        self.holder(asker, Intent::Open(access)).or(alone)
    }

    fn locked_against(&self, owner: (SessionId, u64), lock: &Lock) -> Option<Held> {
        let excludes = |(space, whose, (start, end), kind): &&Held| {
            let together = *kind == LockKind::Shared && lock.kind == Some(LockKind::Shared);
            *space == lock.space && *whose != owner && !together && *start <= lock.end && lock.start <= *end
        };
        self.locks.iter().filter(excludes).min_by_key(|held| held.1).copied().filter(|_| lock.kind.is_some())
    }

    /// Replaces the owner's locks in the range with the requested lock.
    fn set_lock(&mut self, owner: (SessionId, u64), lock: &Lock) -> Outcome {
        let in_the_way = self.locked_against(owner, lock).map(|(_, (session, _), ..)| session);
        let conflict = in_the_way.is_some();
        let mine = |held: &Held| (held.0, held.1) == (lock.space, owner);
        let replaced = self.locks.iter().any(|held| mine(held) && held.2.0 <= lock.end && lock.start <= held.2.1);
        if !conflict || lock.space == LockSpace::Whole {
            for held in std::mem::take(&mut self.locks) {
                let (start, end) = held.2;
                if !mine(&held) || end < lock.start || start > lock.end {
                    self.locks.push(held);
                    continue;
                }
                if start < lock.start {
                    self.locks.push((held.0, held.1, (start, lock.start - 1), held.3));
                }
                if end > lock.end {
                    self.locks.push((held.0, held.1, (lock.end + 1, end), held.3));
                }
            }
        }
        if let Some(kind) = lock.kind.filter(|_| !conflict) {
            self.locks.push((lock.space, owner, (lock.start, lock.end), kind));
        }
        // Merge adjacent locks of the same kind.
        self.locks.sort_unstable_by_key(|held| (held.0, held.1, held.2));
        self.locks.dedup_by(|next, held| {
            let touch = next.2.0 <= held.2.1.saturating_add(1);
            let one = touch && (held.0, held.1, held.3) == (next.0, next.1, next.3);
            if one {
                held.2.1 = next.2.1;
            }
            one
        });
        Outcome::Locked { in_the_way, replaced }
    }

    fn is_directory(&self) -> bool {
        self.kind == FileKind::Directory
    }

    /// The highest offset up to which data may have been written.
    fn end(&self) -> u64 {
        let bound = self.bounds.values().chain(self.late.values()).copied().max().unwrap_or(0);
        self.size.max(bound).max(self.stale_bound).max(self.trim.map_or(0, |(_, to)| to))
    }

    fn trim_from(&mut self, from: u64, to: u64) {
        self.trim = Some((self.trim.map_or(from, |(earlier, _)| earlier.min(from)), to));
        self.stale_bound = 0;
        for (session, bound) in std::mem::take(&mut self.bounds) {
            let late = self.late.entry(session).or_default();
            *late = bound.max(*late);
        }
    }

    /// Removes a session's size reservation and returns it.
    fn unbind(&mut self, session: SessionId) -> Option<u64> {
        self.bounds.remove(&session).max(self.late.remove(&session))
    }

    /// Whether any session may write beyond the size.
    fn may_grow(&self) -> bool {
        self.bounds.values().any(|bound| *bound > self.size)
    }

    /// Trims data beyond the size once no session may write there.
    fn settle(&mut self) {
        if self.stale_bound > 0 && !self.may_grow() {
            let stale = std::mem::take(&mut self.stale_bound);
            if stale > self.size {
                self.trim_from(self.size, stale.max(self.end()));
            }
        }
    }
}

/// A session attached to the volume.
#[derive(Clone, Debug, Default)]
struct Session {
    holds_volume: bool,
    told_to_stop: bool,
    event: u64,
    ending: bool,
    read_only: bool,
    instance: Instance,
}

/// Name and generation. An empty name means no instance.
type Instance = (String, InstanceGeneration);

/// Whether the first is an earlier generation of the second.
fn is_lesser((name, generation): &Instance, (other, greater): &Instance) -> bool {
    !name.is_empty() && name == other && generation < greater
}

/// The index and result of a mutation's first execution.
pub(super) type First = (u64, Result<Outcome>);

/// The namespace after some entries.
#[derive(Clone, Debug, Default)]
pub(super) struct Names {
    pub(super) inodes: BTreeMap<InodeId, Inode>,
    next: u64,
    sessions: BTreeMap<SessionId, Session>,
    ended: BTreeSet<SessionId>,
    /// The sessions that have sent `HonorPageGuards`.
    honoring_pages: BTreeSet<SessionId>,
    /// The lowest admitted generation of each instance.
    generations: BTreeMap<String, InstanceGeneration>,
    floors: BTreeMap<SessionId, Sequence>,
    /// Cached replies already removed for each ending session. One step removes a bounded number.
    answers_gone: BTreeMap<SessionId, usize>,
    /// Never pruned, because a mutation must take effect only once.
    pub(super) first: BTreeMap<(SessionId, Sequence), First>,
    /// The indexes of the resumes and replays that were admitted. `check_resumes` judges those decisions.
    pub(super) admitted: BTreeSet<u64>,
    /// The indexes of the opens that brought a delegation. From level 5 the service withholds one that would keep an
    /// absent mount out, which the jobs judge by who comes back.
    pub(super) delegations: BTreeSet<u64>,
    /// The indexes and files whose delegations ended too soon to be listed there. The model assumes that only a lock
    /// withheld those.
    pub(super) released_unseen: BTreeSet<(u64, InodeId)>,
    /// Whether each session got the volume lease as it attached. From level 6 the service withholds that for an absent
    /// mount, which the jobs judge by who comes back.
    pub(super) attached_with_lease: BTreeMap<SessionId, bool>,
    /// The sessions that held the volume lease at their end.
    ended_alone: BTreeSet<SessionId>,
    /// The inodes that each session's replay touches.
    pub(super) regained: BTreeMap<SessionId, BTreeSet<InodeId>>,
    /// Inodes that the last entry may have changed.
    pub(super) touched: BTreeSet<InodeId>,
    /// The inode number that an asynchronous directory operation has chosen.
    given: Option<InodeId>,
    /// The generations in which sessions may stage content, and the highest one so far.
    staged: BTreeSet<(SessionId, InodeId, u64)>,
    generation_floor: u64,
    /// The numbers of the files that a grace period keeps.
    grace: Range<u64>,
    /// The files that sessions may overwrite, each with the sequence of the newest mutation that says so.
    declared: BTreeMap<(SessionId, InodeId), Sequence>,
    /// Those of ended sessions, until their times are recovered.
    untimed: BTreeSet<(InodeId, SessionId)>,
    /// The sessions that have ended by unmounting.
    detached: BTreeSet<SessionId>,
    level_2: bool,
    level_3: bool,
    level_4: bool,
    level_5: bool,
    level_6: bool,
    /// The first change that ignored a write lease.
    pub(super) conflict: Option<String>,
}

/// A callback that observes the namespace between two changes of one entry.
pub(super) type Between<'a> = &'a mut dyn FnMut(&mut Names);

impl Names {
    /// Applies a committed entry.
    pub(super) fn apply(&mut self, index: u64, entry: &VolumesEntry, between: Between<'_>) {
        self.touched.clear();
        match entry {
            VolumesEntry::Mutate { session, sequence, answered_below, mutation } => {
                self.mutate(index, (*session, *sequence, *answered_below), mutation, between);
            }
            VolumesEntry::Abort { session, sequence, answered_below } => {
                if let Some(floor) = self.unanswered((*session, *sequence, *answered_below)) {
                    self.floors.insert(*session, floor);
                    self.first.insert((*session, *sequence), (index, Ok(Outcome::Aborted)));
                }
            }
            VolumesEntry::Attach { session, read_only, exclusive, instance } => {
                if !exclusive || self.sessions.is_empty() {
                    self.attach(*session, *read_only, instance);
                }
            }
            VolumesEntry::RaiseGeneration { instance, generation } => {
                let least = (instance.clone(), *generation);
                self.sessions.values_mut().for_each(|row| row.ending |= is_lesser(&row.instance, &least));
                self.raise(&least);
            }
            VolumesEntry::RecallVolume { session } => {
                if let Some(row) = self.live(*session).filter(|row| row.holds_volume && !row.told_to_stop) {
                    row.told_to_stop = true;
                    row.event += 1;
                }
            }
            VolumesEntry::ReleaseVolume { session, event, open } => {
                let answers = |row: &&mut Session| row.holds_volume && row.told_to_stop && row.event == *event;
                if let Some(row) = self.live(*session).filter(answers) {
                    (row.holds_volume, row.told_to_stop) = (false, false);
                    for (inode, access) in open {
                        if let Some(inode) = self.inodes.get_mut(inode) {
                            inode.opened(*session, *access);
                        }
                    }
                }
            }
            VolumesEntry::GrantVolume { session } => self.start_caching(*session),
            VolumesEntry::ReleaseKept(session) => self.release_kept(*session),
            VolumesEntry::BeginGrace => self.grace = 0..self.next,
            VolumesEntry::EndGrace(rows) => self.end_grace(*rows as usize),
            VolumesEntry::End { sessions, displaced, detached } => {
                let is_live = |session: &&SessionId| self.sessions.get(session).is_some_and(|row| !row.ending);
                self.detached.extend(detached.iter().filter(is_live));
                for session in displaced {
                    self.keep_open_files(*session);
                }
                for session in sessions {
                    match self.sessions.get_mut(session) {
                        Some(row) => {
                            self.ended_alone.extend(row.holds_volume.then_some(*session));
                            row.ending = true;
                        }
                        None => drop(self.ended.insert(*session)),
                    }
                }
            }
            VolumesEntry::EndStep { session, rows } => self.end_step(*session, *rows as usize),
            VolumesEntry::Cleaned { trimmed, measured, timed } => {
                for (inode, session, _) in timed {
                    self.untimed.remove(&(*inode, *session));
                    self.touched.insert(*inode);
                }
                for (inode, generation, length) in measured {
                    if let Some(file) = self.inodes.get_mut(inode)
                        && file.generation == generation.0
                        && let Some(bound) = file.bounds.remove(&SessionId::SERVICE)
                    {
                        file.size = file.size.max(bound.min(*length));
                        file.settle();
                        self.touched.insert(*inode);
                    }
                }
                for (inode, generation, from, to) in trimmed {
                    if let Some(file) = self.inodes.get_mut(inode)
                        && (file.generation, file.trim) == (generation.0, Some((*from, *to)))
                    {
                        file.trim = None;
                        self.touched.insert(*inode);
                    }
                }
            }
            VolumesEntry::RaiseLevel(to) => {
                self.level_2 = true;
                self.level_3 |= *to >= Level(3);
                self.level_4 |= *to >= Level(4);
                self.level_5 |= *to >= Level::V5;
                self.level_6 |= *to >= Level::V6;
            }
            VolumesEntry::Resume { session, resume, footprint } if self.admitted.contains(&index) => {
                self.resume(*session, resume, footprint.as_deref())
            }
            VolumesEntry::Resume { .. } | VolumesEntry::Snapshot { .. } | VolumesEntry::Other => {}
        }
    }

    fn live(&mut self, session: SessionId) -> Option<&mut Session> {
        self.sessions.get_mut(&session).filter(|row| !row.ending)
    }

    /// Attaches a session. While another session holds the volume lease or is still being cleaned up, it waits and
    /// retries.
    fn attach(&mut self, session: SessionId, read_only: bool, instance: &Instance) {
        if self.sessions.contains_key(&session) || self.ended.contains(&session) {
            return;
        }
        if self.generations.get(&instance.0).is_some_and(|least| instance.1 < *least) {
            return;
        }
        let in_the_way = |other: &Session| other.holds_volume || other.ending || is_lesser(&other.instance, instance);
        if self.sessions.values().any(in_the_way) {
            return;
        }
        self.raise(instance);
        if self.inodes.is_empty() {
            let mut root = Inode::new(FileKind::Directory, 0o755, 0, 0);
            root.parent = InodeId::ROOT;
            self.inodes.insert(InodeId::ROOT, root);
            self.next = InodeId::ROOT.0 + 1;
            self.touched.insert(InodeId::ROOT);
        }
        let is_withheld =
            self.level_6 && !self.ended.is_empty() && self.attached_with_lease.get(&session) == Some(&false);
        let holds_volume = self.sessions.is_empty() && !is_withheld;
        self.sessions
            .insert(session, Session { holds_volume, read_only, instance: instance.clone(), ..Session::default() });
    }

    /// Attaches a session with the open files and locks that its mount held.
    fn resume(&mut self, session: SessionId, resume: &Resume, footprint: Option<&Footprint>) {
        self.attach(session, resume.read_only, &(resume.client.instance.clone(), resume.client.instance_generation));
        let mut has_all_opens = true;
        for (inode, access) in &resume.claim.open {
            let claim = &resume.claim;
            let is_locked = claim.locks.iter().any(|(locked, lock)| locked == inode && !lock.is_token());
            let is_read = *access == Access::Read && !claim.buffered.contains(inode);
            let may_open_later = footprint.is_some_and(|footprint| {
                footprint.shared().any(|shared| shared == *inode) || (is_read && !footprint.programs.contains(inode))
            });
            if may_open_later && !is_locked && self.inodes.get(inode).is_some_and(|file| file.exclusive().is_some()) {
                has_all_opens = false;
                continue;
            }
            self.inodes.entry(*inode).and_modify(|file| file.opened(session, *access));
        }
        if has_all_opens {
            self.release_kept(resume.claim.previous);
        }
        for (inode, lock) in &resume.claim.locks {
            self.inodes.entry(*inode).and_modify(|file| _ = file.set_lock((session, lock.owner), lock));
        }
    }

    /// Keeps the orphans of a session that ends for silence, and the files that it only reads.
    fn keep_open_files(&mut self, session: SessionId) {
        if !self.level_4 || self.live(session).is_none() {
            return;
        }
        for file in self.inodes.values_mut() {
            if file.openers.get(&session).is_some_and(|access| file.links == 0 || *access == Access::Read) {
                file.keepers.insert(session);
            }
        }
    }

    fn release_kept(&mut self, session: SessionId) {
        let kept = self.inodes.iter_mut().filter_map(|(id, file)| file.keepers.remove(&session).then_some(*id));
        for inode in kept.collect::<Vec<_>>() {
            self.touched.insert(inode);
            self.remove_if_unused(inode, session);
        }
    }

    /// Takes up to `rows` orphans out of the grace period. A step that finds fewer ends it.
    fn end_grace(&mut self, rows: usize) {
        let covered = self.inodes.iter().filter(|(id, file)| file.links == 0 && self.grace.contains(&id.0));
        let orphans: Vec<InodeId> = covered.map(|(id, _)| *id).take(rows).collect();
        self.grace.start = orphans.get(rows - 1).map_or(self.grace.end, |last| last.0 + 1);
        for inode in orphans {
            self.touched.insert(inode);
            self.remove_if_unused(inode, SessionId::NONE);
        }
    }

    /// Removes an inode without names and openers. If it is kept for other sessions, this one only lets go of it.
    fn remove_if_unused(&mut self, inode: InodeId, session: SessionId) {
        let is_unused = |file: &&mut Inode| file.links == 0 && file.openers.is_empty();
        let Some(file) = self.inodes.get_mut(&inode).filter(is_unused) else { return };
        if file.keepers.is_empty() && !(file.kind == FileKind::File && self.grace.contains(&inode.0)) {
            self.inodes.remove(&inode);
        } else if !file.keepers.contains(&session)
            && let Some(reach) = file.unbind(session)
        {
            file.stale_bound = file.stale_bound.max(reach);
            file.settle();
        }
    }

    fn raise(&mut self, (name, generation): &Instance) {
        if !name.is_empty() {
            let least = self.generations.entry(name.clone()).or_default();
            *least = (*generation).max(*least);
        }
    }

    fn start_caching(&mut self, session: SessionId) {
        let alone = self.sessions.len() == 1;
        let Some(row) = self.live(session).filter(|row| alone && !row.holds_volume) else { return };
        row.holds_volume = true;
        row.told_to_stop = false;
        row.event += 1;
    }

    fn declare(&mut self, session: SessionId, sequence: Sequence, declaration: &Declaration) -> Outcome {
        self.declared
            .retain(|(of, inode), by| *of != session || *by > sequence || !declaration.withdrawn.contains(inode));
        for (inode, _) in declaration.added.iter().filter(|(inode, _)| self.inodes.contains_key(inode)) {
            let by = self.declared.entry((session, *inode)).or_default();
            *by = sequence.max(*by);
        }
        Outcome::Done
    }

    /// Whether the service is recovering a file's length or times.
    fn is_in_recovery(&self, inode: InodeId) -> bool {
        self.inodes.get(&inode).is_some_and(|file| file.bounds.contains_key(&SessionId::SERVICE))
            || self.untimed.iter().any(|(untimed, _)| *untimed == inode)
    }

    /// Releases an ended session's state in inode order: declarations first, then locks, open files and size reservations.
    fn end_step(&mut self, session: SessionId, rows: usize) {
        let Some(holds_volume) = self.sessions.get(&session).map(|row| row.holds_volume) else { return };
        let mut left = rows.max(1);
        let declared = self.declared.keys().filter(|(of, _)| *of == session).take(left);
        for (_, inode) in declared.copied().collect::<Vec<_>>() {
            self.declared.remove(&(session, inode));
            self.untimed.extend((!self.detached.contains(&session)).then_some((inode, session)));
            self.touched.insert(inode);
            left -= 1;
        }
        let ids: Vec<InodeId> = self.inodes.keys().copied().collect();
        for inode in self.inodes.values_mut() {
            // Locks are sorted by key.
            inode.locks.retain(|held| {
                let goes = left > 0 && held.1.0 == session;
                left -= usize::from(goes);
                !goes
            });
        }
        for id in &ids {
            if left > 0 && self.inodes.get(id).is_some_and(|inode| inode.openers.contains_key(&session)) {
                let file = self.inodes.get_mut(id).expect("just found");
                let may_have_content = file.size == 0 && file.links > 0 && file.bounds.contains_key(&session);
                if self.level_4 && may_have_content && file.delegated.is_some_and(|(holder, _)| holder == session) {
                    // Its length is recovered as under a write lease.
                    file.leased = Some(session);
                }
                self.close(*id, session);
                left -= 1;
            }
        }
        for id in &ids {
            if left > 0
                && let Some(inode) = self.inodes.get_mut(id)
                && let bound = inode.bounds.get(&session).copied().unwrap_or(0)
                && let Some(reach) = inode.unbind(session)
            {
                inode.stale_bound = inode.stale_bound.max(reach);
                if (holds_volume || inode.leased == Some(session))
                    && (inode.links > 0 || inode.keepers.contains(&session))
                    && inode.trim.is_none()
                    && bound > inode.size
                {
                    // The service first measures how much of the reservation was written.
                    inode.bounds.insert(SessionId::SERVICE, bound);
                }
                inode.settle();
                self.touched.insert(*id);
                left -= 1;
            }
        }
        for inode in self.inodes.values_mut().filter(|inode| inode.leased == Some(session)).take(left) {
            inode.leased = None;
            left -= 1;
        }
        self.staged.retain(|(of, ..)| {
            let is_removed = *of == session && left > 0;
            left -= usize::from(is_removed);
            !is_removed
        });
        let floor = self.floors.get(&session).copied().unwrap_or_default();
        let answers = self.first.keys().filter(|(of, sequence)| *of == session && *sequence >= floor).count();
        let gone = self.answers_gone.entry(session).or_default();
        let taken = left.min(answers - *gone);
        *gone += taken;
        if left > taken {
            self.answers_gone.remove(&session);
            self.sessions.remove(&session);
            self.ended.insert(session);
        }
    }

    fn mutate(
        &mut self,
        index: u64,
        (session, sequence, answered_below): (SessionId, Sequence, Sequence),
        mutation: &Mutation,
        between: Between<'_>,
    ) {
        let Some(floor) = self.unanswered((session, sequence, answered_below)) else { return };
        let Some(row) = self.live(session) else { return };
        let (read_only, holds_volume) = (row.read_only, row.holds_volume);
        if self.waits(session, holds_volume, mutation) {
            // The session waits and retries.
            return;
        }
        self.check_leases(index, session, mutation);
        let result = match mutation {
            _ if read_only && !mutation.is_harmless() => Err(NamespaceError::ReadOnly),
            Mutation::AsyncOps { changes, .. } if holds_volume || self.level_2 => {
                Ok(self.early((session, holds_volume), changes, between))
            }
            Mutation::Declare(declaration) => Ok(self.declare(session, sequence, declaration)),
            Mutation::Regain(regain) => self.regain(index, session, regain, &[]).map(Outcome::Regained),
            Mutation::RegainShared(regain, footprint) => self.regain_shared(index, session, regain, footprint),
            Mutation::TakeFile { inode, terms } => self.take_file((session, index), holds_volume, *inode, *terms),
            _ => self.change(session, holds_volume, mutation),
        };
        if !holds_volume {
            self.delegate((session, index), mutation, &result);
        }
        self.floors.insert(session, floor);
        self.first.insert((session, sequence), (index, result));
    }

    /// Whether a reservation or a truncation must wait for the end of its file.
    fn waits(&mut self, session: SessionId, holds_volume: bool, mutation: &Mutation) -> bool {
        let is_reserved_elsewhere = |file: &Inode| {
            !holds_volume && file.bounds.iter().any(|(holder, bound)| *holder != session && *bound > file.size)
        };
        match mutation {
            Mutation::RegainShared(_, footprint) => footprint.logs.iter().any(|log| {
                self.inodes.get(&log.inode).is_some_and(|file| {
                    file.bounds.iter().any(|(holder, bound)| *holder != session && *bound > file.size)
                })
            }),
            Mutation::TakeFile { inode, .. } => {
                self.inodes.get(inode).is_some_and(|file| file.leased.is_none() && is_reserved_elsewhere(file))
            }
            Mutation::Reserve { inode, generation, .. }
            | Mutation::TakeTurn { inode, end: Some(Reservation { generation, .. }) } => {
                self.inodes.get(inode).is_some_and(|file| {
                    file.generation == generation.0 && (file.trim.is_some() || is_reserved_elsewhere(file))
                })
            }
            Mutation::SetAttributes { inode, set } | Mutation::Resize { inode, set, .. } => {
                self.level_3
                    && set.size.is_some()
                    && self.live(session).is_some_and(|row| !row.read_only)
                    && self.may_truncate(session, holds_volume, *inode, set).is_ok()
                    && self.inodes.get(inode).is_some_and(is_reserved_elsewhere)
            }
            _ => false,
        }
    }

    /// Gives a resumed session the write leases for its replay.
    fn regain(&mut self, index: u64, session: SessionId, regain: &Regain, logs: &[InodeId]) -> Result<Regained> {
        let held_volume = self.ended_alone.contains(&regain.origin);
        if self.admitted.contains(&index) {
            let named = regain.entries.iter().flat_map(|(parent, name)| [Some(*parent), self.entry(*parent, name)]);
            let listed = regain.inodes.iter().chain(regain.if_volume_held.iter().filter(|_| held_volume));
            let inodes: BTreeSet<InodeId> = listed.copied().chain(named.flatten()).collect();
            for id in &inodes {
                let Some(inode) = self.inodes.get_mut(id) else { continue };
                if inode.exclusive().is_some_and(|holder| holder != session) {
                    self.conflict.get_or_insert(format!("{session} regained {id} at {index}, which another holds"));
                }
                let is_replayed =
                    !self.regained.contains_key(&session) && regain.written.contains(id) && !logs.contains(id);
                if self.level_4 && is_replayed && inode.openers.keys().any(|opener| *opener != session) {
                    inode.cuts += 1;
                    self.touched.insert(*id);
                }
                (inode.leased, inode.is_turn) = (Some(session), false);
            }
            self.regained.insert(session, inodes);
        }
        if !self.regained.contains_key(&session) {
            return Err(NamespaceError::Stale);
        }
        let answer = regain.batch.and_then(|sequence| self.first.get(&(regain.origin, sequence)));
        let is_batch_applied = matches!(answer, Some((_, Ok(Outcome::AsyncOps { .. }))));
        Ok(Regained { is_batch_applied, held_volume })
    }

    /// As [`Self::regain`], with turns at the shared logs.
    fn regain_shared(
        &mut self,
        index: u64,
        session: SessionId,
        regain: &Regain,
        footprint: &Footprint,
    ) -> Result<Outcome> {
        let logs: Vec<InodeId> = footprint.logs.iter().map(|log| log.inode).collect();
        let regained = self.regain(index, session, regain, &logs)?;
        let mut ends = Vec::new();
        for log in &footprint.logs {
            let file = self.inode(log.inode)?;
            file.is_turn = true;
            if log.has_writers {
                file.opened(session, Access::Write);
            }
            let answer = log.commit.and_then(|sequence| self.first.get(&(regain.origin, sequence)));
            let is_commit_applied = match answer {
                Some((_, Ok(Outcome::Attributes { .. }))) => true,
                Some((_, Ok(Outcome::SizesCommitted(_)))) => self.level_5,
                _ => false,
            };
            ends.push(LogEnd {
                attributes: self.attributes(session, log.inode).expect("just found"),
                is_commit_applied,
            });
        }
        Ok(Outcome::RegainedShared(regained, ends))
    }

    /// Notes a mutation that changes an inode while another session holds its write lease.
    fn check_leases(&mut self, index: u64, session: SessionId, mutation: &Mutation) {
        let name = |parent: &InodeId, name| [Some(*parent), self.entry(*parent, name)];
        let changed = match mutation {
            Mutation::Create { parent, .. } => vec![Some(*parent)],
            Mutation::Link { parent, inode, .. } => vec![Some(*parent), Some(*inode)],
            Mutation::Unlink { parent, name: old, .. }
            | Mutation::RemoveDirectory { parent, name: old }
            | Mutation::RemoveFoundDirectory { parent, name: old, .. } => name(parent, old).into(),
            Mutation::Rename { from_parent, from_name, to_parent, to_name, .. } => {
                [name(from_parent, from_name), name(to_parent, to_name)].concat()
            }
            Mutation::SetAttributes { inode, .. }
            | Mutation::Resize { inode, .. }
            | Mutation::Count { inode, .. }
            | Mutation::CommitSize { inode, .. }
            | Mutation::SetXattr { inode, .. }
            | Mutation::RemoveXattr { inode, .. }
            | Mutation::SetAcl { inode, .. }
            | Mutation::Reserve { inode, .. }
            | Mutation::TakeTurn { inode, .. }
            | Mutation::TakeFile { inode, .. }
            | Mutation::SetLock { inode, .. } => vec![Some(*inode)],
            Mutation::CommitAndClose(size) => vec![Some(size.inode)],
            Mutation::CommitSizes { sizes } => sizes.iter().map(|size| Some(size.inode)).collect(),
            _ => Vec::new(),
        };
        if let Some(inode) = changed.into_iter().flatten().find(|inode| self.is_leased_elsewhere(session, *inode)) {
            self.conflict
                .get_or_insert(format!("{session} changed {inode} at {index} under another session's write lease"));
        }
    }

    /// Whether another session holds an inode's write lease.
    pub(super) fn is_leased_elsewhere(&self, session: SessionId, inode: InodeId) -> bool {
        self.inodes.get(&inode).and_then(|found| found.leased).is_some_and(|holder| holder != session)
    }

    /// Grants or releases write leases.
    fn lease(&mut self, session: SessionId, mutation: &Mutation) -> Outcome {
        let mut listed = Vec::new();
        if let Mutation::Acquire { inodes } = mutation {
            for id in inodes {
                if let Some(inode) = self.inodes.get_mut(id).filter(|inode| !inode.is_used_elsewhere(session)) {
                    (inode.leased, inode.is_turn) = (Some(session), false);
                    listed.push(*id);
                }
            }
        }
        if let Mutation::Release { inodes } = mutation {
            let has_replayed = self.level_5 && self.regained.contains_key(&session);
            for (id, open) in inodes {
                if let Some(inode) = self.inodes.get_mut(id).filter(|inode| inode.exclusive() == Some(session)) {
                    (inode.leased, inode.delegated) = (None, None);
                    open.iter().for_each(|access| inode.opened(session, *access));
                    let must_ask = inode.kind == FileKind::File && inode.open == Some(OpenRule::Exclusive);
                    let is_writer =
                        |(other, access): (&SessionId, &Access)| *other != session && *access == Access::Write;
                    let is_beside_writer = has_replayed && inode.openers.iter().any(is_writer);
                    listed.extend((inode.links > 0 && !must_ask && !is_beside_writer).then_some(*id));
                }
            }
        }
        Outcome::Leases(listed)
    }

    /// Grants a turn in a directory, or with a reservation at the end of a file.
    fn take_turn(
        &mut self,
        session: SessionId,
        holds_volume: bool,
        id: InodeId,
        end: Option<Reservation>,
    ) -> Result<Outcome> {
        let is_whole_file = end.is_none() && self.level_4 && self.file(id).is_ok();
        let without_turn = match end {
            Some(Reservation { generation, bound, least }) => {
                self.change(session, holds_volume, &Mutation::Reserve { inode: id, generation, bound, least })?
            }
            None if is_whole_file => Outcome::Done,
            None => self.directory(id).map(|_| Outcome::Done)?,
        };
        let inode = self.inodes.get_mut(&id).expect("just found");
        let is_reached = inode.stale_bound > 0 || inode.bounds.keys().chain(inode.late.keys()).any(|by| *by != session);
        if holds_volume || inode.links == 0 || inode.exclusive().is_some() || is_reached {
            return Ok(without_turn);
        }
        if is_whole_file {
            let writers = inode.openers.iter().filter(|(_, access)| **access == Access::Write);
            if inode.openers.len() < 2 || !writers.map(|(writer, _)| *writer).eq([session]) {
                return Ok(without_turn);
            }
            inode.cuts += 1;
            self.touched.insert(id);
        }
        (inode.leased, inode.is_turn) = (Some(session), end.is_some() || is_whole_file);
        Ok(Outcome::Turn { attributes: self.attributes(session, id).expect("just found") })
    }

    /// Gives a session a lease on a file, whoever has it open. `by`: the session and the index of the entry.
    fn take_file(
        &mut self,
        by: (SessionId, u64),
        holds_volume: bool,
        id: InodeId,
        terms: TurnTerms,
    ) -> Result<Outcome> {
        let session = by.0;
        let file = self.file(id)?;
        let is_overwritten = file.openers.iter().any(|(other, access)| {
            *other != session && *access == Access::Write && file.guards.get(other) == Some(&Guard::Overwrites)
        });
        if holds_volume || is_overwritten || self.is_elsewhere(session, id) {
            return Ok(Outcome::Done);
        }
        let file = self.inodes.get_mut(&id).expect("just found");
        let writers = || file.openers.iter().filter(|(_, access)| **access == Access::Write).map(|(writer, _)| *writer);
        let has_other_writers = writers().any(|writer| writer != session);
        let is_alone = file.openers.len() == 1 && writers().eq([session]);
        let is_locked_elsewhere = file.locks.iter().any(|(_, (holder, _), ..)| *holder != session);
        let may_be_spared = !self.ended.is_empty() || self.sessions.values().any(|row| row.ending);
        let is_assumed = !is_locked_elsewhere && (!may_be_spared || self.released_unseen.contains(&(by.1, id)));
        if file.leased.is_none() && is_alone && (self.delegations.contains(&by.1) || is_assumed) {
            file.delegated.get_or_insert(by);
        }
        let lease = match (file.leased, file.delegated) {
            (Some(_), _) if !file.is_turn => FileLease::Write,
            (None, Some((_, since))) => FileLease::Delegation(LogIndex(since)),
            (Some(_), _) | (None, None) => {
                (file.leased, file.is_turn) = (Some(session), true);
                if terms.usage == FileUse::Buffer && file.openers.keys().any(|opener| *opener != session) {
                    file.cuts += 1;
                    self.touched.insert(id);
                }
                FileLease::Turn { terms, has_other_writers }
            }
        };
        let writers = file.openers.iter().filter(|(other, access)| **other != session && **access == Access::Write);
        let guarded = writers.flat_map(|(other, _)| file.pages_of(*other)).copied().collect();
        Ok(Outcome::FileTaken { attributes: self.attributes(session, id).expect("just found"), lease, guarded })
    }

    /// The session's floor, if this sequence has no reply yet.
    fn unanswered(&mut self, (session, sequence, below): (SessionId, Sequence, Sequence)) -> Option<Sequence> {
        self.live(session)?;
        let floor = self.floors.get(&session).copied().unwrap_or_default().max(below);
        if sequence < floor {
            return None;
        }
        if self.first.contains_key(&(session, sequence)) {
            self.floors.insert(session, floor);
            return None;
        }
        Some(floor)
    }

    /// Delegates a file to a session that opens it for writing while no other session has it open. The delegation lasts
    /// until the session returns it or closes the file.
    fn delegate(&mut self, by: (SessionId, u64), mutation: &Mutation, result: &Result<Outcome>) {
        let opened = match (mutation, result) {
            (Mutation::Open { access: Access::Write, .. }, Ok(Outcome::Attributes { attributes }))
            | (Mutation::Create { open: Some(Access::Write), .. }, Ok(Outcome::Created { attributes, .. })) => {
                attributes
            }
            _ => return,
        };
        if let Some(file) = self.inodes.get_mut(&opened.inode)
            && file.kind == FileKind::File
            && file.openers.len() == 1
            && file.delegated.is_none()
        {
            let is_locked_elsewhere = file.locks.iter().any(|(_, (holder, _), ..)| *holder != by.0);
            let is_assumed = self.released_unseen.contains(&(by.1, opened.inode)) && !is_locked_elsewhere;
            if !self.level_5 || self.delegations.contains(&by.1) || is_assumed {
                file.delegated = Some(by);
            }
        }
    }

    /// Whether another session holds a file's delegation.
    fn is_elsewhere(&self, session: SessionId, inode: InodeId) -> bool {
        self.inodes.get(&inode).and_then(Inode::exclusive).is_some_and(|holder| holder != session)
    }

    /// Whether a reply is withheld because another session holds the file's delegation.
    pub(super) fn waits_for_return(&self, session: SessionId, answer: &Outcome) -> bool {
        match answer {
            Outcome::Entry { attributes } | Outcome::Attributes { attributes } => {
                self.is_elsewhere(session, attributes.inode)
            }
            _ => false,
        }
    }

    fn early(
        &mut self,
        (session, holds_volume): (SessionId, bool),
        changes: &[AsyncOp],
        between: Between<'_>,
    ) -> Outcome {
        let mut refused = Vec::new();
        for (place, early) in (0..).zip(changes) {
            self.given = Some(early.inode);
            refused.extend(self.change(session, true, &early.mutation).err().map(|error| (place, error)));
            self.given = None;
            if let Some(new) = self.inodes.get_mut(&early.inode).filter(|_| !holds_volume) {
                new.leased = Some(session);
            }
            between(self);
        }
        Outcome::AsyncOps { refused, limited: false }
    }

    fn change(&mut self, session: SessionId, holds_volume: bool, mutation: &Mutation) -> Result<Outcome> {
        match mutation {
            Mutation::AsyncOps { .. } | Mutation::Regain(_) | Mutation::RegainShared(..) => {
                Err(NamespaceError::Invalid)
            }
            Mutation::TakeNumbers { count } => {
                let (first, count) = (InodeId(self.next), if holds_volume || self.level_2 { *count } else { 0 });
                self.next += u64::from(count);
                Ok(Outcome::Numbers { first, count })
            }
            Mutation::Stage { inodes } => {
                let used = inodes.iter().filter_map(|inode| self.inodes.get(inode)).map(|file| file.generation);
                let generation = used.fold(self.generation_floor.max(1), u64::max) + 1;
                self.generation_floor = generation;
                self.staged.extend(inodes.iter().map(|inode| (session, *inode, generation)));
                Ok(Outcome::Staged { generation: Generation(generation) })
            }
            Mutation::Rewrite { inode, set, content } => {
                if !self.staged.remove(&(session, *inode, content.generation.0)) {
                    return Err(NamespaceError::Invalid);
                }
                self.set_attributes(session, *inode, set, false)?;
                let file = self.file(*inode)?;
                file.unbind(session);
                (file.generation, file.size) = (content.generation.0, content.size);
                self.answer(session, *inode)
            }
            Mutation::Create { parent, name, node, mode, umask, uid, gid, exclusive, open } => {
                if let NewNode::Written(content) = node
                    && !self.given.is_some_and(|inode| self.staged.remove(&(session, inode, content.generation.0)))
                {
                    return Err(NamespaceError::Invalid);
                }
                let inode = Self::made(node, *mode & !*umask, *uid, *gid);
                self.create((session, holds_volume), (*parent, name), inode, *exclusive, *open)
            }
            Mutation::Link { inode, parent, name } => self.link(session, *inode, *parent, name),
            Mutation::Unlink { parent, name, open } => self.unlink(session, *parent, name, *open),
            Mutation::RemoveDirectory { parent, name } => self.remove_directory(session, *parent, name),
            Mutation::RemoveFoundDirectory { parent, name, found } => {
                self.refuse_if_moved(*found, *parent, name)?;
                self.remove_directory(session, *parent, name)
            }
            Mutation::Rename { from_parent, from_name, to_parent, to_name, mode, open } => {
                if let RenameMode::ReplaceFound(found) = mode {
                    self.refuse_if_moved(*found, *to_parent, to_name)?;
                }
                self.rename(session, (*from_parent, from_name), (*to_parent, to_name), *mode, *open)
            }
            Mutation::SetAttributes { inode, set } => {
                self.may_truncate(session, holds_volume, *inode, set)?;
                self.set_attributes(session, *inode, set, false)
            }
            Mutation::Resize { inode, set, is_cut, .. } => {
                self.may_truncate(session, holds_volume, *inode, set)?;
                self.set_attributes(session, *inode, set, *is_cut)
            }
            Mutation::Count { inode, count } => {
                let file = self.file(*inode)?;
                if file.generation != count.generation.0 {
                    return Err(NamespaceError::Stale);
                }
                let written = count.written.min(file.bounds.get(&session).copied().unwrap_or(0));
                let used = count.used.last().map_or(0, |last| last.end);
                file.counted_to = file.counted_to.max(used).max(written.next_multiple_of(BLOCK_BYTES));
                file.sparse = true;
                if let Some(keep) = count.keep {
                    file.bounds.entry(session).and_modify(|bound| *bound = keep.max(1).min(*bound));
                    file.settle();
                }
                self.answer(session, *inode)
            }
            Mutation::Reserve { inode, generation, bound, .. } => {
                let file = self.file(*inode)?;
                if file.generation != generation.0 {
                    return Err(NamespaceError::Stale);
                }
                let held = file.bounds.entry(session).or_default();
                *held = (*held).max(*bound);
                self.answer(session, *inode)
            }
            Mutation::CommitSize { inode, generation, size, release, clear_set_ids, sparse, .. } => {
                self.publish(session, *inode, generation.0, (*size, *release, *clear_set_ids, *sparse))
            }
            Mutation::CommitAndClose(size) => {
                let outcome = self.change(session, holds_volume, &(*size).into())?;
                self.close_for_good(size.inode, session);
                Ok(outcome)
            }
            Mutation::CommitSizes { sizes } => {
                let results = sizes.iter().map(|size| {
                    self.change(session, holds_volume, &(*size).into())?;
                    self.attributes(session, size.inode).ok_or(NamespaceError::Stale)
                });
                Ok(Outcome::SizesCommitted(results.collect()))
            }
            Mutation::Acquire { .. } | Mutation::Release { .. } => Ok(self.lease(session, mutation)),
            Mutation::TakeTurn { inode, end } => self.take_turn(session, holds_volume, *inode, *end),
            // Times are not compared.
            Mutation::SetAccessTimes { .. } | Mutation::FenceStrictly | Mutation::Declare(_) => Ok(Outcome::Done),
            Mutation::TakeFile { .. } => unreachable!("it needs the index of its entry"),
            Mutation::ReserveAppend { .. } => unreachable!("the leader logs it as a plain reservation"),
            Mutation::ReturnDelegation { inode, since } => {
                if let Some(file) = self.inodes.get_mut(inode) {
                    file.delegated = file.delegated.filter(|known| *known != (session, since.0));
                }
                Ok(Outcome::Done)
            }
            Mutation::Open { inode, access } => self.open(session, holds_volume, *inode, *access),
            Mutation::Close { inode, keep_reading: true } => {
                if let Some(found) = self.inodes.get_mut(inode) {
                    found.closed_for_writing(session);
                }
                Ok(Outcome::Done)
            }
            Mutation::Close { inode, .. } => {
                self.close_for_good(*inode, session);
                Ok(Outcome::Done)
            }
            Mutation::SetXattr { inode, name, value, mode } if name == OPEN_XATTR => {
                self.set_rule(*inode, value, *mode)
            }
            Mutation::SetXattr { inode, name, value, mode } => {
                let found = self.inode(*inode)?;
                match (mode, found.xattrs.contains_key(name)) {
                    (XattrMode::Create, true) => return Err(NamespaceError::Exists),
                    (XattrMode::Replace, false) => return Err(NamespaceError::NoAttribute),
                    _ => {}
                }
                found.xattrs.insert(name.clone(), value.clone());
                found.had_xattrs = true;
                Ok(Outcome::Done)
            }
            Mutation::RemoveXattr { inode, name } => match self.inode(*inode)?.xattrs.remove(name) {
                Some(_) => Ok(Outcome::Done),
                None => Err(NamespaceError::NoAttribute),
            },
            Mutation::SetAcl { inode, default: false, value: Some(value), .. } => {
                let found = self.inode(*inode)?;
                found.mode = found.mode & !0o777 | Acl::parse(value).ok_or(NamespaceError::Invalid)?.mode();
                found.xattrs.insert(Bytes::from_static(ACCESS), value.clone());
                found.had_xattrs = true;
                self.answer(session, *inode)
            }
            Mutation::CreateUnnamed { .. } | Mutation::SetAcl { .. } => {
                unreachable!("scripts make no unnamed files, and only set extended access lists")
            }
            Mutation::Guard { inode, guard: Some(guard), is_running } => {
                let asker = self.asker(session);
                Ok(self.file(*inode)?.set_guard(*inode, asker, guard.clone(), *is_running))
            }
            Mutation::HonorPageGuards => {
                self.honoring_pages.insert(session);
                Ok(Outcome::Done)
            }
            Mutation::Guard { inode, guard: None, .. } => {
                self.inodes.entry(*inode).and_modify(|file| _ = file.guards.remove(&session));
                Ok(Outcome::Done)
            }
            Mutation::SetLock { inode, lock } => {
                let may_be_reader = self.level_4 && lock.shares_whole_file();
                let asker = self.asker(session);
                let file = self.inode(*inode)?;
                let is_reader = may_be_reader && file.openers.get(&session) != Some(&Access::Write);
                match file.holder(asker, Intent::Lock) {
                    Some(_) if lock.kind.is_some() && !is_reader => Err(NamespaceError::Busy),
                    _ if file.kind == FileKind::File || lock.suits_directory() => {
                        Ok(file.set_lock((session, lock.owner), lock))
                    }
                    _ => Err(NamespaceError::Invalid),
                }
            }
        }
    }

    // ---- helpers ----

    fn inode(&mut self, inode: InodeId) -> Result<&mut Inode> {
        self.touched.insert(inode);
        self.inodes.get_mut(&inode).ok_or(NamespaceError::Stale)
    }

    fn file(&mut self, inode: InodeId) -> Result<&mut Inode> {
        let found = self.inode(inode)?;
        match found.kind {
            FileKind::File => Ok(found),
            FileKind::Directory => Err(NamespaceError::IsDirectory),
            _ => Err(NamespaceError::Invalid),
        }
    }

    /// A directory in which entries can be created and removed.
    fn directory(&mut self, inode: InodeId) -> Result<&mut Inode> {
        let found = self.inode(inode)?;
        if !found.is_directory() {
            return Err(NamespaceError::NotDirectory);
        }
        if found.links == 0 { Err(NamespaceError::NotFound) } else { Ok(found) }
    }

    fn entry(&self, parent: InodeId, name: &FileName) -> Option<InodeId> {
        self.inodes.get(&parent)?.entries.get(name).map(|(inode, _)| *inode)
    }

    fn is_directory(&self, inode: InodeId) -> bool {
        self.inodes.get(&inode).is_some_and(Inode::is_directory)
    }

    fn answer(&self, session: SessionId, inode: InodeId) -> Result<Outcome> {
        let attributes = self.attributes(session, inode).ok_or(NamespaceError::Stale)?;
        Ok(Outcome::Attributes { attributes })
    }

    /// Attributes without times.
    pub(super) fn attributes(&self, session: SessionId, inode: InodeId) -> Option<Attributes> {
        let found = self.inodes.get(&inode)?;
        Some(describe(session, inode, found))
    }

    fn add_name(&mut self, parent: InodeId, name: &FileName, inode: InodeId) {
        let subdirectory = self.is_directory(inode);
        let directory = self.inodes.get_mut(&parent).expect("checked before");
        directory.entries.insert(name.clone(), (inode, directory.cookie_next));
        directory.cookie_next += 1;
        directory.links += u32::from(subdirectory);
        self.touched.insert(parent);
    }

    fn drop_name(&mut self, parent: InodeId, name: &FileName) {
        let Some((inode, _)) = self.inodes.get_mut(&parent).and_then(|d| d.entries.remove(name)) else { return };
        let subdirectory = self.is_directory(inode);
        self.inodes.get_mut(&parent).expect("it had the name").links -= u32::from(subdirectory);
        self.touched.insert(parent);
    }

    /// Removes one of an inode's links. Returns its last attributes, and whether it remains as an orphan.
    fn lose(&mut self, session: SessionId, inode: InodeId, open_here: bool) -> (Attributes, bool) {
        self.touched.insert(inode);
        let found = self.inodes.get_mut(&inode).expect("it had a name");
        found.links = if found.is_directory() { 0 } else { found.links - 1 };
        if found.links == 0 && open_here {
            found.opened(session, Access::Read);
        }
        let orphan = found.links == 0 && !found.openers.is_empty();
        let attributes = describe(session, inode, found);
        self.remove_if_unused(inode, session);
        (attributes, orphan)
    }

    /// Ends a session's writing and releases its size reservation.
    fn close_for_good(&mut self, inode: InodeId, session: SessionId) {
        self.close(inode, session);
        if let Some(found) = self.inodes.get_mut(&inode)
            && found.unbind(session).is_some()
        {
            found.settle();
        }
    }

    fn close(&mut self, inode: InodeId, session: SessionId) {
        self.touched.insert(inode);
        if let Some(found) = self.inodes.get_mut(&inode) {
            found.closed_for_writing(session);
            found.openers.remove(&session);
            found.guards.remove(&session);
            self.remove_if_unused(inode, session);
        }
    }

    // ---- open policy ----

    fn open(&mut self, session: SessionId, holds_volume: bool, inode: InodeId, access: Access) -> Result<Outcome> {
        let asker = self.asker(session);
        let found = self.inode(inode)?;
        if let Some(holder) = found.holder_now(asker, access).filter(|_| !holds_volume) {
            return Ok(Outcome::OpenElsewhere { inode, holder });
        }
        found.opened(session, access);
        self.answer(session, inode)
    }

    fn set_rule(&mut self, inode: InodeId, value: &Bytes, mode: XattrMode) -> Result<Outcome> {
        let found = self.inode(inode)?;
        match (mode, found.open.is_some()) {
            (XattrMode::Create, true) => return Err(NamespaceError::Exists),
            (XattrMode::Replace, false) => return Err(NamespaceError::NoAttribute),
            _ => {}
        }
        let rule = std::str::from_utf8(value).expect("scripts write rules").parse();
        found.open = Some(rule.expect("scripts write rules"));
        Ok(Outcome::Done)
    }

    /// Truncating by name counts as a write.
    fn may_truncate(
        &mut self,
        session: SessionId,
        holds_volume: bool,
        inode: InodeId,
        set: &SetAttributes,
    ) -> Result<()> {
        let asker = self.asker(session);
        let found = self.inode(inode)?;
        let writes = holds_volume || found.openers.get(&session) == Some(&Access::Write);
        let busy = set.size.is_some() && !writes && found.holder_now(asker, Access::Write).is_some();
        if busy { Err(NamespaceError::Busy) } else { Ok(()) }
    }

    // ---- operations ----

    fn made(node: &NewNode, mode: u16, uid: u32, gid: u32) -> Inode {
        match node {
            NewNode::File | NewNode::PlainFile => Inode::new(FileKind::File, mode, uid, gid),
            NewNode::Written(content) => Inode {
                size: content.size,
                generation: content.generation.0,
                ..Inode::new(FileKind::File, mode, uid, gid)
            },
            NewNode::Directory => Inode::new(FileKind::Directory, mode, uid, gid),
            NewNode::Symlink(target) => {
                let mut inode = Inode::new(FileKind::Symlink, 0o777, uid, gid);
                (inode.size, inode.target) = (target.len() as u64, target.clone());
                inode
            }
            NewNode::Fifo => Inode::new(FileKind::Fifo, mode, uid, gid),
            NewNode::Socket => Inode::new(FileKind::Socket, mode, uid, gid),
            NewNode::CharDevice(_) | NewNode::BlockDevice(_) => unreachable!("scripts make no devices"),
        }
    }

    fn create(
        &mut self,
        (session, holds_volume): (SessionId, bool),
        (parent, name): (InodeId, &FileName),
        mut inode: Inode,
        exclusive: bool,
        open: Option<Access>,
    ) -> Result<Outcome> {
        let inherited = self.directory(parent)?.open;
        if let Some(there) = self.entry(parent, name) {
            if exclusive {
                return Err(NamespaceError::Exists);
            }
            let asker = self.asker(session);
            let found = self.inode(there)?;
            if let Some(access) = open.filter(|_| found.kind == FileKind::File && !holds_volume) {
                if let Some(holder) = found.holder_now(asker, access) {
                    return Ok(Outcome::OpenElsewhere { inode: there, holder });
                }
                found.opened(session, access);
            }
            let attributes = describe(session, there, found);
            return Ok(Outcome::Created { attributes, new: false, inherited: false });
        }
        let id = self.given.unwrap_or(InodeId(self.next));
        self.next += u64::from(self.given.is_none());
        inode.open = inherited;
        if let Some(access) = open.filter(|_| inode.kind == FileKind::File) {
            inode.bounds.insert(session, BOUND_FIRST);
            if !holds_volume {
                inode.opened(session, access);
            }
        }
        if inode.is_directory() {
            inode.parent = parent;
        }
        let attributes = describe(session, id, &inode);
        self.inodes.insert(id, inode);
        self.touched.insert(id);
        self.add_name(parent, name, id);
        Ok(Outcome::Created { attributes, new: true, inherited: false })
    }

    fn link(&mut self, session: SessionId, inode: InodeId, parent: InodeId, name: &FileName) -> Result<Outcome> {
        self.directory(parent)?;
        let found = self.inode(inode)?;
        if found.is_directory() {
            return Err(NamespaceError::NotPermitted);
        }
        if found.links == 0 {
            return Err(NamespaceError::NotFound);
        }
        if self.entry(parent, name).is_some() {
            return Err(NamespaceError::Exists);
        }
        self.inode(inode)?.links += 1;
        self.add_name(parent, name, inode);
        self.answer(session, inode)
    }

    fn unlink(
        &mut self,
        session: SessionId,
        parent: InodeId,
        name: &FileName,
        open: Option<InodeId>,
    ) -> Result<Outcome> {
        self.directory(parent)?;
        let inode = self.entry(parent, name).ok_or(NamespaceError::NotFound)?;
        if self.is_directory(inode) {
            return Err(NamespaceError::IsDirectory);
        }
        self.drop_name(parent, name);
        let (attributes, orphan) = self.lose(session, inode, open == Some(inode));
        Ok(Outcome::Removed { attributes, orphan })
    }

    fn remove_directory(&mut self, session: SessionId, parent: InodeId, name: &FileName) -> Result<Outcome> {
        self.directory(parent)?;
        let inode = self.entry(parent, name).ok_or(NamespaceError::NotFound)?;
        if !self.is_directory(inode) {
            return Err(NamespaceError::NotDirectory);
        }
        if !self.inode(inode)?.entries.is_empty() {
            return Err(NamespaceError::NotEmpty);
        }
        self.drop_name(parent, name);
        let (attributes, orphan) = self.lose(session, inode, false);
        Ok(Outcome::Removed { attributes, orphan })
    }

    fn refuse_if_moved(&self, found: InodeId, parent: InodeId, name: &FileName) -> Result<()> {
        let has_name = self.inodes.get(&found).is_some_and(|inode| inode.is_directory() && inode.links > 0);
        let has_moved = has_name && self.entry(parent, name) != Some(found);
        if has_moved { Err(NamespaceError::Moved) } else { Ok(()) }
    }

    /// Whether `inode` lies in `directory`, or is it.
    fn is_below(&self, mut inode: InodeId, directory: InodeId) -> bool {
        loop {
            if inode == directory {
                return true;
            }
            match self.inodes.get(&inode) {
                Some(found) if inode != InodeId::ROOT => inode = found.parent,
                _ => return false,
            }
        }
    }

    fn rename(
        &mut self,
        session: SessionId,
        from: (InodeId, &FileName),
        to: (InodeId, &FileName),
        mode: RenameMode,
        open: Option<InodeId>,
    ) -> Result<Outcome> {
        self.directory(from.0)?;
        self.directory(to.0)?;
        let moving = self.entry(from.0, from.1).ok_or(NamespaceError::NotFound)?;
        let there = self.entry(to.0, to.1);
        let is_directory = self.is_directory(moving);
        if is_directory && self.is_below(to.0, moving) {
            return Err(NamespaceError::Invalid);
        }
        match (mode, there) {
            (_, Some(_)) if mode.refuses_target() => return Err(NamespaceError::Exists),
            (RenameMode::Exchange, None) => return Err(NamespaceError::NotFound),
            (_, Some(there)) if there == moving => {
                let moved = self.attributes(session, moving).ok_or(NamespaceError::Stale)?;
                return Ok(Outcome::Renamed { moved, replaced: None, orphan: false });
            }
            (RenameMode::Exchange, Some(there)) => return self.exchange(session, (from, moving), (to, there)),
            (
                RenameMode::Replace | RenameMode::ReplaceFound(_) | RenameMode::NoReplace | RenameMode::Whiteout { .. },
                _,
            ) => {}
        }
        let mut replaced = None;
        let mut cookie = None;
        if let Some(there) = there {
            match (is_directory, self.is_directory(there)) {
                (true, false) => return Err(NamespaceError::NotDirectory),
                (false, true) => return Err(NamespaceError::IsDirectory),
                (true, true) if !self.inode(there)?.entries.is_empty() => return Err(NamespaceError::NotEmpty),
                _ => {}
            }
            cookie = self.inodes[&to.0].entries.get(to.1).map(|(_, cookie)| *cookie);
            self.drop_name(to.0, to.1);
            replaced = Some(self.lose(session, there, open == Some(there)));
        }
        self.drop_name(from.0, from.1);
        let next = self.inodes[&to.0].cookie_next;
        self.add_name(to.0, to.1, moving);
        if let Some(cookie) = cookie {
            // The name keeps its position.
            let directory = self.inodes.get_mut(&to.0).expect("checked before");
            directory.cookie_next = next;
            directory.entries.insert(to.1.clone(), (moving, cookie));
        }
        if is_directory {
            self.inode(moving)?.parent = to.0;
        }
        self.touched.insert(moving);
        let moved = self.attributes(session, moving).ok_or(NamespaceError::Stale)?;
        let (replaced, orphan) = replaced.map_or((None, false), |(attributes, orphan)| (Some(attributes), orphan));
        if let RenameMode::Whiteout { uid, gid, .. } = mode {
            self.create((session, false), from, Inode::new(FileKind::CharDevice, 0, uid, gid), true, None)?;
        }
        Ok(Outcome::Renamed { moved, replaced, orphan })
    }

    fn exchange(
        &mut self,
        session: SessionId,
        (from, moving): ((InodeId, &FileName), InodeId),
        (to, there): ((InodeId, &FileName), InodeId),
    ) -> Result<Outcome> {
        if self.is_directory(there) && self.is_below(from.0, there) {
            return Err(NamespaceError::Invalid);
        }
        for (place, inode, other) in [(to, moving, there), (from, there, moving)] {
            let (comes, goes) = (self.is_directory(inode), self.is_directory(other));
            let directory = self.directory(place.0)?;
            if let Some(entry) = directory.entries.get_mut(place.1) {
                entry.0 = inode;
            }
            directory.links = directory.links + u32::from(comes) - u32::from(goes);
            if comes {
                self.inode(inode)?.parent = place.0;
            }
            self.touched.insert(inode);
        }
        let moved = self.attributes(session, moving).ok_or(NamespaceError::Stale)?;
        let replaced = self.attributes(session, there);
        Ok(Outcome::Renamed { moved, replaced, orphan: false })
    }

    fn set_attributes(
        &mut self,
        session: SessionId,
        inode: InodeId,
        set: &SetAttributes,
        is_cut: bool,
    ) -> Result<Outcome> {
        if let Some(size) = set.size {
            let (level_2, level_3, level_6, floor) = (self.level_2, self.level_3, self.level_6, self.generation_floor);
            let file = self.file(inode)?;
            let (end, is_cut) = (file.end(), is_cut || size <= file.size);
            let is_counted_above = |size: u64| file.counted_to > size.next_multiple_of(BLOCK_BYTES);
            let extent = if is_counted_above(file.size) { end.max(file.counted_to) } else { end };
            let frees = is_cut && is_counted_above(size.max(file.size));
            let is_reserved = !file.bounds.is_empty() || !file.late.is_empty() || is_counted_above(file.size);
            let may_end_at_cut = file.cuts > 0 && !file.size.is_multiple_of(BLOCK_BYTES) && !is_reserved;
            let may_outgrow_cut = level_6 && size > file.size && may_end_at_cut;
            if is_cut {
                file.counted_to = 0;
            }
            if size == 0 && extent > 0 {
                let keeps = !(file.sparse && level_2);
                file.generation = file.generation.max(floor) + 1;
                file.trim = None;
                file.stale_bound = 0;
                file.bounds.retain(|holder, _| *holder == session && keeps);
                file.late.clear();
            } else if frees || size < end && !(size >= file.size && file.bounds.is_empty() && file.late.is_empty()) {
                let from = if file.stale_bound > file.size && !file.may_grow() { file.size.min(size) } else { size };
                file.unbind(session);
                file.trim_from(from, extent);
            } else if may_outgrow_cut {
                file.trim_from(file.size, extent + 1);
            }
            file.cuts += u64::from(size < file.size || (frees && level_3));
            let unit = if level_3 { 1 } else { BLOCK_BYTES };
            file.sparse = size > 0 && (file.sparse || size.div_ceil(unit) > file.size.div_ceil(unit));
            file.size = size;
        }
        let found = self.inode(inode)?;
        if set.clear_set_ids && !found.is_directory() {
            found.mode = without_set_ids(found.mode);
        }
        found.mode = if set.only_clears_set_ids() { found.mode & !0o6000 } else { set.mode.unwrap_or(found.mode) };
        if let Some(acl) = found.xattrs.get_mut(ACCESS) {
            *acl = Acl::parse(acl).expect("it was parsed when it was set").with_mode(found.mode).bytes();
        }
        found.uid = set.uid.unwrap_or(found.uid);
        found.gid = set.gid.unwrap_or(found.gid);
        self.answer(session, inode)
    }

    fn publish(
        &mut self,
        session: SessionId,
        inode: InodeId,
        generation: u64,
        (size, release, clear_set_ids, sparse): (u64, bool, bool, bool),
    ) -> Result<Outcome> {
        let file = self.file(inode)?;
        if file.generation == generation {
            if size > file.size {
                if file.bounds.get(&session).copied().unwrap_or(0) < size {
                    return Err(NamespaceError::Stale);
                }
                file.size = size;
            }
            file.sparse |= sparse;
            if release {
                file.unbind(session);
            }
            file.settle();
        }
        if clear_set_ids {
            file.mode = without_set_ids(file.mode);
        }
        self.answer(session, inode)
    }

    /// Whether another owner holds a conflicting lock.
    pub(super) fn is_locked_against(&self, session: SessionId, inode: InodeId, lock: &Lock) -> bool {
        self.inodes.get(&inode).is_some_and(|inode| inode.locked_against((session, lock.owner), lock).is_some())
    }

    /// Whether no other session blocks an open.
    pub(super) fn may_access(&self, session: SessionId, inode: InodeId, intent: Intent) -> bool {
        self.inodes.get(&inode).is_none_or(|found| found.holder(self.asker(session), intent).is_none())
    }

    fn asker(&self, session: SessionId) -> Asker {
        Asker { session, honors_pages: self.honoring_pages.contains(&session) }
    }

    /// The result of a query in this state.
    pub(super) fn query(&self, session: SessionId, query: &Query) -> Result<Outcome> {
        let find = |inode: &InodeId| self.inodes.get(inode).ok_or(NamespaceError::Stale);
        match query {
            Query::Lookup { parent, name } => {
                if !find(parent)?.is_directory() {
                    return Err(NamespaceError::NotDirectory);
                }
                let inode = self.entry(*parent, name).ok_or(NamespaceError::NotFound)?;
                if self.is_in_recovery(inode) {
                    return Err(NamespaceError::Busy);
                }
                let attributes = self.attributes(session, inode).ok_or(NamespaceError::Stale)?;
                Ok(Outcome::Entry { attributes })
            }
            Query::GetAttributes { inode }
            | Query::Take { inode }
            | Query::Reread { inode }
            | Query::AwaitTrim { inode } => self.answer(session, *inode),
            // The model tracks whether a conflicting lock exists, not which one is reported.
            Query::TestLock { inode, lock } => {
                let conflict = find(inode)?.locked_against((session, lock.owner), lock);
                Ok(Outcome::Locked { in_the_way: conflict.map(|(_, (session, _), ..)| session), replaced: false })
            }
            // The checker looks for blocking sessions. A retry reply is always allowed.
            Query::AwaitOpen { inode, .. } | Query::AwaitAccess { inode, .. } => find(inode).map(|_| Outcome::Done),
            Query::ListLeases => {
                let leased = self.inodes.iter().filter(|(_, inode)| inode.leased == Some(session) && !inode.is_turn);
                Ok(Outcome::Leases(leased.map(|(id, _)| *id).collect()))
            }
            Query::AwaitLock { inode, .. } => find(inode).map(|_| Outcome::Done),
            Query::ReadDirectory { inode, after, limit, plus } => {
                let directory = find(inode)?;
                if !directory.is_directory() {
                    return Err(NamespaceError::NotDirectory);
                }
                let mut entries: Vec<DirectoryEntry> = directory
                    .entries
                    .iter()
                    .filter(|(_, (_, cookie))| cookie > after)
                    .map(|(name, (inode, cookie))| DirectoryEntry {
                        name: name.clone(),
                        inode: *inode,
                        kind: self.inodes[inode].kind,
                        cookie: *cookie,
                        attributes: (*plus && !self.is_in_recovery(*inode) && !self.is_elsewhere(session, *inode))
                            .then(|| describe(session, *inode, &self.inodes[inode]).into()),
                    })
                    .collect();
                entries.sort_by_key(|entry| entry.cookie);
                let end = entries.len() <= *limit as usize;
                entries.truncate(*limit as usize);
                Ok(Outcome::Directory { entries, end, parent: directory.parent })
            }
            Query::ReadLink { inode } => match find(inode)? {
                found if found.kind == FileKind::Symlink => Ok(Outcome::Bytes(found.target.clone())),
                _ => Err(NamespaceError::Invalid),
            },
            Query::GetXattr { inode, name } if name == OPEN_XATTR => {
                let rule = find(inode)?.open.unwrap_or_default();
                match self.inodes[inode].kind {
                    FileKind::File | FileKind::Directory => Ok(Outcome::Bytes(rule.to_string().into())),
                    _ => Err(NamespaceError::NoAttribute),
                }
            }
            Query::GetXattr { inode, name } => {
                find(inode)?.xattrs.get(name).cloned().map(Outcome::Bytes).ok_or(NamespaceError::NoAttribute)
            }
            Query::ListXattrs { inode } => Ok(Outcome::Names(find(inode)?.xattrs.keys().cloned().collect())),
            Query::StatVolume
            | Query::AwaitGrowth { .. }
            | Query::AwaitChanges { .. }
            | Query::AwaitChangesOf { .. }
            | Query::ReportWrites(_)
            | Query::Peek(_)
            | Query::Spent(_)
            | Query::Revalidate { .. }
            | Query::LocksRecorded { .. }
            | Query::Flushed { .. }
            | Query::Paused { .. } => Ok(Outcome::Done),
        }
    }
}

fn without_set_ids(mode: u16) -> u16 {
    let mode = mode & !0o4000;
    if mode & 0o0010 == 0 { mode } else { mode & !0o2000 }
}

fn describe(session: SessionId, inode: InodeId, found: &Inode) -> Attributes {
    let never = Timestamp::default();
    Attributes {
        inode,
        kind: found.kind,
        mode: found.mode,
        links: found.links,
        uid: found.uid,
        gid: found.gid,
        rdev: 0,
        size: if found.is_directory() { found.entries.len() as u64 } else { found.size },
        atime: never,
        mtime: never,
        ctime: never,
        btime: never,
        generation: Generation(found.generation),
        trim_from: found.trim.map(|(from, _)| from),
        size_bound: found.bounds.get(&session).copied().unwrap_or(0),
        parent: if found.is_directory() { found.parent } else { InodeId(0) },
        cuts: found.cuts,
        sparse: found.sparse,
        xattrs: found.had_xattrs,
    }
}
