//! The write buffer's memory: a mapped memfd from which write data is allocated.
//!
//! It is a file so that the supervisor can hold it across a worker restart; the recovery journal refers to a write by
//! its [`Place`]. Its fixed size lets the kernel bound the memory. A buddy allocator hands out contiguous blocks of 4
//! KiB to 1 MiB. It prefers low addresses, so that pages that were already touched are reused.
//!
//! Invariants:
//! * A block belongs to exactly one [`Block`] until that is dropped.
//! * A block is written before the first reference to it is handed out, and never while one exists.
//! * The file is sealed against shrinking, so no access to the mapping can fault.
//! * After a restart, a block is free unless the recovery journal refers to it.
//! * Only the pages of free blocks are returned to the kernel, and only under the allocator's lock.
//! * Data goes to the heap if the arena is full or the data is too small for a block. The client bounds the total.

#![allow(unsafe_code)]

mod landing;
mod region;

pub use landing::{LANDING_BYTES, Landing};
pub use region::{Region, Window};

use bytes::Bytes;
use memmap2::{Advice, MmapRaw};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::sync::Arc;

/// Smallest block, in bytes: a page.
const BLOCK_BYTES_MIN: usize = 4096;
/// The order of the largest block: 1 MiB, the size of the largest write.
const ORDER_MAX: usize = 8;
/// Data shorter than this go to the heap: a block would be mostly empty.
const DATA_BYTES_MIN: usize = BLOCK_BYTES_MIN / 2;
/// Pages are faulted in by runs of this many, with one system call in place of a trap for each.
const RUN_PAGES: usize = (1 << ORDER_MAX) / u16::BITS as usize;

/// The mapped file and its allocator.
#[derive(Debug)]
pub struct Arena {
    map: MmapRaw,
    /// Kept only to pass to the supervisor.
    file: File,
    free: Mutex<Free>,
}

/// The allocator's state. Blocks are identified by their first page.
#[derive(Debug)]
struct Free {
    /// The free blocks by order.
    blocks: [BTreeSet<usize>; ORDER_MAX + 1],
    /// For each page, 1 + the order of the allocated block that begins there, or 0. It grows with the use of the arena.
    allocated: Vec<u8>,
    /// The age of each MiB.
    ages: Vec<Age>,
    /// For each MiB, a bit for each run that has been faulted in.
    warm: Vec<u16>,
}

/// When a block within one MiB was last freed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Age {
    /// Since the last [`Arena::trim`].
    Fresh,
    /// Before that.
    Unused,
    /// The pages of its free blocks have been returned since.
    Returned,
}

/// The location of data in the arena: a block and a range within it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Place {
    page: u32,
    order: u8,
    offset: u32,
    length: u32,
}

/// An allocated block.
struct Block {
    arena: Arc<Arena>,
    page: usize,
    order: usize,
    length: usize,
    /// Its pages may not be faulted in.
    is_cold: bool,
}

impl Arena {
    /// An arena of `bytes`, rounded down to whole MiB and at least 1 MiB. Memory is committed on first touch.
    ///
    /// # Errors
    /// If the memfd cannot be created or mapped.
    pub fn new(bytes: u64) -> std::io::Result<Arc<Self>> {
        let largest = BLOCK_BYTES_MIN << ORDER_MAX;
        let blocks = usize::try_from(bytes).unwrap_or(usize::MAX).checked_div(largest).unwrap_or(0).max(1);
        let length = blocks.checked_mul(largest).ok_or(std::io::ErrorKind::OutOfMemory)?;
        Self::adopt(region::sealed("holdfast-write-buffer", length)?)
    }

    /// Adopts the previous worker's arena. All of it counts as free, so call [`Arena::find_again`] before allocating.
    ///
    /// # Errors
    /// If the file cannot be mapped.
    pub fn adopt(file: File) -> std::io::Result<Arc<Self>> {
        let map = region::map(&file)?;
        let blocks = map.len() / (BLOCK_BYTES_MIN << ORDER_MAX);
        let mut free = Free {
            blocks: Default::default(),
            allocated: Vec::new(),
            ages: vec![Age::Fresh; blocks],
            warm: vec![0; blocks],
        };
        free.blocks[ORDER_MAX].extend((0..blocks).map(|block| block << ORDER_MAX));
        Ok(Arc::new(Self { map, file, free: Mutex::new(free) }))
    }

