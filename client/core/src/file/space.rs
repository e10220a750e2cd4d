//! Space grants: a full volume or pool fails the `write` that does not fit, and none that has returned.
//!
//! ```text
//! write ──a grant covers it──▶ charged, and answered from the buffer
//!   └──none does──▶ waits for an empty buffer, so that it takes no other write's space──▶ answered when it is stored
//! ```
//! | | the volume's limit | the pool |
//! | --- | --- | --- |
//! | exclusive mount | `write` waits | `write` waits; `close` too while the pool is low |
//! | sole mount | `write` waits | `write` waits while the pool is low; `close` waits until the bytes are stored |
//! | shared mount | `write` waits until the bytes are reserved | as above |
//!
//! * Under the volume lease, only this mount uses up the free space. Acknowledged writes may exceed a limit that is
//!   lowered meanwhile.
//! * The session has a share of the pool ([`VolumeUsage::pool_share`]), to which overwrites are charged too. The share
//!   is not reserved, so it is not trusted while the pool is low: nearly full, or filling fast. What the pool
//!   refuses all the same is kept (`ops/writing/full_pool.rs`).
//! * An idle mount does not ask for the free space. Its grants are then outdated, and cover nothing until the answer to
//!   the query that its next write causes.
//! * Doubtful bytes count twice. That costs speed near the limit and never an error, because only the cluster refuses.

use super::filling::{self, Filling};
use super::reclaim::Reclaim;
use super::state::File;
use super::table::Files;
use crate::call::{Call, CallId, HandleId, ZeroMode};
use crate::lease::Leases;
use crate::sink::{Sink, Timer};
use holdfast_types::limits::{BLOCK_BYTES, FILE_BYTES_MAX};
use holdfast_types::size::MIB;
use holdfast_types::{InodeId, Instant};
use holdfast_wire::chunk::ByteRange;
use holdfast_wire::lease::{Rights, Scope};
use holdfast_wire::level::{Feature, Level};
use holdfast_wire::namespace::VolumeUsage;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// Stored bytes show in the pool's free space after this long: a heartbeat, its replication, and as much again.
const POOL_LAG: Duration = Duration::from_secs(3);
/// Other hosts may fill a pool with less than this before the session hears of it: a few seconds of a fast stream.
const POOL_LOW_BYTES: u64 = 2048 * MIB;
/// The same for the session's share, where the volume's limit hides the pool's free space.
const SHARE_LOW_BYTES: u64 = 256 * MIB;
/// A shared mount renews after each recall, and asks for the free space at most this often.
const QUERY_PAUSE: Duration = Duration::from_secs(1);
/// A mount is idle once it has for this long written nothing and had no file open for writing. By eye: the first write
/// afterwards may take a round trip, which a program that writes every few seconds should not pay.
const IDLE_AFTER: Duration = Duration::from_secs(30);
/// The pause before the next query while the service has no share to give yet.
const NO_SHARE_PAUSE: Duration = Duration::from_millis(250);

/// The space that a call takes.
#[derive(Clone, Copy)]
pub(crate) struct Need {
    pub inode: InodeId,
    /// Where holes are free, only the blocks from here to `end` count. `None`: a size reservation.
    pub start: Option<u64>,
    /// Elsewhere the file counts as this long.
    pub end: u64,
    pub pool_bytes: u64,
}

impl Need {
    pub fn of(call: &Call, files: &Files) -> Option<Self> {
        match call {
            Call::Write { handle, offset, data, .. } => {
                let (inode, mode) = files.handle(*handle)?;
                let length = data.len() as u64;
                let start = if mode.append { files.get(inode)?.length() } else { *offset };
                Some(Self {
                    inode,
                    start: Some(start),
                    end: start.saturating_add(length),
                    pool_bytes: blocks(start % BLOCK_BYTES + length),
                })
            }
            Call::Zero { handle, offset, length, mode: ZeroMode::Extend } => {
                let end = offset.saturating_add(*length);
                Some(Self { inode: files.handle(*handle)?.0, start: Some(end), end, pool_bytes: 0 })
            }
            Call::Allocate { handle, offset, length } => {
                let inode = files.handle(*handle)?.0;
                let end = offset.saturating_add(*length);
                Some(Self { inode, start: Some(*offset), end, pool_bytes: *length })
            }
            Call::SetAttributes { inode, set } => {
                Some(Self { inode: *inode, start: set.size, end: set.size?, pool_bytes: 0 })
            }
            _ => None,
        }
    }

