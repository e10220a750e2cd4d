//! Shared leases: what is served from memory while other sessions have the volume, too. See [`holdfast_wire::lease`].
//!
//! * Served only while the session has renewed lately with the leader that granted it; the time counts from when the renewal was *sent*.
//! * Before a renewal's answer is taken that comes later, or from another leader, all that was kept is forgotten.
//! * What a mutation under way changes is not served, whatever is known of it: somebody may have seen the change already.
//! * Bytes of a file are kept from when the service has said that it is *quiet* until that is called back, or this session changes the file
//!   itself. Whatever was asked of storage before is not kept.

use crate::above::Expired;
use crate::call::{Call, Reply};
use crate::control::Operation;
use crate::core::ClientCore;
use crate::early::Changed;
use crate::file::File;
use crate::lease::table::State as LeaseState;
use crate::names;
use crate::session::{Caching, State};
use holdfast_types::limits::LEASE_TTL;
use holdfast_types::{InjectedBug, InodeId, Instant, LogIndex, Term};
use holdfast_wire::lease::{Leased, Recall, Recalled, Rights};
use holdfast_wire::metadata::{MetadataError, Request, Response};
use holdfast_wire::namespace::{Attributes, Mutation, Outcome, Query};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Pause before a file that is read beside others is asked about once more, as long as it is not quiet: doubled each time, up to the second.
pub(crate) const QUIET_PAUSE: Duration = Duration::from_secs(1);
pub(crate) const QUIET_PAUSE_MAX: Duration = Duration::from_secs(30);

/// What the session knows of its leases.
#[derive(Debug, Default)]
pub(crate) struct Leases {
    /// Of which leader they are; 0: none.
    pub term: Term,
    /// Until when they hold.
    until: Instant,
    /// When everything was forgotten last: what was asked for by then may be older than what was called back since.
    since: Instant,
    /// What was called back up to this number is forgotten.
    pub recalled: u64,
    /// Files that are put on record as open before the service hears that what it has called back is given up.
    pub owed: BTreeSet<InodeId>,
    /// The renewal that says so waits for that.
    pub renewal_held: bool,
    /// What others wait for is asked meanwhile.
    pub asks_wanted: bool,
    /// Inodes whose recall the last renewal has asked for.
    unused: BTreeSet<InodeId>,
    /// Those that were last called back for that reason, and when: an answer that was under way then says nothing of them that may be kept.
    /// No change follows such a recall, so an index of the log could not tell earlier answers from later ones.
    given_back: (BTreeSet<InodeId>, Instant),
    /// Inodes that mutations under way change: by how many of them.
    aside: BTreeMap<InodeId, u32>,
    /// Calls answered from memory under them, and how many of them were reads of files.
    pub served: u64,
    pub read: u64,
}

impl Leases {
    /// The session is over.
    pub fn end(&mut self) {
        *self = Self { served: self.served, read: self.read, ..Self::default() };
    }

    /// A leader has spoken. Returns whether it is another one than before: what it calls back it numbers afresh.
    pub fn heard(&mut self, term: Term) -> bool {
        let another = term != self.term;
        if another {
            (self.until, self.recalled) = (Instant(0), 0);
        }
        self.term = term;
        another
    }

    /// Whether a mutation under way changes an inode.
    pub fn is_changing(&self, inode: InodeId) -> bool {
        self.aside.contains_key(&inode)
    }

    /// A mutation under way changes these.
    pub fn put_aside(&mut self, inodes: &[InodeId]) {
        for inode in inodes {
            *self.aside.entry(*inode).or_default() += 1;
        }
    }

    /// For how long they hold.
    pub fn left(&self, now: Instant) -> Duration {
        self.until.since(now)
    }
}

impl ClientCore {
    /// Whether what is kept under shared leases may be served, and more be kept.
    pub(crate) fn holds_leases(&self) -> bool {
        self.holds_leases_at(self.now)
    }

    /// The same at another moment of this client's clock.
    pub(crate) fn holds_leases_at(&self, now: Instant) -> bool {
        let lasts = now < self.leases.until || self.config.bugs.has(InjectedBug::ServedAfterLease);
        matches!((&self.session.state, self.session.caching), (State::Live, Caching::Off)) && lasts
    }

    /// Whether the release of an inode's write lease is in flight. No lease covers what is cached of it then.
    pub(crate) fn is_releasing(&self, inode: InodeId) -> bool {
        self.write_leases.is(inode, LeaseState::Releasing)
    }

