//! Free space: a full volume or pool fails the `write`, or at the latest the `close`.
//!
//! ```text
//! write ──its room is known to be there──▶ paid for, and answered from the buffer
//!   └──it is not──▶ waits until nothing is buffered, whose room it could take──▶ answered when it is stored, or refused
//! ```
//! | | the volume's limit | the pool |
//! | --- | --- | --- |
//! | exclusive mount | `write` waits | `write` waits; `close` too while the pool is low |
//! | sole mount | `write` waits | `close` waits until the bytes are stored |
//! | shared mount | `close` waits until the bytes are reserved | as above |
//!
//! * While the session has the volume alone, what was free when the service was asked is free still, but for what was paid for here. If the
//!   limit is lowered meanwhile, writes that were acknowledged may exceed it. Below feature level 2 they may not, so `close` waits as on a
//!   shared mount.
//! * Of the pool the session has a share ([`VolumeUsage::pool_share`]). Each byte that is written is paid for, also over an old one. The
//!   share is not reserved, so it is not trusted while the pool is low.
//! * Whatever is in doubt counts twice. That costs speed near the end, and never an error: only the cluster refuses.

use crate::call::{Call, CallId, HandleId, Reply, ZeroMode};
use crate::control::Purpose;
use crate::core::{ClientCore, Timer};
use crate::error::ClientError;
use crate::file::{File, Lane};
use crate::session::State;
use holdfast_types::limits::{BLOCK_BYTES, FILE_BYTES_MAX};
use holdfast_types::size::MIB;
use holdfast_types::{InodeId, Instant};
use holdfast_wire::lease::Rights;
use holdfast_wire::level::Level;
use holdfast_wire::namespace::{Outcome, Query, VolumeUsage};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// What was stored so long ago shows in the pool's room: a heartbeat, the leader's word to other servers, and as much again.
const POOL_LAG: Duration = Duration::from_secs(3);
/// Other hosts may fill a pool with less than this before the session hears of it: a few seconds of a fast stream.
const POOL_LOW_BYTES: u64 = 2048 * MIB;
/// The same for the session's share, where the volume's limit hides the pool's free space.
const SHARE_LOW_BYTES: u64 = 256 * MIB;
/// A shared mount renews after each recall, and asks for the free space at most this often.
const ASK_PAUSE: Duration = Duration::from_secs(1);
/// The pause before the next question while the service has no share to give yet.
const GUESS_PAUSE: Duration = Duration::from_millis(250);

/// What a call takes.
#[derive(Clone, Copy)]
pub(crate) struct Need {
    pub inode: InodeId,
    /// The file counts as this long.
    pub end: u64,
    /// Bytes of the pool.
    pub stored: u64,
}

/// Bytes that were taken since the mount began, and up to which that may go on.
#[derive(Default)]
struct Account {
    taken: u128,
    until: u128,
    /// From here on the service is asked again.
    low: u128,
}

impl Account {
    fn left(&self) -> u64 {
        u64::try_from(self.until.saturating_sub(self.taken)).unwrap_or(u64::MAX)
    }

    fn grant(&mut self, until: u128) {
        (self.until, self.low) = (until, self.taken.midpoint(until));
    }
}

/// A `close` that waits until the cluster can no longer refuse the writes before it.
struct Closer {
    id: CallId,
    handle: HandleId,
    /// Number of the last of those writes.
    target: u64,
    /// None of them ends above this.
    end: u64,
}

/// A question about the free space that is in flight.
struct Asking {
    /// Span of caching in which it was asked.
    span: u64,
    /// What had been taken of the volume by then, and how much of that the answer may not show.
    taken: u128,
    unseen: u128,
}

