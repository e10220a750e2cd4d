//! Decides whether a session may change a file that other sessions hold. Feature level 5.
//!
//! A holder may be a zombie whose service has just been started elsewhere. So the *taker* waits until the leader has
//! heard from each holder since it asked, or has fenced that holder. No lease matters here, because any reader can end one.
//!
//! For each file, taker and holder:
//! ```text
//! none ──the taker asks, and the holder is heard──▶ Taken ──both have appended, the holder last──▶ Shared
//!   ◀──the holder changes or locks the file, or either closes it──┘       the taker appends without asking ──┘
//! ```
//! Invariants:
//! * Only a change of bytes through an open file lasts. Any other change asks each time.
//! * All state is in the leader's memory. Losing it makes takers ask again, and permits nothing.

use super::view::Place;
use crate::api::ticks;
use crate::command::Act;
use holdfast_types::{Instant, SessionId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long a wish is remembered. A waiting mount repeats its request within 3 s.
pub(super) const WISH_TICKS: u64 = ticks(Duration::from_secs(5));

/// What a request does to a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Effect {
    /// It changes bytes, through a descriptor.
    Bytes(Act),
    /// It changes a name or an attribute, or truncates.
    Inode,
    /// It replays changes that were acknowledged before a fence.
    Replay,
}

impl Effect {
    /// How it is recorded for the mounts that are absent. A replay is checked against those records, and adds to them
    /// only once it is granted.
    pub(crate) fn act(self) -> Option<Act> {
        match self {
            Self::Bytes(act) => Some(act),
            Self::Inode => Some(Act::Change),
            Self::Replay => None,
        }
    }
}

/// One file that a request changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Take {
    pub(crate) taker: SessionId,
    pub(crate) place: Place,
    pub(crate) effect: Effect,
}

/// A taker's wait for the holders of a file.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Wish {
    /// The most that its requests would take.
    act: Option<Act>,
    heard: BTreeSet<SessionId>,
    unheard: BTreeSet<SessionId>,
    since: Instant,
    /// The tick at which it was last repeated.
    repeated: u64,
}

/// What a taker may do without asking a holder again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Leave {
    /// Any change of bytes.
    Taken { has_appended: bool },
    /// Appends.
    Shared,
}

/// The answer to a taker.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum TakingVerdict {
    Free,
    /// It waits. The leader must prompt these holders to renew, and has prompted any others before.
    Held(Vec<SessionId>),
}

/// The takings that wait, and those that last.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Takings {
    /// By file and taker.
    wishes: BTreeMap<(Place, SessionId), Wish>,
    /// By file, taker and holder.
    leaves: BTreeMap<(Place, SessionId, SessionId), Leave>,
}

impl Takings {
    /// Asks for a file that these other sessions hold. The caller repeats that until it can [`Self::take`] the file.
    pub(crate) fn ask(&mut self, take: Take, holders: &[SessionId], now: Instant, tick: u64) -> TakingVerdict {
        let key = (take.place, take.taker);
        let asked: Vec<SessionId> = holders.iter().copied().filter(|holder| !self.has_leave(take, *holder)).collect();
        if asked.is_empty() {
            return TakingVerdict::Free;
        }
        let new = || Wish { act: None, heard: BTreeSet::new(), unheard: BTreeSet::new(), since: now, repeated: tick };
        let wish = self.wishes.entry(key).or_insert_with(new);
        wish.act = wish.act.max(take.effect.act());
        wish.repeated = tick;
        wish.unheard.retain(|holder| holders.contains(holder));
        let awaited: Vec<SessionId> = asked.into_iter().filter(|holder| !wish.heard.contains(holder)).collect();
        if awaited.is_empty() {
            return TakingVerdict::Free;
        }
        TakingVerdict::Held(awaited.into_iter().filter(|holder| wish.unheard.insert(*holder)).collect())
    }

    fn has_leave(&self, take: Take, holder: SessionId) -> bool {
        let Effect::Bytes(act) = take.effect else { return false };
        match self.leaves.get(&(take.place, take.taker, holder)) {
            Some(Leave::Taken { .. }) => true,
            Some(Leave::Shared) => act != Act::Change,
            None => false,
        }
    }

