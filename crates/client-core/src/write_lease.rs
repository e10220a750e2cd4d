//! Acquires, drains and releases the write leases and delegations of single inodes ([`crate::lease::table`]).
//!
//! * The mount releases a lease only when the service has everything that it buffered under it: asynchronous
//!   operations, data, size and locks. The release itself reports whether the file is open.
//! * The cache's contents are valid because of read leases, except what asynchronous operations have put there. So the
//!   mount serves nothing of an inode while its release is in flight, and keeps it only if the answer grants a read
//!   lease.
//! * An idle lease is released, so that other hosts neither wait for a recall nor depend on this host's liveness.

use crate::above::Expired;
use crate::call::CallId;
use crate::control::{Operation, Purpose};
use crate::core::{ClientCore, Timer};
use crate::file::File;
use crate::lease::compat;
use crate::lease::demand::Wait;
use crate::lease::table::State as LeaseState;
use crate::leases::{QUIET_PAUSE, QUIET_PAUSE_MAX};
use crate::session::{Caching, State};
use holdfast_types::{FileName, InjectedBug, InodeId, Instant, LogIndex};
use holdfast_wire::lease::{BATCH_MAX, Leased, Rights};
use holdfast_wire::level::Level;
use holdfast_wire::metadata::{MetadataError, Request, Response};
use holdfast_wire::namespace::{FileKind, Mutation, Outcome, Query};
use holdfast_wire::open::Access;
use std::collections::BTreeSet;
use std::time::Duration;

/// Tells the numbers of [`ClientCore::quiet_since`] for write leases from those for read leases.
const OF_WRITE_LEASE: u64 = 1 << 63;
/// A write lease that is unused for this long is released. Longer than a closed file needs to be flushed.
const IDLE: Duration = Duration::from_secs(3);
/// The interval between two searches for idle leases.
const SWEEP: Duration = Duration::from_secs(1);
/// With this many write leases, the mount takes no more. More than its fastest creates need within [`IDLE`].
pub(crate) const WRITE_LEASES_MAX: usize = 1 << 17;
/// The largest directory that is listed so that creates in it need no lookup.
const LISTED_MAX: u64 = 4096;

/// The file that a request has opened, if it is one that may bring a delegation.
pub(crate) fn opened(operation: &Operation, result: &Result<Response, MetadataError>) -> Option<InodeId> {
    let opens = matches!(
        operation.purpose,
        Purpose::Open(..) | Purpose::Create(..) | Purpose::OpenCreated(..) | Purpose::OpenAgain(_)
    );
    let Ok(Response::Outcome(Outcome::Attributes { attributes } | Outcome::Created { attributes, .. })) = result else {
        return None;
    };
    (opens && matches!(operation.request, Request::Mutate(_))).then_some(attributes.inode)
}

/// The inodes that an answer lists, or none if the request failed.
fn listed(result: &Result<Response, MetadataError>) -> BTreeSet<InodeId> {
    match result {
        Ok(Response::Outcome(Outcome::Leases(inodes))) => inodes.iter().copied().collect(),
        _ => BTreeSet::new(),
    }
}

impl ClientCore {
    /// The rights that the volume lease or the inode's own write lease gives now.
    pub(crate) fn rights(&self, inode: InodeId) -> Rights {
        match (&self.session.state, self.session.caching) {
            (State::Live, Caching::On) => Rights::WRITE,
            (State::Live, Caching::Off) => self.write_leases.rights(inode),
            _ => Rights::NONE,
        }
    }

    /// Whether the mount has `rights` on an inode, and has renewed lately enough to answer from its cache.
    pub(crate) fn may(&self, inode: InodeId, rights: Rights) -> bool {
        self.rights(inode).has(rights) && (self.may_serve_cache() || self.holds_leases())
    }

