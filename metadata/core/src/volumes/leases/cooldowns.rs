//! Keeps an inode from being leased again and again while a host is changing it.
//!
//! ```text
//! recall ──▶ pause: no read lease for other sessions ──▶ rest of the cooldown: no write lease for them ──▶ forgotten
//! ```
//! The first recall causes no pause, because most directories on a path change only now and then. Each recall that
//! follows soon makes the pause longer, up to the whole cooldown. The pause of an inode that several sessions change
//! is the whole cooldown at once. All times are in ticks.
//!
//! A session that keeps walking paths through a changing directory *earns* an exemption from the pause. Its lease
//! then saves more requests than the recalls of single entries cost.

use super::view::Place;
use holdfast_types::SessionId;
use std::collections::BTreeMap;

/// Each pause is this many times the last, so that a busy inode costs only a few recalls before the longest pause.
const PAUSE_GROWTH: u64 = 4;
/// The requests between two changes of a directory that earn its lease. A host that only opens each new file sends
/// two, and would send them with a lease too.
const REQUESTS_TO_EARN: u32 = 4;

#[derive(Debug)]
struct Cooldown {
    since: u64,
    until: u64,
    pause: u64,
    /// For a directory whose entries have changed, each session's requests since the last change. The counts that have
    /// reached [`REQUESTS_TO_EARN`] stay.
    requests: Option<BTreeMap<SessionId, u32>>,
    /// The session of the last change. It is exempt unless the inode is shared.
    by: SessionId,
    /// A cooldown after the last change that followed another session's.
    shared_until: Option<u64>,
}

impl Cooldown {
    /// Whether several sessions change the inode.
    fn is_shared(&self, now: u64) -> bool {
        self.shared_until.is_some_and(|until| until > now)
    }

    fn excludes(&self, session: SessionId, now: u64) -> bool {
        self.until > now && (self.by != session || self.is_shared(now))
    }

    fn is_earned_by(&self, session: SessionId) -> bool {
        self.requests.as_ref().and_then(|requests| requests.get(&session)) >= Some(&REQUESTS_TO_EARN)
    }
}

/// The inodes that have changed lately while other sessions held read leases on them.
#[derive(Debug, Default)]
pub(super) struct Cooldowns {
    places: BTreeMap<Place, Cooldown>,
}

impl Cooldowns {
    #[cfg(test)]
    pub(super) fn records(&self) -> usize {
        self.places.len()
    }

    /// Whether a session gets no write lease on an inode.
    pub(super) fn is_cooling_for(&self, session: SessionId, place: Place, now: u64) -> bool {
        self.places.get(&place).is_some_and(|cooldown| cooldown.excludes(session, now))
    }

    /// Whether a session gets no read lease on an inode.
    pub(super) fn is_paused_for(&self, session: SessionId, place: Place, now: u64) -> bool {
        let is_paused = |cooldown: &Cooldown| cooldown.is_shared(now) || cooldown.since + cooldown.pause > now;
        self.places.get(&place).is_some_and(|cooldown| {
            cooldown.excludes(session, now) && is_paused(cooldown) && !cooldown.is_earned_by(session)
        })
    }

    /// Whether a change of a directory's entries may leave a session the rest of its read lease.
    pub(super) fn spares(&self, session: SessionId, place: Place, now: u64) -> bool {
        self.places.get(&place).is_none_or(|cooldown| cooldown.until <= now || cooldown.is_earned_by(session))
    }

    /// Starts the cooldown of an inode whose leases a session's change recalls.
    pub(super) fn start(&mut self, place: Place, by: SessionId, now: u64, until: u64) {
        self.extend(place, by, now, until);
        let before = self.places.remove(&place);
        let shared_until = before.as_ref().and_then(|before| before.shared_until).filter(|until| *until > now);
        let pause = before.as_ref().map_or(0, |before| (before.pause * PAUSE_GROWTH).max(1).min(until - now));
        let requests = before.and_then(|before| before.requests);
        self.places.insert(place, Cooldown { since: now, until, pause, requests, by, shared_until });
    }

    /// Counts a session's lookup in a directory, or its request for an inode's attributes.
    pub(super) fn on_request(&mut self, session: SessionId, place: Place) {
        if let Some(requests) = self.places.get_mut(&place).and_then(|cooldown| cooldown.requests.as_mut()) {
            let count = requests.entry(session).or_default();
            *count = count.saturating_add(1);
        }
    }