    /// The taker goes ahead, because the file was [`TakingVerdict::Free`] or it has a lease on it.
    pub(crate) fn take(&mut self, Take { taker, place, effect }: Take) {
        let heard = self.wishes.remove(&(place, taker)).map(|wish| wish.heard).unwrap_or_default();
        let act = match effect {
            Effect::Bytes(act) => act,
            Effect::Inode | Effect::Replay => return self.end_where(place, |_, holder| holder == taker),
        };
        for holder in heard {
            self.leaves.insert((place, taker, holder), Leave::Taken { has_appended: false });
        }
        let mut ended = Vec::new();
        for (&(_, from, holder), leave) in self.leaves.range_mut(pairs_of(place)) {
            let next = match (*leave, act) {
                (Leave::Taken { .. }, Act::Append | Act::Change) if from == taker => {
                    Some(Leave::Taken { has_appended: act == Act::Append })
                }
                _ if holder != taker => Some(*leave),
                (Leave::Taken { has_appended: true }, Act::Append) | (Leave::Shared, Act::Append | Act::Extend) => {
                    Some(Leave::Shared)
                }
                (Leave::Taken { .. } | Leave::Shared, _) => None,
            };
            match next {
                Some(next) => *leave = next,
                None => ended.push((place, from, holder)),
            }
        }
        for key in ended {
            self.leaves.remove(&key);
        }
    }

    /// A session locks a file, as a service does that starts to work on it. Others must ask it again.
    pub(crate) fn on_lock(&mut self, session: SessionId, place: Place) {
        self.end_where(place, |_, holder| holder == session);
    }

    /// A session no longer has a file open for writing.
    pub(crate) fn on_close(&mut self, session: SessionId, place: Place) {
        self.end_where(place, |taker, holder| taker == session || holder == session);
    }

    fn end_where(&mut self, place: Place, ends: impl Fn(SessionId, SessionId) -> bool) {
        let pairs = self.leaves.range(pairs_of(place)).map(|(key, _)| *key);
        for key in pairs.filter(|(_, taker, holder)| ends(*taker, *holder)).collect::<Vec<_>>() {
            self.leaves.remove(&key);
        }
    }

    /// A live session has sent a request. Returns whether a taker was waiting for that.
    pub(crate) fn hear(&mut self, session: SessionId) -> bool {
        let mut was_awaited = false;
        for wish in self.wishes.values_mut() {
            if wish.unheard.remove(&session) {
                wish.heard.insert(session);
                was_awaited = true;
            }
        }
        was_awaited
    }

    /// Each holder that a taker waits to hear, with that taker and the start of its wait.
    pub(crate) fn awaited(&self) -> impl Iterator<Item = (SessionId, (SessionId, Instant))> + '_ {
        self.wishes
            .iter()
            .flat_map(|((_, taker), wish)| wish.unheard.iter().map(|holder| (*holder, (*taker, wish.since))))
    }

    /// What takers are waiting to take from a holder. One that has answered may still be in the way with a lease.
    pub(crate) fn wanted_from(&self, holder: SessionId) -> impl Iterator<Item = (SessionId, Place, Act)> + '_ {
        let asks = move |wish: &Wish| wish.unheard.contains(&holder) || wish.heard.contains(&holder);
        let wishes = self.wishes.iter().filter(move |(_, wish)| asks(wish));
        wishes.filter_map(|((place, taker), wish)| Some((*taker, *place, wish.act?)))
    }

    /// Forgets the wishes that are no longer repeated.
    pub(crate) fn expire(&mut self, tick: u64) {
        self.wishes.retain(|_, wish| tick <= wish.repeated + WISH_TICKS);
    }

    /// Keeps only the takings between sessions that still hold their file.
    pub(crate) fn retain(&mut self, holds: impl Fn(SessionId, Place) -> bool) {
        self.leaves.retain(|(place, taker, holder), _| holds(*taker, *place) && holds(*holder, *place));
    }

    #[cfg(test)]
    pub(super) fn records(&self) -> usize {
        self.wishes.len() + self.leaves.len()
    }
}

fn pairs_of(place: Place) -> std::ops::RangeInclusive<(Place, SessionId, SessionId)> {
    (place, SessionId(0), SessionId(0))..=(place, SessionId(u64::MAX), SessionId(u64::MAX))
}