    /// Whether the inode's own lease keeps other hosts out of its data.
    pub(crate) fn is_delegated(&self, inode: InodeId) -> bool {
        self.write_leases.rights(inode).has(Rights::BUFFER_DATA)
    }

    /// A number that names that lease, unless the session may have ended.
    pub(crate) fn delegated_since(&self, inode: InodeId) -> Option<u64> {
        let lease = self.write_leases.excluding(inode, Rights::BUFFER_DATA);
        lease.filter(|_| self.delegations_last(self.now)).map(|lease| lease.seq.0 | OF_WRITE_LEASE)
    }

    /// Whether the session is certain to be live at a moment of this client's clock.
    pub(crate) fn delegations_last(&self, now: Instant) -> bool {
        matches!(self.session.state, State::Live) && now < self.session.lease_until
    }

    // ---- acquiring ----

    fn may_acquire(&self) -> bool {
        let is_live = matches!(self.session.state, State::Live) && !self.config.read_only && !self.is_taking_up();
        is_live && self.shares() && self.cluster.map.level() >= Level::V2
    }

    /// A call on an inode waits for the service, which a write lease would have spared it.
    pub(crate) fn missed_lease(&mut self, inode: InodeId) {
        if self.may_acquire() && self.demand.waited(inode, Wait::Unleased, self.now) >= 2 {
            self.demand.want([inode]);
        }
    }

    /// The service has answered a request. Asks for what would have let the mount answer it.
    pub(crate) fn follow_demand(&mut self, request: &Request, outcome: Option<&Outcome>) {
        if !self.may_acquire() {
            return;
        }
        match (request, outcome) {
            (Request::Mutate(Mutation::Open { inode, access: Access::Write }), Some(_)) => self.missed_lease(*inode),
            _ if self.config.early_changes == 0 => {}
            (
                Request::Mutate(Mutation::Create { parent, .. }),
                Some(Outcome::Created { attributes, new: true, .. }),
            ) => {
                self.missed_lease(*parent);
                self.demand.want((attributes.kind == FileKind::Directory).then_some(attributes.inode));
            }
            (
                Request::Mutate(Mutation::Unlink { parent, name, .. } | Mutation::RemoveDirectory { parent, name }),
                Some(_),
            ) => {
                self.missed_child(*parent, name);
            }
            (Request::Mutate(Mutation::Rename { from_parent, from_name, to_parent, .. }), Some(_)) => {
                self.missed_child(*from_parent, from_name);
                if to_parent != from_parent {
                    self.missed_lease(*to_parent);
                }
            }
            (Request::Query(Query::Lookup { parent, .. }), None) => self.missed_listing(*parent),
            _ => {}
        }
    }

    /// A name was removed synchronously. Asks for its directory and, after a few more, for ever more of its siblings.
    fn missed_child(&mut self, directory: InodeId, name: &FileName) {
        self.missed_lease(directory);
        let streak = self.demand.waited(directory, Wait::Child, self.now);
        if streak < 2 || self.demand.is_paused(directory, self.now) {
            return;
        }
        let count = 1 << (2 * streak.min(5));
        let children = self.names.children(directory, Some(name)).take(4 * BATCH_MAX).map(|(inode, _)| inode);
        let is_new =
            |inode: &InodeId| self.write_leases.get(*inode).is_none() && !self.demand.is_paused(*inode, self.now);
        let children: Vec<InodeId> = children.filter(is_new).take(count).collect();
        self.demand.want(children);
    }

    /// A lookup in a leased directory found nothing. After a few, lists the directory.
    fn missed_listing(&mut self, inode: InodeId) {
        if !self.rights(inode).has(Rights::CHANGE) || self.demand.waited(inode, Wait::Unlisted, self.now) < 3 {
            return;
        }
        self.demand.pause(inode, Wait::Unlisted, self.now);
        if let Some(size) = self.names.attributes(inode).map(|known| known.size).filter(|size| *size <= LISTED_MAX) {
            let limit = (size + LISTED_MAX) as u32;
            self.ask(Query::ReadDirectory { inode, after: 0, limit, plus: false }, Purpose::Call(CallId(0)));
        }
    }