    /// The file, for the supervisor to hold.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// The location of `bytes`, if they are in this arena.
    pub fn place_of(&self, bytes: &Bytes) -> Option<Place> {
        let start = (bytes.as_ptr() as usize).checked_sub(self.map.as_ptr() as usize)?;
        if bytes.is_empty() || start + bytes.len() > self.map.len() {
            return None;
        }
        let (page, order) = self.free.lock().block_around(start / BLOCK_BYTES_MIN)?;
        let offset = start - page * BLOCK_BYTES_MIN;
        Some(Place { page: page as u32, order: order as u8, offset: offset as u32, length: bytes.len() as u32 })
    }

    /// Recovers the previous worker's data at these places, and marks the blocks as allocated. Returns `None` if a
    /// place is invalid.
    pub fn find_again(self: &Arc<Self>, places: &[Place]) -> Option<Vec<Bytes>> {
        let mut blocks: BTreeMap<u32, (u8, Bytes)> = BTreeMap::new();
        let find = |place: &Place| {
            let page = place.page as usize;
            let order = usize::from(place.order);
            let length = BLOCK_BYTES_MIN.checked_shl(u32::from(place.order)).filter(|_| order <= ORDER_MAX)?;
            if let std::collections::btree_map::Entry::Vacant(vacant) = blocks.entry(place.page) {
                self.free.lock().take_there(page, order)?;
                let block = Block { arena: self.clone(), page, order, length, is_cold: false };
                vacant.insert((place.order, Bytes::from_owner(block)));
            }
            let (of, whole) = &blocks[&place.page];
            let from = place.offset as usize;
            let to = place.offset as usize + place.length as usize;
            (*of == place.order && to <= whole.len()).then(|| whole.slice(from..to))
        };
        places.iter().map(find).collect()
    }

    /// Copies `data` into a reference-counted block, or to the heap.
    pub fn keep(self: &Arc<Self>, data: &[u8]) -> Bytes {
        let Some(mut block) = self.allocate(data.len()) else { return Bytes::copy_from_slice(data) };
        block.space().copy_from_slice(data);
        Bytes::from_owner(block)
    }

    fn allocate(self: &Arc<Self>, length: usize) -> Option<Block> {
        let order = order_of(length)?;
        let mut free = self.free.lock();
        let page = free.take(order)?;
        let runs = runs_of(page, length);
        let is_cold = free.warm[page >> ORDER_MAX] & runs != runs;
        Some(Block { arena: self.clone(), page, order, length, is_cold })
    }

    /// Returns the pages that have been free since the last call to the kernel. Writers wait for at most one MiB.
    pub fn trim(&self) {
        for at in 0..self.map.len() / (BLOCK_BYTES_MIN << ORDER_MAX) {
            let mut free = self.free.lock();
            let age = free.ages[at];
            free.ages[at] = if age == Age::Fresh { Age::Unused } else { Age::Returned };
            if age != Age::Unused {
                continue;
            }
            free.warm[at] = 0;
            for (order, pages) in free.blocks.iter().enumerate() {
                for page in pages.range(at << ORDER_MAX..(at + 1) << ORDER_MAX) {
                    // A failure only leaves the pages in memory.
                    let _ = region::punch(&self.file, page * BLOCK_BYTES_MIN, BLOCK_BYTES_MIN << order);
                }
            }
        }
    }
}

impl Block {
    fn start(&self) -> *mut u8 {
        self.arena.map.as_mut_ptr().wrapping_add(self.page * BLOCK_BYTES_MIN)
    }

    /// Its memory, faulted in.
    fn space(&mut self) -> &mut [u8] {
        // SAFETY: the block lies within the mapping, because `take` returns only initial or freed blocks. It is at
        // least `length` long (`order_of`). No other reference to it exists, because all are borrowed from `self`.
        let space = unsafe { std::slice::from_raw_parts_mut(self.start(), self.length) };
        if std::mem::take(&mut self.is_cold) {
            let start = self.page / RUN_PAGES * RUN_PAGES * BLOCK_BYTES_MIN;
            let length = self.length.next_multiple_of(RUN_PAGES * BLOCK_BYTES_MIN);
            let is_populated = self.arena.map.advise_range(Advice::PopulateWrite, start, length).is_ok();
            if !is_populated {
                // Linux has that call since 5.14.
                space.iter_mut().step_by(BLOCK_BYTES_MIN).for_each(|byte| *byte = 0);
            }
            self.arena.free.lock().warm[self.page >> ORDER_MAX] |= runs_of(self.page, self.length);
        }
        space
    }
}

