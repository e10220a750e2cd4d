//! Decides when to ask for a turn on a directory or on the end of a file, and follows each turn.
//!
//! ```text
//! Outside ──calls in a row have waited──▶ Asked ──▶ Listing, for a directory ──▶ Held ──released──▶ Outside
//! ```
//! A turn costs more than a synchronous change, so the mount pauses after a run of turns that served few calls. That
//! happens when other hosts keep sending ordinary requests, as one that pauses does. So all mounts end their pauses at
//! the same moments of the leader's clock.

use super::past_names::PastNames;
use holdfast_types::{InodeId, Instant, LogIndex, Timestamp};
use holdfast_wire::namespace::Mutation;
use std::collections::BTreeMap;
use std::time::Duration;

/// A call is in a row with the last one if it begins within this time of that one's answer. It allows for a `close`.
const ROW_GAP: Duration = Duration::from_millis(25);
/// The changes in a row that wait for the leader before the mount asks. By the third, an ordinary lease was refused.
const ROW_MIN: u32 = 3;
/// A turn that is unused for this long is released.
pub(crate) const IDLE: Duration = Duration::from_millis(10);
/// A turn at a file ends after this long even without a recall, because other hosts' kernels have an old size.
const APPEND_TURN_MAX: Duration = Duration::from_millis(100);
/// A turn that serves fewer calls is wasted: it costs three commits, and a synchronous change up to two.
const CALLS_MIN: u32 = 4;
/// The wasted turns in a row that cause a pause. A host that joins cuts about ten short before it asks for its own.
const WASTED_MAX: u32 = 16;
/// So do wasted turns for this long, because a call may be waiting through all of them.
const WASTED_TIME_MAX: Duration = Duration::from_secs(1);
/// Pauses end at the multiples of this.
const PAUSE_PERIOD: Duration = Duration::from_secs(5);
/// An inode without calls is forgotten after this long.
const FORGET_AFTER: Duration = Duration::from_secs(2);
/// The most inodes that are followed. By eye: a host is busy in far fewer.
const INODES_MAX: usize = 256;

/// See the diagram above.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Stage {
    #[default]
    Outside,
    Asked,
    /// The mount is fetching the names that other hosts have added. The turn was granted at this index.
    Listing(LogIndex),
    /// The lease is in use, or is ending.
    Held,
}

#[derive(Default)]
struct Demand {
    stage: Stage,
    /// The last start, answer or use of a call.
    active_at: Instant,
    /// When the stage began.
    since: Instant,
    /// The changes in a row that have waited for the leader.
    row: u32,
    /// The calls that the present turn has served.
    calls: u32,
    /// The wasted turns in a row, and the end of the first.
    wasted: u32,
    wasted_since: Instant,
    paused_until: Instant,
    /// Of a directory.
    names: Option<PastNames>,
}

/// The inodes on which this mount's changes wait for the leader, or have a turn.
#[derive(Default)]
pub(crate) struct Turns {
    inodes: BTreeMap<InodeId, Demand>,
}

impl Turns {
    pub fn is_empty(&self) -> bool {
        self.inodes.is_empty()
    }

    pub fn stage(&self, inode: InodeId) -> Stage {
        self.inodes.get(&inode).map_or(Stage::Outside, |demand| demand.stage)
    }

    // ---- demand ----

    /// The leader has answered a create in a directory, or the reservation for an append to a file.
    pub fn on_waited(&mut self, inode: InodeId, is_directory: bool, now: Instant) {
        if self.inodes.len() < INODES_MAX || self.inodes.contains_key(&inode) {
            let new = || Demand { names: is_directory.then(PastNames::default), ..Demand::default() };
            let demand = self.inodes.entry(inode).or_insert_with(new);
            demand.row = demand.row.saturating_add(1);
            demand.active_at = now;
        }
    }

    /// A call is still in progress, so its time does not count as a gap between two calls.
    pub fn on_progress(&mut self, inode: InodeId, now: Instant) {
        self.inodes.entry(inode).and_modify(|demand| demand.active_at = now);
    }

    /// A call begins that a turn would serve.
    pub fn on_call(&mut self, inode: InodeId, now: Instant) {
        let Some(demand) = self.inodes.get_mut(&inode) else { return };
        if now.since(demand.active_at) > ROW_GAP && demand.stage == Stage::Outside {
            demand.row = 0;
        }
        demand.active_at = now;
    }

    /// A change was answered under the inode's lease.
    pub fn on_used(&mut self, inode: InodeId, now: Instant) {
        if let Some(demand) = self.inodes.get_mut(&inode).filter(|demand| demand.stage == Stage::Held) {
            demand.calls = demand.calls.saturating_add(1);
            demand.active_at = now;
        }
    }

    /// Returns whether to ask for a turn. If so, it counts as asked for.
    pub fn begin_request(&mut self, inode: InodeId, now: Instant) -> bool {
        let is_due = |demand: &&mut Demand| {
            demand.stage == Stage::Outside && demand.row >= ROW_MIN && now >= demand.paused_until
        };
        let Some(demand) = self.inodes.get_mut(&inode).filter(is_due) else { return false };
        demand.stage = Stage::Asked;
        demand.calls = 0;
        true
    }