    /// Whether the service has yet to grant any of it.
    fn is_beyond(self, file: &File) -> bool {
        let view = file.block_view();
        let Some(start) = self.start.filter(|_| view.has_free_holes()) else { return self.end > file.limit() };
        let range = ByteRange::new(start, self.end);
        let below_tail = ByteRange::new(0, view.tail());
        view.missing(range.within(below_tail)) > 0 || (!range.is_empty() && self.end > file.limit().max(view.tail()))
    }
}

/// Running totals of bytes.
#[derive(Default)]
struct SpaceGrant {
    charged: u128,
    granted: u128,
    /// Beyond this, the mount asks again.
    low: u128,
}

impl SpaceGrant {
    fn left(&self) -> u64 {
        u64::try_from(self.granted.saturating_sub(self.charged)).unwrap_or(u64::MAX)
    }

    fn set(&mut self, granted: u128) {
        self.granted = granted;
        self.low = self.charged.midpoint(granted);
    }
}

/// A `close` that waits until the cluster can no longer refuse the writes before it.
struct Closer {
    id: CallId,
    handle: HandleId,
    /// The number of the last of those writes, and their end.
    target: u64,
    end: u64,
}

/// A query for the free space that is in flight.
struct Query {
    cache_epoch: u64,
    /// What had been charged to the volume, and how much of that the answer may not show.
    charged: u128,
    unseen: u128,
}

#[derive(Default)]
pub(crate) struct Space {
    pub reclaim: Reclaim,
    is_exclusive: bool,
    volume: SpaceGrant,
    /// The cache epoch for which `volume` holds.
    volume_epoch: u64,
    /// The last answer showed a limit.
    is_limited: bool,
    pool: SpaceGrant,
    is_pool_low: bool,
    /// Storage has refused a request for lack of space, which answers may not show before this time.
    full_until: Instant,
    filling: Filling,
    /// The end of each file's writes that were acknowledged on the strength of `volume`.
    promised: BTreeMap<InodeId, u64>,
    /// The length that each file was charged for, where that may exceed its size.
    charged: BTreeMap<InodeId, u64>,
    closers: BTreeMap<InodeId, Vec<Closer>>,
    is_query_due: bool,
    /// A renewal calls for a query, unless the mount is idle.
    is_refresh_due: bool,
    query: Option<Query>,
    /// When the last query was sent, or left out.
    queried_at: Instant,
    /// The first of the renewals that have found the mount without writes, up to the last one.
    unused_since: Option<Instant>,
    /// A renewal has gone without a query since the last answer.
    is_outdated: bool,
    timer: Instant,
    /// How much of the pool's charges had reached storage: samples from the last [`POOL_LAG`], and one before.
    stored: VecDeque<(Instant, u128)>,
}

pub(super) fn blocks(bytes: u64) -> u64 {
    bytes.min(FILE_BYTES_MAX).next_multiple_of(BLOCK_BYTES)
}

/// The bytes that the service last counted for a file.
fn counted(file: &File) -> u64 {
    file.base().allocation().bytes(file.base().size)
}

/// What a file may cost if it is reserved up to `end`, and the answer to a query may not show.
fn unseen(file: &File, end: u64) -> u128 {
    let view = file.block_view();
    let written = if view.is_dense() { blocks(file.length()) - counted(file) } else { view.uncounted() };
    let freed = if file.queue.is_changing_data() { counted(file) } else { 0 };
    [written, blocks(end) - blocks(file.length()), freed, file.queue.allocating_bytes()].map(u128::from).iter().sum()
}

fn is_nearly_full(usage: &VolumeUsage) -> bool {
    usage.bytes_available < POOL_LOW_BYTES && (usage.shows_pool() || usage.pool_share < SHARE_LOW_BYTES)
}

impl Space {
    pub fn new(is_exclusive: bool) -> Self {
        Self { is_exclusive, ..Self::default() }
    }

