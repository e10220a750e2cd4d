//! Announces each change of a file's data, with the new size, to the other mounts that have the file open. Their kernels
//! use cached sizes and pages without a request, as in `copy_file_range`, so the mounts must update those first.
//!
//! ```text
//! AwaitGrowth ──another session commits a size──▶ Grown ──the kernel has it──▶ AwaitGrowth, which confirms
//!                        └──the committer's answer is held─────────────────────────────┘
//! ```
//! * The leader holds an answer for the other sessions that have the file open. While one waits for the end of the
//!   file, it tells them in the background, because that session's commit follows.
//! * An overwrite does not wait for a session whose own answer is held for the same file. That session's kernel may keep
//!   a page locked until it has the answer.
//! * The answer to a truncation is held for every session with an unconfirmed size of that file, because a kernel that
//!   gets the old size afterwards would keep it.
//! * No answer is held longer than [`HOLD_MAX`]. A session that misses it is not awaited until it has caught up.
//!
//! All of this is in the leader's memory. Neither `read` nor `write` depends on it.

use super::context::VolumesContext;
use super::leases::{LeaseManager, LeaseTable, Place};
use super::leasing::view;
use super::opens::OpenWaits;
use super::pending::ReadFor;
use crate::api::ticks;
use crate::long_polls::LongPolls;
use crate::ops::{find_inode, lease_rows};
use crate::replies::Waiter;
use crate::tables::mark;
use holdfast_types::{Generation, InodeId, LogIndex, SessionId, VolumeId};
use holdfast_wire::growth::{GROWN_FILES_MAX, Growth};
use holdfast_wire::lease::Rights;
use holdfast_wire::metadata::{Answer, Response};
use holdfast_wire::namespace::{Attributes, Outcome, Query};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The longest that an answer is held. Half of the first attempt of a mutation, so that the mount does not resend it.
pub(crate) const HOLD_MAX: Duration = Duration::from_millis(500);
/// How long a size waits that no answer is held for. It bounds the messages that a stream of appends causes.
pub(crate) const BACKGROUND_DELAY: Duration = Duration::from_millis(100);
/// How often the leader forgets the sizes that it has announced. It then takes one overwrite for growth.
const FORGET_EVERY: Duration = Duration::from_secs(10);

/// A mutation that was just applied, and may have changed a file's data or size.
pub(super) struct Resized<'a> {
    pub(super) by: SessionId,
    pub(super) at: LogIndex,
    pub(super) file: &'a Attributes,
    /// A session waits for the file's size reservation, so hosts are appending at once.
    pub(super) is_end_awaited: bool,
}

impl Resized<'_> {
    fn is_truncation(&self) -> bool {
        self.file.size == 0 || self.file.trim_from == Some(self.file.size)
    }
}

/// The request of each watcher that has one.
type Requests = LongPolls<SessionId, ()>;

/// A session that has asked for announcements in this term, or has a file open that has changed in it.
#[derive(Debug)]
struct Watcher {
    session: SessionId,
    volume: VolumeId,
    /// Until it has, it may be looking for this leader, or have no kernel.
    has_asked: bool,
    /// The files whose sizes it has not confirmed, each with the index of its last change.
    unconfirmed: BTreeMap<InodeId, LogIndex>,
    /// The tick from which its request is to be answered with those.
    due: Option<u64>,
    /// The index that it did not confirm within [`HOLD_MAX`], until it does.
    missed: Option<LogIndex>,
}

impl Watcher {
    fn new(session: SessionId, volume: VolumeId) -> Self {
        Self { session, volume, has_asked: false, unconfirmed: BTreeMap::new(), due: None, missed: None }
    }

    /// Records a change. Returns false if the session has too many unconfirmed ones.
    fn add(&mut self, inode: InodeId, at: LogIndex) -> bool {
        let fits = self.unconfirmed.len() < GROWN_FILES_MAX || self.unconfirmed.contains_key(&inode);
        if fits {
            self.unconfirmed.insert(inode, at);
        }
        fits
    }

    fn announce_by(&mut self, tick: u64) {
        self.due = Some(self.due.map_or(tick, |due| due.min(tick)));
    }

    fn announce_if_due(&mut self, cx: &mut VolumesContext<'_>, requests: &mut Requests) {
        if self.due.is_some_and(|due| due <= cx.ticks) {
            self.announce(cx, requests);
        }
    }

    /// Answers its request, if it has one.
    fn announce(&mut self, cx: &mut VolumesContext<'_>, requests: &mut Requests) {
        for (request, ()) in requests.take(self.session) {
            self.answer(cx, request);
        }
    }

    fn answer(&mut self, cx: &mut VolumesContext<'_>, request: Waiter) {
        // A file may have been deleted since. The next read reports a table error.
        let size = |inode: &InodeId| cx.look(|txn| find_inode(txn, self.volume, *inode)).ok().map(|row| row.size);
        let sizes = self.unconfirmed.keys().filter_map(|inode| Some((*inode, size(inode)?))).collect();
        let through = self.unconfirmed.values().copied().max().unwrap_or_default();
        self.due = None;
        cx.answer(request.asker, None, Ok(Response::Outcome(Outcome::Grown(Growth { through, sizes }))));
    }
}

