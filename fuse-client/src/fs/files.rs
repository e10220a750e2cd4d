//! Reads, seeks, syncs and closes of open files.

use super::calls::{Calls, Outcome, unexpected};
use super::common::Common;
use super::compat::JoinedAppends;
use super::guarded_reads::GuardedReads;
use super::hand_overs::HandOvers;
use super::locks::Locks;
use super::mappings::Mappings;
use super::short_reads::{ReadVerdict, ShortReads};
use super::waiting::Patience;
use crate::cache::{Cache, PageRead, Reading};
use crate::callers::Callers;
use crate::device::{Answer, Reply};
use crate::errno;
use crate::handles::Handles;
use crate::volume::Volume;
use holdfast_client::{Call, Data, HandleId, Reply as Answered, Seek};
use holdfast_types::InodeId;
use holdfast_wire::chunk::ByteRange;
use rustix::io::Errno;
use std::sync::Arc;

/// A read fails after this many tries if its file keeps growing and shrinking. By eye.
const READS_MAX: u32 = 16;

/// The arguments of READ.
#[derive(Clone, Copy)]
pub(super) struct Read {
    pub inode: InodeId,
    pub handle: u64,
    pub offset: u64,
    pub size: u32,
    /// The read fills the page cache.
    pub fills: bool,
}

/// Serves READ, LSEEK, FSYNC, FLUSH and RELEASE.
pub(super) struct Files {
    volume: Arc<dyn Volume>,
    cache: Arc<Cache>,
    handles: Arc<Handles>,
    calls: Arc<Calls>,
    mappings: Arc<Mappings>,
    locks: Arc<Locks>,
    joined_appends: Arc<JoinedAppends>,
    hand_overs: Arc<HandOvers>,
    short_reads: Arc<ShortReads>,
    guarded_reads: Arc<GuardedReads>,
}

impl Files {
    pub fn new(
        common: &Common,
        locks: &Arc<Locks>,
        joined_appends: &Arc<JoinedAppends>,
        hand_overs: &Arc<HandOvers>,
        short_reads: &Arc<ShortReads>,
    ) -> Arc<Self> {
        Arc::new(Self {
            volume: common.volume.clone(),
            cache: common.cache.clone(),
            handles: common.handles.clone(),
            calls: common.calls.clone(),
            mappings: Mappings::new(common),
            locks: locks.clone(),
            joined_appends: joined_appends.clone(),
            hand_overs: hand_overs.clone(),
            short_reads: short_reads.clone(),
            guarded_reads: GuardedReads::new(common, hand_overs),
        })
    }

    pub fn read(self: &Arc<Self>, reply: Reply, read: Read) {
        let Read { inode, offset, size, fills, .. } = read;
        if !fills {
            return self.fetch(reply, read, None, 0);
        }
        let pages = PageRead { inode, offset, request: reply.unique() };
        let reading = self.cache.files().read_pages(&*self.volume, pages, size.into());
        let this = self.clone();
        let (request, bytes) = (reply.unique(), offset..offset + u64::from(size));
        self.hand_overs.admit_read(inode, request, bytes, move || this.fetch(reply, read, Some(reading), 0));
    }

    /// `tries`: how often the file has changed under this request.
    fn fetch(self: &Arc<Self>, reply: Reply, read: Read, reading: Option<Reading>, tries: u32) {
        let Read { inode, handle, offset, size, .. } = read;
        let call = Call::Read { handle: HandleId(handle), offset, length: size, is_direct: reading.is_none() };
        let this = self.clone();
        let patience = if reading.is_some() { Patience::ForPages } else { Patience::Long };
        self.calls.ask_within(reply, call, patience, move |reply, answered| {
            let Answered::Data(data) = answered else { return unexpected(reply) };
            let Some(reading) = reading else { return reply.finish(Ok(Answer::Data(data.pieces))) };
            let length = data.len() as u64;
            let pages = offset..offset + u64::from(size);
            if this.volume.is_guarded(inode, ByteRange::new(pages.start, pages.end)) {
                let guarded_reads = this.guarded_reads.clone();
                let again = move |reply| this.fetch(reply, read, Some(reading), tries);
                return guarded_reads.wait(reply, inode, HandleId(handle), pages, again);
            }
            if length == u64::from(size) {
                return this.fill(reply, read, reading, data);
            }
            this.short_reads.clone().judge(reading, length, move |reading, verdict| match verdict {
                ReadVerdict::Answer => this.fill(reply, read, reading, data),
                ReadVerdict::ReadAgain if tries < READS_MAX => this.fetch(reply, read, Some(reading), tries + 1),
                ReadVerdict::ReadAgain => reply.error(Errno::INTR),
            });
        });
    }