    /// A file is written through. From time to time, asks whether the other hosts still have it open.
    pub(crate) fn ask_for_file(&mut self, inode: InodeId) {
        let (now, shares) = (self.now, self.shares_file(inode));
        let Some(file) = self.files.get_mut(&inode).filter(|file| shares && file.recorded_writes) else { return };
        if file.asks_again(now) {
            self.opening_begins(inode);
            self.mutate(Mutation::Open { inode, access: Access::Write }, Purpose::OpenAgain(inode));
        }
    }

    /// An open that was applied at `at` has brought a delegation.
    pub(crate) fn take_delegation(&mut self, inode: InodeId, seq: LogIndex, at: LogIndex) {
        // A close or another open in flight may end it.
        let is_stable = |file: &File| !file.gone && !file.closing && !self.opening.contains_key(&inode);
        if self.write_leases.get(inode).is_none() && self.files.get(&inode).is_some_and(is_stable) {
            self.take_lease(inode, Rights::DELEGATION, seq, at);
        }
    }

    /// `Acquire` was applied at `at`.
    pub(crate) fn acquired(&mut self, request: &Request, at: LogIndex, result: &Result<Response, MetadataError>) {
        let Request::Mutate(Mutation::Acquire { inodes }) = request else { return };
        let granted = listed(result);
        self.demand.answered(inodes.iter().copied().filter(|inode| !granted.contains(inode)), self.now);
        for inode in granted {
            if !self.take_lease(inode, Rights::WRITE, at, at) {
                self.recall_lease(inode, at);
            }
        }
    }

    /// Starts to use a lease that held at `at`. Returns false if it may have ended since, or is of no use.
    fn take_lease(&mut self, inode: InodeId, rights: Rights, seq: LogIndex, at: LogIndex) -> bool {
        if !self.shares() || !matches!(self.session.state, State::Live) || !self.write_leases.admits(inode, at) {
            return false;
        }
        let is_upgrade = self.write_leases.get(inode).is_some();
        if !is_upgrade && self.quiet_since(inode).is_none() {
            // Cached data may be older than other hosts' writes.
            self.pages.remove_file(inode);
        }
        self.write_leases.grant(inode, rights, seq, self.now);
        if let Some(file) = self.files.get_mut(&inode) {
            if !is_upgrade && !file.gone && (!file.is_told() || file.base_at < at) {
                // Another host may have truncated it until the grant.
                (file.refresh, file.unverified) = (true, true);
            }
            // Storage may have forgotten the end that it was told under an earlier lease.
            file.told_end = 0;
            self.touched.insert(inode);
        }
        true
    }

    // ---- releasing ----

    /// Other hosts wait for these inodes.
    pub(crate) fn give_back(&mut self, wanted: Vec<(InodeId, LogIndex)>) {
        if self.is_taking_up() {
            // Each renewal repeats the recalls.
            return;
        }
        for (inode, seq) in wanted {
            if self.recall_lease(inode, seq) {
                self.release_tree(inode);
            }
        }
    }

    /// Starts to drain a lease. Returns whether it was in use until now.
    pub(crate) fn recall_lease(&mut self, inode: InodeId, seq: LogIndex) -> bool {
        let was_held = self.write_leases.recall(inode, seq);
        if let Some(file) = self.files.get_mut(&inode).filter(|_| was_held) {
            file.recalled = true;
            self.control_hurry(inode);
            self.touched.insert(inode);
        }
        was_held
    }