impl AsRef<[u8]> for Block {
    fn as_ref(&self) -> &[u8] {
        // SAFETY: the first `length` bytes were written through `space`, possibly in a worker that has exited, or are the
        // file's initial zeros. They are not written while `self` exists, and the mapping lives as long as
        // `self.arena`. No other process maps the file.
        unsafe { std::slice::from_raw_parts(self.start(), self.length) }
    }
}

impl Drop for Block {
    fn drop(&mut self) {
        self.arena.free.lock().give_back(self.page, self.order);
    }
}

/// The order of the smallest block that holds `length` bytes, or `None` if the data belongs on the heap.
fn order_of(length: usize) -> Option<usize> {
    let pages = length.div_ceil(BLOCK_BYTES_MIN).next_power_of_two();
    let order = pages.trailing_zeros() as usize;
    (length >= DATA_BYTES_MIN && order <= ORDER_MAX).then_some(order)
}

/// The bits of the runs that the first `length` bytes of a block touch.
fn runs_of(page: usize, length: usize) -> u16 {
    let count = length.div_ceil(RUN_PAGES * BLOCK_BYTES_MIN);
    let first = page % (1 << ORDER_MAX) / RUN_PAGES;
    (u16::MAX >> (u16::BITS as usize - count)) << first
}

impl Free {
    /// The first page and the order of the allocated block that contains a page.
    fn block_around(&self, page: usize) -> Option<(usize, usize)> {
        let mut candidates = (0..=ORDER_MAX).map(|order| (page & !((1 << order) - 1), order));
        candidates.find(|(first, order)| self.allocated.get(*first) == Some(&(*order as u8 + 1)))
    }

    fn mark_allocated(&mut self, page: usize, order: usize) {
        if self.allocated.len() <= page {
            self.allocated.resize(page + 1, 0);
        }
        self.allocated[page] = order as u8 + 1;
    }

    /// Allocates a block of this order, splitting a larger one if needed.
    fn take(&mut self, order: usize) -> Option<usize> {
        let (found, page) = (order..=ORDER_MAX).find_map(|at| self.blocks[at].pop_first().map(|page| (at, page)))?;
        for (half, free) in (order..).zip(&mut self.blocks[order..found]) {
            free.insert(page + (1 << half));
        }
        self.mark_allocated(page, order);
        Some(page)
    }

    /// Allocates one specific block if it is free, splitting the block that contains it.
    fn take_there(&mut self, page: usize, order: usize) -> Option<()> {
        let (found, mut first) = (order..=ORDER_MAX).find_map(|at| {
            let first = page & !((1 << at) - 1);
            self.blocks[at].remove(&first).then_some((at, first))
        })?;
        for half in (order..found).rev() {
            let upper = first + (1 << half);
            self.blocks[half].insert(if page >= upper { first } else { upper });
            first = if page >= upper { upper } else { first };
        }
        self.mark_allocated(page, order);
        Some(())
    }