/// What is known of room.
#[derive(Default)]
pub(crate) struct Room {
    volume: Account,
    /// The span of caching for which `volume` holds.
    volume_span: u64,
    /// The last answer showed a limit.
    is_limited: bool,
    pool: Account,
    pool_is_low: bool,
    /// End of each file's writes that were acknowledged on the strength of `volume`.
    promised: BTreeMap<InodeId, u64>,
    closers: BTreeMap<InodeId, Vec<Closer>>,
    asked_at: Instant,
    /// When [`Timer::Room`] is or was due.
    guess_until: Instant,
    /// Up to which length files are paid for, where that may be more than their size.
    paid: BTreeMap<InodeId, u64>,
    /// The service is to be asked.
    pub is_due: bool,
    asking: Option<Asking>,
    /// What of the pool's account had reached storage, at some moments of the last [`POOL_LAG`] and at the last one before.
    stored: VecDeque<(Instant, u128)>,
}

impl Room {
    /// A buffered write that ends at `end` was acknowledged.
    pub fn promise(&mut self, inode: InodeId, end: u64) {
        let promised = self.promised.entry(inode).or_default();
        *promised = end.max(*promised);
    }

    /// Whether acknowledged writes of a file lie beyond its reservation. True only once for them.
    pub fn take_broken_promise(&mut self, file: &File) -> bool {
        self.promised.remove(&file.inode).is_some_and(|end| end > file.limit())
    }

    /// Whether a file's dirty bytes are sent without delay: a `close` waits for them, or the pool may soon refuse them.
    pub fn hurries(&self, file: &File) -> bool {
        (self.pool_is_low && file.writers == 0) || (!self.pool_is_ample() && self.closers.contains_key(&file.inode))
    }

    fn pool_is_ample(&self) -> bool {
        !self.pool_is_low && self.pool.taken <= self.pool.until
    }

    /// Whether the cluster can no longer refuse the writes before a `close` for lack of space.
    fn is_secured(&self, file: &File, closer: &Closer) -> bool {
        let promised = self.promised.get(&file.inode).copied().unwrap_or(0);
        let is_granted = closer.end.min(file.dirty.end()) <= file.limit().max(promised);
        (is_granted && self.pool_is_ample()) || closer.target < file.oldest_unsafe()
    }
}

fn is_pool_low(usage: &VolumeUsage) -> bool {
    usage.bytes_available < POOL_LOW_BYTES && (usage.shows_pool() || usage.pool_share < SHARE_LOW_BYTES)
}

pub(crate) fn blocks(bytes: u64) -> u64 {
    bytes.min(FILE_BYTES_MAX).next_multiple_of(BLOCK_BYTES)
}

impl ClientCore {
    /// Whether the volume's limit is counted down here.
    pub(crate) fn counts_volume(&self) -> bool {
        self.config.client.exclusive || (self.caching() && self.room.volume_span == self.session.span)
    }

    /// Whether `close` may rely on the count and need not wait for a reservation. Below feature level 2 the service cannot exceed a lowered
    /// limit, so there only a volume without a limit is spared that wait.
    pub(crate) fn may_promise(&self, inode: InodeId) -> bool {
        let is_limited = self.room.is_limited || self.is_limited();
        if self.counts_volume() {
            return self.cluster.map.level() >= Level::V2 || !is_limited;
        }
        !is_limited && self.write_leases.rights(inode).has(Rights::CHANGE)
    }

    /// What a call takes.
    pub(crate) fn need(&self, call: &Call) -> Option<Need> {
        match call {
            Call::Write { handle, offset, data, .. } => {
                let open = self.handles.get(handle)?;
                let start = if open.mode.append { self.files.get(&open.inode)?.size() } else { *offset };
                let length = data.len() as u64;
                let stored = blocks(start % BLOCK_BYTES + length);
                Some(Need { inode: open.inode, end: start.saturating_add(length), stored })
            }
            Call::Zero { handle, offset, length, mode: ZeroMode::Extend } => {
                Some(Need { inode: self.handles.get(handle)?.inode, end: offset.saturating_add(*length), stored: 0 })
            }
            Call::SetAttributes { inode, set } => Some(Need { inode: *inode, end: set.size?, stored: 0 }),
            _ => None,
        }
    }

