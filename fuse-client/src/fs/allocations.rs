//! `fallocate(2)`. Except when it punches a hole, it first checks the free space and preallocates it. So a refusal
//! changes no byte.

use super::calls::{Calls, unexpected};
use super::common::Common;
use super::privileges::PrivilegeRemover;
use crate::cache::Cache;
use crate::device::{Caller, Reply};
use holdfast_client::{Call, HandleId, Reply as Answered, Seek, ZeroMode};
use holdfast_types::InodeId;
use holdfast_types::limits::{BLOCK_BYTES, FILE_BYTES_MAX};
use holdfast_wire::allocation::Allocation;
use holdfast_wire::namespace::{Attributes, SetAttributes, SetTime, VolumeUsage};
use rustix::io::Errno;
use std::sync::Arc;

const KEEP_SIZE: u32 = libc::FALLOC_FL_KEEP_SIZE.cast_unsigned();
const PUNCH_HOLE: u32 = libc::FALLOC_FL_PUNCH_HOLE.cast_unsigned() | KEEP_SIZE;
const ZERO_RANGE: u32 = libc::FALLOC_FL_ZERO_RANGE.cast_unsigned();
const ZERO_KEEP: u32 = ZERO_RANGE | KEEP_SIZE;

/// The arguments of FALLOCATE.
#[derive(Clone, Copy)]
pub(super) struct Allocate {
    pub inode: InodeId,
    pub caller: Caller,
    pub handle: HandleId,
    pub offset: u64,
    pub length: u64,
    pub mode: u32,
}

/// A valid request, and the call that changes the file, unless the request only preallocates.
struct Plan {
    request: Allocate,
    change: Option<Call>,
}

/// A range of a file to search for holes. `room` is the free space, in bytes, that is left to fill them.
#[derive(Clone, Copy)]
struct HoleSearch {
    at: u64,
    end: u64,
    room: u64,
}

/// Serves FALLOCATE.
pub(super) struct Allocations {
    cache: Arc<Cache>,
    calls: Arc<Calls>,
    privileges: Arc<PrivilegeRemover>,
}

impl Allocations {
    pub fn new(common: &Common) -> Arc<Self> {
        Arc::new(Self {
            cache: common.cache.clone(),
            calls: common.calls.clone(),
            privileges: PrivilegeRemover::new(common),
        })
    }

    pub fn allocate(self: &Arc<Self>, reply: Reply, request: Allocate) {
        let Allocate { inode, handle, offset, length, mode, .. } = request;
        let Some(end) = offset.checked_add(length).filter(|end| *end <= FILE_BYTES_MAX && length > 0) else {
            return reply.error(Errno::FBIG);
        };
        if mode & KEEP_SIZE == 0 {
            self.cache.files().writes(inode, end);
            self.cache.known().size_may_rise(inode, end);
        }
        let change = match mode {
            KEEP_SIZE => None,
            // An empty range extends the file and changes no byte, which another host may be writing right now.
            0 => Some(Call::Zero { handle, offset: end, length: 0, mode: ZeroMode::Extend }),
            PUNCH_HOLE => Some(Call::Zero { handle, offset, length, mode: ZeroMode::KeepSize }),
            ZERO_KEEP => Some(Call::Zero { handle, offset, length, mode: ZeroMode::Clear }),
            ZERO_RANGE => Some(Call::Zero { handle, offset, length, mode: ZeroMode::Extend }),
            _ => return reply.error(Errno::OPNOTSUPP),
        };
        let plan = Plan { request, change };
        if mode == PUNCH_HOLE {
            return self.remove_privileges(reply, plan);
        }
        let this = self.clone();
        self.calls.ask_attributes(reply, inode, move |reply, file| this.check_space(reply, plan, file));
    }

