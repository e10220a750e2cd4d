//! Recalls of write leases and delegations, and the requests that wait for them.
//!
//! ```text
//! another session asks ──recall──▶ the holder commits what it has buffered, and releases ──▶ answered, or proposed
//!                         └──silent for its TTL and the margin──▶ ended and fenced; its leases are removed
//! ```
//! * The leases are in the log, so a new leader knows them. The waiting requests are in the leader's memory.
//! * From the proposal of a grant until it is applied, the leader proposes no other session's change of the inode.
//! * A delegation defers nothing that `fsync` has promised. So if its holder is silent or stuck, a query gets the
//!   committed state after a while. Under a write lease the committed state may be stale, and a query waits.
//! * The leader aborts a mutation that would wait past its deadline, and the client resubmits it. The client may have
//!   to finish it before it can release a lease itself.
//! * A listing omits the attributes of leased inodes, so it disturbs no writer.
//! * After a recall the inode is contended, and gets no write lease for a while.

use super::changes::Asked;
use super::context::VolumesContext;
use super::lead::ReadFor;
use super::leases::Place;
use super::takeovers::Claim;
use crate::api::{Effect, ticks};
use crate::command::VolumesCommand;
use crate::machine::Output;
use crate::ops::in_the_way_of_opening;
use crate::replies::Waiter;
use crate::report::{Recalled, Report};
use holdfast_types::limits::{DRIFT_MARGIN, SESSION_TTL};
use holdfast_types::{InjectedBug, InodeId, Instant, LogIndex, SessionId, VolumeId};
use holdfast_wire::lease::Rights;
use holdfast_wire::metadata::{MetadataError, Response};
use holdfast_wire::namespace::{Mutation, Outcome, Query};
use std::collections::BTreeMap;
use std::time::Duration;

/// A file that nobody has asked for again for so long is not wanted any more.
const WANTED_TICKS: u64 = ticks(Duration::from_secs(2));
/// Whoever only looks at a file waits for so long at the most.
const LOOK_TICKS: u64 = ticks(SESSION_TTL) + ticks(DRIFT_MARGIN);
/// Files that a session is told of at once.
const TOLD_MAX: usize = 1000;

/// A file that its holder is to return.
#[derive(Debug)]
struct Wanted {
    /// Since when, in ticks.
    since: u64,
    /// The same.
    begun: Instant,
    /// When it was asked for last.
    asked: u64,
    /// Who asked last that wants more than to look at it, and when.
    needed: Option<(SessionId, u64)>,
    /// The holder was told, if the answer has reached it; each later one says it again.
    told: bool,
}

/// What a session is told of files that another one has to itself.
pub(super) enum Told {
    /// There are none.
    All,
    /// Nothing, before this one is returned.
    NotYet(Place),
    /// What was published of one, since its holder is silent or does not come to an end. It is delegated since this index.
    Published(LogIndex),
}

/// A read that waits.
#[derive(Debug)]
struct Read {
    waiter: Waiter,
    session: SessionId,
    query: Query,
    place: Place,
}

/// The leader's memory.
#[derive(Debug, Default)]
pub(super) struct Recalls {
    wanted: BTreeMap<Place, Wanted>,
    reads: Vec<Read>,
    /// The tick until which each recalled inode is contended.
    contended: BTreeMap<Place, u64>,
}

impl Recalls {
    /// All who wait for an answer.
    pub(super) fn waiters(&self) -> impl Iterator<Item = Waiter> + '_ {
        self.reads.iter().map(|read| read.waiter)
    }

    /// Who waits to look at a file.
    pub(super) fn readers(&self, place: Place) -> impl Iterator<Item = SessionId> + '_ {
        self.reads.iter().filter(move |read| read.place == place).map(|read| read.session)
    }
}

