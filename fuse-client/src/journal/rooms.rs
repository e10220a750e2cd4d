//! The request buffers in shared memory, where the next worker finds the requests that were being dispatched.
//!
//! Each serving thread has a *room* in the journal's region. It reads only the first bytes of a request there, and the
//! rest into a [`Landing`] in the write buffer's memory. A large write keeps that block, so its data is never copied.
//! Without a landing, the whole request goes to the room: in a journal of a format before 5, or while no block is free.
//!
//! Invariant: while a room holds a header, the thread's word names the block that holds the rest, and that block is
//! neither free nor written. The word is 0 if the room holds the rest itself.

use super::log::{Layout, Log, PAGE};
use crate::device::abi::{IN_HEADER_BYTES, op};
use crate::device::{BUFFER_BYTES, REQUEST_BYTES_MAX, Received, RequestBuffer, WRITE_HEAD_BYTES, decode, is_answered};
use crate::memfd::{Arena, LANDING_BYTES, Landing, Region, Window};
use bytes::Bytes;
use std::io::IoSliceMut;
use std::sync::Arc;

const _: () = assert!(LANDING_BYTES == REQUEST_BYTES_MAX as usize, "the kernel requires space for the largest write");

/// The rooms of one mount.
#[derive(Clone, Debug)]
pub(super) struct Rooms {
    pub region: Arc<Region>,
    pub arena: Arc<Arena>,
    pub layout: Layout,
}

/// One thread's use of its room.
pub(super) struct Room {
    rooms: Rooms,
    thread: usize,
    window: Window,
    landing: Option<Landing>,
    /// The data of the last request, if it has kept its block.
    kept: Option<Bytes>,
    /// The two parts of a request that is no write.
    joined: Vec<u8>,
}

impl Rooms {
    /// Takes a room that no other thread has.
    pub fn enter(&self, thread: usize) -> Room {
        assert!(thread < self.layout.rooms, "thread {thread} has no room");
        let window = self.region.window(Log::room(thread), BUFFER_BYTES);
        Room { rooms: self.clone(), thread, window, landing: None, kept: None, joined: Vec::new() }
    }

    /// The request that the previous worker has left in a room. Call this before any thread enters and before anything
    /// is allocated from the arena, in which the request's block counts as free.
    pub fn left(&self, thread: usize) -> Option<Vec<u8>> {
        let at = Log::room(thread);
        let header = self.region.read(at, IN_HEADER_BYTES);
        let length = u32::from_ne_bytes(*header.first_chunk()?) as usize;
        if !(IN_HEADER_BYTES..=BUFFER_BYTES).contains(&length) || !is_answered(&header) {
            return None;
        }
        if let Some(offset) = self.region.load(Log::landing(thread)).checked_sub(1) {
            // The rest moves into the room, in case this worker exits too.
            let rest = self.arena.read_left(offset, length.saturating_sub(WRITE_HEAD_BYTES)).ok()?;
            self.region.write(at + WRITE_HEAD_BYTES, &rest);
            self.region.store(Log::landing(thread), 0);
        }
        Some(self.region.read(at, length))
    }
}

impl Room {
    /// Erases the last header, so that the next worker does not mistake that request for an unserved one.
    fn erase(&mut self) {
        self.window[..IN_HEADER_BYTES].fill(0);
    }
}

impl RequestBuffer for Room {
    fn prepare(&mut self) -> [IoSliceMut<'_>; 2] {
        self.erase();
        if self.landing.is_none() && self.rooms.layout.has_landings {
            self.landing = self.rooms.arena.landing();
            if self.landing.is_some() {
                self.window.release_from(PAGE);
            }
        }
        let word = self.landing.as_ref().map_or(0, |landing| landing.offset() + 1);
        self.rooms.region.store(Log::landing(self.thread), word);
        self.kept = None;
        self.joined.clear();
        self.joined.shrink_to(PAGE);
        // All pages are faulted in first. If the kernel's copy of a request faults while this process is being killed,
        // the request fails.
        match &mut self.landing {
            Some(landing) => [IoSliceMut::new(&mut self.window[..WRITE_HEAD_BYTES]), IoSliceMut::new(landing.space())],
            None => {
                self.window.populate();
                [IoSliceMut::new(&mut self.window), IoSliceMut::new(&mut [])]
            }
        }
    }

