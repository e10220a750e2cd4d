//! The order in which mutations are proposed while sessions keep names and attributes in memory.
//!
//! ```text
//! asked ──its entries are being changed──▶ waits for its turn
//!   ├──another session has the file to itself──▶ waits until it is returned ──for as long as its asker can──▶ aborted, and asked for anew
//!   └──▶ nothing of it is granted any more; holders are called back ──all have answered, or run out──▶ proposed ──▶ applied: granted again
//! ```
//! * Called back before it is proposed: what somebody has seen of a change nobody serves an older state of.
//! * What another session has to itself is returned first: see `recalls.rs`.
//! * A session's request never waits for its own lease: it names what it has put aside, and its renewals answer the rest.
//! * While one session caches a volume, nothing is looked up and nobody asked: another one is attached only after it has stopped, and what
//!   was proposed before that is applied before.

use super::context::VolumesContext;
use super::leases::{Change, Place};
use crate::api::{Effect, ticks};
use crate::command::VolumesCommand;
use crate::machine::Output;
use crate::ops::{find_inode, policy};
use crate::replies::Waiter;
use crate::report::{Recalled, Report};
use crate::tables::entry::{self, EntryRow};
use crate::tables::session::{Phase, SessionRow};
use crate::txn::Txn;
use holdfast_store::Batch;
use holdfast_types::limits::{DRIFT_MARGIN, LEASE_TTL};
use holdfast_types::{FileName, InjectedBug, InodeId, Instant, Sequence, SessionId, Term, VolumeId};
use holdfast_wire::admin::Holding;
use holdfast_wire::lease::Leased;
use holdfast_wire::metadata::{MetadataError, Response};
use holdfast_wire::namespace::{FileKind, Mutation, NamespaceError, Outcome, Query};
use holdfast_wire::open::{Access, OpenRule};
use std::collections::{BTreeMap, BTreeSet};

/// A mutation that has not been proposed yet.
#[derive(Debug)]
pub(super) struct Asked {
    pub(super) session: SessionId,
    pub(super) sequence: Sequence,
    pub(super) command: VolumesCommand,
    /// Inodes of which the session serves nothing meanwhile.
    pub(super) aside: Vec<InodeId>,
}

/// One that waits.
#[derive(Debug)]
pub(super) struct Delayed {
    pub(super) asked: Asked,
    /// What it changes, once its turn has come.
    change: Option<Change>,
    /// Who is to answer, and which recall.
    awaited: BTreeMap<SessionId, u64>,
    /// When they were asked to.
    called: Instant,
    /// Before anything else another session has to return this file.
    delegated: Option<Place>,
}

impl Delayed {
    /// Who waits, if it is for others to give up what they have of this inode, and what for.
    pub(super) fn is_for(&self, place: Place) -> Option<(SessionId, Holding)> {
        let changes = |change: &Change| change.touches(place) && !self.awaited.is_empty();
        let waits = self.delegated == Some(place) || self.change.as_ref().is_some_and(changes);
        let opens = match &self.asked.command {
            VolumesCommand::Mutate { mutation: Mutation::Open { access, .. }, .. } => Some(*access),
            _ => None,
        };
        waits.then_some((self.asked.session, opens.map_or(Holding::Change, Holding::Open)))
    }
}

