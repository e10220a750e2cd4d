//! The extent files. Many chunks share each file, in blocks of 4 KiB.
//!
//! * Blocks become free in steps, when a file grows or its holes are filled. Each step is durably reserved before any of
//!   its blocks is taken, so the data of a durable record always has space.
//! * A file's name is durable before any record refers to it.
//! * Files are never truncated or removed. Freed blocks are reused, or punched out ([`super::holes`]).

use super::ballast::Ballast;
use super::error::OpenError;
use super::files::{Files, name, parse_name};
use super::holes::{Holes, PunchJob};
use super::options::Allotment;
use super::record::Placed;
use super::space::{FreeSpace, Run};
use holdfast_journal::Space;
use holdfast_journal::disk::{Disk, DiskFile, Write};
use holdfast_types::limits::{BLOCK_BYTES, CHUNK_BYTES};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::sync::Arc;

/// The writer's side: sizes, and what no checkpoint has synced yet.
pub(crate) struct Extents<D: Disk> {
    disk: D,
    files: Arc<Files<D::File>>,
    /// Size of every file, in blocks.
    sizes: BTreeMap<u32, u32>,
    /// The sum of the sizes.
    blocks: u64,
    /// The files whose writes no sync covers yet, each with the handle that was open at the first of those writes.
    dirty: BTreeMap<u32, Arc<D::File>>,
    limits: FileLimits,
    holes: Holes,
    ballast: Ballast<D>,
    /// Bytes taken from the reserve and not returned yet.
    borrowed: u64,
}

/// The space of the extent files and their file system, in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Usage {
    /// The size of the store's part of the file system.
    pub total: u64,
    /// The file system's free space, including the ballast.
    pub available: u64,
    /// How much of that the store may take.
    pub allowed: u64,
    /// Free blocks that have space, and those that checkpoints will make free.
    pub within: u64,
    /// Used blocks.
    pub stored: u64,
}

/// How files grow, and how many stay open.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FileLimits {
    pub file_bytes: u64,
    pub step_bytes: u64,
    pub reserve_bytes: u64,
    pub ballast_bytes: u64,
    pub allotment: Allotment,
    pub journal_bytes: u64,
    pub files_cached_max: usize,
    pub files_dirty_max: usize,
}

impl<D: Disk> Extents<D> {
    /// Knows no file yet. [`Extents::survey`] must follow the replay, which may lengthen files.
    pub fn new(disk: D, limits: FileLimits) -> Self
    where
        D: Clone,
    {
        let files = Arc::new(Files::new(disk.clone(), limits.files_cached_max));
        let holes = Holes::new((limits.step_bytes / BLOCK_BYTES) as u32);
        let mut ballast = Ballast::open(disk.clone(), limits.ballast_bytes);
        ballast.tick();
        Self {
            disk,
            files,
            sizes: BTreeMap::new(),
            blocks: 0,
            dirty: BTreeMap::new(),
            limits,
            holes,
            ballast,
            borrowed: 0,
        }
    }

    /// Finds all files and their sizes. Returns the allocated blocks of each file that may have holes, for
    /// [`Extents::adopt`].
    pub fn survey(&mut self) -> Result<BTreeMap<u32, u64>, OpenError> {
        let mut sparse = BTreeMap::new();
        for id in self.disk.list()?.iter().filter_map(|name| parse_name(name)) {
            let file = self.files.open(id)?;
            let blocks = u32::try_from(file.bytes_len()? / BLOCK_BYTES)
                .map_err(|_| OpenError::Damaged(format!("{} is too long", name(id))))?;
            self.note_size(id, blocks);
            let allocated = file.bytes_allocated()? / BLOCK_BYTES;
            // The count includes the file system's own blocks, which may hide a small hole.
            if allocated < u64::from(blocks) || !allocate(&*file, Run { file: id, start: 0, blocks })? {
                sparse.insert(id, allocated);
            }
        }
        Ok(sparse)
    }

