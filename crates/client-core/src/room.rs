//! Room that an exclusive mount knows to be there before it says that bytes are written, so that they are not refused later.
//!
//! ```text
//! call ──its room is known to be there──▶ paid for, and answered from the buffer
//!   └──it is not──▶ waits until nothing is buffered, whose room it could take──▶ answered when it is stored, or refused
//! ```
//! * Nobody else takes of the volume's limit: what was free when the service was asked is free still, but for what was paid for here.
//! * Of the pool the session has a share ([`VolumeUsage::pool_share`]). Each byte that is written is paid for, also over an old one.
//! * Whatever is in doubt counts twice. That costs speed near the end, and never an error: only the cluster refuses.

use crate::call::{Call, ZeroMode};
use crate::control::Purpose;
use crate::core::ClientCore;
use crate::error::ClientError;
use crate::file::{File, Lane};
use holdfast_types::limits::{BLOCK_BYTES, FILE_BYTES_MAX};
use holdfast_types::{InodeId, Instant};
use holdfast_wire::namespace::{Outcome, Query, VolumeUsage};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// What was stored so long ago shows in the pool's room: a heartbeat, the leader's word to other servers, and as much again.
const POOL_LAG: Duration = Duration::from_secs(3);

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

/// What is known of room.
#[derive(Default)]
pub(crate) struct Room {
    volume: Account,
    pool: Account,
    /// Up to which length files are paid for, where that may be more than their size.
    paid: BTreeMap<InodeId, u64>,
    /// The service is to be asked.
    pub is_due: bool,
    /// While the service is asked: what had been taken of the volume by then, and how much of that its answer may not show.
    asking: Option<(u128, u128)>,
    /// What of the pool's account had reached storage, at some moments of the last [`POOL_LAG`] and at the last one before.
    stored: VecDeque<(Instant, u128)>,
}

pub(crate) fn blocks(bytes: u64) -> u64 {
    bytes.min(FILE_BYTES_MAX).next_multiple_of(BLOCK_BYTES)
}

impl ClientCore {
    /// What a call takes, on an exclusive mount.
    pub(crate) fn need(&self, call: &Call) -> Option<Need> {
        match call {
            _ if !self.config.client.exclusive => None,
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

    /// Whether the room is known to be there.
    pub(crate) fn is_covered(&self, need: Need) -> bool {
        let Room { volume, pool, .. } = &self.room;
        // What was paid for from an account that is overdrawn is not there.
        let grows = self.files.get(&need.inode).is_none_or(|file| need.end > file.limit());
        (!grows || volume.taken + u128::from(self.growth(need)) <= volume.until) && need.stored <= pool.left()
    }

    /// Takes it, there or not. Returns whether it was.
    pub(crate) fn pay(&mut self, need: Need) -> bool {
        let (covered, growth) = (self.is_covered(need), self.growth(need));
        let Room { volume, pool, paid, .. } = &mut self.room;
        volume.taken += u128::from(growth);
        pool.taken += u128::from(need.stored);
        if growth > 0 {
            paid.insert(need.inode, need.end);
        }
        self.room.is_due |= volume.taken > volume.low || pool.taken > pool.low;
        covered
    }

    /// A file is cut: what it had is paid for again if it grows.
    pub(crate) fn room_cut(&mut self, inode: InodeId, size: u64) {
        self.room.paid.entry(inode).and_modify(|paid| *paid = size.min(*paid));
        if let (Some((_, unseen)), Some(file)) = (&mut self.room.asking, self.files.get(&inode)) {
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
        if self.config.client.exclusive { self.room.volume.left() / (8 * BLOCK_BYTES) * BLOCK_BYTES } else { u64::MAX }
    }

    /// Asks how much there is, if that is due. At the end of a step, when files show all that was paid for.
    pub(crate) fn ask_for_room(&mut self) {
        if !self.room.is_due || self.room.asking.is_some() || !self.caching() || self.is_taking_up() {
            return;
        }
        self.room.is_due = false;
        let (before, mut unseen) = (std::mem::take(&mut self.room.paid), 0);
        for (inode, file) in self.files.iter().filter(|(_, file)| !file.gone) {
            let is_asking = file.lane.is_some() || !file.changes.is_empty();
            let asked = before.get(inode).copied().filter(|_| is_asking).unwrap_or(0);
            let end = file.size().max(file.limit()).max(asked);
            let shown = if matches!(file.lane, Some(Lane::Change { .. })) { 0 } else { file.base.size };
            unseen += u128::from(blocks(end) - blocks(shown));
            self.room.paid.extend((end > file.size()).then_some((*inode, end)));
        }
        self.room.asking = Some((self.room.volume.taken, unseen));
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
        let Some((taken, unseen)) = room.asking.take() else { return };
        let Ok(Outcome::Usage(VolumeUsage { bytes_used, bytes_max, bytes_free, pool_share, .. })) = result else {
            return;
        };
        // Only a limit is counted down. Without one, bounds and holes take nothing.
        let free = if bytes_used.checked_add(bytes_free) == Some(bytes_max) { bytes_free } else { u64::MAX };
        room.volume.grant((taken + u128::from(free)).saturating_sub(unseen));
        while room.stored.get(1).is_some_and(|(at, _)| now.since(*at) >= POOL_LAG) {
            room.stored.pop_front();
        }
        room.pool.grant(room.stored.front().map_or(0, |(_, stored)| *stored) + u128::from(pool_share));
        self.room_made();
    }
}