    /// Bytes of the volume's limit that are not paid for yet.
    fn growth(&self, need: Need) -> u64 {
        let size = self.files.get(&need.inode).map_or(0, File::size);
        blocks(need.end).saturating_sub(blocks(self.room.paid.get(&need.inode).map_or(size, |paid| size.max(*paid))))
    }

    /// Whether a write may be answered from the buffer.
    pub(crate) fn is_covered(&self, need: Need) -> bool {
        let Room { volume, pool, .. } = &self.room;
        // What was paid for from an account that is overdrawn is not there.
        let grows = self.files.get(&need.inode).is_none_or(|file| need.end > file.limit());
        let fits = || volume.taken + u128::from(self.growth(need)) <= volume.until;
        (!grows || !self.counts_volume() || fits()) && (!self.config.client.exclusive || need.stored <= pool.left())
    }

    /// Takes it, there or not. Returns whether it was.
    pub(crate) fn pay(&mut self, need: Need) -> bool {
        let (covered, growth) = (self.is_covered(need), if self.shares() { 0 } else { self.growth(need) });
        let Room { volume, pool, paid, .. } = &mut self.room;
        volume.taken += u128::from(growth);
        pool.taken += u128::from(need.stored);
        if growth > 0 {
            paid.insert(need.inode, need.end);
        }
        self.room.is_due |= (growth > 0 && volume.taken > volume.low) || pool.taken > pool.low;
        covered
    }

    /// A file is cut: what it had is paid for again if it grows.
    pub(crate) fn room_cut(&mut self, inode: InodeId, size: u64) {
        self.room.paid.entry(inode).and_modify(|paid| *paid = size.min(*paid));
        self.room.promised.entry(inode).and_modify(|promised| *promised = size.min(*promised));
        if let (Some(Asking { unseen, .. }), Some(file)) = (&mut self.room.asking, self.files.get(&inode)) {
            // The answer may show as free what the file keeps under its bound.
            *unseen += u128::from(blocks(file.base.size));
        }
    }

    /// A file was refused what it had paid for.
    pub(crate) fn room_refused(&mut self, inode: InodeId) {
        self.room.is_due |= self.room.paid.remove(&inode).is_some();
    }

    /// Bytes that a file may ask for beyond those it needs, at the most: most of what is left stays for others.
    pub(crate) fn room_to_spare(&self) -> u64 {
        if self.counts_volume() { self.room.volume.left() / (8 * BLOCK_BYTES) * BLOCK_BYTES } else { u64::MAX }
    }

    /// The volume has less room than was counted on: its limit was lowered.
    pub(crate) fn room_revoked(&mut self) {
        let Room { volume, asking, is_due, .. } = &mut self.room;
        volume.grant(volume.taken.saturating_sub(1));
        if let Some(asking) = asking {
            // Its answer may be from before the change.
            asking.span = 0;
        }
        *is_due = true;
    }

    /// The session renews: a time to ask again.
    pub(crate) fn room_ages(&mut self) {
        self.room.is_due |= self.caching() || self.now >= self.room.asked_at + ASK_PAUSE;
    }

    /// Answers the `close` of a handle that may write, once the cluster can no longer refuse what is buffered of its file.
    pub(crate) fn close_when_secured(&mut self, id: CallId, inode: InodeId, handle: HandleId) {
        let Some(file) = self.files.get(&inode) else { return self.complete(id, Ok(Reply::Done)) };
        let closer = Closer { id, handle, target: file.number_next - 1, end: file.dirty.end() };
        self.room.closers.entry(inode).or_default().push(closer);
        self.finish_closers(inode);
        if self.room.closers.contains_key(&inode) {
            self.touched.insert(inode);
        }
    }

