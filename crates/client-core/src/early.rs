//! Asynchronous directory operations ("early changes"): under write leases on all that it changes, a change of names or
//! attributes is answered here and committed afterwards. See [`holdfast_wire::early`].
//!
//! ```text
//! change ──what comes of it is known──▶ answered ──▶ queue ──▶ sent, some at a time ──▶ made
//!    └──it is not, or something is under way on which it depends──▶ asked for, as ever
//! ```
//! * They are made in the order in which they were answered. They leave at once, or when those before them are made.
//! * What is known here of what they change is newer than whatever the service says, until they are made ([`crate::names`]).
//! * A request about something that they change waits for them. So does `fsync`, of whatever file or directory: for all of them.
//! * A lease is released only when the changes that were answered under it are committed.
//! * A new inode inherits the write lease of its directory.

mod foresee;

use crate::call::{Call, CallId, Reply};
use crate::control::Purpose;
use crate::core::ClientCore;
use crate::effect::Notice;
use crate::error::ClientError;
use crate::memory::{Key, Kind};
use crate::names::{self, Found};
use crate::write_lease::WRITE_LEASES_MAX;
use holdfast_types::{FileName, InjectedBug, InodeId, Instant, LogIndex, ShardId};
use holdfast_wire::early::{BOUND_FIRST, EARLY_CHANGES_MAX, EarlyChange};
use holdfast_wire::lease::Rights;
use holdfast_wire::metadata::Request;
use holdfast_wire::namespace::{Attributes, Mutation, Outcome, Query};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

/// A volume that gives no numbers, since it is nearly full, is not asked again for so long.
const NUMBERS_PAUSE: Duration = Duration::from_secs(1);

/// An answered change that is not made yet.
struct Change {
    number: u64,
    early: EarlyChange,
    /// What it changes.
    inodes: Vec<InodeId>,
}

/// What requests under way change of an inode.
#[derive(Clone, Copy, Debug, Default)]
struct Touched {
    /// How many of them only add or remove an entry of it.
    entries: u32,
    /// How many change it otherwise.
    whole: u32,
}

/// Early changes, and what they need.
pub(crate) struct Early {
    /// Numbers of inodes that this session may make.
    numbers: Range<u64>,
    asking: bool,
    /// When it was said last that there are none.
    none_given: Option<Instant>,
    /// Number of the next change.
    pub next: u64,
    /// Number of the newest one; 0: none was made yet in this life.
    newest: u64,
    queue: VecDeque<Change>,
    sent: Vec<Change>,
    /// Inodes that they change, by how many.
    inodes: BTreeMap<InodeId, u32>,
    /// What mutations that the service is asked for in the ordinary way change meanwhile.
    touched: BTreeMap<InodeId, Touched>,
    /// Requests that wait until all changes below a number are made.
    held: VecDeque<(u64, u64)>,
    /// Calls that do.
    syncs: VecDeque<(u64, CallId, Call)>,
    /// The log index of the last batch.
    committed: LogIndex,
    /// The volume's bytes are limited, as far as is known.
    limited: bool,
}

impl Early {
    pub fn new() -> Self {
        Self {
            numbers: 0..0,
            asking: false,
            none_given: None,
            next: 1,
            newest: 0,
            queue: VecDeque::new(),
            sent: Vec::new(),
            inodes: BTreeMap::new(),
            touched: BTreeMap::new(),
            held: VecDeque::new(),
            syncs: VecDeque::new(),
            committed: LogIndex(0),
            limited: false,
        }
    }

    /// Whether all are made.
    pub fn is_empty(&self) -> bool {
        self.queue.is_empty() && self.sent.is_empty()
    }

    /// Whether one of them changes an inode.
    pub fn changes(&self, inode: InodeId) -> bool {
        self.inodes.contains_key(&inode)
    }

    /// Whether the newest change is the creation of this inode.
    pub fn is_creating(&self, inode: InodeId) -> bool {
        self.queue.back().is_some_and(|change| change.early.inode == inode)
    }

    /// The changes that are not sent yet, and the inodes that any unmade change is known to change.
    pub fn uncommitted(&self) -> (impl Iterator<Item = &EarlyChange>, impl Iterator<Item = InodeId>) {
        (self.queue.iter().map(|change| &change.early), self.inodes.keys().copied())
    }

