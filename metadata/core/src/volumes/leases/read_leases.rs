//! The table of read leases: which session may cache what, the recalls that it has not acknowledged, and expiry.
//!
//! The table is only in the leader's memory. Invariants:
//! * No session gets a lease on an inode that another session is changing, from before the change is proposed until it
//!   is applied or lost.
//! * A lease stays on record until its holder has acknowledged the recall, or it has expired. The table may list too
//!   many leases, never too few.
//! * An earlier leader's grants are void once the session has renewed with this leader, or they have expired.

use super::view::Place;
use crate::api::{Limits, ticks};
use holdfast_types::limits::{DRIFT_MARGIN, LEASE_TTL};
use holdfast_types::{FileName, InodeId, SessionId, VolumeId};
use holdfast_wire::lease::{Recall, Rights, Scope, UNUSED_MAX};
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

/// What a mutation changes that read leases may cover.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Change {
    pub(super) by: SessionId,
    pub(super) volume: VolumeId,
    /// The inodes whose attributes change.
    pub(super) inodes: BTreeSet<InodeId>,
    /// The inodes that the requester does not serve from its cache until it has the answer.
    bypassed: Vec<InodeId>,
    /// The entries that change. Their directories are in `inodes`.
    pub(super) names: Vec<(InodeId, FileName)>,
    /// Inodes of which the session may get the write lease or the delegation, so that no other may cache them.
    pub(super) written: Vec<InodeId>,
    /// The term in which the change began.
    term: u64,
}

impl Change {
    /// The inodes on which grants stop, each with the session that is exempt.
    fn places(&self) -> impl Iterator<Item = (Place, SessionId)> + '_ {
        let written = self.written.iter().map(|inode| (Place { volume: self.volume, inode: *inode }, self.by));
        self.inodes
            .iter()
            .map(|inode| (Place { volume: self.volume, inode: *inode }, self.exempt(*inode)))
            .chain(written)
    }

    /// Whether it involves an inode.
    pub(super) fn touches(&self, place: Place) -> bool {
        self.places().any(|(changed, _)| changed == place)
    }

    /// The session that may keep its lease on a changed inode: the requester, if it bypasses its cache.
    fn exempt(&self, inode: InodeId) -> SessionId {
        if self.bypassed.contains(&inode) { self.by } else { SessionId::NONE }
    }
}

/// A session's read lease on an inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ReadLease {
    /// The holder's epoch at the time of the grant.
    epoch: u32,
    rights: Rights,
    /// The tick of the grant.
    since: u32,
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

/// A pause in the grants of an inode that changed while other sessions held leases on it.
#[derive(Debug)]
struct Cooldown {
    until: u64,
    /// The only session that changes the inode, which is exempt. `None` if there are several.
    by: Option<SessionId>,
}

/// The table of read leases.
#[derive(Debug, Default)]
pub(super) struct ReadLeases {
    /// The leases, including void ones that the sweep has not reached.
    held: BTreeMap<(VolumeId, InodeId, SessionId), ReadLease>,
    /// Sessions that have renewed with this leader.
    sessions: BTreeMap<SessionId, Holder>,
    /// Sessions that existed when this term began, and may still use an earlier leader's grants.
    unrenewed: BTreeSet<SessionId>,
    /// The inodes that are being changed, with the exempt session of each change.
    changing: BTreeMap<Place, Vec<SessionId>>,
    /// The inodes whose write lease or delegation a proposed mutation may grant, with the session of each mutation.
    granting: BTreeMap<Place, Vec<SessionId>>,
    /// The entries that are being changed. One mutation at a time changes an entry, since the inode that it names
    /// determines what else the mutation changes.
    names: BTreeSet<(VolumeId, InodeId, FileName)>,
    cooldowns: BTreeMap<Place, Cooldown>,
    recall_last: u64,
    term: u64,
    began: u64,
    swept: Option<(VolumeId, InodeId, SessionId)>,
}

impl ReadLeases {
    /// Begins a term. `sessions` may still use an earlier leader's grants.
    pub(super) fn begin(&mut self, term: u64, now: u64, sessions: impl Iterator<Item = SessionId>) {
        *self = Self { term, began: now, unrenewed: sessions.collect(), ..Self::default() };
    }