    /// A host that reads a directory is likely to go on below it. Releases the leases there that are not in use.
    fn release_tree(&mut self, root: InodeId) {
        let (mut directories, mut unused) = (vec![root], Vec::new());
        while let Some(directory) = directories.pop().filter(|_| unused.len() < BATCH_MAX) {
            for (inode, kind) in self.names.children(directory, None).take(4 * BATCH_MAX) {
                let Some(lease) = self.write_leases.get(inode).filter(|lease| lease.state == LeaseState::Held) else {
                    continue;
                };
                let is_directory = kind == FileKind::Directory;
                if !self.files.contains_key(&inode) && (!is_directory || self.now.since(lease.used) >= SWEEP) {
                    unused.push((inode, lease.seq));
                    directories.extend(is_directory.then_some(inode));
                }
            }
        }
        unused.into_iter().for_each(|(inode, seq)| _ = self.recall_lease(inode, seq));
    }

    /// Releases the idle leases.
    pub(crate) fn sweep_leases(&mut self) {
        self.is_sweep_set = false;
        self.demand.age(self.now);
        self.write_leases.age();
        // A lock that is held for long is recorded, so that administrators see it.
        let keeps = |file: &File| file.writers > 0 && !self.locks.has_unrecorded(file.inode);
        let is_in_use = |inode| self.files.get(&inode).is_some_and(|file| keeps(file) || !file.is_told());
        let leases = self.write_leases.iter().filter(|(_, lease)| lease.rights == Rights::WRITE);
        let idle: Vec<_> =
            leases.filter(|(inode, lease)| self.now.since(lease.used) >= IDLE && !is_in_use(*inode)).collect();
        idle.into_iter().for_each(|(inode, lease)| _ = self.recall_lease(inode, lease.seq));
    }

    /// Whether other hosts may be waiting for a file.
    pub(crate) fn is_wanted(&self, inode: InodeId) -> bool {
        self.write_leases.is(inode, LeaseState::Draining)
    }

    /// Whether the service knows all of a file, and every request about it is answered.
    pub(crate) fn may_give_up(&self, file: &File) -> bool {
        file.is_settled()
            || (self.config.bugs.has(InjectedBug::ReleasedUnanswered)
                && file.dirty.is_empty()
                && !file.sending.is_empty())
    }

    /// The last writer's close is about to be sent, which ends a delegation.
    pub(crate) fn end_delegation(&mut self, inode: InodeId) {
        if self.write_leases.closed(inode) {
            self.drop_data(vec![inode]);
        }
    }

    /// Drops the cached data of files, here and in the kernel, because no lease covers it.
    fn drop_data(&mut self, inodes: Vec<InodeId>) {
        inodes.iter().for_each(|inode| self.pages.remove_file(*inode));
        if !inodes.is_empty() {
            self.expire(Expired::Inodes(inodes));
        }
    }

    fn is_drained(&self, inode: InodeId) -> bool {
        let bugs = self.config.bugs;
        let is_flushed = |file: &File| self.may_give_up(file) || bugs.has(InjectedBug::ReturnedBeforeFlush);
        !self.is_wanted(inode)
            || (self.files.get(&inode).is_none_or(is_flushed)
                && (!self.early.changes(inode) || bugs.has(InjectedBug::DirectoryReleasedBeforeCommit))
                && !self.locks.is_handing_over(inode))
    }

    /// Sends the releases and the request for leases that are due. Locks must have been settled in the same step.
    pub(crate) fn settle_leases(&mut self) {
        let is_attached = matches!(self.session.state, State::Live | State::Leaving) && !self.session.detaching;
        // While the volume lease drains, it covers what was buffered under the leases that it has superseded.
        if !is_attached || self.is_taking_up() || matches!(self.session.caching, Caching::Stopping(_)) {
            return;
        }
        let drained: Vec<InodeId> = self.write_leases.draining().filter(|inode| self.is_drained(*inode)).collect();
        drained.chunks(BATCH_MAX).for_each(|inodes| self.release_leases(inodes));
        let (may, leases) = (self.may_acquire() && self.write_leases.len() < WRITE_LEASES_MAX, &self.write_leases);
        let is_needed = |inode: &InodeId| {
            may && leases
                .get(*inode)
                .is_none_or(|lease| lease.state == LeaseState::Held && lease.rights != Rights::WRITE)
        };
        if let Some(inodes) = self.demand.next_request(is_needed) {
            self.mutate(Mutation::Acquire { inodes }, Purpose::Acquire);
        }
        if !(self.is_sweep_set || (self.write_leases.is_at_rest() && self.demand.is_at_rest())) {
            self.is_sweep_set = true;
            self.timer(self.now + SWEEP, Timer::Leases);
        }
    }