    /// How many are not.
    fn left(&self) -> usize {
        self.queue.len() + self.sent.len()
    }

    /// All below this number are made.
    fn made(&self) -> u64 {
        self.sent.first().or(self.queue.front()).map_or(self.next, |change| change.number)
    }

    fn touched(&self, inode: InodeId) -> Touched {
        self.touched.get(&inode).copied().unwrap_or_default()
    }

    /// One request less changes an inode in this way.
    fn touched_less(&mut self, inode: InodeId, count: impl FnOnce(&mut Touched) -> &mut u32) {
        let Some(touched) = self.touched.get_mut(&inode) else { return };
        *count(touched) -= 1;
        if touched.entries + touched.whole == 0 {
            self.touched.remove(&inode);
        }
    }

    /// Another session may come: what is left of the numbers was given to one that is alone.
    pub fn stop(&mut self) {
        self.numbers = 0..0;
    }

    /// An inode was made that did not take one of the numbers, each of which stands for room for one.
    pub fn made_otherwise(&mut self) {
        self.numbers.next();
    }

    /// The session is over. What was not made never will be.
    pub fn clear(&mut self) -> usize {
        let lost = self.left();
        *self = Self { next: self.next, newest: self.newest, ..Self::new() };
        lost
    }
}

/// What a mutation changes, as far as it is known here.
#[derive(Debug, Default)]
pub(crate) struct Changed {
    /// Directories that get or lose an entry.
    pub directories: Vec<InodeId>,
    /// Inodes that change otherwise.
    pub inodes: Vec<InodeId>,
}

impl Changed {
    pub fn all(&self) -> impl Iterator<Item = InodeId> + '_ {
        self.directories.iter().chain(&self.inodes).copied()
    }
}

impl ClientCore {
    /// Number of the newest change that was answered before the service made it (0: there was none yet), and how many it has yet to make.
    pub fn early_changes(&self) -> (u64, usize) {
        (self.early.newest, self.early.left())
    }

    /// Files that are longer than the service knows.
    pub fn longer_files(&self) -> usize {
        self.files.values().filter(|file| file.unpublished_end > file.base.size).count()
    }

    /// Answers a change at once, if what comes of it is known. Else gives it back.
    pub(crate) fn answer_early(&mut self, mutation: Mutation, purpose: Purpose) -> Option<(Mutation, Purpose)> {
        let answers =
            matches!(purpose, Purpose::Call(_) | Purpose::Create(..) | Purpose::Remove(..) | Purpose::Set { .. });
        let may = answers && !self.config.read_only && self.early.left() < self.config.early_changes;
        if !may || self.is_taking_up() || !self.may_change_early(&mutation) {
            return Some((mutation, purpose));
        }
        let mut early = EarlyChange { stamp: self.stamp(), inode: InodeId(0), mutation };
        let Some(outcome) = self.foresee(&mut early) else { return Some((early.mutation, purpose)) };
        self.enter_early(early, &outcome, &purpose);
        // What is known of a file here is older than anything that the service says of it later.
        self.control.answered_at = LogIndex(0);
        self.pass_on(purpose, self.session.span, None, Ok(outcome));
        None
    }

    /// Whether leases cover all that a mutation changes.
    fn may_change_early(&mut self, mutation: &Mutation) -> bool {
        if !self.shares() {
            return self.may_serve_cache();
        }
        let changed = self.changed(mutation);
        (1..WRITE_LEASES_MAX).contains(&self.write_leases.len())
            && changed.all().all(|inode| self.may(inode, Rights::CHANGE))
    }

