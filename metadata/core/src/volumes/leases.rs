//! Shared leases as the volumes' leader knows them: who keeps what in memory, what is called back, whose time has run out.
//!
//! In the leader's memory only. Invariants:
//! * Nothing is granted of what another session is changing: from before its change is proposed until it is applied or lost.
//! * A session that keeps something is on record as keeping it until it has answered the recall, or its time has run out: the record may
//!   say too much, never too little.
//! * What was granted under an earlier leader is void once the session has renewed with this one, or its time has run out.

use crate::api::{Limits, ticks};
use holdfast_types::limits::{DRIFT_MARGIN, LEASE_TTL};
use holdfast_types::{FileName, InodeId, SessionId, VolumeId};
use holdfast_wire::lease::{Recall, Recalled, UNUSED_MAX};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

/// An inode of a volume.
pub(super) type Place = (VolumeId, InodeId);

/// A session that has not renewed for longer keeps nothing any more, by any clock.
const LEASE_TICKS: u64 = ticks(LEASE_TTL) + ticks(DRIFT_MARGIN);
/// Sessions that may keep the same thing; more would make a change of it slow. By eye.
const HOLDERS_MAX: usize = 1000;
/// Recalls that one session may owe an answer to; with more it is told to forget everything. By eye.
const RECALLS_MAX: usize = 4 * UNUSED_MAX;
/// Records looked at in one tick for those that are void.
const SWEPT_PER_TICK: usize = 5000;

/// What a mutation changes that sessions may keep.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Change {
    pub(super) by: SessionId,
    pub(super) volume: VolumeId,
    /// Whose attributes change.
    pub(super) inodes: BTreeSet<InodeId>,
    /// Of these, those of which the session that makes it serves nothing meanwhile.
    aside: Vec<InodeId>,
    /// Which entries do; their directories are among the inodes.
    pub(super) names: Vec<(InodeId, FileName)>,
    /// Inodes of which the session may get the write lease or the delegation, so that no other may cache them.
    pub(super) written: Vec<InodeId>,
    /// Of which leadership it is.
    leadership: u64,
}

impl Change {
    /// All of which nothing is granted to others meanwhile.
    fn places(&self) -> impl Iterator<Item = (Place, SessionId)> + '_ {
        let written = self.written.iter().map(|inode| ((self.volume, *inode), self.by));
        self.inodes.iter().map(|inode| ((self.volume, *inode), self.may_keep(*inode))).chain(written)
    }

    /// Whether it is about an inode.
    pub(super) fn touches(&self, place: Place) -> bool {
        self.places().any(|(changed, _)| changed == place)
    }

    /// Which session may go on keeping what is said of an inode that this changes: the one that makes it, if it serves nothing of it until
    /// it is answered.
    fn may_keep(&self, inode: InodeId) -> SessionId {
        if self.aside.contains(&inode) { self.by } else { SessionId::NONE }
    }
}

/// What a session was granted of an inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Grant {
    /// In which life of its leases.
    life: u32,
    /// It may keep the file's bytes as well.
    bytes: bool,
    /// Since when, in ticks of this leader.
    since: u32,
}

/// A session that may keep something.
#[derive(Debug, Default)]
struct Holder {
    /// What was granted in an earlier life of its leases is void.
    life: u32,
    /// Records of this life.
    count: usize,
    /// When it last renewed, in ticks.
    renewed: u64,
    /// Its time has run out.
    lapsed: bool,
    /// Called back and not answered yet.
    recalls: VecDeque<Owed>,
    /// Recalls up to this number are answered, or need no answer.
    answered: u64,
}

/// Something that a session is to forget.
#[derive(Debug)]
struct Owed {
    recall: Recall,
    /// What it keeps nothing of once it has answered.
    place: Option<Place>,
    /// Each answer to a renewal names all recalls. Whoever has had one since knows of this, and whoever has not has let his time run out by
    /// this tick.
    until: u64,
}

impl Holder {
    /// Whether it is told to forget everything, beside which nothing else is owed: it is granted nothing until it has.
    fn is_clearing(&self) -> bool {
        self.recalls.front().is_some_and(|owed| owed.recall.what == Recalled::Everything)
    }

    /// All it kept is void.
    fn begin_anew(&mut self) {
        self.life += 1;
        self.count = 0;
    }
}