    /// Whether the mount counts down the volume's limit.
    fn counts_volume(&self, leases: &Leases) -> bool {
        self.is_exclusive
            || (leases.has(Scope::Volume, Rights::COUNT_QUOTA) && self.volume_epoch == leases.cache_epoch())
    }

    /// The most that a file may reserve beyond its need. Most of the rest stays for other files.
    pub fn spare_bytes(&self, leases: &Leases) -> u64 {
        if self.counts_volume(leases) { self.volume.left() / (8 * BLOCK_BYTES) * BLOCK_BYTES } else { u64::MAX }
    }

    fn growth(&self, need: Need, file: Option<&File>) -> u64 {
        let charged = self.charged.get(&need.inode).copied().unwrap_or(0);
        let length = blocks(file.map_or(0, File::length));
        let Some(view) = file.map(File::block_view).filter(|view| view.has_free_holes()) else {
            return blocks(need.end).saturating_sub(length.max(blocks(charged)));
        };
        let prepaid = ByteRange::new(length.max(view.tail()), blocks(charged));
        match need.start.map(|start| ByteRange::new(start, need.end).outer()) {
            Some(range) => view.missing(range) - view.missing(range.within(prepaid)),
            None => blocks(need.end).saturating_sub(prepaid.end),
        }
    }

    /// Whether a write may be answered from the buffer. An earlier charge does not help if the grant is overdrawn.
    pub fn covers(&self, need: Need, file: Option<&File>, leases: &Leases) -> bool {
        let grows = file.is_none_or(|file| need.is_beyond(file));
        let fits = || self.volume.charged + u128::from(self.growth(need, file)) <= self.volume.granted;
        let fits_volume = !grows || !self.counts_volume(leases) || (fits() && !self.is_outdated);
        let pool_left = if self.is_outdated { 0 } else { self.pool.left() };
        let counts_pool = self.is_exclusive || self.is_pool_low;
        fits_volume && (!counts_pool || need.pool_bytes <= pool_left)
    }

    /// Whether a write must wait for its reservation or claim, because other mounts use up the same limit.
    pub fn needs_grant(&self, need: Need, file: Option<&File>, leases: &Leases, is_limited: bool) -> bool {
        let may_be_limited = is_limited || self.is_limited || self.is_outdated;
        // A write that has not been granted yet may have put this one's blocks on the list to claim.
        let is_ungranted = |file: &File| need.is_beyond(file) || file.block_view().has_unclaimed();
        may_be_limited && !self.counts_volume(leases) && file.is_none_or(is_ungranted)
    }

    /// Charges a need, covered or not. Returns whether it was.
    pub fn charge(&mut self, need: Need, file: Option<&File>, leases: &Leases) -> bool {
        let is_covered = self.covers(need, file, leases);
        let growth = if leases.covers(Scope::Volume, Rights::COUNT_QUOTA) { self.growth(need, file) } else { 0 };
        self.volume.charged += u128::from(growth);
        self.pool.charged += u128::from(need.pool_bytes);
        if growth > 0 {
            let charged = self.charged.entry(need.inode).or_default();
            *charged = need.end.max(*charged);
        }
        self.is_query_due |= (growth > 0 && self.volume.charged > self.volume.low) || self.pool.charged > self.pool.low;
        self.is_query_due |= self.is_outdated && self.query.is_none();
        self.unused_since = None;
        is_covered
    }

    /// Lets `close` rely on the grant for a buffered write, instead of waiting for its reservation. That needs a
    /// service at a `level` that lets this mount exceed a limit which it learns of too late.
    pub fn promise(&mut self, file: &mut File, end: u64, leases: &Leases, is_limited: bool, level: Level) {
        let inode = file.inode();
        let is_unlimited = !self.is_outdated && !self.is_limited && !is_limited;
        let may_overdraw = leases.covers(inode, Rights::CHANGE) || level.has(Feature::DelegatedOverdrafts);
        if self.counts_volume(leases) || (is_unlimited && leases.is_held(inode) && may_overdraw) {
            let promised = self.promised.entry(inode).or_default();
            *promised = end.max(*promised);
            file.blocks.promise();
        }
    }