    /// Fails a request that surely needs more space than is free, before it fills the pool in vain.
    fn check_space(self: &Arc<Self>, reply: Reply, plan: Plan, file: Attributes) {
        let Allocate { offset, length, .. } = plan.request;
        let new = match file.allocation() {
            Allocation::Mapped(used) => length.saturating_sub(used),
            _ => (offset + length).saturating_sub(offset.max(file.size.next_multiple_of(BLOCK_BYTES))),
        };
        if new == 0 && !file.awaits_recount() {
            return self.preallocate(reply, plan);
        }
        let this = self.clone();
        self.calls.ask(reply, Call::StatVolume, move |reply, answered| {
            let Answered::Usage(usage) = answered else { return unexpected(reply) };
            match allocation_error(&usage, length, new) {
                Some(errno) => reply.error(errno),
                // Skip this if the volume's limit hides the pool's free space. A limit already counts holes.
                None if file.awaits_recount() && usage.shows_pool() && !usage.has_no_storage() => {
                    let search =
                        HoleSearch { at: offset, end: offset + length - new, room: usage.bytes_available - new };
                    this.check_holes(reply, plan, search);
                }
                None => this.preallocate(reply, plan),
            }
        });
    }

    /// Fails a request if the holes in a range need more space than is free. Stops as soon as the rest of the range
    /// would fit whole.
    fn check_holes(self: &Arc<Self>, reply: Reply, plan: Plan, search: HoleSearch) {
        let HoleSearch { at, end, room } = search;
        if end.saturating_sub(at) <= room {
            return self.preallocate(reply, plan);
        }
        let call = Call::Seek { handle: plan.request.handle, offset: at, seek: Seek::Data };
        let this = self.clone();
        self.calls.ask(reply, call, move |reply, answered| {
            let Answered::Position(data) = answered else { return unexpected(reply) };
            let data = data.unwrap_or(end).clamp(at, end);
            let Some(room) = room.checked_sub(data - at) else { return reply.error(Errno::NOSPC) };
            this.skip_data(reply, plan, HoleSearch { at: data, end, room });
        });
    }

    /// Continues the search at the next hole.
    fn skip_data(self: &Arc<Self>, reply: Reply, plan: Plan, search: HoleSearch) {
        let call = Call::Seek { handle: plan.request.handle, offset: search.at, seek: Seek::Hole };
        let this = self.clone();
        self.calls.ask(reply, call, move |reply, answered| {
            let Answered::Position(hole) = answered else { return unexpected(reply) };
            let rest = HoleSearch { at: hole.unwrap_or(search.end), ..search };
            let next = this.clone();
            match this.cache.threads() {
                // Cached replies run on the caller's stack, which many extents would overflow.
                Some(threads) => threads.start(move |_| next.check_holes(reply, plan, rest)),
                None => next.check_holes(reply, plan, rest),
            }
        });
    }

    fn preallocate(self: &Arc<Self>, reply: Reply, plan: Plan) {
        let Allocate { handle, offset, length, .. } = plan.request;
        let this = self.clone();
        self.calls
            .ask(reply, Call::Allocate { handle, offset, length }, move |reply, _| this.remove_privileges(reply, plan));
    }

    fn remove_privileges(self: &Arc<Self>, reply: Reply, plan: Plan) {
        let changer = self.privileges.changer(plan.request.caller, None);
        let this = self.clone();
        self.privileges.drop_privileges(reply, plan.request.inode, changer, move |reply| this.change(reply, plan));
    }

    fn change(&self, reply: Reply, plan: Plan) {
        let Allocate { inode, handle, offset, length, mode, .. } = plan.request;
        let cache = self.cache.clone();
        let finish = move |reply: Reply, _| {
            if mode & KEEP_SIZE == 0 {
                cache.known().written_to(inode, offset + length);
            }
            reply.done();
        };
        match plan.change {
            // Zeroing gives the range's space back to the pool.
            Some(call) if mode & ZERO_RANGE != 0 => {
                let calls = self.calls.clone();
                let allocate = Call::Allocate { handle, offset, length };
                self.calls.ask(reply, call, move |reply, _| calls.ask(reply, allocate, finish));
            }
            Some(call) => self.calls.ask(reply, call, finish),
            // A call that changes no byte still updates the file's times, as on local file systems.
            None => {
                let set = SetAttributes { mtime: Some(SetTime::Now), ..SetAttributes::default() };
                self.calls.ask_done(reply, Call::SetAttributes { inode, set });
            }
        }
    }
}

/// The error, if `length` bytes cannot be allocated. At least `new` of them are not allocated yet.
fn allocation_error(usage: &VolumeUsage, length: u64, new: u64) -> Option<Errno> {
    if usage.is_limited() && new > usage.bytes_free {
        return Some(Errno::DQUOT);
    }
    (!usage.has_no_storage() && (new > usage.bytes_available || length > usage.bytes_max)).then_some(Errno::NOSPC)
}