/// Something that was changed while others kept it.
#[derive(Debug)]
struct Restless {
    until: u64,
    /// The one session that changes it, which may keep it; several: nobody may.
    by: Option<SessionId>,
}

/// The leader's record.
#[derive(Debug, Default)]
pub(super) struct Leases {
    /// What sessions were granted.
    held: BTreeMap<(VolumeId, InodeId, SessionId), Grant>,
    /// Sessions that have renewed with this leader.
    sessions: BTreeMap<SessionId, Holder>,
    /// Sessions that were there when this leadership began and may still keep what an earlier leader granted.
    older: BTreeSet<SessionId>,
    /// What is being changed, by whom: once for each change.
    changing: BTreeMap<Place, Vec<SessionId>>,
    /// Files that are being opened for writing, by whom: once for each opening that is proposed and not applied.
    opened: BTreeMap<Place, Vec<SessionId>>,
    /// Entries that are being changed: each by one mutation at a time, since what else it changes depends on what they name.
    names: BTreeSet<(VolumeId, InodeId, FileName)>,
    restless: BTreeMap<Place, Restless>,
    recall_last: u64,
    leadership: u64,
    began: u64,
    swept: Option<(VolumeId, InodeId, SessionId)>,
}

impl Leases {
    /// A leadership begins, with these sessions, which may keep what an earlier leader granted.
    pub(super) fn begin(&mut self, leadership: u64, now: u64, sessions: impl Iterator<Item = SessionId>) {
        *self = Self { leadership, began: now, older: sessions.collect(), ..Self::default() };
    }

    /// An empty change, to be filled in. `aside`: inodes of which the session that makes it serves nothing meanwhile.
    pub(super) fn change(&self, by: SessionId, volume: VolumeId, aside: Vec<InodeId>) -> Change {
        let (inodes, names, written) = (BTreeSet::new(), Vec::new(), Vec::new());
        Change { by, volume, inodes, aside, names, written, leadership: self.leadership }
    }