    /// Asks for no turn on an inode until the next multiple of [`PAUSE_PERIOD`]. `stamp` is the leader's time.
    pub fn pause(&mut self, inode: InodeId, now: Instant, stamp: Timestamp) {
        let elapsed = stamp.as_nanos().rem_euclid(PAUSE_PERIOD.as_nanos() as i128);
        if let Some(demand) = self.inodes.get_mut(&inode) {
            demand.paused_until = now + (PAUSE_PERIOD - Duration::from_nanos(elapsed as u64));
            demand.wasted = 0;
        }
    }

    // ---- one turn ----

    /// A request was answered, or a listing is complete.
    pub fn advance(&mut self, inode: InodeId, stage: Stage, now: Instant) {
        if let Some(demand) = self.inodes.get_mut(&inode) {
            demand.stage = stage;
            demand.since = now;
            demand.active_at = now;
        }
    }

    /// When a turn that is held becomes idle.
    pub fn idle_at(&self, inode: InodeId) -> Option<Instant> {
        let demand = self.inodes.get(&inode).filter(|demand| demand.stage == Stage::Held)?;
        Some(demand.active_at + IDLE)
    }

    /// Whether a turn at a file has lasted as long as it may.
    pub fn is_overdue(&self, inode: InodeId, now: Instant) -> bool {
        self.inodes.get(&inode).is_some_and(|demand| demand.names.is_none() && now >= demand.since + APPEND_TURN_MAX)
    }

    /// A turn has ended. Returns whether the mount should pause.
    pub fn on_ended(&mut self, inode: InodeId, now: Instant) -> bool {
        let Some(demand) = self.inodes.get_mut(&inode) else { return false };
        demand.stage = Stage::Outside;
        if let Some(names) = &mut demand.names {
            names.on_lease_ended();
        }
        if demand.calls >= CALLS_MIN {
            demand.wasted = 0;
            return false;
        }
        if demand.wasted == 0 {
            demand.wasted_since = now;
        }
        demand.wasted += 1;
        demand.wasted >= WASTED_MAX || now.since(demand.wasted_since) > WASTED_TIME_MAX
    }

    // ---- directories ----

    /// The names of a directory that is followed.
    pub fn names(&mut self, directory: InodeId) -> Option<&mut PastNames> {
        self.inodes.get_mut(&directory)?.names.as_mut()
    }

    /// A mutation of this mount's was answered, here or by the leader. It may have added a name.
    pub fn on_mutation(&mut self, mutation: &Mutation) {
        if let Mutation::Create { parent, name, .. }
        | Mutation::Link { parent, name, .. }
        | Mutation::Rename { to_parent: parent, to_name: name, .. } = mutation
            && self.stage(*parent) != Stage::Outside
            && let Some(names) = self.names(*parent)
        {
            names.add(name);
        }
    }

    /// Forgets the inodes that have had no call for a while.
    pub fn age(&mut self, now: Instant) {
        self.inodes.retain(|_, demand| demand.stage != Stage::Outside || now.since(demand.active_at) <= FORGET_AFTER);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOG: InodeId = InodeId(5);

    fn at(ms: u64) -> Instant {
        Instant(0) + Duration::from_millis(ms)
    }

    fn busy() -> Turns {
        let mut turns = Turns::default();
        for _ in 0..ROW_MIN {
            assert!(!turns.begin_request(LOG, at(0)));
            turns.on_waited(LOG, false, at(0));
        }
        turns
    }

    #[test]
    fn only_calls_in_a_row_ask_for_a_turn() {
        let mut turns = busy();
        turns.on_progress(LOG, at(100));
        turns.on_call(LOG, at(110));
        assert!(turns.begin_request(LOG, at(110)) && !turns.begin_request(LOG, at(110)));
        turns.advance(LOG, Stage::Outside, at(120));
        turns.on_call(LOG, at(150));
        assert!(!turns.begin_request(LOG, at(150)));
        turns.age(at(3000));
        assert!(turns.is_empty());
    }

    #[test]
    fn wasted_turns_cause_a_pause_that_ends_on_the_leaders_clock() {
        let mut turns = busy();
        let take = |turns: &mut Turns, calls, ms| {
            assert!(turns.begin_request(LOG, at(ms)));
            turns.advance(LOG, Stage::Held, at(ms));
            (0..calls).for_each(|_| turns.on_used(LOG, at(ms)));
            turns.on_ended(LOG, at(ms))
        };
        assert!((1..WASTED_MAX).all(|_| !take(&mut turns, CALLS_MIN - 1, 0)) && !take(&mut turns, CALLS_MIN, 0));
        assert!((1..WASTED_MAX).all(|_| !take(&mut turns, 0, 0)) && take(&mut turns, 0, 0));
        turns.pause(LOG, at(0), Timestamp { seconds: 1003, nanos: 0 });
        assert!(!turns.begin_request(LOG, at(1999)));
        assert!(!take(&mut turns, 0, 2000) && take(&mut turns, 0, 3001), "slow turns end sooner");
    }
}