/// The answer to an applied mutation.
#[derive(Debug)]
struct HeldAnswer {
    /// The session that gets it, and the file that it has changed.
    change: (SessionId, InodeId),
    waiters: Vec<Waiter>,
    answer: Answer,
    /// The sessions that must confirm, each with the index that it must name.
    awaited: BTreeMap<SessionId, LogIndex>,
    until: u64,
}

impl HeldAnswer {
    fn send(self, cx: &mut VolumesContext<'_>) {
        cx.answer_all(&self.waiters, &self.answer);
    }
}

/// The sessions that ask for announcements, and the answers that wait for them.
#[derive(Debug, Default)]
pub(super) struct Announcements {
    watchers: BTreeMap<SessionId, Watcher>,
    /// The watchers with an announcement that is not due yet, and perhaps some more.
    announcing: BTreeSet<SessionId>,
    requests: Requests,
    held: Vec<HeldAnswer>,
    /// The sessions that have taken write leases back for a replay. Only those cover files that others have open.
    resumed: BTreeSet<SessionId>,
    /// The last announced size of each file, with what tells it from an equal size before a truncation. An overwrite
    /// commits the same size again.
    announced: BTreeMap<(VolumeId, InodeId), (Generation, u64, u64)>,
}

impl Announcements {
    /// Takes a session's request, which confirms the announcements up to `seen`.
    pub(super) fn watch(&mut self, cx: &mut VolumesContext<'_>, waiter: Waiter, session: SessionId, seen: LogIndex) {
        if cx.session_state(session).is_err() {
            // The refusal ends the mount. A deposed leader lacks the sessions that its successor has admitted.
            return cx.read(ReadFor::Query(waiter, session, Query::AwaitGrowth { seen }));
        }
        let volume = cx.volumes.machine.sessions()[&session].volume;
        let watcher = self.watchers.entry(session).or_insert_with(|| Watcher::new(session, volume));
        let is_new = !std::mem::replace(&mut watcher.has_asked, true);
        watcher.missed.take_if(|missed| *missed <= seen);
        watcher.unconfirmed.retain(|_, changed| *changed > seen);
        // A request that a retry has replaced.
        watcher.announce(cx, &mut self.requests);
        self.requests.push(session, waiter, ());
        if is_new {
            // It may have missed sizes under another leader, or before this request arrived.
            for inode in cx.volumes.machine.contended_files(session, volume) {
                watcher.add(inode, cx.volumes.applied_index());
            }
        }
        for held in &mut self.held {
            held.awaited.retain(|awaited, index| *awaited != session || *index > seen);
        }
        if watcher.unconfirmed.is_empty() {
            watcher.due = None;
        } else if is_new || watcher.missed.is_some() || self.held.iter().any(|held| held.awaited.contains_key(&session))
        {
            watcher.announce(cx, &mut self.requests);
        } else {
            watcher.announce_by(cx.ticks + ticks(BACKGROUND_DELAY));
            watcher.announce_if_due(cx, &mut self.requests);
            self.announcing.insert(session);
        }
        for held in self.held.extract_if(.., |held| held.awaited.is_empty()) {
            held.send(cx);
        }
    }

    /// Announces the size after a mutation, and sends the mutation's answer once the sessions that need it have it.
    pub(super) fn answer_resized(
        &mut self,
        cx: &mut VolumesContext<'_>,
        leases: &LeaseTable,
        resized: &Resized<'_>,
        waiters: Vec<Waiter>,
        answer: Answer,
    ) {
        let awaited = self.announce(cx, leases, resized);
        let held = HeldAnswer {
            change: (resized.by, resized.file.inode),
            waiters,
            answer,
            awaited,
            until: cx.ticks + ticks(HOLD_MAX),
        };
        if held.awaited.is_empty() { held.send(cx) } else { self.held.push(held) }
    }

    /// Stops awaiting the sessions that wait for a turn at a file with an unconfirmed change, or for a guarded page of one. Such
    /// a call may have locked a page, so its mount cannot confirm that change first, nor any later one.
    pub(super) fn yield_to_readers(&mut self, cx: &mut VolumesContext<'_>, leases: &LeaseManager, waits: &OpenWaits) {
        let view = view(cx);
        let is_blocked = |session: SessionId| {
            let mut unconfirmed =
                self.watchers.get(&session).into_iter().flat_map(|watcher| watcher.unconfirmed.keys());
            unconfirmed.any(|inode| leases.awaits_lease(&view, session, *inode) || waits.awaits_pages(session, *inode))
        };
        for held in &mut self.held {
            held.awaited.retain(|session, _| !is_blocked(*session));
        }
        for held in self.held.extract_if(.., |held| held.awaited.is_empty()) {
            held.send(cx);
        }
    }

    /// Records that a session has taken write leases back.
    pub(super) fn regained(&mut self, session: SessionId) {
        self.resumed.insert(session);
    }