    /// Whether a request in flight may have outdated what is cached of an inode.
    pub(crate) fn is_unsettled(&self, inode: InodeId) -> bool {
        self.leases.is_changing(inode) || self.is_releasing(inode)
    }

    /// What the service would say of an inode if it were asked now. Not while the end of the file is being removed: nobody is told when
    /// that is done.
    pub(crate) fn leased_attributes(&mut self, inode: InodeId) -> Option<(Attributes, LogIndex)> {
        if !self.holds_leases() || self.is_unsettled(inode) {
            return None;
        }
        let (attributes, at) = self.names.attributes_at(inode)?;
        attributes.trim_from.is_none().then_some((attributes, names::confirmed(at)))
    }

    /// Since when the bytes of a file may be served from memory beside other sessions, and kept: a number that is another one each time.
    /// `None`: they may not. What is known of the file is then what the service would say of it now.
    pub(crate) fn quiet_since(&mut self, inode: InodeId) -> Option<u64> {
        if self.is_delegated(inode) {
            return self.delegated_since(inode);
        }
        let quiet = self.names.quiet(inode).filter(|_| self.shares())?;
        let (attributes, at) = self.leased_attributes(inode)?;
        let own = |file: &File| file.writers > 0 || !file.is_settled();
        if self.files.get(&inode).is_none_or(own) {
            return None;
        }
        self.learn_file(&attributes, at);
        Some(quiet)
    }

    /// Whether the service should be asked once more whether a file is quiet, though all that is said of it is known.
    pub(crate) fn asks_for_quiet(&mut self, inode: InodeId) -> bool {
        let (now, holds) = (self.now, self.holds_leases());
        let known = self.names.quiet(inode).is_some() || self.is_delegated(inode);
        let reads = |file: &&mut File| holds && !known && file.writers == 0;
        self.files.get_mut(&inode).filter(reads).is_some_and(|file| file.asks_again(now))
    }

    /// The service says that a file is quiet: what was read of it before that is not kept.
    pub(crate) fn quieten(&mut self, inode: InodeId, at: LogIndex) {
        let is_new = self.shares() && self.names.quieten(inode, at) && !self.is_delegated(inode);
        if is_new && !self.config.bugs.has(InjectedBug::BytesOutliveRecall) {
            self.pages.remove_file(inode);
        }
        if let Some(file) = self.files.get_mut(&inode) {
            file.quiet_pause = QUIET_PAUSE;
        }
    }

    /// What of an answer may be kept. `None`: nothing.
    ///
    /// `leased`: what the service says.
    pub(crate) fn may_keep(
        &self,
        operation: &Operation,
        term: Term,
        result: &Result<Response, MetadataError>,
        leased: Option<Leased>,
    ) -> Option<Leased> {
        if operation.span != self.session.span {
            return None;
        }
        if self.caching() {
            return Some(Leased::default());
        }
        let of_leader = term == self.leases.term || self.config.bugs.has(InjectedBug::DeposedLeaderTrusted);
        let is_new = operation.sent_at > self.leases.since && !self.is_given_back(operation, result);
        leased.filter(|_| self.holds_leases() && of_leader && is_new)
    }

    /// Whether an answer may be about something that was given back while it was under way.
    fn is_given_back(&self, operation: &Operation, result: &Result<Response, MetadataError>) -> bool {
        let (inodes, at) = &self.leases.given_back;
        if operation.sent_at > *at || inodes.is_empty() {
            return false;
        }
        let Request::Query(
            Query::Lookup { parent: asked, .. }
            | Query::GetAttributes { inode: asked }
            | Query::ReadDirectory { inode: asked, .. },
        ) = &operation.request
        else {
            return true;
        };
        let shows = |outcome: &Outcome| outcome.attributes().any(|shown| inodes.contains(&shown.inode));
        inodes.contains(asked) || matches!(result, Ok(Response::Outcome(outcome)) if shows(outcome))
    }

    /// Leases to give back with the next renewal.
    pub(crate) fn unused_leases(&mut self) -> Vec<InodeId> {
        let unused = if self.shares() { self.names.take_unused() } else { Vec::new() };
        self.leases.unused = unused.iter().copied().collect();
        unused
    }