    /// Who is on record as keeping something.
    fn held_at(&self, place: Place) -> impl Iterator<Item = (SessionId, Grant)> + '_ {
        let (first, last) = ((place.0, place.1, SessionId(0)), (place.0, place.1, SessionId(u64::MAX)));
        self.held.range(first..=last).map(|((_, _, session), grant)| (*session, *grant))
    }

    // ---- changes ----

    /// Whether one of the entries is being changed by somebody else's mutation.
    pub(super) fn is_taken(&self, change: &Change) -> bool {
        change.names.iter().any(|(parent, name)| self.names.contains(&(change.volume, *parent, name.clone())))
    }

    /// From now on nothing of this is granted.
    pub(super) fn begin_change(&mut self, change: &Change) {
        for (place, may_keep) in change.places() {
            self.changing.entry(place).or_default().push(may_keep);
        }
        self.names.extend(change.names.iter().map(|(parent, name)| (change.volume, *parent, name.clone())));
    }

    /// It is proposed.
    pub(super) fn propose_change(&mut self, change: &Change) {
        for inode in &change.written {
            self.opened.entry((change.volume, *inode)).or_default().push(change.by);
        }
    }

    /// Whether no other session may cache an inode, is changing it, or has changed it just now.
    pub(super) fn is_uncontended(&self, session: SessionId, place: Place, now: u64) -> bool {
        let is_restless = self.restless.get(&place).is_some_and(|r| r.until > now && r.by != Some(session));
        let is_changing = self.changing.get(&place).is_some_and(|by| by.iter().any(|by| *by != session));
        !is_restless && !is_changing && self.keepers(place, now).all(|(holder, ..)| holder == session)
    }

    /// The sessions that may still use the read leases of an earlier leader.
    pub(super) fn unheard(&self) -> impl Iterator<Item = SessionId> + '_ {
        self.older.iter().copied()
    }

    /// Whether anybody is opening a file for writing.
    pub(super) fn is_any_opened(&self) -> bool {
        !self.opened.is_empty()
    }

    /// Whether another session is opening a file for writing.
    pub(super) fn is_opened_elsewhere(&self, session: SessionId, place: Place) -> bool {
        self.opened.get(&place).is_some_and(|by| by.iter().any(|by| *by != session))
    }

    /// It is made, or never will be by this leader.
    pub(super) fn end_change(&mut self, change: &Change) {
        if change.leadership != self.leadership {
            return;
        }
        for place in change.written.iter().map(|inode| (change.volume, *inode)) {
            let Some(by) = self.opened.get_mut(&place) else { continue };
            by.iter().position(|session| *session == change.by).map(|at| by.swap_remove(at));
            if by.is_empty() {
                self.opened.remove(&place);
            }
        }
        self.give_up_change(change);
    }

    /// It is not under way any more: what it is about may be granted.
    pub(super) fn give_up_change(&mut self, change: &Change) {
        for (place, may_keep) in change.places() {
            let Some(by) = self.changing.get_mut(&place) else { continue };
            if let Some(at) = by.iter().position(|session| *session == may_keep) {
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

    /// Calls back what a change is about. Returns who is to answer, and which recall.
    pub(super) fn call_back(&mut self, change: &Change, (now, restless_ticks): (u64, u64)) -> BTreeMap<SessionId, u64> {
        let mut awaited = BTreeMap::new();
        for (place, may_keep) in change.places() {
            let inode = &place.1;
            let keeps = |(session, grant): &(SessionId, Grant)| {
                *session != may_keep && self.sessions.get(session).is_some_and(|h| !h.lapsed && h.life == grant.life)
            };
            let holders: Vec<SessionId> = self.held_at(place).filter(keeps).map(|(session, _)| session).collect();
            if holders.is_empty() {
                self.still_restless(place, change.by, (now, restless_ticks));
                continue;
            }
            let entry = change.names.iter().find(|(parent, _)| parent == inode);
            let several = change.names.iter().filter(|(parent, _)| parent == inode).count() > 1;
            let restless = self.restless.get(&place).is_some_and(|restless| restless.until > now);
            let what = match entry {
                Some((directory, name)) if !restless && !several => {
                    Recalled::Entry { directory: *directory, name: name.clone() }
                }
                _ => Recalled::Inode(*inode),
            };
            for holder in holders {
                let number = self.recall(holder, what.clone(), place, now);
                awaited.insert(holder, number);
            }
            let by = self.restless.get(&place).map_or(Some(change.by), |before| before.by);
            let by = by.filter(|by| *by == change.by);
            self.restless.insert(place, Restless { until: now + restless_ticks, by });
        }
        awaited
    }

    /// Sessions that change the same thing in turns would call it back from each other every time: it is kept by nobody for as long as
    /// they do.
    fn still_restless(&mut self, place: Place, by: SessionId, (now, restless_ticks): (u64, u64)) {
        if let Some(restless) = self.restless.get_mut(&place).filter(|restless| restless.until > now) {
            restless.by = restless.by.filter(|before| *before == by);
            if restless.by.is_none() {
                restless.until = now + restless_ticks;
            }
        }
    }

    fn recall(&mut self, session: SessionId, what: Recalled, place: Place, now: u64) -> u64 {
        let holder = self.sessions.get(&session).expect("it was found among them");
        if holder.is_clearing() || holder.recalls.len() >= RECALLS_MAX {
            return self.clear(session, now);
        }
        let whole = matches!(what, Recalled::Inode(_)).then_some(place);
        self.owe(session, what, whole, now)
    }

    /// A session is to forget everything, if it may keep anything.
    pub(super) fn forget_everything(&mut self, session: SessionId, now: u64) {
        if self.sessions.get(&session).is_some_and(|holder| !holder.lapsed && !holder.is_clearing()) {
            self.clear(session, now);
        }
    }

    /// A session is to forget everything.
    fn clear(&mut self, session: SessionId, now: u64) -> u64 {
        if let Some(holder) = self.sessions.get_mut(&session) {
            holder.recalls.clear();
        }
        self.owe(session, Recalled::Everything, None, now)
    }

    fn owe(&mut self, session: SessionId, what: Recalled, place: Option<Place>, now: u64) -> u64 {
        self.recall_last += 1;
        let number = self.recall_last;
        let holder = self.sessions.entry(session).or_default();
        holder.recalls.push_back(Owed { recall: Recall { number, what }, place, until: now + LEASE_TICKS });
        number
    }

    /// Whether a session has not answered a recall yet, or, for 0, not renewed with this leader, and its time has not run out.
    pub(super) fn is_owed(&self, session: SessionId, number: u64) -> bool {
        match self.sessions.get(&session) {
            Some(holder) => holder.answered < number,
            None => self.older.contains(&session),
        }
    }

    /// Sessions that may keep what an earlier leader granted of what is changed.
    pub(super) fn older(&self, change: &Change) -> impl Iterator<Item = SessionId> + '_ {
        let needless = change.inodes.iter().all(|inode| change.aside.contains(inode)).then_some(change.by);
        let any = change.places().next().is_some();
        self.older.iter().copied().filter(move |session| any && Some(*session) != needless)
    }

    // ---- sessions ----

    /// A session has renewed with this leader, and has forgotten what was called back up to a number.
    pub(super) fn renewed(&mut self, session: SessionId, recalled: u64, now: u64) {
        self.older.remove(&session);
        let holder = self.sessions.entry(session).or_default();
        (holder.renewed, holder.lapsed) = (now, false);
        self.forgotten(session, recalled.min(self.recall_last));
    }

    /// A session has no use for these any more: they are called back, while that leaves room for recalls that somebody waits for.
    pub(super) fn give_back(&mut self, session: SessionId, volume: VolumeId, unused: &[InodeId], now: u64) {
        let has_room = |holder: &&Holder| !holder.is_clearing() && holder.recalls.len() < UNUSED_MAX;
        let Some(life) = self.sessions.get(&session).filter(has_room).map(|holder| holder.life) else { return };
        for inode in unused.iter().take(UNUSED_MAX) {
            if self.held.get(&(volume, *inode, session)).is_some_and(|grant| grant.life == life) {
                self.owe(session, Recalled::Inode(*inode), Some((volume, *inode)), now);
            }
        }
    }

    /// A session keeps nothing any more of what was called back up to a number.
    fn forgotten(&mut self, session: SessionId, recalled: u64) {
        let Some(holder) = self.sessions.get_mut(&session) else { return };
        holder.answered = holder.answered.max(recalled);
        while holder.recalls.front().is_some_and(|owed| owed.recall.number <= recalled) {
            let Some(owed) = holder.recalls.pop_front() else { break };
            if owed.recall.what == Recalled::Everything {
                holder.begin_anew();
            }
            let Some((volume, inode)) = owed.place else { continue };
            if self.held.remove(&(volume, inode, session)).is_some_and(|grant| grant.life == holder.life) {
                holder.count -= 1;
            }
        }
    }

    /// An inode has gone.
    pub(super) fn removed(&mut self, place: Place) {
        let holders: Vec<(SessionId, Grant)> = self.held_at(place).collect();
        for (session, grant) in holders {
            self.held.remove(&(place.0, place.1, session));
            if let Some(holder) = self.sessions.get_mut(&session).filter(|holder| holder.life == grant.life) {
                holder.count -= 1;
            }
        }
    }

    /// What a session has to forget and has not said that it has.
    pub(super) fn recalls_of(&self, session: SessionId) -> Vec<Recall> {
        let recalls = self.sessions.get(&session).map(|holder| &holder.recalls);
        recalls.into_iter().flatten().map(|owed| owed.recall.clone()).collect()
    }

    /// Whether a session is to be told something.
    pub(super) fn has_recalls(&self, session: SessionId) -> bool {
        self.sessions.get(&session).is_some_and(|holder| !holder.recalls.is_empty())
    }

    /// Sessions that are over keep nothing.
    pub(super) fn retain(&mut self, incarnations: impl Fn(SessionId) -> bool) {
        self.sessions.retain(|session, _| incarnations(*session));
        self.older.retain(|session| incarnations(*session));
    }

    /// Time has passed. Returns how many sessions' time has run out.
    pub(super) fn tick(&mut self, now: u64) -> u64 {
        if now > self.began + LEASE_TICKS {
            self.older.clear();
        }
        let mut lapsed = 0;
        for holder in self.sessions.values_mut().filter(|h| !h.lapsed && now > h.renewed + LEASE_TICKS) {
            // It has forgotten everything by its own clock, and does so before it takes the next renewal's answer.
            holder.begin_anew();
            holder.recalls.clear();
            (holder.lapsed, holder.answered) = (true, self.recall_last);
            lapsed += 1;
        }
        let is_over =
            |holder: &Holder| holder.recalls.iter().take_while(|owed| owed.until < now).last().map(|o| o.recall.number);
        let over: Vec<_> =
            self.sessions.iter().filter_map(|(session, holder)| Some((*session, is_over(holder)?))).collect();
        over.into_iter().for_each(|(session, number)| self.forgotten(session, number));
        self.restless.retain(|_, restless| restless.until > now);
        self.sweep();
        lapsed
    }

    /// Removes records that are void, some at a time.
    fn sweep(&mut self) {
        let from = self.swept.map_or(Bound::Unbounded, Bound::Excluded);
        let looked: Vec<_> =
            self.held.range((from, Bound::Unbounded)).take(SWEPT_PER_TICK).map(|(k, l)| (*k, *l)).collect();
        self.swept = looked.last().map(|(key, _)| *key).filter(|_| looked.len() == SWEPT_PER_TICK);
        for (key, grant) in looked {
            if self.sessions.get(&key.2).is_none_or(|holder| holder.life != grant.life) {
                self.held.remove(&key);
            }
        }
    }

    // ---- granting ----

    /// Lets a session keep what an answer says of an inode, if it may.
    pub(super) fn grant(
        &mut self,
        session: SessionId,
        place: Place,
        now: u64,
        limits: &Limits,
        careless: bool,
    ) -> bool {
        let changed_by_others = |by: &Vec<SessionId>| by.iter().any(|by| *by != session);
        let restless = self.restless.get(&place).is_some_and(|r| r.until > now && r.by != Some(session));
        if restless || (self.changing.get(&place).is_some_and(changed_by_others) && !careless) {
            return false;
        }
        let key = (place.0, place.1, session);
        let known = self.held.get(&key).copied();
        if known.is_none() && self.held.len() >= limits.leases {
            self.make_room(now);
            return false;
        }
        if known.is_none() && self.held_at(place).take(HOLDERS_MAX).count() == HOLDERS_MAX {
            return false;
        }
        let Some(holder) = self.sessions.get_mut(&session).filter(|holder| !holder.lapsed) else { return false };
        // What it is to give up it has given up when it says so, whatever it was told since: the record of it goes then.
        if holder.is_clearing() || holder.recalls.iter().any(|owed| owed.place == Some(place)) {
            return false;
        }
        if known.is_some_and(|grant| grant.life == holder.life) {
            return true;
        }
        if holder.count >= limits.leases_per_session {
            // It does not give back what it has no room for; which that is, only it knows.
            self.clear(session, now);
            return false;
        }
        holder.count += 1;
        self.held.insert(key, Grant { life: holder.life, bytes: false, since: now as u32 });
        true
    }

    /// Lets a session keep the bytes of a file as well, of which it was just granted what is said of it.
    pub(super) fn grant_bytes(&mut self, session: SessionId, place: Place) {
        if let Some(grant) = self.held.get_mut(&(place.0, place.1, session)) {
            grant.bytes = true;
        }
    }

    /// Who may keep what is said of an inode, whether its bytes as well, for how many ticks he has, and for how many more if he says nothing.
    pub(super) fn keepers(&self, place: Place, now: u64) -> impl Iterator<Item = (SessionId, bool, [u64; 2])> + '_ {
        self.held_at(place).filter_map(move |(session, grant)| {
            let holder = self.sessions.get(&session).filter(|h| !h.lapsed && h.life == grant.life)?;
            let left = (holder.renewed + LEASE_TICKS).saturating_sub(now);
            Some((session, grant.bytes, [now.saturating_sub(u64::from(grant.since)), left]))
        })
    }

    /// Whether a session was granted the bytes of a file and has not been asked to forget them.
    pub(super) fn keeps_bytes(&self, session: SessionId, place: Place) -> bool {
        let grant = self.held.get(&(place.0, place.1, session));
        let holder = self.sessions.get(&session);
        grant.zip(holder).is_some_and(|(grant, holder)| {
            grant.bytes && grant.life == holder.life && !holder.recalls.iter().any(|owed| owed.place == Some(place))
        })
    }

    /// Whoever was granted most is to forget it; one session at a time.
    fn make_room(&mut self, now: u64) {
        let sessions = || self.sessions.iter().filter(|(_, holder)| !holder.lapsed);
        if sessions().any(|(_, holder)| holder.is_clearing()) {
            return;
        }
        if let Some(largest) = sessions().max_by_key(|(_, holder)| holder.count).map(|(session, _)| *session) {
            self.clear(largest, now);
        }
    }
}