    /// A change was answered: it is known here from now on, and to be made.
    fn enter_early(&mut self, early: EarlyChange, outcome: &Outcome, purpose: &Purpose) {
        let number = self.early.next;
        (self.early.newest, self.early.next) = (number, number + 1);
        let at = names::early(number);
        let Changed { mut directories, mut inodes } = self.changed(&early.mutation);
        inodes.extend(outcome.attributes().map(|attributes| attributes.inode));
        inodes.append(&mut directories);
        inodes.sort_unstable();
        inodes.dedup();
        for inode in &inodes {
            *self.early.inodes.entry(*inode).or_default() += 1;
            self.write_leases.used(*inode, self.now);
        }
        if early.inode != InodeId(0) && self.shares() {
            self.write_leases.grant(early.inode, Rights::WRITE, LogIndex(0), self.now);
        }
        self.learn_mutation(&early.mutation, outcome, at);
        outcome.attributes().for_each(|attributes| self.accesses.follow(attributes));
        if let (Mutation::SetAttributes { inode, .. }, Outcome::Attributes { attributes }) = (&early.mutation, outcome)
            && let Some(file) = self.files.get_mut(inode)
        {
            // The rest is its own business, and the service's.
            let base = &mut file.base;
            (base.mode, base.uid, base.gid) = (attributes.mode, attributes.uid, attributes.gid);
            (base.atime, base.mtime, base.ctime) = (attributes.atime, attributes.mtime, attributes.ctime);
        }
        self.note_early(number, &early, outcome, purpose.caller());
        self.reserve_numbers();
        self.early.queue.push_back(Change { number, early, inodes });
    }

    // ---- requests under way ----

    /// What a mutation changes, as far as it is known here.
    pub(crate) fn changed(&mut self, mutation: &Mutation) -> Changed {
        let mut changed = Changed::default();
        let mut names = Vec::new();
        match mutation {
            Mutation::Create { parent, .. } => changed.directories.push(*parent),
            Mutation::RemoveDirectory { parent, name } => names.push((*parent, name)),
            Mutation::Unlink { parent, name, open } => {
                names.push((*parent, name));
                changed.inodes.extend(open);
            }
            Mutation::Rename { from_parent, from_name, to_parent, to_name, open, .. } => {
                names.extend([(*from_parent, from_name), (*to_parent, to_name)]);
                changed.inodes.extend(open);
            }
            Mutation::Link { inode, parent, .. } => {
                changed.directories.push(*parent);
                changed.inodes.push(*inode);
            }
            // How a file may be opened is called back from this session as well: what it has open is on record then.
            Mutation::SetXattr { name, .. } | Mutation::RemoveXattr { name, .. }
                if name.starts_with(holdfast_wire::open::XATTR_PREFIX) => {}
            Mutation::SetAttributes { inode, .. }
            | Mutation::Publish { inode, .. }
            | Mutation::SetXattr { inode, .. }
            | Mutation::RemoveXattr { inode, .. }
            | Mutation::SetAcl { inode, .. } => changed.inodes.push(*inode),
            Mutation::SetAccessTimes { .. }
            | Mutation::Reserve { .. }
            | Mutation::Open { .. }
            | Mutation::Close { .. }
            | Mutation::ReturnDelegation { .. }
            | Mutation::SetLock { .. }
            | Mutation::Early { .. }
            | Mutation::TakeNumbers { .. }
            | Mutation::Acquire { .. }
            | Mutation::Release { .. }
            | Mutation::CreateUnnamed { .. } => {}
        }
        for (parent, name) in names {
            changed.directories.push(parent);
            if let Found::Present(inode) = self.names.entry(parent, name) {
                changed.inodes.push(inode);
            }
        }
        changed.inodes.sort_unstable();
        changed.inodes.dedup();
        changed.directories.dedup();
        changed
    }

    /// A mutation is under way that the service is asked for in the ordinary way.
    pub(crate) fn touch(&mut self, changed: &Changed) {
        for inode in &changed.directories {
            self.early.touched.entry(*inode).or_default().entries += 1;
        }
        for inode in &changed.inodes {
            self.early.touched.entry(*inode).or_default().whole += 1;
        }
    }

    /// It is answered.
    pub(crate) fn touched_no_more(&mut self, changed: &Changed) {
        for inode in &changed.directories {
            self.early.touched_less(*inode, |touched| &mut touched.entries);
        }
        for inode in &changed.inodes {
            self.early.touched_less(*inode, |touched| &mut touched.whole);
        }
    }

    /// Has a request wait for all early changes before it.
    pub(crate) fn hold(&mut self, number: u64) {
        self.early.held.push_back((self.early.next, number));
    }