    /// Takes the blocks that may lack space out of `free`, which starts with every unused block. Opens only the files
    /// that need a sync or more space.
    pub fn adopt(&mut self, sparse: &BTreeMap<u32, u64>, free: &mut FreeSpace) -> io::Result<()> {
        for (id, blocks) in self.sizes.clone() {
            let Some(&allocated) = sparse.get(&id) else {
                // A killed process may not have synced its last step. The checkpoint of the opening does that.
                if free.of_file(id).next().is_some() {
                    self.open_dirty(id)?;
                }
                continue;
            };
            let unused = free.take_file(id);
            // A sparse copy of the directory lacks the space of blocks that are reserved but unwritten.
            if allocated < u64::from(blocks - unused.iter().map(|run| run.blocks).sum::<u32>()) {
                let file = self.files.open(id)?;
                let starts = std::iter::once(0).chain(unused.iter().map(Run::end));
                for (start, end) in starts.zip(unused.iter().map(|run| run.start).chain([blocks])) {
                    allocate(&*file, Run { file: id, start, blocks: end - start })?;
                }
            }
            self.holes.add_doubtful(unused);
        }
        Ok(())
    }

    /// Removes all files. Only for a store whose creation never finished.
    pub fn remove_all(disk: &D) -> io::Result<()> {
        for name in disk.list()?.iter().filter(|name| parse_name(name).is_some()) {
            disk.remove(name)?;
        }
        Ok(())
    }

    pub fn files(&self) -> &Arc<Files<D::File>> {
        &self.files
    }

    pub fn sizes(&self) -> &BTreeMap<u32, u32> {
        &self.sizes
    }