    /// Returns, once, whether promised writes lie beyond a refused reservation. If so the limit was lowered.
    pub fn take_broken_promise(&mut self, file: &File) -> bool {
        let is_broken = self.promised.remove(&file.inode()).is_some_and(|end| end > file.limit());
        if is_broken {
            self.on_limit_lowered();
        }
        is_broken
    }

    /// The grant has promised too much, and holds no longer.
    pub fn on_limit_lowered(&mut self) {
        self.volume.set(self.volume.charged.saturating_sub(1));
        // Its answer may predate the change.
        if let Some(query) = &mut self.query {
            query.cache_epoch = 0;
        }
        self.is_query_due = true;
    }

    /// A truncated file is charged again if it grows.
    pub fn on_truncate(&mut self, file: &File, size: u64) {
        self.charged.entry(file.inode()).and_modify(|end| *end = size.min(*end));
        self.promised.entry(file.inode()).and_modify(|end| *end = size.min(*end));
        // The answer may show as free what the file keeps under its reservation.
        if let Some(query) = &mut self.query {
            query.unseen += u128::from(counted(file));
        }
    }

    pub fn on_refused(&mut self, inode: InodeId) {
        self.is_query_due |= self.charged.remove(&inode).is_some();
    }

    /// Storage has refused a request for lack of space. The mount acknowledges no more, and flushes what it has.
    pub fn on_pool_full(&mut self, files: &mut Files, now: Instant) {
        self.full_until = now + POOL_LAG;
        self.pool.set(self.pool.charged);
        if !std::mem::replace(&mut self.is_pool_low, true) {
            files.touch_where(|file| !file.data.dirty().is_empty());
        }
    }

    // ---- closing ----

    pub fn is_pool_ample(&self) -> bool {
        !self.is_outdated && !self.is_pool_low && self.pool.charged <= self.pool.granted
    }

    /// Whether a file flushes without delay: a `close` waits for it, or the pool may soon refuse it.
    pub fn hurries(&self, file: &File) -> bool {
        (self.is_pool_low && !file.open.has_writers()) || (!self.is_pool_ample() && self.has_closers(file.inode()))
    }

    pub fn has_closers(&self, inode: InodeId) -> bool {
        self.closers.contains_key(&inode)
    }

    /// The closes of a file that wait, oldest first.
    pub fn closers(&self, inode: InodeId) -> impl DoubleEndedIterator<Item = CallId> {
        self.closers.get(&inode).into_iter().flatten().map(|closer| closer.id)
    }

    pub fn add_closer(&mut self, id: CallId, handle: HandleId, file: &File) {
        let closer = Closer { id, handle, target: file.data.last_number(), end: file.data.dirty().end() };
        self.closers.entry(file.inode()).or_default().push(closer);
    }

    /// Whether the cluster can no longer refuse a file's dirty bytes up to `end`.
    pub fn is_granted(&self, file: &File, end: u64) -> bool {
        let granted = file.limit().max(self.promised.get(&file.inode()).copied().unwrap_or(0));
        let is_counted = file.blocks.is_promised() || !file.block_view().has_unclaimed();
        end.min(file.data.dirty().end()) <= granted && is_counted && self.is_pool_ample()
    }

    /// Takes a close that need not wait any longer. Without `file`, none has to.
    pub fn pop_closer(&mut self, sink: &Sink, inode: InodeId, file: Option<&File>) -> Option<(CallId, HandleId)> {
        let mut closers = self.closers.remove(&inode)?;
        closers.retain(|closer| sink.calls.is_pending(closer.id));
        let is_done = |closer: &Closer, file: &File| {
            self.is_granted(file, closer.end)
                || closer.target < file.data.durable_below()
                || file.losses.concerns(closer.handle)
        };
        let done = closers.iter().position(|closer| file.is_none_or(|file| is_done(closer, file)));
        let done = done.map(|index| closers.remove(index));
        self.closers.extend((!closers.is_empty()).then_some((inode, closers)));
        done.map(|closer| (closer.id, closer.handle))
    }

    // ---- queries ----

    pub fn request_query(&mut self) {
        self.is_query_due = true;
    }

    /// Once `df` shows a limit or a nearly full pool, the grants must not wait for the next renewal to follow it.
    pub fn on_shown(&mut self, usage: &VolumeUsage) {
        if is_nearly_full(usage) && !usage.has_no_storage() && usage.pool_share < self.pool.left() {
            self.pool.set(self.pool.charged + u128::from(usage.pool_share));
            self.is_pool_low = true;
        }
        self.is_query_due |= usage.is_limited() && self.volume.left() > usage.bytes_free;
    }