    fn release_leases(&mut self, inodes: &[InodeId]) {
        let (mut released, mut expired) = (Vec::new(), Vec::new());
        for inode in inodes.iter().copied() {
            let Some(lease) = self.write_leases.get(inode) else { continue };
            self.write_leases.release(inode);
            let open = if lease.rights == Rights::NONE { None } else { self.leave_file(inode) };
            expired.extend((lease.rights != Rights::NONE).then_some((inode, None)));
            released.push((inode, lease, open));
        }
        self.expire_with_entries(expired);
        // A successor may hold write leases before it has the map.
        if self.cluster.map.level() >= Level::V2 || released.iter().any(|(_, lease, _)| lease.rights == Rights::WRITE) {
            let inodes = released.into_iter().map(|(inode, _, open)| (inode, open)).collect();
            return self.mutate(Mutation::Release { inodes }, Purpose::Release);
        }
        for (inode, lease, _) in released {
            self.mutate(compat::release(inode, lease.seq), Purpose::Release);
        }
    }

    /// A file's lease is being released. Returns the access mode that the release is to record.
    fn leave_file(&mut self, inode: InodeId) -> Option<Access> {
        // A read that waits for storage begins anew after the release.
        self.files.get(&inode)?;
        self.read_file_anew(inode);
        self.touched.insert(inode);
        let file = self.files.get_mut(&inode)?;
        if self.now.since(file.quiet_asked) > QUIET_PAUSE_MAX {
            file.quiet_pause = QUIET_PAUSE;
        }
        (file.quiet_asked, file.told_end) = (self.now, 0);
        file.opener |= file.is_open();
        file.recorded_writes |= file.writers > 0;
        file.is_open().then(|| file.access())
    }

    /// A release was applied at `at`. `kept`: the read leases that replace the write leases.
    pub(crate) fn released(
        &mut self,
        request: &Request,
        at: LogIndex,
        result: &Result<Response, MetadataError>,
        kept: Option<Leased>,
    ) {
        let inodes = match request {
            Request::Mutate(Mutation::Release { inodes }) => inodes.clone(),
            Request::Mutate(other) => compat::released_by(other).map(|inode| (inode, None)).into_iter().collect(),
            _ => Vec::new(),
        };
        let mut readable = if kept.is_some() { listed(result) } else { BTreeSet::new() };
        kept.iter().flat_map(|kept| &kept.but).for_each(|inode| _ = readable.remove(inode));
        let mut uncovered = Vec::new();
        for (inode, open) in inodes {
            let rights = self.write_leases.released(inode, at);
            let mut is_written = false;
            if let Some(file) = self.files.get_mut(&inode) {
                (file.recalled, is_written) = (false, file.writers > 0);
                file.recorded |= open.is_some() && file.opener && self.session.caching == Caching::Off;
                self.touched.insert(inode);
            }
            if rights == Rights::NONE {
                continue;
            }
            if !readable.contains(&inode) {
                self.names.forget(inode, at);
            }
            let is_file = self.names.peek(inode).map(|known| known.kind == FileKind::File);
            match is_file {
                Some(true) if !is_written => _ = self.names.quieten(inode, at),
                Some(false) => {}
                Some(true) | None => uncovered.push(inode),
            }
        }
        self.drop_data(uncovered);
    }
}
