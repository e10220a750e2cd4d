//! Ranges that are made zeros: `fallocate(2)` with its flags that punch holes and zero ranges.

use crate::assembly::Content;
use crate::call::{Call, CallId, Reply, ZeroMode};
use crate::core::ClientCore;
use crate::data::{DataPurpose, chunk_key};
use crate::error::ClientError;
use crate::file::{Change, Lane, Waiter};
use crate::survey::{Allocated, Question, Survey, Zeroing};
use holdfast_types::InodeId;
use holdfast_types::limits::{CHUNK_BYTES, FILE_BYTES_MAX};
use holdfast_types::size::pieces;
use holdfast_wire::chunk::ChunkOp;
use holdfast_wire::namespace::{NamespaceError, SetAttributes, SetTime};
use std::collections::BTreeSet;
use std::collections::btree_map::Entry;

/// Up to this length every chunk of a range is zeroed, whether or not it exists. By eye: a few requests cost less than one more round trip.
const UNSURVEYED_BYTES_MAX: u64 = 16 * CHUNK_BYTES;

impl ClientCore {
    /// Takes such a call; it waits for its turn in the file's lane.
    pub(crate) fn zero(&mut self, id: CallId, call: Call) {
        let Call::Zero { handle, offset, length, mode } = call else { return };
        let Some(open) = self.handles.get(&handle) else { return self.complete(id, Err(ClientError::BadHandle)) };
        let inode = open.inode;
        if self.config.read_only {
            return self.complete(id, Err(NamespaceError::ReadOnly.into()));
        }
        if offset.checked_add(length).is_none_or(|end| end > FILE_BYTES_MAX) {
            return self.complete(id, Err(NamespaceError::TooLarge.into()));
        }
        if self.zeroed_before(id, inode) || !self.take_room(id, call) {
            return;
        }
        let through = self.write_through(inode);
        let file = self.files.get_mut(&inode).expect("a handle keeps its file");
        if through {
            file.wants_fresh = file.number_next;
            file.number_next += 1;
        }
        file.changes.push_back(Change::Zero(Zeroing { id, offset, length, extend: mode == ZeroMode::Extend }));
        self.touched.insert(inode);
    }

    /// The call has its turn. A large range is surveyed first.
    pub(crate) fn begin_zero(&mut self, inode: InodeId, zeroing: Zeroing) {
        let groups = self.session.volume().groups;
        let Some(file) = self.files.get_mut(&inode) else { return };
        let end = (zeroing.offset + zeroing.length).min(file.stored_end());
        if end.saturating_sub(zeroing.offset) <= UNSURVEYED_BYTES_MAX {
            return self.run_zero(inode, zeroing, None);
        }
        file.lane = Some(Lane::Change { left: 1 });
        let chunks = (zeroing.offset / CHUNK_BYTES, (end - 1) / CHUNK_BYTES);
        let (survey, questions) = Survey::new(zeroing, file.base.generation, chunks, groups);
        self.surveys.insert(inode, survey);
        questions.into_iter().for_each(|question| self.ask_group(inode, question));
    }

    fn ask_group(&mut self, inode: InodeId, question: Question) {
        let Some(generation) = self.surveys.get(&inode).map(Survey::generation) else { return };
        let Question { name, from, upto } = question;
        let op = ChunkOp::Allocated { volume: self.session.volume().id, inode, generation, from, upto };
        self.data_start(name, inode, op, Vec::new(), DataPurpose::Survey { inode, question });
    }

    /// A group has said where it has data.
    pub(crate) fn surveyed(&mut self, inode: InodeId, question: Question, answer: Allocated) {
        let Entry::Occupied(mut survey) = self.surveys.entry(inode) else { return };
        if let Some(next) = survey.get_mut().on_answer(question, answer) {
            return self.ask_group(inode, next);
        }
        let Some(file) = self.files.get_mut(&inode).filter(|_| survey.get().is_complete()) else { return };
        file.lane = None;
        self.touched.insert(inode);
        let is_same_content = survey.get().generation() == file.base.generation;
        match survey.remove().finish() {
            // An interrupted call must not zero what its caller writes next.
            (zeroing, _) if !self.waits(zeroing.id) => {}
            (zeroing, Err(error)) => self.complete(zeroing.id, Err(error)),
            (zeroing, Ok(held)) if is_same_content => self.run_zero(inode, zeroing, Some(held)),
            (zeroing, Ok(_)) => self.begin_zero(inode, zeroing),
        }
    }