    pub fn on_renewal(&mut self, leases: &Leases, now: Instant) {
        self.is_refresh_due |= leases.has(Scope::Volume, Rights::COUNT_QUOTA) || now >= self.queried_at + QUERY_PAUSE;
    }

    /// Repeats the query for a renewal, unless the mount is idle.
    fn refresh(&mut self, files: &Files, buffered: u64, now: Instant) {
        if buffered > 0 || files.iter().any(|file| file.open.has_writers()) {
            self.unused_since = None;
        }
        if now.since(*self.unused_since.get_or_insert(now)) < IDLE_AFTER {
            self.is_query_due = true;
        } else {
            self.is_outdated = true;
            self.queried_at = now;
        }
    }

    /// Returns whether to send a query. To be called at the end of a step, when the files show all that was charged.
    pub fn begin_query(&mut self, files: &Files, buffered: u64, cache_epoch: u64, now: Instant) -> bool {
        if std::mem::take(&mut self.is_refresh_due) {
            self.refresh(files, buffered, now);
        }
        if !self.is_query_due || self.query.is_some() {
            return false;
        }
        self.is_query_due = false;
        self.queried_at = now;
        self.promised.retain(|inode, _| files.get(*inode).is_some_and(|file| !file.data.dirty().is_empty()));
        let before = std::mem::take(&mut self.charged);
        let mut unseen = 0;
        for file in files.iter().filter(|file| !file.is_gone()) {
            let requested = before.get(&file.inode()).copied().filter(|_| !file.queue.is_idle());
            let end = file.length().max(file.limit()).max(requested.unwrap_or(0));
            unseen += self::unseen(file, end);
            self.charged.extend((end > file.length()).then_some((file.inode(), end)));
        }
        self.query = Some(Query { cache_epoch, charged: self.volume.charged, unseen });
        // What the previous worker left in the buffer was not charged here.
        self.pool.charged = self.pool.charged.max(buffered.into());
        if self.stored.back().is_none_or(|(at, _)| now.since(*at) > POOL_LAG / 8) {
            self.stored.push_back((now, self.pool.charged.saturating_sub(buffered.into())));
        }
        true
    }

    /// Without `usage` the query has failed, and the next renewal repeats it.
    pub fn on_answer(&mut self, sink: &mut Sink, files: &mut Files, usage: Option<VolumeUsage>, cache_epoch: u64) {
        let Some(query) = self.query.take() else { return };
        let Some(usage) = usage else { return };
        let now = sink.now();
        if std::mem::take(&mut self.is_outdated) {
            // It takes a second answer to tell how fast the pool fills.
            sink.timer_in(filling::STEP, Timer::Space);
        }
        if query.cache_epoch == cache_epoch {
            // Without a limit, reservations and holes take nothing.
            let free = if usage.is_limited() { usage.bytes_free } else { u64::MAX };
            self.volume.set((query.charged + u128::from(free)).saturating_sub(query.unseen));
            self.volume_epoch = cache_epoch;
            self.is_limited = usage.is_limited();
        } else {
            self.is_query_due = true;
        }
        while self.stored.get(1).is_some_and(|(at, _)| now.since(*at) >= POOL_LAG) {
            self.stored.pop_front();
        }
        // An outage of all storage nodes does not fill the pool.
        if (!usage.has_no_storage() || self.is_exclusive) && now >= self.full_until {
            self.pool.set(self.stored.front().map_or(0, |(_, stored)| *stored) + u128::from(usage.pool_share));
            self.is_pool_low = self.filling.is_fast(usage, now) || is_nearly_full(&usage);
        }
        for inode in self.closers.keys() {
            files.touch(*inode);
        }
        if self.is_pool_low {
            files.touch_where(|file| !file.data.dirty().is_empty());
        }
        if usage.pool_share == 0 && usage.bytes_available >= MIB && now >= self.timer {
            self.timer = now + NO_SHARE_PAUSE;
            sink.timer_at(self.timer, Timer::Space);
        }
    }
}