    fn received(&mut self, length: usize) -> Received<'_> {
        let Some(landing) = self.landing.as_mut().filter(|_| length > WRITE_HEAD_BYTES) else {
            return Received { bytes: &self.window[..length], data: None };
        };
        let head = &self.window[..WRITE_HEAD_BYTES];
        let rest = length - WRITE_HEAD_BYTES;
        if decode::header(head).is_none_or(|header| header.opcode != op::WRITE) {
            self.joined.extend_from_slice(head);
            self.joined.extend_from_slice(&landing.space()[..rest]);
            return Received { bytes: &self.joined, data: None };
        }
        self.kept = landing.detach(rest);
        let data = self.kept.clone().unwrap_or_else(|| self.rooms.arena.keep(&landing.space()[..rest]));
        Received { bytes: head, data: Some(data) }
    }
}

impl Drop for Room {
    fn drop(&mut self) {
        self.erase();
        self.window.release_from(PAGE);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;
    use std::os::unix::fs::MetadataExt;

    fn rooms(mebibytes: u64, has_landings: bool) -> Rooms {
        let region = Arc::new(Region::new("record", Log::room(3)).expect("memory"));
        Rooms { region, arena: Arena::new(mebibytes << 20).expect("memory"), layout: Layout { rooms: 3, has_landings } }
    }

    fn next_worker(rooms: &Rooms) -> Rooms {
        Rooms { arena: Arena::adopt(rooms.arena.file().try_clone().expect("held")).expect("mapped"), ..rooms.clone() }
    }

    fn request(opcode: u32, length: usize) -> Vec<u8> {
        let mut bytes = b"0123456".repeat(length / 7 + 1)[..length].to_vec();
        bytes[..8].copy_from_slice(&[length as u32, opcode].map(u32::to_ne_bytes).concat());
        bytes
    }

    fn read(room: &mut Room, mut request: &[u8]) -> usize {
        request.read_vectored(&mut room.prepare()).expect("from memory")
    }

    #[test]
    fn a_request_arrives_whole_and_survives_two_workers() {
        let requests =
            [(op::GETATTR, 56), (op::SETXATTR, 9000), (op::WRITE, 81), (op::WRITE, 4176), (op::WRITE, 1 << 20)];
        // The two other threads take a block each, so this one has spare blocks, only its own, or none.
        for (mebibytes, has_landings) in [(5, true), (3, true), (2, true), (5, false)] {
            for sent in requests.map(|(opcode, length)| request(opcode, length)) {
                let first = rooms(mebibytes, has_landings);
                let _others = [first.arena.landing(), first.arena.landing()];
                let mut room = first.enter(2);
                let length = read(&mut room, &sent);
                let Received { bytes, data } = room.received(length);
                assert!([bytes, &data.unwrap_or_default()].concat() == sent);
                let mut worker = first.clone();
                for _ in 0..2 {
                    let _overwritten: Vec<Bytes> = (0..5).map(|_| worker.arena.keep(&vec![0; 1 << 20])).collect();
                    worker = next_worker(&worker);
                    assert!(worker.left(2).as_ref() == Some(&sent), "{length} bytes, {mebibytes} MiB");
                }
                room.prepare();
                assert!(next_worker(&first).left(2).is_none());
            }
        }
    }

    #[test]
    fn a_large_write_is_not_copied_and_an_idle_thread_keeps_one_buffer() {
        let rooms = rooms(8, true);
        let mut room = rooms.enter(0);
        let target = room.prepare()[1].as_ptr();
        let length = read(&mut room, &request(op::WRITE, WRITE_HEAD_BYTES + LANDING_BYTES));
        assert_eq!(room.received(length).data.map(|data| data.as_ptr()), Some(target));
        assert_ne!(room.prepare()[1].as_ptr(), target);
        rooms.arena.trim();
        rooms.arena.trim();
        assert_eq!(rooms.arena.file().metadata().expect("a file").blocks() * 512, LANDING_BYTES as u64);
    }
}