    /// Announces in the background what a session may have replayed under the leases that it has released.
    pub(super) fn released(&mut self, cx: &VolumesContext<'_>, by: SessionId, inodes: &[InodeId], at: LogIndex) {
        let Some(row) = cx.volumes.machine.sessions().get(&by).filter(|_| self.resumed.contains(&by)) else { return };
        for inode in inodes {
            for session in Self::all_openers(cx, row.volume, *inode).into_iter().filter(|session| *session != by) {
                let watcher = self.watchers.entry(session).or_insert_with(|| Watcher::new(session, row.volume));
                watcher.add(*inode, at);
                watcher.announce_by(cx.ticks);
                self.announcing.insert(session);
            }
        }
    }

    /// Returns the sessions whose confirmations the answer waits for.
    fn announce(
        &mut self,
        cx: &mut VolumesContext<'_>,
        leases: &LeaseTable,
        resized: &Resized<'_>,
    ) -> BTreeMap<SessionId, LogIndex> {
        let file = resized.file;
        let mut awaited = BTreeMap::new();
        let Some(volume) = cx.volumes.machine.sessions().get(&resized.by).map(|row| row.volume) else { return awaited };
        let openers = Self::openers(cx, leases, resized, volume);
        let version = (file.generation, file.cuts, file.size);
        let is_shared = openers.iter().any(|session| *session != resized.by);
        let is_overwrite = is_shared && self.announced.insert((volume, file.inode), version) == Some(version);
        for session in openers {
            let watcher = self.watchers.entry(session).or_insert_with(|| Watcher::new(session, volume));
            let is_told = session != resized.by && watcher.add(file.inode, resized.at);
            if is_told {
                watcher.announce_by(cx.ticks + ticks(BACKGROUND_DELAY));
                self.announcing.insert(session);
            }
            let is_needed_now = resized.is_truncation() || (is_told && !resized.is_end_awaited);
            let is_listening = watcher.has_asked && watcher.missed.is_none();
            if is_needed_now
                && is_listening
                && let Some(changed) = watcher.unconfirmed.get(&file.inode)
            {
                if !(is_overwrite && self.held.iter().any(|held| held.change == (session, file.inode))) {
                    awaited.insert(session, *changed);
                }
                watcher.announce_by(cx.ticks);
                watcher.announce(cx, &mut self.requests);
            }
        }
        awaited
    }

    /// The sessions that have a file open, unless one has it alone.
    fn openers(
        cx: &VolumesContext<'_>,
        leases: &LeaseTable,
        resized: &Resized<'_>,
        volume: VolumeId,
    ) -> Vec<SessionId> {
        let inode = resized.file.inode;
        // The next read reports a table error.
        let is_turn = || cx.look(|txn| lease_rows::is_turn(txn, resized.by, volume, inode)).unwrap_or(false);
        let is_leased = leases.is_covered(&view(cx), Place { volume, inode }, Rights::BUFFER_DATA);
        if is_leased && !is_turn() {
            return Vec::new();
        }
        Self::all_openers(cx, volume, inode)
    }

    fn all_openers(cx: &VolumesContext<'_>, volume: VolumeId, inode: InodeId) -> Vec<SessionId> {
        let rows = cx.look(|txn| txn.rows_of_inode(mark::openers(volume, inode), usize::MAX)).unwrap_or_default();
        let openers = rows.iter().map(|(key, value)| mark::held(key, value).0);
        openers.filter(|session| cx.volumes.machine.sessions().contains_key(session)).collect()
    }

    /// Sends the announcements that are due, and the answers that have waited long enough.
    pub(super) fn tick(&mut self, cx: &mut VolumesContext<'_>) {
        let tick = cx.ticks;
        let now = cx.now;
        for held in
            self.held.extract_if(.., |held| tick >= held.until || held.waiters.iter().any(|waiter| waiter.is_due(now)))
        {
            for (session, index) in held.awaited.iter().filter(|_| tick >= held.until) {
                self.watchers.entry(*session).and_modify(|watcher| watcher.missed = Some(*index));
            }
            held.send(cx);
        }
        while let Some((session, request, ())) = self.requests.pop_due(now) {
            self.watchers.get_mut(&session).expect("a request leaves with its watcher").answer(cx, request);
        }
        self.announcing.retain(|session| {
            let Some(watcher) = self.watchers.get_mut(session) else { return false };
            watcher.announce_if_due(cx, &mut self.requests);
            // If it is overdue, the watcher has no request. Its next one gets the announcement.
            watcher.due.is_some_and(|due| due > tick)
        });
        if tick.is_multiple_of(ticks(FORGET_EVERY)) {
            self.announced.clear();
        }
    }

    /// Forgets a session that is gone.
    pub(super) fn remove_session(&mut self, cx: &mut VolumesContext<'_>, session: SessionId) {
        self.resumed.remove(&session);
        if let Some(mut watcher) = self.watchers.remove(&session) {
            watcher.announce(cx, &mut self.requests);
        }
    }

    /// Sends the held answers, whose mutations are applied whoever leads. Returns the requests for announcements.
    pub(super) fn end_term(self, cx: &mut VolumesContext<'_>) -> Vec<Waiter> {
        for held in self.held {
            held.send(cx);
        }
        self.requests.waiters().collect()
    }
}