impl VolumesContext<'_> {
    /// Proposes a mutation when nobody keeps what it changes.
    pub(super) fn change(&mut self, asked: Asked) {
        let new = Delayed { asked, change: None, awaited: BTreeMap::new(), called: self.now, delegated: None };
        if let Some(delayed) = self.begin_change(new) {
            self.volumes_lead.delayed.push(delayed);
        }
    }

    /// Goes on with what waited, in the order of asking.
    pub(super) fn decide_changes(&mut self) {
        if self.volumes_lead.delayed.is_empty() {
            return;
        }
        for delayed in std::mem::take(&mut self.volumes_lead.delayed) {
            if let Some(delayed) = self.begin_change(delayed) {
                self.volumes_lead.delayed.push(delayed);
            }
        }
    }

    /// Proposes it, or gives it back: it waits.
    fn begin_change(&mut self, mut delayed: Delayed) -> Option<Delayed> {
        if self.volumes_lead.since.is_none() && !self.config.bugs.has(InjectedBug::ChangedBeforeLeading) {
            // What earlier leaders have done is not all known here yet, nor who keeps what.
            return Some(delayed);
        }
        if self.config.bugs.has(InjectedBug::QueuedBehindRecall) && self.is_called_back(delayed.asked.session) {
            return Some(delayed);
        }
        if let Some(file) = delayed.delegated
            && self.still_waits_for(delayed.asked.session, file)
        {
            return Some(delayed);
        }
        let new = delayed.change.is_none();
        if new {
            if let Err(error) = self.concerns_measured(&delayed.asked) {
                let key = (delayed.asked.session, delayed.asked.sequence);
                for waiter in self.volumes_lead.mutations.remove(&key).unwrap_or_default() {
                    self.refuse(waiter.asker, error.clone());
                }
                return None;
            }
            self.drop_contended(&mut delayed.asked);
            // Nothing is taken meanwhile: the holder may need the same names before it can release its lease.
            delayed.delegated = self.waits_for_return(&delayed.asked);
            if delayed.delegated.is_some() {
                return Some(delayed);
            }
            let change = self.change_of(&delayed.asked);
            let Some(change) = change else {
                let inherited = self.begin_inheriting(&delayed.asked);
                self.propose_mutation(delayed.asked, inherited);
                return None;
            };
            if self.volumes_lead.leases.is_taken(&change) {
                return Some(delayed);
            }
            let leases = &mut self.volumes_lead.leases;
            leases.begin_change(&change);
            let moment = (self.ticks, ticks(self.config.limits.restless));
            delayed.awaited = leases.call_back(&change, moment);
            delayed.called = self.now;
            let called: Vec<SessionId> = delayed.awaited.keys().copied().collect();
            delayed.awaited.extend(leases.older(&change).map(|session| (session, 0)));
            delayed.change = Some(change);
            self.counters.recalls += u64::from(!called.is_empty());
            self.ask_for_a_sign(&called);
        }
        let rows = self.volumes.machine.sessions();
        let volume = delayed.change.as_ref().map(|change| change.volume);
        let leases = &self.volumes_lead.leases;
        delayed.awaited.retain(|session, number| {
            let lives = rows.get(session).is_some_and(|row| row.phase == Phase::Attached && Some(row.volume) == volume);
            lives && leases.is_owed(*session, *number)
        });
        if !delayed.awaited.is_empty() && !self.config.bugs.has(InjectedBug::RecallNotAwaited) {
            return Some(delayed);
        }
        // One that has waited is looked at again: the file may have been delegated since.
        delayed.delegated = if new { None } else { self.waits_for_return(&delayed.asked) };
        if delayed.delegated.is_some() {
            if let Some(change) = delayed.change.take() {
                self.volumes_lead.leases.give_up_change(&change);
            }
            return Some(delayed);
        }
        if !new {
            let took = self.now.since(delayed.called);
            self.out.push(Effect::Report(Report::Recalled { what: Recalled::Memory, took }));
        }
        if let Some(change) = &delayed.change {
            self.volumes_lead.leases.propose_change(change);
        }
        let mut asked = delayed.asked;
        if let VolumesCommand::Mutate { term, .. } = &mut asked.command {
            *term = self.volumes.term();
        }
        self.propose_mutation(asked, delayed.change);
        None
    }

    /// Marks the inodes that asynchronous operations create as being granted, since they inherit write leases. No
    /// session can have a lease on them yet, so this never waits.
    fn begin_inheriting(&mut self, asked: &Asked) -> Option<Change> {
        let VolumesCommand::Mutate { session, mutation: Mutation::Early { changes, .. }, .. } = &asked.command else {
            return None;
        };
        let volume = self.volumes.machine.sessions().get(session).filter(|row| !row.caching)?.volume;
        let leases = &mut self.volumes_lead.leases;
        let mut change = leases.change(*session, volume, Vec::new());
        change.written = changes.iter().map(|early| early.inode).filter(|inode| *inode != InodeId(0)).collect();
        leases.begin_change(&change);
        leases.propose_change(&change);
        Some(change)
    }

    /// What a mutation changes that others may keep; `None`: nothing, or nobody is there who could.
    fn change_of(&self, asked: &Asked) -> Option<Change> {
        let VolumesCommand::Mutate { session, mutation, .. } = &asked.command else { return None };
        let row = self.volumes.machine.sessions().get(session)?;
        if row.caching {
            return None;
        }
        let volume = row.volume;
        let mut change = self.volumes_lead.leases.change(*session, volume, asked.aside.clone());
        let mut names: Vec<(InodeId, &FileName, bool)> = Vec::new();
        match mutation {
            Mutation::Create { parent, name, open: Some(Access::Write), exclusive: false, .. } => {
                names.push((*parent, name, false));
                change.written.extend(self.named(volume, *parent, name));
            }
            Mutation::Create { parent, name, .. } => names.push((*parent, name, false)),
            Mutation::Link { inode, parent, name } => {
                names.push((*parent, name, false));
                change.inodes.insert(*inode);
            }
            Mutation::Unlink { parent, name, .. } | Mutation::RemoveDirectory { parent, name } => {
                names.push((*parent, name, true));
            }
            Mutation::Rename { from_parent, from_name, to_parent, to_name, .. } => {
                names.push((*from_parent, from_name, true));
                if (from_parent, from_name) != (to_parent, to_name) {
                    names.push((*to_parent, to_name, true));
                }
            }
            Mutation::SetAttributes { inode, .. }
            | Mutation::Publish { inode, .. }
            | Mutation::SetXattr { inode, .. }
            | Mutation::RemoveXattr { inode, .. }
            | Mutation::SetAcl { inode, .. } => drop(change.inodes.insert(*inode)),
            Mutation::Open { inode, access } => {
                change.written.extend((*access == Access::Write).then_some(*inode));
            }
            Mutation::Acquire { inodes } => change.written.clone_from(inodes),
            // Who has what open, locked or reserved is not among what is kept, nor is an inode that nobody can name yet. When a file was read
            // is told late in any case, and by every host that reads it.
            Mutation::SetAccessTimes { .. }
            | Mutation::Reserve { .. }
            | Mutation::Close { .. }
            | Mutation::ReturnDelegation { .. }
            | Mutation::Release { .. }
            | Mutation::SetLock { .. }
            | Mutation::Early { .. }
            | Mutation::TakeNumbers { .. }
            | Mutation::CreateUnnamed { .. } => return None,
        }
        for (parent, name, changes_inode) in names {
            change.inodes.insert(parent);
            change.names.push((parent, name.clone()));
            if changes_inode {
                change.inodes.extend(self.named(volume, parent, name));
            }
        }
        Some(change)
    }

    /// What a name means now.
    pub(super) fn named(&self, volume: VolumeId, parent: InodeId, name: &FileName) -> Option<InodeId> {
        let nothing = Batch::new();
        let txn = Txn::new(&**self.volumes.table(), self.volumes.hot(), &nothing);
        // A table that cannot be read is found out by whoever applies the mutation.
        let row: Option<EntryRow> = txn.get(&entry::key(volume, parent, name)).unwrap_or_default();
        row.map(|row| row.inode)
    }

    /// A mutation is applied, or lost. Returns what its session may keep of the answer.
    pub(super) fn end_change(&mut self, change: Option<&Change>, output: Option<&Output>) -> Option<Leased> {
        let change = change?;
        self.volumes_lead.leases.end_change(change);
        self.decide_changes();
        let Ok(Response::Outcome(outcome)) = &output.filter(|output| !output.repeated)?.result else { return None };
        let gone: Vec<InodeId> = outcome.attributes().filter(|a| a.links == 0).map(|a| a.inode).collect();
        gone.iter().for_each(|inode| self.volumes_lead.leases.removed((change.volume, *inode)));
        let shown = outcome.attributes().map(|attributes| attributes.inode);
        let all = change.inodes.iter().copied().chain(shown).filter(|inode| !gone.contains(inode)).collect();
        let opened = match outcome {
            // Who writes to it himself keeps nothing of its bytes.
            Outcome::Attributes { attributes } if change.inodes.is_empty() && change.written.is_empty() => {
                (attributes.kind == FileKind::File).then_some(attributes.inode)
            }
            _ => None,
        };
        // All or nothing: a part of a change is no state that ever was.
        self.grant(change.by, all, opened).filter(|leased| leased.but.is_empty())
    }

    /// What a session may keep of the answer to a query.
    pub(super) fn lease_answer(
        &mut self,
        session: SessionId,
        query: &Query,
        answer: &Result<Response, MetadataError>,
    ) -> Option<Leased> {
        let outcome = match answer {
            Ok(Response::Outcome(outcome)) => Some(outcome),
            Err(MetadataError::Namespace(NamespaceError::NotFound | NamespaceError::NoAttribute)) => None,
            _ => return None,
        };
        let asked = match query {
            Query::AwaitTrim { .. } | Query::AwaitOpen { .. } | Query::AwaitLock { .. } | Query::TestLock { .. } => {
                None
            }
            _ => query.inode(),
        }?;
        let shown = || outcome.into_iter().flat_map(Outcome::attributes);
        let inodes = std::iter::once(asked).chain(shown().map(|attributes| attributes.inode)).collect();
        let mut files =
            shown().filter(|attributes| attributes.kind == FileKind::File).map(|attributes| attributes.inode);
        if !matches!(outcome, Some(Outcome::Directory { .. })) {
            return self.grant(session, inodes, files.next());
        }
        let mut leased = self.grant(session, inodes, None)?;
        let volume = self.volumes.machine.sessions().get(&session)?.volume;
        let files = files.filter(|inode| !leased.but.contains(inode));
        let (quiet, written): (Vec<_>, Vec<_>) = files.partition(|inode| self.is_quiet(session, (volume, *inode)));
        // An answer grants the data of all its leased files or of none.
        if quiet.len() > written.len() {
            quiet.iter().for_each(|inode| self.volumes_lead.leases.grant_bytes(session, (volume, *inode)));
            self.counters.leased_bytes += quiet.len() as u64;
            leased.but.extend(written);
            leased.quiet = Some(asked);
        }
        Some(leased)
    }

    /// Turns the write leases that a session has just released into read leases, unless a change waits for them.
    pub(super) fn downgrade(&mut self, session: SessionId, inodes: &[InodeId]) -> Option<Leased> {
        let volume = self.volumes.machine.sessions().get(&session)?.volume;
        let awaited: BTreeSet<Place> =
            self.volumes_lead.delayed.iter().filter_map(|delayed| delayed.delegated).collect();
        let (changing, free): (Vec<_>, Vec<_>) = inodes.iter().partition(|inode| awaited.contains(&(volume, **inode)));
        let mut leased = self.grant(session, free, None)?;
        leased.but.extend(changing);
        Some(leased)
    }

    /// Lets a session keep what is said of inodes, and of one of them the bytes, if it is a file that nobody else writes to. `None`: nothing
    /// at all.
    fn grant(&mut self, session: SessionId, inodes: Vec<InodeId>, file: Option<InodeId>) -> Option<Leased> {
        let row = self.volumes.machine.sessions().get(&session)?;
        if row.caching || row.phase != Phase::Attached {
            return None;
        }
        let (volume, all, now) = (row.volume, inodes.len(), self.ticks);
        let careless = self.config.bugs.has(InjectedBug::GrantedWhileChanging);
        let (leases, limits) = (&mut self.volumes_lead.leases, &self.config.limits);
        let but: Vec<InodeId> = inodes
            .into_iter()
            .filter(|inode| !leases.grant(session, (volume, *inode), now, limits, careless))
            .collect();
        let quiet = file.filter(|inode| !but.contains(inode) && self.is_quiet(session, (volume, *inode)));
        if let Some(inode) = quiet {
            self.volumes_lead.leases.grant_bytes(session, (volume, inode));
            self.counters.leased_bytes += 1;
        }
        let any = but.len() < all;
        self.counters.leased += u64::from(any);
        any.then_some(Leased { but, quiet })
    }

    /// Whether no other session has a file open for writing, nor any is to be kept from opening it. One that is about to is known by its change.
    fn is_quiet(&self, session: SessionId, (volume, inode): (VolumeId, InodeId)) -> bool {
        if self.volumes_lead.leases.keeps_bytes(session, (volume, inode)) {
            // They would have been called back.
            return true;
        }
        let nothing = Batch::new();
        let txn = Txn::new(&**self.volumes.table(), self.volumes.hot(), &nothing);
        let rule = find_inode(&txn, volume, inode).and_then(|row| policy(&txn, volume, &row));
        rule.is_ok_and(|policy| policy.rule != OpenRule::Exclusive)
            && !self.volumes.machine.has_other_writer(session, (volume, inode))
    }

    /// A session renews. Whether it knows this leader; else it is to be told of it at once, and forgets what others granted.
    pub(super) fn renew_leases(&mut self, session: SessionId, term: Term, recalled: u64, unused: &[InodeId]) -> bool {
        if term != self.volumes.term() || self.volumes_lead.since.is_none() {
            return false;
        }
        // Not a zombie's: it would be a holder anew, to whom the records of its former leases belonged without being counted.
        if let Some(row) = self.volumes.machine.sessions().get(&session) {
            self.volumes_lead.leases.renewed(session, recalled, self.ticks);
            self.volumes_lead.leases.give_back(session, row.volume, unused, self.ticks);
        }
        self.decide_changes();
        true
    }

    /// This server leads from now on: what the last leader granted may still be kept.
    pub(super) fn begin_leases(&mut self) {
        let (rows, now) = (self.volumes.machine.sessions().iter(), self.stamp().as_nanos());
        // One that was parked a moment ago may have come back, and been granted something, just before.
        let kept = (LEASE_TTL + DRIFT_MARGIN).as_nanos() as i128;
        let is_gone = |row: &SessionRow| row.parked.is_some_and(|since| now - since.as_nanos() > 2 * kept);
        let older = rows.filter(|(_, row)| !is_gone(row) && !row.caching).map(|(session, _)| *session);
        let older: Vec<SessionId> =
            if self.config.bugs.has(InjectedBug::OlderLeasesForgotten) { Vec::new() } else { older.collect() };
        self.volumes_lead.leases.begin(self.volumes.term().0, self.ticks, older.into_iter());
        self.decide_changes();
    }

    /// Whoever keeps anything of a volume is to forget it: files may not be opened any more as they were when it was granted.
    pub(super) fn forget_in(&mut self, volume: VolumeId) {
        let rows = self.volumes.machine.sessions().iter();
        let sessions: Vec<SessionId> =
            rows.filter(|(_, row)| row.volume == volume && !row.caching).map(|(session, _)| *session).collect();
        for session in &sessions {
            self.volumes_lead.leases.forget_everything(*session, self.ticks);
        }
        self.ask_for_a_sign(&sessions);
    }

    /// Time has passed: leases run out, and callers that must be answered are.
    pub(super) fn tick_leases(&mut self) {
        self.counters.leases_lapsed += self.volumes_lead.leases.tick(self.ticks + self.hasty_ticks());
        self.decide_changes();
        let now = self.now;
        let (late, kept): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.volumes_lead.delayed).into_iter().partition(|delayed| {
                delayed.change.is_none() && self.is_due((delayed.asked.session, delayed.asked.sequence))
            });
        self.volumes_lead.delayed = kept;
        let mut refused: Vec<Waiter> = Vec::new();
        for Delayed { asked, delegated, .. } in late {
            if delegated.is_some_and(|file| self.volumes.machine.exclusive(file).is_some()) {
                self.abort(asked.command);
            } else {
                // Its turn comes soon: it is asked for again, or nobody waits for it any more.
                let waiters = self.volumes_lead.mutations.remove(&(asked.session, asked.sequence));
                refused.extend(waiters.unwrap_or_default());
            }
        }
        // What is called back is given up soon, whatever becomes of its holder: that goes on.
        for delayed in &self.volumes_lead.delayed {
            let key = (delayed.asked.session, delayed.asked.sequence);
            let waiters = self.volumes_lead.mutations.get_mut(&key);
            refused.extend(waiters.into_iter().flat_map(|waiters| waiters.extract_if(.., |waiter| waiter.is_due(now))));
        }
        for waiter in refused {
            let reason = "another host has not answered the recall of its lease".into();
            self.refuse(waiter.asker, MetadataError::Unavailable { reason });
        }
    }

    /// Sessions have come or gone.
    pub(super) fn lease_sessions_changed(&mut self) {
        let rows = self.volumes.machine.sessions();
        self.volumes_lead.leases.retain(|session| rows.contains_key(&session));
        self.decide_changes();
    }
}