    /// Whether the answer to a request would be one from before early changes that are not made yet.
    pub(crate) fn depends_on_early(&self, request: &Request) -> bool {
        if self.early.is_empty() || self.config.bugs.has(InjectedBug::AsyncChangesNotAwaited) {
            return false;
        }
        let about = |inode: &InodeId| self.early.changes(*inode);
        match request {
            Request::Mutate(
                Mutation::Early { .. }
                | Mutation::TakeNumbers { .. }
                | Mutation::Acquire { .. }
                | Mutation::Release { .. }
                | Mutation::ReturnDelegation { .. },
            ) => false,
            Request::Mutate(_) | Request::Query(_) if self.is_making_way() || self.is_taking_up() => true,
            // Another name than those that change means what it did.
            Request::Query(Query::Lookup { parent, name }) if self.names.is_old_name(*parent, name) => false,
            Request::Query(query) => query.inode().is_none_or(|inode| about(&inode)),
            Request::Mutate(Mutation::SetAccessTimes { times }) => times.iter().any(|time| about(&time.inode)),
            // What is removed early may make the room that is asked for.
            Request::Mutate(Mutation::Reserve { inode, .. }) => about(inode) || self.is_limited(),
            Request::Mutate(
                Mutation::Publish { inode, .. }
                | Mutation::Open { inode, .. }
                | Mutation::Close { inode, .. }
                | Mutation::SetLock { inode, .. },
            ) => about(inode),
            // Names and attributes change in the order in which callers see them change: after a crash there is no later one without
            // those before it.
            Request::Mutate(_) => true,
            _ => false,
        }
    }

    /// Whether the volume's bytes are limited, as far as is known.
    pub(crate) fn is_limited(&self) -> bool {
        self.early.limited || self.session.volume.as_ref().is_some_and(|volume| volume.bytes_max.is_some())
    }

    /// The service has said at `at` what inodes are like, perhaps before they were changed early: says what they are like. False: that is not
    /// known here of all of them.
    pub(crate) fn overtake(&mut self, outcome: &mut Outcome, at: LogIndex) -> bool {
        if self.early.newest == 0 || self.is_making_way() {
            return true;
        }
        let mut all = true;
        for attributes in outcome.attributes_mut() {
            match self.names.attributes_at(attributes.inode) {
                Some((known, newest)) if newest > at => *attributes = known,
                Some(_) => {}
                // A recall may have dropped what was known of a change that was committed since.
                None => all &= !self.early.changes(attributes.inode) && at >= self.early.committed,
            }
        }
        all
    }

    /// Has a call that makes things durable wait for the changes before it. Gives it back if there are none.
    pub(crate) fn after_early(&mut self, id: CallId, call: Call) -> Option<Call> {
        if self.early.is_empty() || self.config.bugs.has(InjectedBug::AsyncChangesNotAwaited) {
            return Some(call);
        }
        self.early.syncs.push_back((self.early.next, id, call));
        None
    }

    // ---- making them ----

    /// Sends the next ones, if none are under way.
    pub(crate) fn send_early(&mut self) {
        if !self.early.sent.is_empty() || self.early.queue.is_empty() || !self.may_settle_early() {
            return;
        }
        let count = self.early.queue.len().min(EARLY_CHANGES_MAX);
        let mut sent: Vec<Change> = self.early.queue.drain(..count).collect();
        let limited = self.is_limited();
        for change in &mut sent {
            self.notes.remove(Key(Kind::Early, change.number, 0));
            if let Mutation::Create { open, .. } = &mut change.early.mutation {
                // Whoever does not write need not give back what he may.
                let file = self.files.get(&change.early.inode).filter(|file| !file.gone);
                let writes = file.is_some_and(|file| file.writers > 0 || !file.dirty.is_empty());
                *open = open.filter(|_| writes && !limited);
            }
        }
        let changes = sent.iter().map(|change| change.early.clone()).collect();
        let request = Request::Mutate(Mutation::Early { first: sent[0].number, changes });
        self.early.sent = sent;
        self.control_start(ShardId::VOLUMES, request, Purpose::Early, None);
    }

