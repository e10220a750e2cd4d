//! Counts references to blocks of the extent files. Only versions of one chunk share blocks.
//!
//! The counts are rebuilt from the index at every start, and never stored.
//!
//! With `rangemap`, [`Counts`] would be about as long. That library is faster for a single write, but takes 1.5 to 2.5
//! times the instructions to count a chunk with 8 to 32 versions, and a fifth more memory for each run.

use super::space::Run;
use std::collections::BTreeMap;

/// A count for each block, 0 unless it is listed.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    /// The length and the count of disjoint runs, by file and first block.
    runs: BTreeMap<(u32, u32), (u32, u32)>,
}

impl Counts {
    /// Raises the count of each block of a run.
    pub fn add(&mut self, run: Run, by: u32) {
        for (part, count) in self.isolate(run) {
            self.runs.insert((part.file, part.start), (part.blocks, count + by));
        }
    }

    /// Lowers the count of each block of a run. Returns the parts whose count was 0 already.
    pub fn release(&mut self, run: Run) -> Vec<Run> {
        let mut unshared = Vec::new();
        for (part, count) in self.isolate(run) {
            match count {
                0 => unshared.push(part),
                1 => drop(self.runs.remove(&(part.file, part.start))),
                more => drop(self.runs.insert((part.file, part.start), (part.blocks, more - 1))),
            }
        }
        unshared
    }

    /// A run in parts of equal count, in order.
    pub fn parts(&self, run: Run) -> Vec<(Run, u32)> {
        let before = self.runs.range((run.file, 0)..(run.file, run.start)).next_back();
        let mut parts = Vec::new();
        let mut at = run.start;
        let mut push = |end: u32, count: u32| {
            if end > at {
                parts.push((Run { file: run.file, start: at, blocks: end - at }, count));
                at = end;
            }
        };
        let within = self.runs.range((run.file, run.start)..(run.file, run.end()));
        for (&(_, start), &(blocks, count)) in before.into_iter().chain(within) {
            push(start, 0);
            push((start + blocks).min(run.end()), count);
        }
        push(run.end(), 0);
        parts
    }

    /// All runs with a count above 0.
    pub fn all(&self) -> impl Iterator<Item = (Run, u32)> + '_ {
        self.runs.iter().map(|(&(file, start), &(blocks, count))| (Run { file, start, blocks }, count))
    }

    /// Whether every count is 0.
    pub fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    /// Splits the listed runs at both ends of a run, and returns its parts.
    fn isolate(&mut self, run: Run) -> Vec<(Run, u32)> {
        for at in [run.start, run.end()] {
            if let Some((&(_, start), (blocks, count))) = self.runs.range_mut((run.file, 0)..(run.file, at)).next_back()
                && start + *blocks > at
            {
                let rest = (start + *blocks - at, *count);
                *blocks = at - start;
                self.runs.insert((run.file, at), rest);
            }
        }
        self.parts(run)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::prng::Prng;

    #[test]
    fn counts_match_one_counter_for_each_block() {
        let mut prng = Prng::new(7);
        let mut counts = Counts::default();
        let mut model = [[0u32; 48]; 2];
        for _ in 0..5000 {
            let run =
                Run { file: prng.below(2) as u32, start: prng.below(32) as u32, blocks: 1 + prng.below(16) as u32 };
            let own = &mut model[run.file as usize];
            let blocks = |runs: Vec<Run>| runs.iter().flat_map(|run| run.start..run.end()).collect::<Vec<_>>();
            if prng.below(5) < 2 {
                counts.add(run, 1);
                for block in run.start..run.end() {
                    own[block as usize] += 1;
                }
            } else {
                let unshared: Vec<u32> = (run.start..run.end()).filter(|block| own[*block as usize] == 0).collect();
                assert_eq!(blocks(counts.release(run)), unshared);
                for block in run.start..run.end() {
                    own[block as usize] = own[block as usize].saturating_sub(1);
                }
            }
            let parts = counts.parts(Run { start: 0, blocks: 48, ..run });
            let found: Vec<u32> = parts.iter().flat_map(|(part, count)| (0..part.blocks).map(|_| *count)).collect();
            assert_eq!(found, *own);
        }
    }
}