    fn fill(&self, reply: Reply, read: Read, reading: Reading, data: Data) {
        let (length, thread) = (data.len() as u64, reply.pid());
        self.volume.paged(read.inode, read.offset, length);
        reading.finish(length, thread, move || reply.finish(Ok(Answer::Data(data.pieces))));
    }

    /// `lseek(2)` with `SEEK_DATA` or `SEEK_HOLE`; the kernel handles the other kinds. Dirty mapped pages are not
    /// holes.
    pub fn seek(&self, reply: Reply, inode: InodeId, handle: u64, offset: u64, whence: u32) {
        let Some(call) = seek_call(HandleId(handle), offset, whence) else { return reply.error(Errno::INVAL) };
        let calls = self.calls.clone();
        self.mappings.after_mapped_stores(inode, reply.pid(), move || calls.ask(reply, call, answer_position));
    }

    pub fn fsync(&self, reply: Reply, inode: InodeId, handle: u64, data_only: bool) {
        let call = Call::Fsync { inode, handle: Some(HandleId(handle)), data_only };
        let handles = self.handles.clone();
        self.calls.ask_all(reply, call, move |reply, result| finish(reply, result, handles.take_out_of_space(handle)));
    }

    /// `close(2)` of one descriptor.
    pub fn flush(self: &Arc<Self>, reply: Reply, inode: InodeId, handle: u64, owner: u64) {
        let this = self.clone();
        self.locks.unlock_closed(reply, inode, owner, move |reply| this.flush_data(reply, handle));
    }

    fn flush_data(&self, reply: Reply, handle: u64) {
        // A child closes what it has inherited when it starts a program. The writer is not done with the file, so the
        // child neither waits for the data nor takes an error that the writer is to get.
        let writer = self.handles.writer(handle);
        if writer != 0 && Callers::host().is_of_other_process(reply.pid(), writer) == Ok(true) {
            return reply.done();
        }
        let call = Call::Flush { handle: HandleId(handle) };
        let handles = self.handles.clone();
        self.calls.ask_all_within(reply, call, Patience::LongUnlessKilled, move |reply, result| {
            if let Err(error) = &result
                && error.is_out_of_space()
            {
                handles.set_out_of_space(handle, errno::of_client(error));
            }
            finish(reply, result, handles.out_of_space(handle));
        });
    }

    /// The last descriptor and the last mapping of an open file are gone.
    pub fn release(&self, reply: Reply, inode: InodeId, number: u64) {
        self.locks.unlock_released(inode, number);
        self.cache.files().closed(number);
        self.joined_appends.end_call(inode, number);
        self.hand_overs.closed(inode, number);
        for handle in self.handles.closed(number) {
            self.volume.release_handle(handle);
        }
        reply.done();
    }
}

/// The call for an LSEEK. `None` if `whence` is neither `SEEK_DATA` nor `SEEK_HOLE`.
pub(super) fn seek_call(handle: HandleId, offset: u64, whence: u32) -> Option<Call> {
    let seek = match whence.cast_signed() {
        libc::SEEK_DATA => Seek::Data,
        libc::SEEK_HOLE => Seek::Hole,
        _ => return None,
    };
    Some(Call::Seek { handle, offset, seek })
}

/// Answers an LSEEK.
pub(super) fn answer_position(reply: Reply, answered: Answered) {
    match answered {
        Answered::Position(Some(at)) => reply.finish(Ok(Answer::Offset(at))),
        Answered::Position(None) => reply.error(Errno::NXIO),
        _ => unexpected(reply),
    }
}

/// Answers a request with the call's error, or else with an earlier one.
fn finish(reply: Reply, result: Outcome, earlier: Option<Errno>) {
    match result.err().map(|error| errno::of_client(&error)).or(earlier) {
        Some(errno) => reply.error(errno),
        None => reply.done(),
    }
}