    /// The number of entries in all tables.
    #[cfg(test)]
    pub(super) fn records(&self) -> usize {
        let recalls: usize = self.sessions.values().map(|holder| 1 + holder.recalls.len()).sum();
        let changes = self.changing.len() + self.granting.len() + self.names.len() + self.cooldowns.len();
        self.held.len() + recalls + self.unrenewed.len() + changes
    }

    /// An empty change for the caller to fill in.
    pub(super) fn new_change(&self, by: SessionId, volume: VolumeId, bypassed: Vec<InodeId>) -> Change {
        Change {
            by,
            volume,
            inodes: BTreeSet::new(),
            bypassed,
            names: Vec::new(),
            written: Vec::new(),
            term: self.term,
        }
    }

    /// The recorded leases on an inode, including void ones.
    fn held_at(&self, place: Place) -> impl Iterator<Item = (SessionId, ReadLease)> + '_ {
        let first = (place.volume, place.inode, SessionId(0));
        let last = (place.volume, place.inode, SessionId(u64::MAX));
        self.held.range(first..=last).map(|((_, _, session), grant)| (*session, *grant))
    }

    // ---- changes ----

    /// Whether another mutation is changing one of the entries.
    pub(super) fn has_busy_name(&self, change: &Change) -> bool {
        change.names.iter().any(|(parent, name)| self.names.contains(&(change.volume, *parent, name.clone())))
    }

    /// Stops the grants that conflict with a change.
    pub(super) fn begin_change(&mut self, change: &Change) {
        for (place, exempt) in change.places() {
            self.changing.entry(place).or_default().push(exempt);
        }
        self.names.extend(change.names.iter().map(|(parent, name)| (change.volume, *parent, name.clone())));
    }

    /// Records that a change is proposed.
    pub(super) fn propose_change(&mut self, change: &Change) {
        for inode in &change.written {
            self.granting.entry(Place { volume: change.volume, inode: *inode }).or_default().push(change.by);
        }
    }

    /// Whether no other session is changing an inode, has changed it just now, or has got a lease on it in the last
    /// `recent` ticks. An older lease may be left from a scan, which must not keep a whole tree from write leases.
    pub(super) fn is_uncontended(&self, session: SessionId, place: Place, now: u64, recent: u64) -> bool {
        let is_cooling = self.cooldowns.get(&place).is_some_and(|r| r.until > now && r.by != Some(session));
        let is_changing = self.changing.get(&place).is_some_and(|by| by.iter().any(|by| *by != session));
        !is_cooling
            && !is_changing
            && self.holders(place, now).all(|(holder, _, [age, _])| holder == session || age > recent)
    }

    /// The sessions that may still use the read leases of an earlier leader.
    pub(super) fn unrenewed(&self) -> impl Iterator<Item = SessionId> + '_ {
        self.unrenewed.iter().copied()
    }

    /// Whether a proposed mutation may grant a write lease or a delegation.
    pub(super) fn is_granting_any(&self) -> bool {
        !self.granting.is_empty()
    }

    /// Whether a proposed mutation may grant an inode's write lease or delegation to another session.
    pub(super) fn is_granting_other(&self, session: SessionId, place: Place) -> bool {
        self.granting.get(&place).is_some_and(|by| by.iter().any(|by| *by != session))
    }

    /// Ends a proposed change, which is applied or lost.
    pub(super) fn end_change(&mut self, change: &Change) {
        if change.term != self.term {
            return;
        }
        for place in change.written.iter().map(|inode| Place { volume: change.volume, inode: *inode }) {
            let Some(by) = self.granting.get_mut(&place) else { continue };
            by.iter().position(|session| *session == change.by).map(|at| by.swap_remove(at));
            if by.is_empty() {
                self.granting.remove(&place);
            }
        }
        self.cancel_change(change);
    }

    /// Resumes the grants that a change has stopped.
    pub(super) fn cancel_change(&mut self, change: &Change) {
        for (place, exempt) in change.places() {
            let Some(by) = self.changing.get_mut(&place) else { continue };
            if let Some(at) = by.iter().position(|session| *session == exempt) {
                by.swap_remove(at);
            }
            if by.is_empty() {
                self.changing.remove(&place);
            }
        }
        for (parent, name) in &change.names {
            self.names.remove(&(change.volume, *parent, name.clone()));
        }
    }

    /// Recalls the leases that conflict with a change. Returns the holders, each with the number of its last recall.
    pub(super) fn recall_for(&mut self, change: &Change, now: u64, cooldown_ticks: u64) -> BTreeMap<SessionId, u64> {
        let mut awaited = BTreeMap::new();
        for (place, exempt) in change.places() {
            let inode = &place.inode;
            let is_recalled = |(session, grant): &(SessionId, ReadLease)| {
                *session != exempt && self.sessions.get(session).is_some_and(|h| !h.expired && h.epoch == grant.epoch)
            };
            let holders: Vec<SessionId> = self.held_at(place).filter(is_recalled).map(|(session, _)| session).collect();
            if holders.is_empty() {
                self.extend_cooldown(place, change.by, now, cooldown_ticks);
                continue;
            }
            let entry = change.names.iter().find(|(parent, _)| parent == inode);
            let several = change.names.iter().filter(|(parent, _)| parent == inode).count() > 1;
            let cooldown = self.cooldowns.get(&place).is_some_and(|cooldown| cooldown.until > now);
            let entry = entry.filter(|_| !cooldown && !several).map(|(_, name)| name);
            for holder in holders {
                let number = self.recall(holder, place, entry.cloned(), now);
                awaited.insert(holder, number);
            }
            let by = self.cooldowns.get(&place).map_or(Some(change.by), |before| before.by);
            let by = by.filter(|by| *by == change.by);
            self.cooldowns.insert(place, Cooldown { until: now + cooldown_ticks, by });
        }
        awaited
    }

    /// Sessions that change an inode in turns would recall it from each other every time, so its cooldown lasts for as
    /// long as they do.
    fn extend_cooldown(&mut self, place: Place, by: SessionId, now: u64, cooldown_ticks: u64) {
        if let Some(cooldown) = self.cooldowns.get_mut(&place).filter(|cooldown| cooldown.until > now) {
            cooldown.by = cooldown.by.filter(|before| *before == by);
            if cooldown.by.is_none() {
                cooldown.until = now + cooldown_ticks;
            }
        }
    }

    fn recall(&mut self, session: SessionId, place: Place, entry: Option<FileName>, now: u64) -> u64 {
        let holder = self.sessions.get(&session).expect("the caller has found the holder");
        if holder.is_clearing() || holder.recalls.len() >= RECALLS_MAX {
            return self.clear(session, now);
        }
        self.push_recall(session, Some(place), entry, now)
    }

    /// Recalls all leases of a session, if it may hold any.
    pub(super) fn recall_all(&mut self, session: SessionId, now: u64) {
        if self.sessions.get(&session).is_some_and(|holder| !holder.expired && !holder.is_clearing()) {
            self.clear(session, now);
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

    /// The sessions that may hold an earlier leader's lease that conflicts with a change.
    pub(super) fn unrenewed_for(&self, change: &Change) -> impl Iterator<Item = SessionId> + '_ {
        let needless = change.inodes.iter().all(|inode| change.bypassed.contains(inode)).then_some(change.by);
        let any = change.places().next().is_some();
        self.unrenewed.iter().copied().filter(move |session| any && Some(*session) != needless)
    }

    // ---- sessions ----

    /// Records a renewal with this leader, which acknowledges the recalls up to a number.
    pub(super) fn renew(&mut self, session: SessionId, recalled: u64, now: u64) {
        self.unrenewed.remove(&session);
        let holder = self.sessions.entry(session).or_default();
        holder.renewed = now;
        holder.expired = false;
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

    /// Drops the sessions that are gone, and the cooldowns that only their changes have caused.
    pub(super) fn retain(&mut self, exists: impl Fn(SessionId) -> bool) {
        self.sessions.retain(|session, _| exists(*session));
        self.unrenewed.retain(|session| exists(*session));
        self.cooldowns.retain(|_, cooldown| cooldown.by.is_none_or(&exists));
    }

    /// Expires leases, recalls and cooldowns. Returns how many sessions have lost their leases.
    pub(super) fn tick(&mut self, now: u64) -> u64 {
        if now > self.began + LEASE_TICKS {
            self.unrenewed.clear();
        }
        let mut expired = 0;
        for holder in self.sessions.values_mut().filter(|h| !h.expired && now > h.renewed + LEASE_TICKS) {
            // By its own clock the client has dropped all leases, and it does so before it accepts another renewal.
            holder.next_epoch();
            holder.recalls.clear();
            holder.expired = true;
            holder.acknowledged = self.recall_last;
            expired += 1;
        }
        let is_over = |holder: &Holder| {
            holder.recalls.iter().take_while(|pending| pending.until < now).last().map(|o| o.recall.seq)
        };
        let over: Vec<_> =
            self.sessions.iter().filter_map(|(session, holder)| Some((*session, is_over(holder)?))).collect();
        for (session, number) in over {
            self.acknowledge(session, number);
        }
        self.cooldowns.retain(|_, cooldown| cooldown.until > now);
        self.sweep();
        expired
    }

    /// Removes records that are void, some at a time.
    fn sweep(&mut self) {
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

    /// Grants a read lease, if possible. `ignore_changes` is an injected bug.
    pub(super) fn grant(
        &mut self,
        session: SessionId,
        place: Place,
        now: u64,
        limits: &Limits,
        ignore_changes: bool,
    ) -> bool {
        let changed_by_others = |by: &Vec<SessionId>| by.iter().any(|by| *by != session);
        let cooldown = self.cooldowns.get(&place).is_some_and(|r| r.until > now && r.by != Some(session));
        if cooldown || (self.changing.get(&place).is_some_and(changed_by_others) && !ignore_changes) {
            return false;
        }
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
        if holder.is_clearing() || holder.recalls.iter().any(|pending| pending.place == Some(place)) {
            return false;
        }
        if known.is_some_and(|grant| grant.epoch == holder.epoch) {
            return true;
        }
        if holder.count >= limits.leases_per_session {
            // The session has not released enough leases, and only it knows which ones it uses.
            self.clear(session, now);
            return false;
        }
        holder.count += 1;
        self.held.insert(key, ReadLease { epoch: holder.epoch, rights: Rights::CACHE_NAMES, since: now as u32 });
        true
    }

    /// Adds the right to cache data to a lease that was just granted.
    pub(super) fn grant_data(&mut self, session: SessionId, place: Place) {
        if let Some(grant) = self.held.get_mut(&(place.volume, place.inode, session)) {
            grant.rights = Rights::READ;
        }
    }

    /// The valid leases on an inode: the session, its rights, and the lease's age and remaining ticks.
    pub(super) fn holders(&self, place: Place, now: u64) -> impl Iterator<Item = (SessionId, Rights, [u64; 2])> + '_ {
        self.held_at(place).filter_map(move |(session, grant)| {
            let holder = self.sessions.get(&session).filter(|h| !h.expired && h.epoch == grant.epoch)?;
            let left = (holder.renewed + LEASE_TICKS).saturating_sub(now);
            Some((session, grant.rights, [now.saturating_sub(u64::from(grant.since)), left]))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cooldown_ends_with_the_session_that_caused_it() {
        let [writer, reader, next] = [1, 2, 3].map(SessionId);
        let place = Place { volume: VolumeId(1), inode: InodeId(5) };
        let (mut leases, limits) = (ReadLeases::default(), Limits::default());
        for session in [writer, reader, next] {
            leases.renew(session, 0, 0);
        }
        assert!(leases.grant(reader, place, 0, &limits, false));
        let mut change = leases.new_change(writer, place.volume, Vec::new());
        change.inodes.insert(place.inode);
        assert_eq!(leases.recall_for(&change, 0, 20).len(), 1);
        leases.retain(|session| session != reader);
        assert!(!leases.grant(next, place, 1, &limits, false));
        leases.retain(|session| session == next);
        assert!(leases.grant(next, place, 1, &limits, false));
    }
}