    /// Starts the counts of requests again after a change. Files have none, because their recalls leave nothing.
    pub(super) fn recount(&mut self, place: Place, is_of_entries: bool) {
        let Some(cooldown) = self.places.get_mut(&place) else { return };
        match &mut cooldown.requests {
            Some(requests) => requests.retain(|_, count| *count >= REQUESTS_TO_EARN),
            None => cooldown.requests = is_of_entries.then(BTreeMap::new),
        }
    }

    /// Handles a change that recalls nothing. Sessions that change an inode in turns would recall it from each other
    /// every time, so its cooldown lasts for as long as they do. A session that goes on alone does not extend it, or an
    /// `rm -r` that has once met another host would run to its end without leases.
    pub(super) fn extend(&mut self, place: Place, by: SessionId, now: u64, until: u64) {
        if let Some(cooldown) = self.places.get_mut(&place).filter(|before| before.until > now && before.by != by) {
            cooldown.until = until;
            cooldown.by = by;
            cooldown.shared_until = Some(until);
        }
    }

    /// Drops the cooldowns that only the changes of sessions which are gone have caused.
    pub(super) fn retain(&mut self, exists: impl Fn(SessionId) -> bool) {
        self.places.retain(|_, cooldown| cooldown.shared_until.is_some() || exists(cooldown.by));
        for requests in self.places.values_mut().filter_map(|cooldown| cooldown.requests.as_mut()) {
            requests.retain(|session, _| exists(*session));
        }
    }

    /// Forgets cooldowns. One outlasts its pause, so that the recall which follows still finds it.
    pub(super) fn expire(&mut self, now: u64) {
        self.places.retain(|_, cooldown| cooldown.until + cooldown.pause > now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::{InodeId, VolumeId};

    const PLACE: Place = Place { volume: VolumeId(1), inode: InodeId(5) };
    const WRITER: SessionId = SessionId(1);
    const READER: SessionId = SessionId(2);

    #[test]
    fn a_cooldown_ends_with_the_session_that_caused_it() {
        let next = SessionId(3);
        let mut cooldowns = Cooldowns::default();
        cooldowns.start(PLACE, WRITER, 0, 20);
        cooldowns.retain(|session| session != READER);
        assert!(cooldowns.is_cooling_for(next, PLACE, 1));
        cooldowns.retain(|session| session == next);
        assert!(!cooldowns.is_cooling_for(next, PLACE, 1));
    }

    #[test]
    fn a_shared_inode_cools_down_when_one_session_goes_on_alone() {
        let other = SessionId(3);
        for change in [Cooldowns::extend, Cooldowns::start] {
            let mut cooldowns = Cooldowns::default();
            cooldowns.start(PLACE, WRITER, 0, 20);
            for now in 1..=50 {
                change(&mut cooldowns, PLACE, if now % 2 == 0 { WRITER } else { other }, now, now + 20);
                assert!(cooldowns.is_paused_for(WRITER, PLACE, now) && cooldowns.is_paused_for(other, PLACE, now));
            }
            for now in 51..100 {
                change(&mut cooldowns, PLACE, WRITER, now, now + 20);
                assert_eq!(cooldowns.is_paused_for(WRITER, PLACE, now), now < 70, "at {now}");
                assert_eq!(cooldowns.is_cooling_for(WRITER, PLACE, now), now < 70, "at {now}");
            }
        }
    }

    #[test]
    fn the_pause_grows_while_an_inode_keeps_changing_and_is_forgotten_afterwards() {
        let mut cooldowns = Cooldowns::default();
        let mut recalls = Vec::new();
        for now in (0..70).chain(200..201) {
            cooldowns.expire(now);
            if !cooldowns.is_paused_for(READER, PLACE, now) {
                recalls.push(now);
                cooldowns.start(PLACE, WRITER, now, now + 20);
            }
            assert!(!cooldowns.is_paused_for(WRITER, PLACE, now));
        }
        assert_eq!(recalls, [0, 1, 2, 6, 22, 42, 62, 200]);
        assert!(!cooldowns.is_paused_for(READER, PLACE, 200) && cooldowns.is_cooling_for(READER, PLACE, 200));
    }
}