    /// `held`: the chunks that hold data, if the range was surveyed.
    fn run_zero(&mut self, inode: InodeId, zeroing: Zeroing, held: Option<BTreeSet<u64>>) {
        let Zeroing { id, offset, length, extend } = zeroing;
        let volume = self.session.volume().clone();
        let stamp = self.stamp();
        let now = self.now;
        let Some(file) = self.files.get_mut(&inode) else { return };
        let end = if extend { offset + length } else { (offset + length).min(file.size()) };
        let grows = extend && end > file.size();
        let nothing = offset >= end;
        if grows || nothing {
            // What the inode alone can say is said afterwards: the new size, or the time where no byte was to be changed.
            let (size, mtime) = (grows.then_some(end), nothing.then_some(SetTime::Now));
            let set = SetAttributes { size, mtime, ..SetAttributes::default() };
            file.changes.push_front(Change::Set { id, set, quiet: true });
        }
        if nothing {
            self.touched.insert(inode);
            return;
        }
        // A buffered end of the file must stay its end: only the size of what is cut may vanish with it.
        let size = file.size();
        if self.notes.on {
            file.dirty.keep();
        }
        let replaced = file.dirty.cut(offset, end);
        file.cut_unconfirmed(offset, end);
        if file.size() < size {
            let last = bytes::Bytes::from_static(&[0]);
            let fresh = (file.number_next, now);
            file.number_next += 1;
            // Who waits for a write that made the file so long waits for this byte in its place.
            let (number, since) = replaced.unwrap_or(fresh);
            file.dirty.insert(size - 1, last, number, since);
        }
        file.mtime = Some(stamp);
        file.sparse = !file.base.sparse;
        file.written_at = now;
        let target = file.number_next;
        file.number_next += 1;
        let stored = end.min(file.stored_end()).min(file.base.trim_from.unwrap_or(u64::MAX));
        let within =
            |start: u64, end: u64| pieces(start.max(offset), end.min(stored).saturating_sub(start.max(offset)));
        let parts: Vec<_> = match held {
            Some(held) => {
                held.iter().flat_map(|chunk| within(chunk * CHUNK_BYTES, (chunk + 1) * CHUNK_BYTES)).collect()
            }
            None => within(offset, stored).collect(),
        };
        file.lane = (!parts.is_empty()).then_some(Lane::Change { left: parts.len() });
        let through = self.write_through(inode);
        if !grows {
            // Zeros are durable when storage has answered; their time is published at once only if nothing is buffered.
            let data_only = !through;
            let file = self.files.get_mut(&inode).expect("seen above");
            file.await_sync(target, data_only, Waiter::Call(id, Reply::Done));
        }
        let keys: Vec<_> = parts.iter().map(|p| chunk_key(&volume, &self.files[&inode].base, p.index)).collect();
        self.pages.remove(inode, offset, end);
        if self.shares_file(inode) {
            self.reads.overwritten(inode, offset, end);
        } else {
            self.reads.replaced(inode, offset, end, &Content::Zeros, through.then_some(target));
        }
        self.recount(inode);
        self.note_zeroed(id, grows.then_some(end));
        for (part, chunk) in parts.into_iter().zip(keys) {
            let op = ChunkOp::Zero { chunk, offset: part.offset, length: part.length };
            self.data_start(part.index, inode, op, Vec::new(), DataPurpose::Zero { inode });
        }
        self.touched.insert(inode);
    }

    /// One part of a range reads as zeros, or never will.
    pub(crate) fn zeroed(&mut self, inode: InodeId, result: Result<(), ClientError>) {
        self.touched.insert(inode);
        let Some(file) = self.files.get_mut(&inode) else { return };
        if let Some(Lane::Change { left }) = &mut file.lane {
            *left -= 1;
            if *left == 0 {
                file.lane = None;
            }
        }
        if let Err(error) = result {
            self.lost(inode, 0, error);
        }
    }
}