    /// Answers the closes of a file that need not wait any longer.
    pub(crate) fn finish_closers(&mut self, inode: InodeId) {
        for closer in self.room.closers.remove(&inode).unwrap_or_default() {
            // Writes to a shared file are acknowledged only when they are stored.
            let file =
                self.files.get(&inode).filter(|file| !file.losses.concerns(closer.handle) && !self.shares_file(inode));
            if !self.waits(closer.id) {
                continue;
            }
            if file.is_some_and(|file| !self.room.is_secured(file, &closer)) {
                self.room.closers.entry(inode).or_default().push(closer);
            } else {
                self.answer_close(closer.id, inode, closer.handle);
            }
        }
    }

    /// Asks how much there is, if that is due. At the end of a step, when files show all that was paid for.
    pub(crate) fn ask_for_room(&mut self) {
        let writes = matches!(self.session.state, State::Live) && !self.config.read_only;
        if !self.room.is_due || self.room.asking.is_some() || !writes || self.is_taking_up() {
            return;
        }
        (self.room.is_due, self.room.asked_at) = (false, self.now);
        self.room.promised.retain(|inode, _| self.files.get(inode).is_some_and(|file| !file.dirty.is_empty()));
        let (before, mut unseen) = (std::mem::take(&mut self.room.paid), 0);
        for (inode, file) in self.files.iter().filter(|(_, file)| !file.gone) {
            let is_asking = file.lane.is_some() || !file.changes.is_empty();
            let asked = before.get(inode).copied().filter(|_| is_asking).unwrap_or(0);
            let end = file.size().max(file.limit()).max(asked);
            let shown = if matches!(file.lane, Some(Lane::Change { .. })) { 0 } else { file.base.size };
            unseen += u128::from(blocks(end) - blocks(shown));
            self.room.paid.extend((end > file.size()).then_some((*inode, end)));
        }
        self.room.asking = Some(Asking { span: self.session.span, taken: self.room.volume.taken, unseen });
        // What an earlier process has left in the buffer was not paid for here.
        self.room.pool.taken = self.room.pool.taken.max(self.buffer.bytes.into());
        if self.room.stored.back().is_none_or(|(at, _)| self.now.since(*at) > POOL_LAG / 8) {
            self.room.stored.push_back((self.now, self.room.pool.taken.saturating_sub(self.buffer.bytes.into())));
        }
        self.ask(Query::StatVolume, Purpose::Room);
    }

    /// The service has answered; if with an error, it is asked with the next renewal.
    pub(crate) fn room_told(&mut self, result: Result<Outcome, ClientError>) {
        let (room, now) = (&mut self.room, self.now);
        let (Some(Asking { span, taken, unseen }), Ok(Outcome::Usage(usage))) = (room.asking.take(), result) else {
            return;
        };
        if span == self.session.span {
            // Only a limit is counted down. Without one, bounds and holes take nothing.
            let free = if usage.is_limited() { usage.bytes_free } else { u64::MAX };
            room.volume.grant((taken + u128::from(free)).saturating_sub(unseen));
            (room.volume_span, room.is_limited) = (span, usage.is_limited());
        } else {
            room.is_due = true;
        }
        while room.stored.get(1).is_some_and(|(at, _)| now.since(*at) >= POOL_LAG) {
            room.stored.pop_front();
        }
        // An outage of all storage nodes does not fill the pool.
        if !usage.has_no_storage() || self.config.client.exclusive {
            room.pool.grant(room.stored.front().map_or(0, |(_, stored)| *stored) + u128::from(usage.pool_share));
            room.pool_is_low = is_pool_low(&usage);
        }
        self.touched.extend(room.closers.keys());
        if room.pool_is_low {
            self.touched.extend(self.files.values().filter(|file| !file.dirty.is_empty()).map(|file| file.inode));
        }
        if usage.pool_share == 0 && usage.bytes_available >= MIB && now >= room.guess_until {
            room.guess_until = now + GUESS_PAUSE;
            self.timer(now + GUESS_PAUSE, Timer::Room);
        }
        self.room_made();
    }
}