    /// The service has made them.
    pub(crate) fn early_made(&mut self, at: LogIndex, result: Result<Outcome, ClientError>) {
        let sent = std::mem::take(&mut self.early.sent);
        let Some(last) = sent.last().map(|change| names::early(change.number)) else { return };
        let refused = match result {
            Ok(Outcome::Early { refused, limited }) => {
                self.early.limited = limited;
                refused.into_iter().map(|(place, error)| (place as usize, error.into())).collect()
            }
            Ok(_) => {
                vec![(0, ClientError::Protocol { detail: "unexpected reply to asynchronous directory operations" })]
            }
            Err(error) => (0..sent.len()).map(|place| (place, error.clone())).collect(),
        };
        self.early.committed = at;
        // Newer answers may have been turned down meanwhile.
        let at = at.max(self.control.seen);
        for change in &sent {
            if let Mutation::Create { open: Some(_), .. } = &change.early.mutation
                && !self.early.limited
            {
                self.names.put_bound(change.early.inode, BOUND_FIRST);
                if let Some(file) = self.files.get_mut(&change.early.inode) {
                    file.base.size_bound = BOUND_FIRST;
                    file.hold_bound();
                }
            }
            for (parent, name) in names_of(&change.early.mutation) {
                self.names.entry_made(parent, name, last, at);
            }
            for inode in &change.inodes {
                self.names.made(*inode, last, at);
                self.inode_made(*inode, at);
            }
        }
        for (place, error) in refused {
            if let Some(change) = sent.get(place) {
                self.early_refused(&change.early, error, at);
            }
        }
        self.release_held();
    }

    /// An early change of an inode is made.
    fn inode_made(&mut self, inode: InodeId, at: LogIndex) {
        if let Some(count) = self.early.inodes.get_mut(&inode) {
            *count -= 1;
            if *count > 0 {
                return;
            }
            self.early.inodes.remove(&inode);
        }
        if let Some(file) = self.files.get_mut(&inode) {
            match self.names.attributes(inode).cloned() {
                Some(known) => {
                    // On a shared volume the cache does not follow reservations and trims.
                    let (size_bound, trim_from) = (file.base.size_bound, file.base.trim_from);
                    self.learn_file(&Attributes { size_bound, trim_from, ..known }, at);
                }
                None => file.refresh |= !file.gone,
            }
            self.touched.insert(inode);
        }
    }

    /// What was sure to be possible was not: a fault, here or there. Whoever was told of it cannot be told otherwise any more.
    fn early_refused(&mut self, early: &EarlyChange, error: ClientError, at: LogIndex) {
        self.names.clear_to(at);
        if early.inode != InodeId(0) {
            self.vanished(early.inode);
        }
        let change: &'static str = (&early.mutation).into();
        self.notify(Notice::ChangeLost { change, error });
    }

    /// Whoever waited for changes that are made goes on.
    fn release_held(&mut self) {
        let made = self.early.made();
        while let Some((_, number)) = self.early.held.front().copied().filter(|(after, _)| *after <= made) {
            self.early.held.pop_front();
            self.control_enter(number);
        }
        while self.early.syncs.front().is_some_and(|(after, ..)| *after <= made)
            && let Some((_, id, call)) = self.early.syncs.pop_front()
        {
            if !self.waits(id) {
                // What is told once is to be told to somebody who hears it.
                continue;
            }
            match call {
                Call::Fsync { inode, handle, data_only } => self.fsync_file(id, inode, handle, data_only),
                Call::SyncAll => self.sync_files(id),
                _ => self.complete(id, Ok(Reply::Done)),
            }
        }
    }

    /// An earlier life had answered this, and not sent it.
    pub(crate) fn restore_early(&mut self, number: u64, early: EarlyChange) {
        (self.early.newest, self.early.next) = (number, self.early.next.max(number + 1));
        self.early.queue.push_back(Change { number, early, inodes: Vec::new() });
    }
}

/// Names that an early change changes.
fn names_of(mutation: &Mutation) -> Vec<(InodeId, &FileName)> {
    match mutation {
        Mutation::Create { parent, name, .. }
        | Mutation::Unlink { parent, name, .. }
        | Mutation::RemoveDirectory { parent, name } => vec![(*parent, name)],
        Mutation::Rename { from_parent, from_name, to_parent, to_name, .. } => {
            vec![(*from_parent, from_name), (*to_parent, to_name)]
        }
        _ => Vec::new(),
    }
}
