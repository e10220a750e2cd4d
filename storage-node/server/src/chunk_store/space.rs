//! Which blocks of the extent files are free.
//!
//! * Rebuilt from the index at every start; never stored.
//! * A block is *used*, *pending* (freed, but the checkpoint that lets it be used again is not complete) or *free*.
//! * Freed blocks become free only when a checkpoint that began after they were freed has ended: until then a restart
//!   may replay records that write to them.
//!
//! Allocation is best fit, and ties go to the lowest address. That keeps large runs whole for large writes, and is
//! deterministic, which the simulator needs.

use std::collections::{BTreeMap, BTreeSet};

/// Consecutive blocks of one extent file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Run {
    pub file: u32,
    pub start: u32,
    pub blocks: u32,
}

impl Run {
    pub fn end(&self) -> u32 {
        self.start + self.blocks
    }
}

/// The free blocks, by place and by size.
#[derive(Debug, Default)]
pub(crate) struct FreeSpace {
    by_place: BTreeMap<(u32, u32), u32>,
    by_size: BTreeSet<(u32, u32, u32)>,
    blocks: u64,
    /// Freed since the last checkpoint began.
    pending: Vec<Run>,
    /// Freed before it began; free when it ends.
    checkpointing: Vec<Run>,
}

impl FreeSpace {
    /// Free blocks now.
    pub fn blocks(&self) -> u64 {
        self.blocks
    }

    /// Blocks that checkpoints will make free.
    pub fn blocks_pending(&self) -> u64 {
        self.pending.iter().chain(&self.checkpointing).map(|run| u64::from(run.blocks)).sum()
    }

    fn remove(&mut self, run: Run) {
        let known = self.by_place.remove(&(run.file, run.start));
        assert_eq!(known, Some(run.blocks), "the two orders of free space differ at {run:?}");
        self.by_size.remove(&(run.blocks, run.file, run.start));
        self.blocks -= u64::from(run.blocks);
    }

    fn insert(&mut self, run: Run) {
        self.by_place.insert((run.file, run.start), run.blocks);
        self.by_size.insert((run.blocks, run.file, run.start));
        self.blocks += u64::from(run.blocks);
    }

    /// Adds unused blocks to the free space, after a file grew or an operation returned them.
    ///
    /// # Panics
    /// When some of them are free already.
    pub fn add(&mut self, mut run: Run) {
        if run.blocks == 0 {
            return;
        }
        if let Some((&(file, start), &blocks)) = self.by_place.range(..=(run.file, run.start)).next_back()
            && file == run.file
        {
            assert!(start + blocks <= run.start, "{run:?} was free already");
            if start + blocks == run.start {
                self.remove(Run { file, start, blocks });
                run = Run { file, start, blocks: blocks + run.blocks };
            }
        }
        if let Some((&(file, start), &blocks)) = self.by_place.range((run.file, run.start)..).next()
            && file == run.file
        {
            assert!(run.end() <= start, "{run:?} was free already");
            if run.end() == start {
                self.remove(Run { file, start, blocks });
                run.blocks += blocks;
            }
        }
        self.insert(run);
    }

    /// Takes a run of exactly `blocks`, if there is one.
    pub fn take(&mut self, blocks: u32) -> Option<Run> {
        let &(size, file, start) = self.by_size.range((blocks, 0, 0)..).next()?;
        Some(self.take_from(Run { file, start, blocks: size }, blocks))
    }

    /// The longest free run.
    pub fn largest(&self) -> Option<Run> {
        self.by_size.last().map(|&(blocks, file, start)| Run { file, start, blocks })
    }

    /// The free runs of a file, in order.
    pub fn of_file(&self, file: u32) -> impl Iterator<Item = Run> + '_ {
        self.by_place.range((file, 0)..=(file, u32::MAX)).map(|(&(file, start), &blocks)| Run { file, start, blocks })
    }

    /// Takes all free runs of a file.
    pub fn take_file(&mut self, file: u32) -> Vec<Run> {
        let runs: Vec<Run> = self.of_file(file).collect();
        for run in runs.iter() {
            self.remove(*run);
        }
        runs
    }

    /// Takes at most `blocks` from the start of a free run.
    pub fn take_from(&mut self, run: Run, blocks: u32) -> Run {
        self.remove(run);
        if run.blocks > blocks {
            self.insert(Run { start: run.start + blocks, blocks: run.blocks - blocks, ..run });
        }
        Run { blocks: blocks.min(run.blocks), ..run }
    }

    /// Takes `blocks` in as few runs as possible. Takes nothing if too few are free.
    pub fn take_pieces(&mut self, blocks: u32) -> Option<Vec<Run>> {
        if u64::from(blocks) > self.blocks {
            return None;
        }
        let mut runs = Vec::new();
        let mut left = blocks;
        while left > 0 {
            let run = self.take(left).or_else(|| {
                let &(size, ..) = self.by_size.last()?;
                self.take(size)
            });
            let run = run.expect("as many blocks are free as were counted");
            left -= run.blocks;
            runs.push(run);
        }
        Some(runs)
    }

    /// Returns the space of a failed operation. Nothing was written there, so it is free at once.
    pub fn give_back(&mut self, runs: impl IntoIterator<Item = Run>) {
        for run in runs {
            self.add(run);
        }
    }

    /// Frees blocks that the index no longer refers to. They become reusable after the next full checkpoint.
    pub fn free_later(&mut self, run: Run) {
        self.pending.push(run);
    }

    /// A checkpoint begins: what was freed until now will be free when it ends.
    pub fn checkpoint_begins(&mut self) {
        self.checkpointing.append(&mut self.pending);
    }

    /// The checkpoint ended: its journal head is durable.
    pub fn checkpoint_ended(&mut self) {
        for run in std::mem::take(&mut self.checkpointing) {
            self.add(run);
        }
    }
}