    /// Frees a block, and merges it with its buddy for as long as the buddy is free.
    fn give_back(&mut self, mut page: usize, mut order: usize) {
        self.allocated[page] = 0;
        self.ages[page >> ORDER_MAX] = Age::Fresh;
        while order < ORDER_MAX && self.blocks[order].remove(&(page ^ (1 << order))) {
            page &= !(1 << order);
            order += 1;
        }
        assert!(self.blocks[order].insert(page), "block {page} of order {order} was freed twice");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::prng::Prng;

    fn pattern(seed: u64, length: usize) -> Vec<u8> {
        let mut bytes = vec![0; length];
        Prng::new(seed).fill(&mut bytes);
        bytes
    }

    #[test]
    fn stored_bytes_are_intact_and_all_space_is_reclaimed() {
        let arena = Arena::new(3 << 20).expect("memory");
        let mut prng = Prng::new(1);
        let mut kept: Vec<(u64, Bytes)> = Vec::new();
        for seed in 0..3000 {
            if prng.below(5) < 3 {
                let bound = 1 << prng.between(1, 21);
                let length = prng.below(bound) as usize;
                kept.push((seed, arena.keep(&pattern(seed, length))));
            } else if !kept.is_empty() {
                let (seed, bytes) = kept.swap_remove(prng.below(kept.len() as u64) as usize);
                assert_eq!(bytes, pattern(seed, bytes.len()));
            }
        }
        assert!(kept.len() > 100);
        drop(kept);
        let free = arena.free.lock();
        assert_eq!(free.blocks[ORDER_MAX].len(), 3, "every half was joined again: {free:?}");
        assert!(free.blocks[..ORDER_MAX].iter().all(BTreeSet::is_empty));
    }

    #[test]
    fn a_full_arena_and_odd_sizes_are_served_by_the_heap() {
        let arena = Arena::new(1).expect("one MiB at the least");
        let within = |bytes: &Bytes| {
            let start = arena.map.as_ptr() as usize;
            (start..start + (1 << 20)).contains(&(bytes.as_ptr() as usize))
        };
        assert!(!within(&arena.keep(&[1; 100])), "too small");
        assert!(!within(&arena.keep(&vec![1; (1 << 20) + 1])), "too large");
        assert!(!within(&arena.keep(&[])));
        let whole = arena.keep(&vec![7; 1 << 20]);
        let other = arena.keep(&[8; 4096]);
        assert!(within(&whole) && !within(&other));
        let part = whole.slice(5..6);
        drop(whole);
        assert!(!within(&arena.keep(&[9; 4096])), "a part keeps the whole");
        assert_eq!((&part[..], &other[..1]), (&[7][..], &[8][..]));
        drop(part);
        assert!(within(&arena.keep(&[9; 4096])));
    }

    #[test]
    fn the_next_worker_finds_recorded_blocks_and_frees_the_rest() {
        let arena = Arena::new(2 << 20).expect("memory");
        let mut prng = Prng::new(5);
        let mut kept: Vec<(u64, Bytes)> = (0..40).map(|seed| (seed, arena.keep(&pattern(seed, 30_000)))).collect();
        kept.retain(|_| prng.chance(1, 2));
        let places: Vec<Place> =
            kept.iter().map(|(_, bytes)| arena.place_of(&bytes.slice(7..)).expect("here")).collect();
        assert_eq!(arena.place_of(&Bytes::from(vec![1; 9000])), None);
        let next = Arena::adopt(arena.file().try_clone().expect("held")).expect("mapped");
        let found = next.find_again(&places).expect("there");
        for ((seed, _), found) in kept.iter().zip(&found) {
            assert_eq!(found[..], pattern(*seed, 30_000)[7..]);
        }
        let in_use = next.free.lock().allocated.iter().filter(|order| **order > 0).count();
        assert_eq!(in_use, kept.len());
        drop(found);
        assert_eq!(next.free.lock().blocks[ORDER_MAX].len(), 2, "all room comes back");
        assert!(next.find_again(&[places[0], Place { order: 0, ..places[0] }]).is_none(), "no record says so");
    }

    #[test]
    fn unused_pages_are_returned_and_data_in_use_stays() {
        use std::os::unix::fs::MetadataExt;
        let arena = Arena::new(8 << 20).expect("memory");
        let resident = || arena.file().metadata().expect("a file").blocks() * 512;
        let mut kept: Vec<(u64, Bytes)> = (0..64).map(|seed| (seed, arena.keep(&pattern(seed, 64 << 10)))).collect();
        kept.retain(|(seed, _)| seed % 16 == 5);
        arena.trim();
        assert_eq!(resident(), 4 << 20, "pages that were just freed are kept for the next write");
        arena.trim();
        assert_eq!(resident(), 4 * (64 << 10));
        assert!(kept.iter().all(|(seed, bytes)| *bytes == pattern(*seed, 64 << 10)));
        drop(kept);
        arena.trim();
        arena.trim();
        assert_eq!(resident(), 0);
    }

    #[test]
    fn threads_do_not_get_the_same_block() {
        let arena = Arena::new(2 << 20).expect("memory");
        std::thread::scope(|scope| {
            for seed in 0..4 {
                let arena = &arena;
                scope.spawn(move || {
                    let mut prng = Prng::new(seed);
                    for n in 0..2000 {
                        let expected = pattern(seed * 10_000 + n, prng.between(2048, 100_000) as usize);
                        let kept = arena.keep(&expected);
                        std::thread::yield_now();
                        arena.trim();
                        assert_eq!(kept, expected);
                    }
                });
            }
        });
        assert_eq!(arena.free.lock().blocks[ORDER_MAX].len(), 2);
    }
}