    /// Writes blocks through the page cache, in order; a checkpoint makes them durable. Successive places that are
    /// adjacent in a file take one call.
    pub fn write<'a>(&mut self, places: impl IntoIterator<Item = &'a Placed>) -> io::Result<()> {
        let mut places = places.into_iter().peekable();
        while let Some(first) = places.next() {
            let id = first.file;
            let mut end = first.start + first.blocks();
            let mut parts = vec![&first.bytes[..]];
            while let Some(next) = places.next_if(|next| (next.file, next.start) == (id, end)) {
                end += next.blocks();
                parts.push(&next.bytes[..]);
            }
            let file = self.open_dirty(id)?;
            self.files.warmth().written_cached(id, first.start..end);
            file.write_vectored_at(&parts, u64::from(first.start) * BLOCK_BYTES)?;
            // Only a replay writes beyond the end: the file's growth was lost with the power.
            self.note_size(id, end);
        }
        Ok(())
    }

    /// Opens a file, and keeps it open until it is synced. At the limit, first syncs the other dirty files.
    fn open_dirty(&mut self, id: u32) -> io::Result<Arc<D::File>> {
        if let Some(file) = self.dirty.get(&id) {
            return Ok(Arc::clone(file));
        }
        if self.dirty.len() >= self.limits.files_dirty_max {
            self.sync(&self.dirty)?;
            self.dirty.clear();
        }
        let file = self.files.open(id)?;
        self.dirty.insert(id, Arc::clone(&file));
        Ok(file)
    }

    fn sync(&self, files: &BTreeMap<u32, Arc<D::File>>) -> io::Result<()> {
        let files: Vec<&D::File> = files.values().map(Arc::as_ref).collect();
        self.files.watch_sync(|| self.disk.sync_many(&files))
    }

    /// Records that a file has at least so many blocks.
    fn note_size(&mut self, id: u32, blocks: u32) {
        let size = self.sizes.entry(id).or_default();
        self.blocks += u64::from(blocks.saturating_sub(*size));
        *size = blocks.max(*size);
    }

    /// Writes to space that nothing refers to yet, in one batch, bypassing the page cache if possible. Durable on
    /// return.
    pub fn write_fresh(&self, places: &[Placed]) -> io::Result<()> {
        let ids: BTreeSet<u32> = places.iter().map(|place| place.file).collect();
        let files = ids.into_iter().map(|id| Ok((id, self.files.open(id)?))).collect::<io::Result<BTreeMap<_, _>>>()?;
        let writes: Vec<Write<'_, D::File>> = places
            .iter()
            .map(|place| {
                let file = files[&place.file].as_ref();
                let offset = u64::from(place.start) * BLOCK_BYTES;
                Write { file, offset, bytes: &place.bytes }
            })
            .collect();
        self.disk.write_many_past_cache(&writes)?;
        for place in places {
            self.files.warmth().written_direct(place.file, place.start..place.start + place.blocks());
        }
        self.sync(&files)
    }

    /// Whether a checkpoint should take the dirty files, before the writer has to sync them itself.
    pub fn has_many_dirty(&self) -> bool {
        self.dirty.len() * 2 > self.limits.files_dirty_max
    }

    /// Files written since the last call, for a checkpoint to sync.
    pub fn take_dirty(&mut self) -> Vec<Arc<D::File>> {
        std::mem::take(&mut self.dirty).into_values().collect()
    }

    pub fn usage(&self, free: &FreeSpace) -> io::Result<Usage> {
        let space = self.disk.space()?;
        let allotted = self.allotted(space);
        let within = free.blocks() + free.blocks_pending() + self.holes.blocks_leaving();
        Ok(Usage {
            total: allotted.total,
            available: space.available + self.ballast.held(),
            allowed: allotted.available,
            within: within * BLOCK_BYTES,
            stored: self.blocks.saturating_sub(within + self.holes.blocks()) * BLOCK_BYTES,
        })
    }

    /// The store's part of the file system. The ballast counts as free only where the store would give it up: on a
    /// file system that it may fill.
    fn allotted(&self, space: Space) -> Space {
        let FileLimits { allotment, journal_bytes, .. } = self.limits;
        let ballast = self.ballast.held();
        let taken = self.blocks.saturating_sub(self.holes.blocks()) * BLOCK_BYTES + journal_bytes + ballast;
        let available = space.available + if allotment.left_free == 0 { ballast } else { 0 };
        allotment.limit(Space { available, ..space }, taken)
    }

    /// Takes `wanted` blocks in one piece if possible, else `needed` blocks in several. `None` if the disk is full except
    /// for its reserve.
    pub fn take(&mut self, free: &mut FreeSpace, wanted: u32, needed: u32) -> io::Result<Option<Vec<Run>>> {
        self.holes.note_demand(wanted);
        if let Some(run) = free.take(wanted) {
            return Ok(Some(vec![run]));
        }
        let step = (self.limits.step_bytes / BLOCK_BYTES) as u32;
        let room = self.allotted(self.disk.space()?).available.saturating_sub(self.limits.reserve_bytes);
        let room = room / BLOCK_BYTES;
        let blocks = room.min(step.max(wanted).into()) as u32;
        if blocks >= wanted {
            self.ballast.make_room(u64::from(blocks) * BLOCK_BYTES);
            // The files never outgrow what the disk could hold without holes: release 0.1.0 fills them all at its start.
            if !self.fill_holes(free, blocks, wanted)? && room >= self.holes.blocks() + u64::from(blocks) {
                self.append(free, blocks)?;
            }
            if let Some(run) = free.take(wanted) {
                return Ok(Some(vec![run]));
            }
        }
        if free.blocks() < u64::from(needed) && free.blocks() + room >= u64::from(needed) {
            self.provide(free, needed, blocks)?;
        }
        Ok(free.take_pieces(needed))
    }

    /// Makes `needed` blocks free at the expense of the reserve, for a change that must work on a full disk.
    pub fn borrow(&mut self, free: &mut FreeSpace, needed: u32) -> io::Result<()> {
        let before = free.blocks();
        let missing = u64::from(needed).saturating_sub(before);
        if self.borrowed + missing * BLOCK_BYTES <= (self.limits.ballast_bytes / 2).max(2 * CHUNK_BYTES) {
            self.provide(free, needed, missing as u32)?;
            self.borrowed += (free.blocks() - before) * BLOCK_BYTES;
        }
        Ok(())
    }

    /// Adds at most `most` blocks in pieces of any size, until `needed` are free or the file system refuses.
    fn provide(&mut self, free: &mut FreeSpace, needed: u32, most: u32) -> io::Result<()> {
        self.ballast.make_room(u64::from(most) * BLOCK_BYTES);
        let end = free.blocks() + u64::from(most);
        while free.blocks() < end.min(needed.into()) {
            let left = (end - free.blocks()) as u32;
            if !self.fill_holes(free, left, 1)? && !self.append(free, left)? {
                break;
            }
        }
        Ok(())
    }

    /// Makes up to `blocks` free, in holes of at least `least` blocks. Their space is durable on return. Returns whether
    /// there were any.
    fn fill_holes(&mut self, free: &mut FreeSpace, blocks: u32, least: u32) -> io::Result<bool> {
        let mut runs = self.holes.take(blocks, least);
        let Some(first) = runs.first() else { return Ok(false) };
        let file = self.files.open(first.file)?;
        let mut filled = 0;
        while filled < runs.len() && allocate(&*file, runs[filled])? {
            filled += 1;
        }
        self.holes.add_doubtful(runs.split_off(filled));
        if filled > 0 {
            self.files.watch_sync(|| file.sync_data())?;
        }
        free.give_back(runs);
        Ok(filled > 0)
    }

    /// Makes `blocks` free at the end of the last file or in a new one. Their space is durable on return. Returns false if
    /// the file system is full.
    fn append(&mut self, free: &mut FreeSpace, blocks: u32) -> io::Result<bool> {
        let (id, start) = match self.sizes.last_key_value() {
            Some((&id, &size)) if u64::from(size + blocks) * BLOCK_BYTES <= self.limits.file_bytes => (id, size),
            Some((&id, _)) => (id + 1, 0),
            None => (0, 0),
        };
        let file = if self.sizes.contains_key(&id) {
            self.files.open(id)?
        } else {
            match self.disk.create(&name(id)) {
                Err(error) if error.kind() == ErrorKind::StorageFull => return Ok(false),
                created => self.files.insert(id, created?),
            }
        };
        self.note_size(id, start);
        let run = Run { file: id, start, blocks };
        if !allocate(&*file, run)? {
            return Ok(false);
        }
        self.files.watch_sync(|| file.sync_data())?;
        if start == 0 {
            self.disk.sync_directory()?;
        }
        self.note_size(id, run.end());
        free.add(run);
        Ok(true)
    }

    /// Makes sure that the index has room for a batch, as long as the ballast lasts.
    pub fn make_room_for_index(&mut self) {
        self.ballast.make_room(0);
    }

    /// See [`super::ChunkStore::tick`].
    pub fn tick(&mut self) {
        self.holes.tick();
        self.ballast.tick();
    }

    /// See [`super::ChunkStore::begin_punch`].
    pub fn begin_punch(&mut self, free: &mut FreeSpace) -> Option<PunchJob<D::File>> {
        let runs = self.holes.begin_punch(free);
        (!runs.is_empty()).then(|| PunchJob::new(Arc::clone(&self.files), runs))
    }

    /// See [`super::ChunkStore::end_punch`].
    pub fn end_punch(&mut self, free: &mut FreeSpace, job: &PunchJob<D::File>, result: &io::Result<()>) {
        if result.is_ok() {
            self.borrowed = self.borrowed.saturating_sub(self.holes.blocks_leaving() * BLOCK_BYTES);
        }
        self.holes.end_punch(free, job.runs(), result);
    }
}

/// Reserves the space of a run. Returns false if the file system is full.
fn allocate(file: &impl DiskFile, run: Run) -> io::Result<bool> {
    match file.allocate_at(u64::from(run.start) * BLOCK_BYTES, u64::from(run.blocks) * BLOCK_BYTES) {
        Err(error) if error.kind() == ErrorKind::StorageFull => Ok(false),
        done => done.map(|()| true),
    }
}