    /// A renewal is answered. Returns whether another should follow at once: the service waits for it.
    pub(crate) fn lease_renewed(
        &mut self,
        sent_at: Instant,
        (term, at): (Term, LogIndex),
        recalls: Vec<Recall>,
    ) -> bool {
        let another = term != self.leases.term
            && !(self.config.bugs.has(InjectedBug::DeposedLeaderTrusted) && self.leases.term.0 > 0);
        if term < self.leases.term {
            // A leader that was deposed since.
            return false;
        }
        if (another || !self.holds_leases()) && !self.caching() {
            self.forget_leased();
            // Also when the time has run out: the kernel's clock stands still while the host sleeps.
            self.expire(Expired::All);
        }
        if another {
            self.leases.heard(term);
        }
        self.leases.term = term;
        let mut news = another;
        let (recalled, mut given_back) = (self.leases.recalled, BTreeSet::new());
        self.expire_recalled(recalls.iter().filter(|recall| recall.number > recalled));
        for recall in recalls.into_iter().filter(|recall| recall.number > recalled) {
            self.leases.recalled = recall.number;
            match recall.what {
                Recalled::Everything if self.caching() => {}
                Recalled::Everything => self.forget_leased(),
                Recalled::Inode(inode) => {
                    self.owe_open(inode);
                    if self.leases.unused.remove(&inode) {
                        self.names.forget(inode, at);
                        given_back.insert(inode);
                    } else {
                        self.names.forget(inode, at.next());
                    }
                }
                Recalled::Entry { directory, name } => self.names.forget_entry(directory, &name, at.next()),
            }
            news = true;
        }
        if !given_back.is_empty() {
            let (_, before) = std::mem::replace(&mut self.leases.given_back, (given_back, self.now));
            self.leases.since = self.leases.since.max(before);
        }
        self.leases.until = self.leases.until.max(self.lease_begins(sent_at) + LEASE_TTL);
        news
    }

    fn forget_leased(&mut self) {
        let open: Vec<InodeId> =
            self.files.iter().filter(|(_, file)| file.is_unrecorded()).map(|(inode, _)| *inode).collect();
        open.into_iter().for_each(|inode| self.owe_open(inode));
        self.names.clear_to(LogIndex(0));
        self.pages.clear();
        self.leases.since = self.now;
    }

    /// A mutation is about to be sent. Beside other sessions what it changes is not served until it is answered, and the inodes are returned
    /// first; what is not known here to change is for the service to call back. Alone, early changes go around it.
    pub(crate) fn begin_change(&mut self, request: &Request) -> (Vec<InodeId>, Changed) {
        let Request::Mutate(mutation) = request else { return Default::default() };
        let changed = self.changed(mutation);
        self.touch(&changed);
        if !matches!(self.session.caching, Caching::Off) {
            return (Vec::new(), changed);
        }
        let aside: Vec<InodeId> = changed.all().collect();
        if !aside.is_empty() {
            self.expire(Expired::Inodes(aside.clone()));
        }
        match mutation {
            Mutation::SetAttributes { inode, set } if set.size.is_some() => self.names.end_quiet(*inode),
            Mutation::Publish { inode, .. } => self.names.end_quiet(*inode),
            _ => {}
        }
        self.leases.put_aside(&aside);
        (aside, changed)
    }

    /// It is answered.
    pub(crate) fn take_back(&mut self, aside: &[InodeId]) {
        for inode in aside {
            if let Some(count) = self.leases.aside.get_mut(inode) {
                *count -= 1;
                if *count == 0 {
                    self.leases.aside.remove(inode);
                }
            }
        }
    }

    /// Whether an answer from memory tells something that a mutation under way changes.
    pub(crate) fn is_aside(&self, call: &Call, reply: Option<&Reply>) -> bool {
        if !matches!(self.session.caching, Caching::Off) {
            return false;
        }
        // No other host can see a change before this one does, while it holds the write lease.
        let is_aside = |inode: &InodeId| self.is_unsettled(*inode) && !self.rights(*inode).has(Rights::CHANGE);
        let asked = match call {
            Call::Lookup { parent, name } => {
                let is_changing = || self.changing_names.contains_key(&(*parent, name.clone()));
                self.is_releasing(*parent) || (!self.leases.aside.is_empty() && is_changing())
            }
            Call::GetAttributes { inode }
            | Call::ReadDirectory { inode, .. }
            | Call::GetXattr { inode, .. }
            | Call::ListXattrs { inode } => is_aside(inode),
            _ => false,
        };
        let told = match reply {
            Some(Reply::Attributes(attributes)) => is_aside(&attributes.inode),
            Some(Reply::Directory { entries, .. }) => {
                entries.iter().any(|entry| entry.attributes.is_some() && is_aside(&entry.inode))
            }
            _ => false,
        };
        asked || told
    }
}
