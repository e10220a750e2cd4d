//! The read leases: which session may cache what, the recalls that it has not acknowledged, and expiry.
//!
//! They are only in the leader's memory. Invariants:
//! * A lease stays on record until its holder has acknowledged the recall, or it has expired. The table may list too
//!   many leases, never too few.
//! * An earlier leader's grants are void once the session has renewed with this leader, or they have expired.

use crate::api::{Limits, ticks};
use crate::volumes::leases::view::Place;
use holdfast_types::limits::{DRIFT_MARGIN, LEASE_TTL};
use holdfast_types::{FileName, InodeId, SessionId, VolumeId, check};
use holdfast_wire::lease::{Grant, Recall, Rights, Scope, UNUSED_MAX};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

/// The read leases of a session that has not renewed for longer have expired by every clock.
const LEASE_TICKS: u64 = ticks(LEASE_TTL) + ticks(DRIFT_MARGIN);
/// The most holders of one inode; more would make a change of it slow. By eye.
const HOLDERS_MAX: usize = 1000;
/// The most unacknowledged recalls of one session; beyond that the leader recalls all its leases. By eye.
const RECALLS_MAX: usize = 4 * UNUSED_MAX;
/// The records that one tick checks for void leases.
const SWEPT_PER_TICK: usize = 5000;

/// A valid read lease, and its holder.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reader {
    pub(super) session: SessionId,
    pub(super) rights: Rights,
    /// The ticks since the grant.
    pub(super) age: u64,
    /// The ticks until it expires, unless the session renews.
    pub(super) left: u64,
}

/// What has expired in one tick.
#[derive(Debug, Default)]
pub(crate) struct Expiry {
    /// How many sessions have stopped renewing.
    pub(crate) silent: u64,
    /// The sessions that may have held leases to their end, and have not acknowledged that end.
    pub(crate) unacknowledged: Vec<SessionId>,
}

/// A session's read lease on an inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ReadLease {
    /// The holder's epoch at the time of the grant.
    epoch: u32,
    rights: Rights,
    /// The tick of the grant, or of the first one after the recall of an entry.
    since: u32,
    /// An entry was recalled, and no answer has granted the lease since. That recall also drops the directory's
    /// attributes, so any walk of a path through it would have asked.
    is_unused: bool,
}

/// A session that may hold read leases.
#[derive(Debug, Default)]
struct Holder {
    /// Grants of earlier epochs are void.
    epoch: u32,
    /// The number of its leases in this epoch.
    count: usize,
    /// When it last renewed, in ticks.
    renewed: u64,
    /// The tick since which it has renewed in time, and acknowledged every recall.
    steady_since: Option<u64>,
    /// Its leases have expired.
    expired: bool,
    /// The recalls that it has not acknowledged yet.
    recalls: VecDeque<PendingRecall>,
    /// Recalls up to this number are acknowledged, or need no acknowledgement.
    acknowledged: u64,
}

/// A recall that its session has not acknowledged.
#[derive(Debug)]
struct PendingRecall {
    recall: Recall,
    /// The inode whose lease ends with the acknowledgement.
    place: Option<Place>,
    /// Each answer to a renewal names all recalls. So by this tick the session has either received this one, or its
    /// leases have expired.
    until: u64,
}

impl Holder {
    /// Whether all its leases are recalled. It then has no other recall, and gets no grant until it acknowledges.
    fn is_clearing(&self) -> bool {
        self.recalls.front().is_some_and(|pending| pending.recall.scope == Scope::Volume)
    }

    /// Voids all its leases.
    fn next_epoch(&mut self) {
        self.epoch += 1;
        self.count = 0;
    }
}

/// The read leases of one term.
#[derive(Debug, Default)]
pub(super) struct ReadLeases {
    /// The leases, including void ones that the sweep has not reached.
    held: BTreeMap<(VolumeId, InodeId, SessionId), ReadLease>,
    /// Sessions that have renewed with this leader.
    sessions: BTreeMap<SessionId, Holder>,
    /// Sessions that existed when this term began, and may still use an earlier leader's grants.
    unrenewed: BTreeSet<SessionId>,
    recall_last: u64,
    began: u64,
    /// No lease or recall expires up to this tick.
    valid_until: u64,
    /// Some records may be void.
    has_void: bool,
    swept: Option<(VolumeId, InodeId, SessionId)>,
}

impl ReadLeases {
    /// Begins a term. `sessions` may still use an earlier leader's grants.
    pub(super) fn begin(&mut self, now: u64, sessions: impl Iterator<Item = SessionId>) {
        *self = Self { began: now, unrenewed: sessions.collect(), ..Self::default() };
    }