impl VolumesContext<'_> {
    /// Who has a file to itself.
    fn holder_of(&self, place: Place) -> Option<SessionId> {
        self.volumes.machine.exclusive(place).map(|lease| lease.session)
    }

    /// Whether another session has a file to itself.
    fn has_elsewhere(&self, session: SessionId, place: Place) -> bool {
        self.holder_of(place).is_some_and(|holder| holder != session)
    }

    /// The session that holds an inode's write lease.
    fn writer_of(&self, place: Place) -> Option<SessionId> {
        self.volumes.machine.exclusive(place).filter(|lease| lease.rights == Rights::WRITE).map(|lease| lease.session)
    }

    /// Removes from a request for write leases all inodes that conflict with what the leader knows of other sessions.
    pub(super) fn drop_contended(&self, asked: &mut Asked) {
        let VolumesCommand::Mutate { session, mutation: Mutation::Acquire { inodes }, .. } = &mut asked.command else {
            return;
        };
        let (session, rows, lead) = (*session, self.volumes.machine.sessions(), &*self.volumes_lead);
        let Some(volume) = rows.get(&session).filter(|row| !row.caching).map(|row| row.volume) else {
            return inodes.clear();
        };
        let is_peer = |other: SessionId| other != session && rows.get(&other).is_some_and(|row| row.volume == volume);
        if lead.leases.unheard().any(is_peer) {
            return inodes.clear();
        }
        inodes.retain(|inode| {
            let place = (volume, *inode);
            !lead.recalls.contended.contains_key(&place)
                && !self.has_elsewhere(session, place)
                && lead.leases.is_uncontended(session, place, self.ticks)
                && lead.lock_waits.of(volume, *inode).all(|(waiting, _)| waiting == session)
        });
    }

    /// Since when the file that an answer is about is delegated to the session that gets it.
    pub(super) fn delegated_to(&self, session: SessionId, output: &Output) -> Option<LogIndex> {
        let Ok(Response::Outcome(Outcome::Attributes { attributes } | Outcome::Created { attributes, .. })) =
            &output.result
        else {
            return None;
        };
        let volume = self.volumes.machine.sessions().get(&session)?.volume;
        let (holder, since) = self.volumes.machine.delegated().get(&(volume, attributes.inode))?;
        // The answer may be an old one, given again: of a file that others have had since.
        (*holder == session && *since <= output.at).then_some(*since)
    }

    // ---- others ----

    /// The inode that a query reads, if another session holds its write lease.
    pub(super) fn leased_elsewhere(&self, session: SessionId, query: &Query) -> Option<Place> {
        let place = (self.volumes.machine.sessions().get(&session)?.volume, query.inode()?);
        self.writer_of(place).is_some_and(|holder| holder != session).then_some(place)
    }

    /// Takes from an answer what its session is not to be told, because another one may have changed it.
    ///
    /// Nobody's session is ended because somebody looks at a file: after a while he is told what was published of it last.
    pub(super) fn hide_delegated(&self, session: SessionId, response: &mut Response) -> Told {
        let Response::Outcome(outcome) = response else { return Told::All };
        let Some(volume) = self.volumes.machine.sessions().get(&session).map(|row| row.volume) else {
            return Told::All;
        };
        if !self.volumes.machine.has_exclusive() || self.config.bugs.has(InjectedBug::DelegationIgnored) {
            return Told::All;
        }
        let elsewhere = |inode: &InodeId| self.has_elsewhere(session, (volume, *inode));
        if let Outcome::Directory { entries, .. } = outcome {
            entries.iter_mut().filter(|entry| elsewhere(&entry.inode)).for_each(|entry| entry.attributes = None);
            return Told::All;
        }
        let Some(inode) = outcome.attributes().map(|attributes| attributes.inode).find(elsewhere) else {
            return Told::All;
        };
        self.published((volume, inode)).map_or(Told::NotYet((volume, inode)), Told::Published)
    }

    /// Since when a file is delegated, if whoever looks at it need not wait any longer: its holder is silent, or does not come to an end.
    fn published(&self, place: Place) -> Option<LogIndex> {
        let lease = self.volumes.machine.exclusive(place).filter(|lease| lease.rights == Rights::DELEGATION)?;
        let row = self.volumes.machine.sessions().get(&lease.session);
        let silent = row.is_none_or(|row| self.is_session_silent(lease.session, row));
        let wanted = self.volumes_lead.recalls.wanted.get(&place);
        (silent || wanted.is_some_and(|wanted| self.ticks > wanted.since + LOOK_TICKS)).then_some(lease.seq)
    }

    /// A read waits until a file is returned.
    pub(super) fn await_return(&mut self, waiter: Waiter, session: SessionId, query: Query, place: Place) {
        self.volumes_lead.recalls.reads.push(Read { waiter, session, query, place });
        self.want_back(place, self.writer_of(place).map(|_| session));
    }

    /// Whether a mutation still waits for a file, without looking at what it is about.
    pub(super) fn still_waits_for(&mut self, session: SessionId, place: Place) -> bool {
        let waits = self.has_elsewhere(session, place);
        if waits {
            self.want_back(place, Some(session));
        }
        waits
    }

    /// Recalls and returns an inode whose lease must be released, or whose grant applied, before a mutation is proposed.
    pub(super) fn waits_for_return(&mut self, asked: &Asked) -> Option<Place> {
        let VolumesCommand::Mutate { session, mutation, .. } = &asked.command else { return None };
        if !self.volumes.machine.has_exclusive() && !self.volumes_lead.leases.is_any_opened() {
            return None;
        }
        let session = *session;
        let volume = self.volumes.machine.sessions().get(&session).filter(|row| !row.caching)?.volume;
        let place = self.conflict((session, volume), mutation, &asked.aside)?;
        self.want_back(place, Some(session));
        Some(place)
    }

    fn conflict(
        &self,
        (session, volume): (SessionId, VolumeId),
        mutation: &Mutation,
        aside: &[InodeId],
    ) -> Option<Place> {
        let is_granting = |place: Place| self.volumes_lead.leases.is_opened_elsewhere(session, place);
        let is_leased =
            |place: Place| self.writer_of(place).is_some_and(|holder| holder != session) || is_granting(place);
        if let Some(inode) = directories_of(mutation).into_iter().flatten().find(|inode| is_leased((volume, *inode))) {
            return Some((volume, inode));
        }
        let targets = match mutation {
            Mutation::RemoveDirectory { parent, name } => [self.named(volume, *parent, name), None],
            Mutation::Rename { .. } if self.config.bugs.has(InjectedBug::RenamedChildKeepsLease) => [None, None],
            _ => self.files_of(volume, mutation),
        };
        let conflicts = |place: &Place| match mutation {
            // A delegation covers neither locks nor reservations.
            Mutation::SetLock { .. } | Mutation::Reserve { .. } => is_leased(*place),
            // The session does not know that this is the target, so it may open or change it meanwhile.
            Mutation::Unlink { .. } | Mutation::RemoveDirectory { .. } | Mutation::Rename { .. }
                if self.writer_of(*place) == Some(session) =>
            {
                !aside.contains(&place.1)
            }
            _ => self.has_elsewhere(session, *place) || is_granting(*place),
        };
        let place = targets.into_iter().flatten().map(|inode| (volume, inode)).find(conflicts)?;
        (!self.is_refused_anyway((session, volume), place.1, mutation)).then_some(place)
    }

    /// Whether an opening will be refused whatever becomes of the file: it disturbs nobody.
    fn is_refused_anyway(&self, (session, volume): (SessionId, VolumeId), inode: InodeId, mutation: &Mutation) -> bool {
        let access = match mutation {
            Mutation::Create { exclusive: true, .. } => return true,
            Mutation::Open { access, .. } | Mutation::Create { open: Some(access), .. } => *access,
            _ => return false,
        };
        self.look(|txn| in_the_way_of_opening(txn, (volume, inode), session, access)).is_ok_and(|held| !held.is_empty())
    }

    /// Tells the holder of a file that it is wanted. `needed`: by this session, which wants more than to look at it.
    fn want_back(&mut self, place: Place, needed: Option<SessionId>) {
        let Some(holder) = self.holder_of(place) else { return };
        if needed != Some(holder) {
            self.volumes_lead.recalls.contended.insert(place, self.ticks + ticks(self.config.limits.contended));
        }
        let (asked, begun, counters) = (self.ticks, self.now, &mut *self.counters);
        let wanted = self.volumes_lead.recalls.wanted.entry(place).or_insert_with(|| {
            counters.delegations_recalled += 1;
            Wanted { since: asked, begun, asked, needed: None, told: false }
        });
        wanted.asked = asked;
        wanted.needed = needed.filter(|by| *by != holder).map(|by| (by, asked)).or(wanted.needed);
        if !wanted.told {
            self.ask_for_a_sign(&[holder]);
        }
    }

    /// Sessions that have a file which others wait for who want more than to look at it.
    pub(super) fn delegations_needed(&self) -> BTreeMap<SessionId, Claim> {
        let needed = |(place, wanted): (&Place, &Wanted)| {
            let (by, _) = wanted.needed.filter(|(_, asked)| self.ticks <= asked + WANTED_TICKS)?;
            Some((self.holder_of(*place)?, (by, wanted.begun)))
        };
        self.volumes_lead.recalls.wanted.iter().filter_map(needed).collect()
    }

    // ---- the holder ----

    /// Whether a session has not been told of a file that others wait for.
    pub(super) fn is_return_untold(&self, session: SessionId) -> bool {
        let untold = |(place, wanted): (&Place, &Wanted)| !wanted.told && self.holder_of(*place) == Some(session);
        self.volumes_lead.recalls.wanted.iter().any(untold)
    }

    /// Whether a session is to give something up: what it keeps, or a file.
    pub(super) fn is_called_back(&self, session: SessionId) -> bool {
        let wanted = self.volumes_lead.recalls.wanted.keys().any(|place| self.holder_of(*place) == Some(session));
        wanted || self.volumes_lead.leases.has_recalls(session)
    }

    /// What a session is to return, and since when it has it: it is told now.
    pub(super) fn wanted_from(&mut self, session: SessionId) -> Vec<(InodeId, LogIndex)> {
        let machine = &self.volumes.machine;
        let mine = |(place, wanted): (&Place, _)| {
            let lease = machine.exclusive(*place).filter(|lease| lease.session == session)?;
            Some((wanted, (place.1, lease.seq)))
        };
        let mut wanted: Vec<(&mut Wanted, _)> = self.volumes_lead.recalls.wanted.iter_mut().filter_map(mine).collect();
        // Those that it has not heard of come first.
        wanted.sort_by_key(|(wanted, _)| wanted.told);
        let told = wanted.into_iter().take(TOLD_MAX).map(|(wanted, file)| {
            wanted.told = true;
            file
        });
        told.collect()
    }

    // ---- time ----

    /// Files were opened, closed or returned: who waited for that goes on.
    pub(super) fn decide_returns(&mut self) {
        let (machine, out, now) = (&self.volumes.machine, &mut *self.out, self.now);
        self.volumes_lead.recalls.wanted.retain(|place, wanted| {
            let there = machine.exclusive(*place).is_some();
            if !there {
                let took = now.since(wanted.begun);
                out.push(Effect::Report(Report::Recalled { what: Recalled::File, took }));
            }
            there
        });
        let reads = std::mem::take(&mut self.volumes_lead.recalls.reads);
        let (kept, free): (Vec<Read>, Vec<Read>) =
            reads.into_iter().partition(|read| self.has_elsewhere(read.session, read.place));
        self.volumes_lead.recalls.reads = kept;
        for Read { waiter, session, query, .. } in free {
            self.volumes_read(ReadFor::Query(waiter, session, query));
        }
        self.decide_changes();
    }

    /// Those who must be answered are; what nobody waits for any more is not wanted.
    pub(super) fn tick_returns(&mut self) {
        for read in std::mem::take(&mut self.volumes_lead.recalls.reads) {
            if !self.is_open(read.waiter.asker) {
                continue;
            }
            if read.waiter.is_due(self.now) {
                let reason = "another host has not released its write lease yet".into();
                self.refuse(read.waiter.asker, MetadataError::Unavailable { reason });
            } else if self.published(read.place).is_some() {
                self.volumes_read(ReadFor::Query(read.waiter, read.session, read.query));
            } else {
                self.want_back(read.place, self.writer_of(read.place).map(|_| read.session));
                self.volumes_lead.recalls.reads.push(read);
            }
        }
        let now = self.ticks;
        self.volumes_lead.recalls.wanted.retain(|_, wanted| now <= wanted.asked + WANTED_TICKS);
        self.volumes_lead.recalls.contended.retain(|_, until| now < *until);
    }
}

/// The directories that a mutation changes or takes attributes from.
fn directories_of(mutation: &Mutation) -> [Option<InodeId>; 2] {
    match mutation {
        Mutation::Create { parent, .. }
        | Mutation::CreateUnnamed { parent, .. }
        | Mutation::Link { parent, .. }
        | Mutation::Unlink { parent, .. }
        | Mutation::RemoveDirectory { parent, .. } => [Some(*parent), None],
        Mutation::Rename { from_parent, to_parent, .. } => [Some(*from_parent), Some(*to_parent)],
        _ => [None, None],
    }
}