/// Computes the free space from the file sizes and the used runs. Fails with the first run that overlaps another or
/// lies outside its file.
pub(crate) fn rebuild(files: &BTreeMap<u32, u32>, mut used: Vec<Run>) -> Result<FreeSpace, Run> {
    // Unlike the unstable sort, this one merges parts that are sorted already.
    used.sort();
    let mut free = FreeSpace::default();
    let mut runs = used.into_iter().peekable();
    for (&file, &blocks) in files {
        let mut at = 0;
        while let Some(run) = runs.next_if(|run| run.file <= file) {
            if run.file < file || run.start < at || run.end() > blocks {
                return Err(run);
            }
            free.add(Run { file, start: at, blocks: run.start - at });
            at = run.end();
        }
        free.add(Run { file, start: at, blocks: blocks - at });
    }
    match runs.next() {
        Some(run) => Err(run),
        None => Ok(free),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::prng::Prng;

    fn run(file: u32, start: u32, blocks: u32) -> Run {
        Run { file, start, blocks }
    }

    #[test]
    fn freed_space_is_reused_only_after_the_next_checkpoint() {
        let mut free = rebuild(&BTreeMap::from([(0, 10)]), vec![]).unwrap();
        let first = free.take(10).unwrap();
        free.free_later(first);
        assert_eq!(free.take(1), None);
        free.checkpoint_begins();
        assert_eq!(free.take(1), None);
        free.checkpoint_ended();
        assert_eq!(free.take(10), Some(first));
    }

    #[test]
    fn space_freed_during_a_checkpoint_waits_for_the_next() {
        let mut free = rebuild(&BTreeMap::from([(0, 10)]), vec![]).unwrap();
        let runs = [free.take(5).unwrap(), free.take(5).unwrap()];
        free.free_later(runs[0]);
        free.checkpoint_begins();
        free.free_later(runs[1]);
        free.checkpoint_ended();
        assert_eq!((free.blocks(), free.blocks_pending()), (5, 5));
    }

    #[test]
    fn a_rebuilt_map_refuses_overlapping_or_out_of_range_extents() {
        let files = BTreeMap::from([(0, 10), (2, 10)]);
        let free = rebuild(&files, vec![run(2, 0, 3), run(0, 4, 2)]).unwrap();
        assert_eq!(free.by_place, BTreeMap::from([((0, 0), 4), ((0, 6), 4), ((2, 3), 7)]));
        assert_eq!(rebuild(&files, vec![run(0, 4, 2), run(0, 5, 1)]).unwrap_err(), run(0, 5, 1));
        assert_eq!(rebuild(&files, vec![run(0, 9, 2)]).unwrap_err(), run(0, 9, 2));
        assert_eq!(rebuild(&files, vec![run(1, 0, 1)]).unwrap_err(), run(1, 0, 1));
        assert_eq!(rebuild(&files, vec![run(3, 0, 1)]).unwrap_err(), run(3, 0, 1));
    }

    #[test]
    fn no_block_is_allocated_twice() {
        let mut prng = Prng::new(7);
        let mut free = rebuild(&BTreeMap::from([(0, 500), (1, 300)]), vec![]).unwrap();
        let mut held: Vec<Run> = Vec::new();
        for _ in 0..5_000 {
            if prng.chance(1, 2) {
                held.extend(free.take_pieces(prng.between(1, 40) as u32).unwrap_or_default());
            } else if !held.is_empty() {
                let at = prng.below(held.len() as u64) as usize;
                free.free_later(held.swap_remove(at));
            }
            if prng.chance(1, 10) {
                free.checkpoint_begins();
                free.checkpoint_ended();
            }
            let blocks: u64 = held.iter().map(|run| u64::from(run.blocks)).sum();
            assert_eq!(blocks + free.blocks() + free.blocks_pending(), 800);
            let used = held.iter().chain(&free.pending).copied().collect();
            let again = rebuild(&BTreeMap::from([(0, 500), (1, 300)]), used).expect("no overlap");
            assert_eq!(again.by_place, free.by_place);
        }
    }
}