    /// The number of entries in all tables.
    #[cfg(test)]
    pub(super) fn records(&self) -> usize {
        let recalls: usize = self.sessions.values().map(|holder| 1 + holder.recalls.len()).sum();
        self.held.len() + recalls + self.unrenewed.len()
    }

    /// The recorded leases on an inode, including void ones.
    fn held_at(&self, place: Place) -> impl Iterator<Item = (SessionId, ReadLease)> + '_ {
        let first = (place.volume, place.inode, SessionId(0));
        let last = (place.volume, place.inode, SessionId(u64::MAX));
        self.held.range(first..=last).map(|((_, _, session), grant)| (*session, *grant))
    }

    /// The sessions that may still use the read leases of an earlier leader.
    pub(super) fn unrenewed(&self) -> impl Iterator<Item = SessionId> + '_ {
        self.unrenewed.iter().copied()
    }

    // ---- recalls ----

    /// Recalls a session's lease on an inode, one entry of it, or with the volume as scope all its leases. Returns the
    /// recall's number, or `None` if there is nothing more to recall.
    pub(super) fn recall(
        &mut self,
        session: SessionId,
        volume: VolumeId,
        scope: Scope,
        entry: Option<FileName>,
        now: u64,
    ) -> Option<u64> {
        let holder = self.sessions.get(&session).filter(|holder| !holder.expired)?;
        match scope {
            Scope::Volume if holder.is_clearing() => None,
            Scope::Inode(inode) if !holder.is_clearing() && holder.recalls.len() < RECALLS_MAX => {
                if let Some(lease) = self.held.get_mut(&(volume, inode, session)) {
                    lease.is_unused |= entry.is_some();
                }
                Some(self.push_recall(session, Some(Place { volume, inode }), entry, now))
            }
            Scope::Volume | Scope::Inode(_) => Some(self.clear(session, now)),
        }
    }

    /// Replaces a session's recalls with one recall of everything.
    fn clear(&mut self, session: SessionId, now: u64) -> u64 {
        if let Some(holder) = self.sessions.get_mut(&session) {
            holder.recalls.clear();
        }
        self.push_recall(session, None, None, now)
    }

    /// Recalls one entry of an inode, a whole inode, or without a `place` everything. Returns the recall's number.
    fn push_recall(&mut self, session: SessionId, place: Option<Place>, entry: Option<FileName>, now: u64) -> u64 {
        self.recall_last += 1;
        let scope = place.map_or(Scope::Volume, |place| Scope::Inode(place.inode));
        let place = place.filter(|_| entry.is_none());
        let recall = Recall { scope, rights: Rights::READ, seq: self.recall_last, entry };
        let holder = self.sessions.entry(session).or_default();
        holder.recalls.push_back(PendingRecall { recall, place, until: now + LEASE_TICKS });
        self.recall_last
    }

    /// Whether a session has yet to acknowledge a recall or, for 0, to renew with this leader. Expiry ends both waits.
    pub(super) fn is_unacknowledged(&self, session: SessionId, number: u64) -> bool {
        match self.sessions.get(&session) {
            Some(holder) => holder.acknowledged < number,
            None => self.unrenewed.contains(&session),
        }
    }

    // ---- sessions ----

    /// Records a renewal with this leader.
    pub(super) fn renew(&mut self, session: SessionId, now: u64) {
        self.unrenewed.remove(&session);
        let holder = self.sessions.entry(session).or_default();
        holder.renewed = now;
        holder.steady_since.get_or_insert(now);
        holder.expired = false;
        self.valid_until = self.valid_until.min(now + LEASE_TICKS);
    }

    /// Whether a session has renewed with this leader, and its leases have not expired since.
    pub(super) fn is_renewing(&self, session: SessionId) -> bool {
        self.sessions.get(&session).is_some_and(|holder| !holder.expired)
    }

    /// Whether a session has kept renewing for a lease period since anything of it expired. A mount that has lost its
    /// leases holds back its second renewal until the service has recorded its opens. The period allows for the retries
    /// of the first renewal, which look the same to the leader.
    pub(super) fn is_steady(&self, session: SessionId) -> bool {
        let holder = self.sessions.get(&session);
        holder.is_some_and(|holder| holder.steady_since.is_some_and(|since| holder.renewed > since + LEASE_TICKS))
    }

    /// Ends the leases that a session was asked for in its recalls up to a number.
    pub(super) fn release(&mut self, session: SessionId, recalled: u64) {
        self.acknowledge(session, recalled.min(self.recall_last));
    }

    /// Recalls the leases that a session no longer uses, if that leaves room for the recalls that mutations wait for.
    pub(super) fn recall_unused(&mut self, session: SessionId, volume: VolumeId, unused: &[InodeId], now: u64) {
        let has_room = |holder: &&Holder| !holder.is_clearing() && holder.recalls.len() < UNUSED_MAX;
        let Some(epoch) = self.sessions.get(&session).filter(has_room).map(|holder| holder.epoch) else { return };
        for inode in unused.iter().take(UNUSED_MAX) {
            if self.held.get(&(volume, *inode, session)).is_some_and(|grant| grant.epoch == epoch) {
                self.push_recall(session, Some(Place { volume, inode: *inode }), None, now);
            }
        }
    }

    /// Ends a session's recalls up to a number, and their leases.
    fn acknowledge(&mut self, session: SessionId, recalled: u64) {
        let Some(holder) = self.sessions.get_mut(&session) else { return };
        holder.acknowledged = holder.acknowledged.max(recalled);
        while holder.recalls.front().is_some_and(|pending| pending.recall.seq <= recalled) {
            let Some(pending) = holder.recalls.pop_front() else { break };
            if pending.recall.scope == Scope::Volume {
                holder.next_epoch();
                self.has_void = true;
            }
            let Some(Place { volume, inode }) = pending.place else { continue };
            if self.held.remove(&(volume, inode, session)).is_some_and(|grant| grant.epoch == holder.epoch) {
                holder.count -= 1;
            }
        }
    }

    /// Drops the leases on a removed inode.
    pub(super) fn remove_inode(&mut self, place: Place) {
        let holders: Vec<(SessionId, ReadLease)> = self.held_at(place).collect();
        for (session, grant) in holders {
            self.held.remove(&(place.volume, place.inode, session));
            if let Some(holder) = self.sessions.get_mut(&session).filter(|holder| holder.epoch == grant.epoch) {
                holder.count -= 1;
            }
        }
    }

    /// A session's unacknowledged recalls.
    pub(super) fn recalls_of(&self, session: SessionId) -> Vec<Recall> {
        let recalls = self.sessions.get(&session).map(|holder| &holder.recalls);
        recalls.into_iter().flatten().map(|pending| pending.recall.clone()).collect()
    }

    /// Whether a session has an unacknowledged recall.
    pub(super) fn has_recalls(&self, session: SessionId) -> bool {
        self.sessions.get(&session).is_some_and(|holder| !holder.recalls.is_empty())
    }

    /// Drops a session that is gone.
    pub(super) fn remove_session(&mut self, session: SessionId) {
        self.has_void |= self.sessions.remove(&session).is_some_and(|holder| holder.count > 0);
        self.unrenewed.remove(&session);
    }

    /// Expires leases and recalls.
    pub(super) fn tick(&mut self, now: u64) -> Expiry {
        let mut expiry = if now > self.valid_until { self.expire(now) } else { Expiry::default() };
        if now > self.began + LEASE_TICKS {
            expiry.unacknowledged.extend(std::mem::take(&mut self.unrenewed));
        }
        self.sweep();
        expiry
    }

    /// Visits every holder, and finds the next tick at which that is needed.
    fn expire(&mut self, now: u64) -> Expiry {
        let mut expiry = Expiry::default();
        for (session, holder) in self.sessions.iter_mut().filter(|(_, h)| !h.expired && now > h.renewed + LEASE_TICKS) {
            expiry.unacknowledged.extend((holder.count > 0).then_some(*session));
            holder.steady_since = None;
            // By its own clock the client has dropped all leases, and it does so before it accepts another renewal.
            holder.next_epoch();
            holder.recalls.clear();
            holder.expired = true;
            holder.acknowledged = self.recall_last;
            expiry.silent += 1;
        }
        let is_over = |holder: &Holder| {
            holder.recalls.iter().take_while(|pending| pending.until < now).last().map(|o| o.recall.seq)
        };
        let over: Vec<_> =
            self.sessions.iter().filter_map(|(session, holder)| Some((*session, is_over(holder)?))).collect();
        for (session, number) in over {
            self.acknowledge(session, number);
            self.sessions.entry(session).and_modify(|holder| holder.steady_since = None);
            expiry.unacknowledged.push(session);
        }
        let ends = self.sessions.values().filter(|holder| !holder.expired).flat_map(|holder| {
            holder.recalls.front().map(|pending| pending.until).into_iter().chain([holder.renewed + LEASE_TICKS])
        });
        self.valid_until = ends.min().unwrap_or(u64::MAX);
        self.has_void |= expiry.silent > 0;
        expiry
    }

    /// Removes records that are void, some at a time.
    fn sweep(&mut self) {
        self.has_void =
            self.has_void && self.held.len() != self.sessions.values().map(|holder| holder.count).sum::<usize>();
        if !self.has_void {
            return;
        }
        let from = self.swept.map_or(Bound::Unbounded, Bound::Excluded);
        let looked: Vec<_> =
            self.held.range((from, Bound::Unbounded)).take(SWEPT_PER_TICK).map(|(k, l)| (*k, *l)).collect();
        self.swept = looked.last().map(|(key, _)| *key).filter(|_| looked.len() == SWEPT_PER_TICK);
        for (key, grant) in looked {
            if self.sessions.get(&key.2).is_none_or(|holder| holder.epoch != grant.epoch) {
                self.held.remove(&key);
            }
        }
    }

    // ---- granting ----

    /// Adds rights to a session's lease on an inode, if possible. Every lease begins with the right to cache names.
    pub(super) fn grant(
        &mut self,
        session: SessionId,
        volume: VolumeId,
        grant: Grant,
        now: u64,
        limits: &Limits,
    ) -> bool {
        let Scope::Inode(inode) = grant.scope else { return false };
        if grant.rights.has(Rights::CACHE_NAMES) && !self.admit(session, Place { volume, inode }, now, limits) {
            return false;
        }
        if grant.rights == Rights::CACHE_NAMES {
            return true;
        }
        let Some(lease) = self.held.get_mut(&(volume, inode, session)) else { return false };
        lease.rights = lease.rights.with(grant.rights);
        true
    }

    /// Records a lease, unless the session has it. Returns false if a limit or a pending recall forbids that.
    fn admit(&mut self, session: SessionId, place: Place, now: u64, limits: &Limits) -> bool {
        let key = (place.volume, place.inode, session);
        let known = self.held.get(&key).copied();
        if known.is_none() && self.held.len() >= limits.leases {
            self.make_room(now, limits.leases);
            return false;
        }
        if known.is_none() && self.held_at(place).take(HOLDERS_MAX).count() == HOLDERS_MAX {
            return false;
        }
        let Some(holder) = self.sessions.get_mut(&session).filter(|holder| !holder.expired) else { return false };
        // The acknowledgement of a pending recall removes the record, and would remove a newer grant with it.
        if check!(
            "no read lease during its recall",
            holder.is_clearing() || holder.recalls.iter().any(|pending| pending.place == Some(place))
        ) {
            return false;
        }
        if let Some(grant) = known.filter(|grant| grant.epoch == holder.epoch) {
            if grant.is_unused {
                self.held.insert(key, ReadLease { since: now as u32, is_unused: false, ..grant });
            }
            return true;
        }
        if holder.count >= limits.leases_per_session {
            // The session has not released enough leases, and only it knows which ones it uses.
            self.clear(session, now);
            return false;
        }
        holder.count += 1;
        let lease = ReadLease { epoch: holder.epoch, rights: Rights::CACHE_NAMES, since: now as u32, is_unused: false };
        self.held.insert(key, lease);
        true
    }

    /// The valid leases on an inode.
    pub(super) fn holders(&self, place: Place, now: u64) -> impl Iterator<Item = Reader> + '_ {
        self.held_at(place).filter_map(move |(session, grant)| {
            let holder = self.sessions.get(&session).filter(|h| !h.expired && h.epoch == grant.epoch)?;
            let left = (holder.renewed + LEASE_TICKS).saturating_sub(now);
            Some(Reader { session, rights: grant.rights, age: now.saturating_sub(u64::from(grant.since)), left })
        })
    }

    /// Whether a session may cache a file's data, and that lease is not recalled.
    pub(super) fn holds_data(&self, session: SessionId, place: Place) -> bool {
        let grant = self.held.get(&(place.volume, place.inode, session));
        let holder = self.sessions.get(&session);
        grant.zip(holder).is_some_and(|(grant, holder)| {
            grant.rights.has(Rights::CACHE_DATA)
                && grant.epoch == holder.epoch
                && !holder.recalls.iter().any(|pending| pending.place == Some(place))
        })
    }

    /// Whether a session has asked nothing about a directory since the recall of an entry.
    pub(super) fn is_unused(&self, session: SessionId, place: Place) -> bool {
        self.held.get(&(place.volume, place.inode, session)).is_some_and(|lease| lease.is_unused)
    }

    /// Recalls all leases of the session that has the most, one session at a time.
    fn make_room(&mut self, now: u64, limit: usize) {
        let sessions = || self.sessions.iter().filter(|(_, holder)| !holder.expired);
        // If a tenth of the records is void, the sweep is about to make enough room.
        let is_sweeping = sessions().map(|(_, holder)| holder.count).sum::<usize>() <= limit - limit.div_ceil(10);
        if is_sweeping || sessions().any(|(_, holder)| holder.is_clearing()) {
            return;
        }
        if let Some(largest) = sessions().max_by_key(|(_, holder)| holder.count).map(|(session, _)| *session) {
            self.clear(largest, now);
        }
    }
}
